//! Removes the headers by which a client would choose its own tenant, priority or model.

use std::sync::Once;

use common_openai::CLAIM_HEADERS;
use http::HeaderMap;

use crate::admit::key_line::KeyAttributes;
use crate::gateway::Gateway;

/// The headers that name a priority for engines.
const ENGINE_CLAIMS: [&str; 2] = ["x-override-priority", "x-vllm-priority"];

impl Gateway {
    /// A key with attributes sets the tenant and the priority, so its client may not, even if it is trusted.
    pub(crate) fn remove_claims(&self, headers: &mut HeaderMap, key: Option<&KeyAttributes>) {
        if self.settings.trusts_clients && key.is_none() {
            return;
        }

        for name in CLAIM_HEADERS.into_iter().chain(ENGINE_CLAIMS) {
            if headers.remove(name).is_some() && key.is_none() {
                warn_once(name);
            }
        }
    }
}

fn warn_once(header: &str) {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        tracing::warn!(
            header,
            "a client's header for its tenant, priority or model is ignored: set them by the \
             attributes of an API key, or set `epp.trust_clients` if the clients are routers"
        );
    });
}
