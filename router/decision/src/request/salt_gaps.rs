//! Keeps a tenant's prompts from an engine that drops the salt on their route, although it takes one on others.
//! Such a prompt would enter the cache that all clients share.

use common_engine::EngineKind::{self, Sglang, Vllm};
use common_engine::EngineRelease;
use common_openai::{Refused, RefusedKind, plain_path};
use pool_monitor::Engine;

use crate::{ISOLATION_HEADER, ISOLATION_TENANT, RouteRequest};

/// A route and an engine's kind, with the first release that takes the salt there. `None`: no release does.
const GAPS: [(&str, EngineKind, Option<EngineRelease>); 7] = [
    ("/api/chat", Sglang, None),
    ("/api/generate", Sglang, None),
    ("/cohere/v2/chat", Vllm, None),
    ("/generate", Sglang, Some(EngineRelease(0, 5, 18))),
    ("/vertex_generate", Sglang, Some(EngineRelease(0, 5, 18))),
    ("/v1/messages", Sglang, Some(EngineRelease(1, 0, 0))),
    ("/v1/messages", Vllm, Some(EngineRelease(0, 27, 0))),
];

/// A path of [`GAPS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct RouteWithSaltGap(&'static str);

impl RouteWithSaltGap {
    /// `None` unless the request is a tenant's. Any sender's header is believed, because it only forbids.
    pub(super) fn of(route: &RouteRequest) -> Option<Self> {
        if route.headers.get(ISOLATION_HEADER) != Some(ISOLATION_TENANT) {
            return None;
        }

        let path = plain_path(&route.path);
        let (known, ..) = GAPS.into_iter().find(|(known, ..)| *known == path)?;
        Some(Self(known))
    }

    /// An engine of unknown version is assumed to be new. A peer or a chained gateway checks its own engines.
    pub(super) fn drops_salt_at(self, engine: &Engine) -> bool {
        if engine.peer().is_some() || engine.is_gateway() {
            return false;
        }

        GAPS.into_iter().any(|(path, kind, since)| {
            path == self.0
                && engine.kind() == Some(kind)
                && since.is_none_or(|since| engine.is_older_than(since))
        })
    }

    pub(super) fn refusal(self) -> Refused {
        let message = format!(
            "the engines ignore the cache salt on {}: use /v1/chat/completions, or newer engines. This \
             gateway keeps tenants apart, unless `gateway.tenant_isolation` is false",
            self.0
        );
        Refused::new(RefusedKind::Forbidden, message)
    }
}
