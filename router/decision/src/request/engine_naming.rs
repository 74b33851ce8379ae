//! Decides under which name an engine is asked for a request's model.
//!
//! vLLM and SGLang name a LoRA adapter differently, and on some routes SGLang cannot apply one at all. An error
//! is then better than an answer from the base model. After an update of its weights, SGLang also knows its
//! base model only by their path, which some of its routes check.

use router_monitor::{AdapterAtEngine, Engine};
use router_openai::{ApiPath, Refused, RefusedKind, plain_path, truncated};

use super::{ParsedRequest, RouteRequest, computes_nothing};
use crate::refusals::{model_away, unknown_model};

/// The routes on which SGLang 1.0.1 takes the adapter from the model's name, as the ends of their paths.
const NAME_PATHS: [&str; 7] = [
    "/completions",
    "/messages",
    "/embeddings",
    "/v2/embed",
    "/score",
    "/decisions",
    "/invocations",
];

/// The same for the field `lora_path`.
const FIELD_PATHS: [&str; 6] = [
    "/completions",
    "/embeddings",
    "/encode",
    "/invocations",
    "/vertex_generate",
    "/generate",
];

/// The routes on which SGLang refuses a base model that it does not list.
const CHECKING_PATHS: [&str; 2] = ["/responses", "/v2/embed"];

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
    NameIrrelevant,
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

        // A proxy that sends no path forwards the client's own body, which has shown its API.
        let can_rename = !route.path.is_empty();
        let path = match parsed.path {
            _ if can_rename => plain_path(&route.path),
            ApiPath::Responses => "/responses".into(),
            ApiPath::Messages => "/messages".into(),
            _ => "/completions".into(),
        };

        Self {
            sglang: SglangAdapterChoice::on_path(&path, parsed.adapter().is_some()),
            is_name_checked: ends_with_any(&path, &CHECKING_PATHS),
            can_rename,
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
            // SGLang reads what follows a colon as an adapter, unless the name is the one that it lists.
            None if self.is_name_checked || model.contains(':') => engine.weights_path_for(model),
            None => None,
        }
    }

    pub(super) fn obstacle_at(self, engine: &Engine, model: &str) -> Option<AdapterObstacle> {
        let adapter = engine.adapter_for(model)?;

        match (&adapter, self.sglang) {
            (AdapterAtEngine::Plain(_), _) | (_, SglangAdapterChoice::NameIrrelevant) => {}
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

impl SglangAdapterChoice {
    fn on_path(path: &str, has_lora_path: bool) -> Self {
        let reads_field = ends_with_any(path, &FIELD_PATHS) && path != "/api/generate";
        let is_chosen_by_field = has_lora_path && (reads_field || path == "/classify");

        if is_chosen_by_field || computes_nothing(path) {
            Self::NameIrrelevant
        } else if ends_with_any(path, &NAME_PATHS) {
            Self::ByModelName
        } else {
            Self::Never
        }
    }
}

impl AdapterObstacle {
    /// For a request that no other engine can serve.
    pub(crate) fn refusal(self, adapter: &str) -> Refused {
        let shown = truncated(adapter);
        let message = match self {
            Self::Unloaded => return unknown_model(adapter),
            Self::UnknownEngine => return model_away(adapter),
            Self::IgnoredOnRoute => format!(
                "on this route, SGLang would answer with the base model instead of the adapter \
                 `{shown}`: use /v1/chat/completions or /v1/completions"
            ),
            Self::FixedBody => format!(
                "the engines need another name instead of the adapter `{shown}`, and this request's \
                 body cannot be changed: use BASE:ADAPTER for SGLang, and ADAPTER for vLLM"
            ),
        };
        Refused::new(RefusedKind::BadRequest, message)
    }
}

/// Why `engine` cannot serve a request for `model` whose body no decision reads, and so none can change.
#[must_use]
pub fn unread_adapter_refusal(
    engine: &Engine,
    model: &str,
    path: &str,
    has_lora_path: bool,
) -> Option<Refused> {
    let naming = EngineNaming {
        sglang: SglangAdapterChoice::on_path(&plain_path(path), has_lora_path),
        ..EngineNaming::default()
    };
    Some(naming.obstacle_at(engine, model)?.refusal(model))
}

fn ends_with_any(path: &str, ends: &[&str]) -> bool {
    ends.iter().any(|end| path.ends_with(end))
}
