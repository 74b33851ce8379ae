//! Decides under which name an engine is asked for a request's model.
//!
//! vLLM and SGLang name a LoRA adapter differently, and on some routes SGLang cannot apply one at all. An error
//! is then better than an answer from the base model. After an update of its weights, SGLang also knows its
//! base model only by their path, which some of its routes check.

use router_monitor::{AdapterAtEngine, Engine};
use router_openai::{ApiPath, Refused, RefusedKind, plain_path, truncated};

use super::{ParsedRequest, RouteRequest};
use crate::refusals::{model_away, unknown_model};

/// Beside chats, completions and messages, SGLang 1.0.1 applies adapters on these routes.
const SGLANG_ADAPTER_PATHS: [&str; 3] = ["/embeddings", "/v2/embed", "/score"];

/// What a request's route and front end allow. The default changes no name, and excludes no engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct EngineNaming {
    sglang: SglangAdapterChoice,
    /// SGLang refuses a base model that it does not list.
    is_name_checked: bool,
    /// The front end can send a changed body.
    can_rename: bool,
}

/// How SGLang chooses the adapter for a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum SglangAdapterChoice {
    /// The model's name does not matter. The body has `lora_path`, or the request computes nothing.
    #[default]
    Settled,
    ByModelName,
    /// The base model always answers.
    Never,
}

/// Why an engine cannot serve a request for an adapter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AdapterObstacle {
    IgnoredOnRoute,
    FixedBody,
    Unloaded,
    UnknownEngine,
}

impl EngineNaming {
    pub(super) fn of(route: &RouteRequest, parsed: &ParsedRequest<'_>) -> Self {
        if parsed.target_model().is_empty() {
            return Self::default();
        }

        let ends_with =
            |last: &str| parsed.path == ApiPath::Named && plain_path(&route.path).ends_with(last);
        let reads_name = matches!(
            parsed.path,
            ApiPath::Chat | ApiPath::Completion | ApiPath::Messages
        ) || SGLANG_ADAPTER_PATHS.into_iter().any(ends_with);
        let has_lora_path = parsed.adapter().is_some()
            && !matches!(parsed.path, ApiPath::Messages | ApiPath::Responses);

        let sglang = if has_lora_path || parsed.computes_nothing(&route.path) {
            SglangAdapterChoice::Settled
        } else if reads_name {
            SglangAdapterChoice::ByModelName
        } else {
            SglangAdapterChoice::Never
        };

        Self {
            sglang,
            is_name_checked: parsed.path == ApiPath::Responses || ends_with("/v2/embed"),
            // A proxy that sends no path forwards the client's own body.
            can_rename: !route.path.is_empty(),
        }
    }

    /// The name that `engine` must be sent in place of `model`. `Ok(None)` if it takes `model`.
    pub(super) fn name_at(
        self,
        engine: &Engine,
        model: &str,
    ) -> Result<Option<String>, AdapterObstacle> {
        let Some(adapter) = engine.adapter_for(model) else {
            let takes_path = self.is_name_checked && self.can_rename;
            return Ok(takes_path.then(|| engine.weights_path_for(model)).flatten());
        };

        let name = match (adapter, self.sglang) {
            (AdapterAtEngine::Plain(name), _) => name,
            (_, SglangAdapterChoice::Settled) => return Ok(None),
            (AdapterAtEngine::Unknown, _) => return Err(AdapterObstacle::UnknownEngine),
            (AdapterAtEngine::Unloaded, _) => return Err(AdapterObstacle::Unloaded),
            (_, SglangAdapterChoice::Never) => return Err(AdapterObstacle::IgnoredOnRoute),
            (AdapterAtEngine::Qualified(name), SglangAdapterChoice::ByModelName) => name,
        };

        if name == model {
            Ok(None)
        } else if self.can_rename {
            Ok(Some(name))
        } else {
            Err(AdapterObstacle::FixedBody)
        }
    }
}

impl AdapterObstacle {
    /// For a request that no other engine can serve.
    pub(crate) fn refusal(self, adapter: &str) -> Refused {
        match self {
            Self::IgnoredOnRoute => adapter_ignored(adapter),
            Self::FixedBody => {
                let adapter = truncated(adapter);
                let message = format!(
                    "the engines know the adapter `{adapter}` by another name, and this proxy cannot \
                     change the body: name it BASE:ADAPTER for SGLang, and ADAPTER for vLLM"
                );
                Refused::new(RefusedKind::BadRequest, message)
            }
            Self::Unloaded => unknown_model(adapter),
            Self::UnknownEngine => model_away(adapter),
        }
    }
}

#[must_use]
pub fn adapter_ignored(adapter: &str) -> Refused {
    let adapter = truncated(adapter);
    let message = format!(
        "on this route, SGLang would answer with the base model instead of the adapter `{adapter}`: \
         use /v1/chat/completions or /v1/completions"
    );
    Refused::new(RefusedKind::BadRequest, message)
}
