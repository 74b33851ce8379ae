//! Keeps a request away from SGLang's prefill and decode pairs if they cannot serve it. Another engine or a
//! peer cluster still may.

use common_openai::sglang_refusal_of_path;
use pool_monitor::Engine;
use router_decision::{KvTransferPlan, needs_prefill};

use super::RetryingRequestSender;

impl RetryingRequestSender<'_> {
    /// Also notes the refusal that the client gets if there is no other path.
    pub(super) async fn find_unsupported_at(
        &mut self,
        engine: &Engine,
        transfers: Option<&KvTransferPlan>,
    ) -> bool {
        if !needs_prefill(engine) || self.gateway.engines.current().prefill.is_empty() {
            return false;
        }

        self.unsupported = match transfers {
            Some(transfers) => transfers
                .bodies()
                .await
                .and_then(|bodies| bodies.sglang_refusal()),
            None => sglang_refusal_of_path(self.request.path.path()),
        };
        self.unsupported.is_some()
    }
}
