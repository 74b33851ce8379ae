//! The refusals that several steps or front ends give, so that each has one wording.

use router_discovery::PoolView;
use router_openai::{Refused, RefusedKind, truncated};

pub(crate) fn no_endpoint(view: &PoolView) -> Refused {
    let message = if !view.endpoints.is_empty() {
        "no ready endpoint of the pool is in the gateway's subset"
    } else if view.prefill_endpoints.is_empty() {
        "no endpoint of the pool is ready"
    } else {
        "only prefill endpoints are ready: the pool needs one whose llm-d.ai/role is decode"
    };
    Refused::new(RefusedKind::NoEndpoint, message)
}

#[must_use]
pub fn no_prefill() -> Refused {
    let message = "no prefill engine works, or none has a decode engine's weights, and SGLang in decode \
                   mode cannot compute a prompt: see `kvatlas pool` and `kvatlas doctor`";
    Refused::new(RefusedKind::NoEndpoint, message)
}

#[must_use]
pub fn model_away(model: &str) -> Refused {
    let model = truncated(model);
    let message =
        format!("the engines of the model `{model}` have left the pool or not started: try again");
    Refused::new(RefusedKind::NoEndpoint, message)
}

pub(crate) fn served_names_awaited(model: &str) -> Refused {
    let model = truncated(model);
    let message = format!(
        "no engine lists the model `{model}`, but an SGLang has not reported its served name at \
         /server_info yet: try again"
    );
    Refused::new(RefusedKind::NoEndpoint, message)
}

#[must_use]
pub fn unknown_model(model: &str) -> Refused {
    let model = truncated(model);
    let message = format!("the model `{model}` does not exist: GET /v1/models lists those that do");
    Refused::new(RefusedKind::UnknownModel, message)
}
