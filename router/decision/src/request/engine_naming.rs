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

    /// The name that `engine` must be sent in place of `model`. `None` if it takes `model`. An obstacle that
    /// has arisen since the engine was chosen does not change that name.
    pub(super) fn name_at(self, engine: &Engine, model: &str) -> Option<String> {
        if !self.can_rename {
            return None;
        }

        match engine.adapter_for(model) {
            Some(adapter) => self.name_of(adapter).filter(|name| name != model),
            None if self.is_name_checked => engine.weights_path_for(model),
            None => None,
        }
    }

    pub(super) fn obstacle_at(self, engine: &Engine, model: &str) -> Option<AdapterObstacle> {
        let adapter = engine.adapter_for(model)?;

        match (&adapter, self.sglang) {
            (AdapterAtEngine::Plain(_), _) | (_, SglangAdapterChoice::Settled) => {}
            (AdapterAtEngine::Unknown, _) => return Some(AdapterObstacle::UnknownEngine),
            (AdapterAtEngine::Unloaded(_), _) => return Some(AdapterObstacle::Unloaded),
            (_, SglangAdapterChoice::Never) => return Some(AdapterObstacle::IgnoredOnRoute),
            (AdapterAtEngine::Qualified(_), SglangAdapterChoice::ByModelName) => {}
        }

        let needs_other_name = self.name_of(adapter).is_some_and(|name| name != model);
        (needs_other_name && !self.can_rename).then_some(AdapterObstacle::FixedBody)
    }

    /// `None` if the name does not matter, or is unknown.
    fn name_of(self, adapter: AdapterAtEngine) -> Option<String> {
        match adapter {
            AdapterAtEngine::Plain(name) => Some(name),
            AdapterAtEngine::Qualified(name) | AdapterAtEngine::Unloaded(name) => {
                (self.sglang == SglangAdapterChoice::ByModelName).then_some(name)
            }
            AdapterAtEngine::Unknown => None,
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
