//! The refusals that several steps or front ends give, so that each has one wording.

use common_openai::{Refused, RefusedKind, truncated};
use pool_discovery::PoolView;
use pool_monitor::Engine;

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

/// For a request that may not go to `peer`.
#[must_use]
pub fn model_at_peer(model: &str, peer: &Engine) -> Refused {
    let message = format!(
        "no engine for this request has the model `{}`, but the peer {} has: ask a picker there, \
         or send the request to a gateway",
        truncated(model),
        peer.endpoint.name
    );
    Refused::new(RefusedKind::UnknownModel, message)
}

pub(crate) fn adapter_replaced(model: &str) -> Refused {
    let message = format!(
        "the engines have started with other weights for the adapter `{}` than were last loaded: \
         run `kvatlas pool load-adapter NAME PATH`, and give the engines' command line the same path",
        truncated(model)
    );
    Refused::new(RefusedKind::NoEndpoint, message)
}

/// For a model of the configuration.
pub(crate) fn model_unlisted(model: &str) -> Refused {
    let mut refused = model_away(model);
    refused.message += ". If they list it under another name, add that to `models[].aliases`";
    refused
}

/// `engine` may have the model, and has not said so.
pub(crate) fn list_awaited(model: &str, engine: &Engine) -> Refused {
    let cause = if !engine.awaits_list() {
        "an SGLang has not reported its served name at /server_info yet: try again"
    } else if engine.wants_key() {
        "an engine lists its models only for its API key: put that into `epp.scrape.key_file`"
    } else {
        "an engine is down or has not listed its models yet: try again"
    };

    let model = truncated(model);
    let message = format!("no engine is known to serve the model `{model}`, but {cause}");
    Refused::new(RefusedKind::NoEndpoint, message)
}

#[must_use]
pub fn unknown_model(model: &str) -> Refused {
    let model = truncated(model);
    let message = format!(
        "the model `{model}` does not exist: GET /v1/models lists those that do, and \
         `models[].aliases` or `epp.rewrites` gives them further names"
    );
    Refused::new(RefusedKind::UnknownModel, message)
}
