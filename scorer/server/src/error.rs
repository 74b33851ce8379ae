//! Why a query has no answer.

use std::time::Duration;

use proto_api::{Failure, FailureKind, InvalidQuery, limits};

use crate::models::PromptsError;

/// The most model names in one message.
const MAX_LISTED_MODELS: usize = 20;

/// Why a query has no answer. Never carries prompt text.
#[derive(Debug, thiserror::Error)]
pub enum ScoreError {
    #[error(transparent)]
    Invalid(#[from] InvalidQuery),
    #[error("the index is not loaded yet; try again, or ask another scorer")]
    NotReady,
    #[error(
        "this scorer is new, and does not know all names of the models yet; try again, or ask another scorer"
    )]
    NamesPending,
    #[error("model {model:?} is unknown; known are: {}", list(.known))]
    UnknownModel { model: String, known: Vec<String> },
    #[error("adapter {lora:?} exists for {}; set model to one of them and lora to the adapter", list(.models))]
    AmbiguousAdapter { lora: String, models: Vec<String> },
    #[error("neither the request nor its body names a model; set model")]
    ModelMissing,
    #[error("model has {0} bytes; at most {max} are allowed", max = limits::NAME_BYTES)]
    NameTooLong(usize),
    #[error("no endpoint of model {model} has blocks of {given} tokens; known are {known:?}")]
    UnknownBlockSize {
        model: String,
        given: u32,
        known: Vec<u32>,
    },
    #[error("model {model} has endpoints with blocks of {known:?} tokens; say which the keys mean")]
    AmbiguousBlockSize { model: String, known: Vec<u32> },
    #[error(
        "model {model} is indexed by engine hashes (profile engine); content hashes match nothing there; send token ids or text"
    )]
    KeysNeedContent { model: String },
    #[error(
        "model {model} is indexed by engine hashes; configure models[].engine (algorithm, hash_seed \
         and version as on the engine), or profile: engine with server: sglang"
    )]
    HashRulesMissing { model: String },
    #[error(
        "model {model} is indexed by content, where engine hashes match nothing; give the ingestors \
         its profile: engine too"
    )]
    HashesNeedEngineProfile { model: String },
    #[error(
        "sgl-router's call names no model; configure one model with profile: engine and server: \
         sglang, or choose among several with scorer.sgl_router.model"
    )]
    SglRouterModelMissing,
    #[error(transparent)]
    Prompt(#[from] PromptsError),
    /// With the reason for which an engine was asked.
    #[error("no engine of the model gave this request's tokens in time; see kvatlas doctor")]
    NoEngineTokens(#[source] Box<Self>),
    #[error("{limit} {what} are in flight, which is the limit; try again, or ask another scorer")]
    Busy { what: &'static str, limit: usize },
    #[error(transparent)]
    Overloaded(#[from] OverloadCause),
    #[error("the caller's deadline passed before the response was ready")]
    DeadlineExceeded,
    #[error(
        "the response was not ready within {} ms, the scorer's own limit (its setting deadline); \
         try again, or ask another scorer",
        .0.as_millis()
    )]
    OwnDeadline(Duration),
    #[error(
        "the prompt was not tokenized in time; give the call a longer deadline, or add scorers"
    )]
    TokensLate,
    #[error("the query's worker ended without a response")]
    WorkerLost,
}

/// What an overloaded scorer lacks for a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OverloadCause {
    #[error(
        "the scorer is short of CPU time; ask another scorer, add scorers, or give a batch job a \
         deadline above 10 s"
    )]
    Cpu,
    #[error(
        "the query would wait for CPU time beyond its deadline; ask another scorer, or add scorers"
    )]
    Deadline,
    #[error(
        "the scorer's memory for waiting queries is full; keep fewer queries open, ask another \
         scorer, or add scorers"
    )]
    Memory,
}

impl From<OverloadCause> for Failure {
    fn from(refusal: OverloadCause) -> Self {
        ScoreError::from(refusal).into()
    }
}

impl ScoreError {
    pub(crate) fn is_over_budget(&self) -> bool {
        matches!(self, Self::Prompt(error) if error.is_over_budget())
    }

    /// Whether the prompt may be readable once an engine has published, or a tokenizer has loaded.
    pub(crate) fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::UnknownModel { .. }
                | Self::NamesPending
                | Self::ModelMissing
                | Self::Prompt(PromptsError::NoTokenizer { .. })
        )
    }
}

impl From<&ScoreError> for Failure {
    fn from(error: &ScoreError) -> Self {
        use FailureKind as Kind;
        let text = error.to_string();
        let field = |kind, field| Self::of_field(kind, field, text.clone());
        match error {
            ScoreError::Invalid(invalid) => invalid.clone().into(),
            ScoreError::NotReady | ScoreError::NamesPending => Self::new(Kind::Unavailable, text),
            ScoreError::UnknownModel { .. } => field(Kind::NotFound, "model"),
            ScoreError::AmbiguousAdapter { .. } => field(Kind::InvalidArgument, "lora"),
            ScoreError::ModelMissing | ScoreError::NameTooLong(_) => {
                field(Kind::InvalidArgument, "model")
            }
            ScoreError::UnknownBlockSize { .. } | ScoreError::AmbiguousBlockSize { .. } => {
                field(Kind::InvalidArgument, "keys.block_size")
            }
            ScoreError::KeysNeedContent { .. } => field(Kind::FailedPrecondition, "keys"),
            ScoreError::HashRulesMissing { .. }
            | ScoreError::HashesNeedEngineProfile { .. }
            | ScoreError::SglRouterModelMissing => field(Kind::FailedPrecondition, "model"),
            ScoreError::Prompt(error) => error.into(),
            ScoreError::NoEngineTokens(own) => match &**own {
                ScoreError::Prompt(own) => {
                    let mut failure = Self::from(own);
                    failure.message =
                        format!("{text}. The scorer has none either: {}", failure.message);
                    failure
                }
                _ => field(Kind::FailedPrecondition, "model"),
            },
            ScoreError::Busy { .. } | ScoreError::Overloaded(_) => Self::new(Kind::Busy, text),
            ScoreError::DeadlineExceeded | ScoreError::OwnDeadline(_) | ScoreError::TokensLate => {
                Self::new(Kind::DeadlineExceeded, text)
            }
            ScoreError::WorkerLost => Self::new(Kind::Internal, text),
        }
    }
}

impl From<ScoreError> for Failure {
    fn from(error: ScoreError) -> Self {
        Self::from(&error)
    }
}

fn list(names: &[String]) -> String {
    if names.is_empty() {
        return "none yet".to_owned();
    }
    let mut text = names[..names.len().min(MAX_LISTED_MODELS)].join(", ");
    if names.len() > MAX_LISTED_MODELS {
        text.push_str(&format!(" and {} more", names.len() - MAX_LISTED_MODELS));
    }
    text
}
