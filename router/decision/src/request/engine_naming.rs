//! Decides under which name an engine is asked for a request's model.
//!
//! An engine that answers any name gets a name only in a form that it checks. vLLM and SGLang name a LoRA adapter
//! differently, and on some routes SGLang cannot apply one at all. An error is then better than an answer from
//! the base model. After an update of its weights, SGLang also knows its base model only by their path, which some
//! of its routes check.

use common_engine::EngineKind;
use common_openai::{ApiPath, Refused, RefusedKind, plain_path, truncated};
use pool_monitor::{Engine, NameAtEngine, SGLANG_DEFAULT_MODEL};

use super::{ParsedRequest, RouteRequest, computes_nothing};
use crate::refusals::{adapter_replaced, list_awaited, unknown_model};

/// The routes on which SGLang 1.0.2 takes the adapter from the model's name, as the ends of their paths.
const NAME_PATHS: [&str; 8] = [
    "/completions",
    "/messages",
    "/embeddings",
    "/v2/embed",
    "/score",
    "/decisions",
    "/systemone",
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

/// The routes whose clients add Ollama's tag `:latest` to a name.
const OLLAMA_PATHS: [&str; 3] = ["/api/chat", "/api/generate", "/api/show"];

/// What a request's route and front end allow.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct EngineNaming {
    sglang: SglangAdapterChoice,
    /// SGLang refuses a base model that it does not list.
    is_name_checked: bool,
    is_ollama_route: bool,
    /// The front end can send a changed body.
    can_rename: bool,
    /// The body was read, and leaves the model that computes it to the engine.
    is_nameless: bool,
}

/// How SGLang chooses the adapter for a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum SglangAdapterChoice {
    /// The request computes nothing.
    #[default]
    Irrelevant,
    /// The field `lora_path` has the same adapter as the model's name.
    ByField,
    ByModelName,
    /// The base model answers, or the adapter in `lora_path`.
    Never,
}

/// Why an engine must not be sent a request for a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NameObstacle {
    /// The engine has not listed its models, and may answer any name.
    ListAwaited,
    /// Another model would answer.
    Foreign,
    Unloaded,
    /// The engine has older weights of the adapter.
    Replaced,
    AdapterIgnoredOnRoute,
    FixedBody,
}

impl EngineNaming {
    pub(super) fn of(route: &RouteRequest, parsed: &ParsedRequest<'_>) -> Self {
        let model = parsed.target_model();
        if model.is_empty() {
            return Self {
                is_nameless: parsed.text().is_some() && parsed.is_computed(&route.path),
                ..Self::default()
            };
        }

        // A proxy that sends no path forwards the client's own body, which has shown its API.
        let can_rename = !route.path.is_empty();
        let path = match parsed.path {
            _ if can_rename => &route.path,
            ApiPath::Responses => "/responses",
            ApiPath::Messages => "/messages",
            _ => "/completions",
        };
        Self {
            can_rename,
            ..Self::with_fixed_body(path, model, parsed.adapter())
        }
    }

    pub(super) fn with_fixed_body(path: &str, model: &str, lora_path: Option<&str>) -> Self {
        let path = plain_path(path);
        let before_adapter = lora_path.and_then(|adapter| model.strip_suffix(adapter));
        let is_in_field = before_adapter.is_some_and(|base| base.is_empty() || base.ends_with(':'));

        Self {
            sglang: SglangAdapterChoice::on_path(&path, is_in_field),
            is_name_checked: ends_with_any(&path, &CHECKING_PATHS),
            is_ollama_route: ends_with_any(&path, &OLLAMA_PATHS),
            ..Self::default()
        }
    }

    /// Whether the request means whichever base model its engine has.
    pub(super) fn means_default(self, model: &str) -> bool {
        self.is_nameless || model.split(':').next() == Some(SGLANG_DEFAULT_MODEL)
    }

    /// The name that `engine` must be sent in place of `model`. `None` if it takes `model`. An obstacle that
    /// has arisen since the engine was chosen does not change that name.
    pub(super) fn name_at(self, engine: &Engine, model: &str) -> Option<String> {
        let meaning = self.can_rename.then(|| self.meaning_at(engine, model))?;
        self.needed_name(engine, model, meaning)
    }

    pub(super) fn obstacle_at(self, engine: &Engine, model: &str) -> Option<NameObstacle> {
        let meaning = self.meaning_at(engine, model);
        let relies_on_list = meaning != NameAtEngine::Unchanged || !engine.checks_names();
        if !model.is_empty() && relies_on_list && engine.awaits_list() {
            return Some(NameObstacle::ListAwaited);
        }

        if meaning != NameAtEngine::Foreign
            && engine.has_replaced_adapter(adapter_in(meaning, model))
        {
            return Some(NameObstacle::Replaced);
        }

        let is_listed = match meaning {
            NameAtEngine::Unchanged | NameAtEngine::BaseModel => return None,
            NameAtEngine::Foreign => return Some(NameObstacle::Foreign),
            NameAtEngine::PlainAdapter(_) => true,
            NameAtEngine::SglangAdapter { name, is_listed } => match self.sglang {
                // An unlisted name with a colon may be another base model's adapter.
                SglangAdapterChoice::ByField if is_listed || !name.contains(':') => return None,
                SglangAdapterChoice::Irrelevant if is_listed => return None,
                _ if engine.has_unloaded(name) => return Some(NameObstacle::Unloaded),
                SglangAdapterChoice::ByModelName => is_listed,
                _ if is_listed => return Some(NameObstacle::AdapterIgnoredOnRoute),
                _ => return Some(NameObstacle::Foreign),
            },
        };

        if self.can_rename || self.needed_name(engine, model, meaning).is_none() {
            None
        } else if is_listed {
            Some(NameObstacle::FixedBody)
        } else {
            Some(NameObstacle::Foreign)
        }
    }

    fn meaning_at<'n>(self, engine: &Engine, model: &'n str) -> NameAtEngine<'n> {
        let untagged = model.strip_suffix(":latest");
        let untagged =
            untagged.filter(|_| self.is_ollama_route && engine.lists(model) != Some(true));
        match untagged.map(|name| engine.resolve_name(name)) {
            Some(NameAtEngine::BaseModel) => NameAtEngine::BaseModel,
            _ => engine.resolve_name(model),
        }
    }

    fn needed_name(
        self,
        engine: &Engine,
        model: &str,
        meaning: NameAtEngine<'_>,
    ) -> Option<String> {
        let reads_name = self.sglang == SglangAdapterChoice::ByModelName;
        let name = match meaning {
            NameAtEngine::PlainAdapter(name) => name.to_owned(),
            NameAtEngine::SglangAdapter { name, .. } if reads_name => {
                self.qualified_name(engine, model, name)?
            }
            // SGLang reads what follows a colon as an adapter, unless the name is the one that it lists.
            NameAtEngine::BaseModel
                if self.is_name_checked || (reads_name && model.contains(':')) =>
            {
                let models = engine.models();
                let models = models.filter(|_| engine.kind() == Some(EngineKind::Sglang))?;
                models
                    .alias()
                    .or_else(|| models.only_base_model())?
                    .id
                    .clone()
            }
            _ => return None,
        };
        (name != model).then_some(name)
    }

    /// SGLang removes the name that it lists, and otherwise all up to the first colon.
    fn qualified_name(self, engine: &Engine, model: &str, adapter: &str) -> Option<String> {
        let models = engine.models()?;
        let served = models.base_models().next();
        let listed = models.alias().or(served).map(|base| base.id.as_str());
        let is_any_base = |base: &&str| !self.is_name_checked && !base.contains(':');

        let sent = model.strip_suffix(adapter)?.strip_suffix(':');
        let sent = sent.filter(|base| Some(*base) == listed || is_any_base(base));
        let served = served.map(|base| base.id.as_str()).filter(is_any_base);
        let base = sent
            .or(served)
            .or_else(|| listed.filter(|_| self.is_name_checked));
        Some(format!(
            "{}:{adapter}",
            base.unwrap_or(SGLANG_DEFAULT_MODEL)
        ))
    }
}

impl SglangAdapterChoice {
    fn on_path(path: &str, is_in_field: bool) -> Self {
        let reads_field = ends_with_any(path, &FIELD_PATHS) && path != "/api/generate";

        if computes_nothing(path) {
            Self::Irrelevant
        } else if is_in_field && (reads_field || path == "/classify") {
            Self::ByField
        } else if ends_with_any(path, &NAME_PATHS) {
            Self::ByModelName
        } else {
            Self::Never
        }
    }
}

impl NameObstacle {
    /// For a request that no other engine than this one could serve.
    pub(crate) fn refusal(self, model: &str, engine: &Engine) -> Refused {
        let shown = truncated(model);
        let message = match self {
            Self::Foreign | Self::Unloaded => return unknown_model(model),
            Self::ListAwaited => return list_awaited(model, engine),
            Self::Replaced => return adapter_replaced(model),
            Self::AdapterIgnoredOnRoute => format!(
                "on this route, SGLang would answer with the base model instead of the adapter \
                 `{shown}`: use /v1/chat/completions or /v1/completions"
            ),
            Self::FixedBody => format!(
                "the engines need another name instead of the adapter `{shown}`, and this request's \
                 body cannot be changed: use BASE:ADAPTER for SGLang, and ADAPTER for vLLM"
            ),
        };
        Refused::new(RefusedKind::UnusableModel, message)
    }
}

/// The name under which the engine would list the request's adapter.
fn adapter_in<'n>(meaning: NameAtEngine<'n>, model: &'n str) -> &'n str {
    match meaning {
        NameAtEngine::PlainAdapter(name) | NameAtEngine::SglangAdapter { name, .. } => name,
        _ => model,
    }
}

fn ends_with_any(path: &str, ends: &[&str]) -> bool {
    ends.iter().any(|end| path.ends_with(end))
}
