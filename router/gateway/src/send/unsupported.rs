//! Refuses a request that SGLang cannot serve with disaggregated prefill, before any engine gets it.

use router_decision::{Routed, needs_prefill};
use router_openai::{Refused, sglang_refusal_of_path};

use crate::gateway::Gateway;

impl Gateway {
    pub(super) async fn refusal_if_disaggregated(
        &self,
        path: &str,
        routed: &Routed,
    ) -> Option<Refused> {
        if !needs_prefill(routed.endpoints.first()?) || self.engines.current().prefill.is_empty() {
            return None;
        }

        match &routed.transfers {
            Some(transfers) => transfers.bodies().await?.sglang_refusal(),
            None => sglang_refusal_of_path(path),
        }
    }
}
