//! Each way in which a message can be invalid.

use proto_model::EndpointError;

use crate::{CandidateError, Failure, FailureKind, limits};

/// Why a `ScoreRequest` is not a query.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum InvalidQuery {
    #[error("request_id has {0} bytes; at most {max} are allowed", max = limits::REQUEST_ID_BYTES)]
    RequestIdTooLong(usize),
    #[error("request_id is empty; on a stream it is needed to tell the responses apart")]
    RequestIdMissing,
    #[error("model is empty; name the model, an alias of it, or a LoRA adapter")]
    ModelMissing,
    #[error("{field} has {length} bytes; at most {max} are allowed", max = limits::NAME_BYTES)]
    NameTooLong {
        /// `model` or `lora`.
        field: &'static str,
        length: usize,
    },
    #[error("lora is empty; leave it out for the base model")]
    LoraEmpty,
    #[error(
        "the prompt is missing; set one of text, tokens, chat, completion, responses, messages, \
         token_ids_le, keys"
    )]
    InputMissing,
    #[error("{0} is empty; give the JSON body of the request")]
    BodyEmpty(&'static str),
    #[error("token_ids_le has {0} bytes; every id takes 4, so give a multiple of 4")]
    TokenBytes(usize),
    #[error("{form} has {size} {unit}; at most {limit} are allowed")]
    InputTooLarge {
        form: &'static str,
        size: usize,
        unit: &'static str,
        limit: usize,
    },
    #[error("keys.form is {0}; say FORM_KEY, FORM_ROLLING or FORM_LOCAL")]
    KeyForm(i32),
    #[error("keys.block_size is 0; with form key the block size must be given")]
    BlockSizeMissing,
    #[error("keys.block_size is {0}; at most {max} is allowed", max = limits::BLOCK_SIZE)]
    BlockSizeTooLarge(u32),
    #[error("keys.prompt_tokens is {prompt_tokens}, less than {blocks} blocks of {block_size}")]
    PromptTooShort {
        prompt_tokens: u32,
        blocks: usize,
        block_size: u32,
    },
    #[error("cache_salt has {0} bytes; 1 to {max} are allowed", max = limits::SALT_BYTES)]
    Salt(usize),
    #[error("{0} cannot be combined with keys; hash it into the keys, or send tokens")]
    NotWithKeys(&'static str),
    #[error("items cannot be combined with {0}; their positions are known only beside tokens")]
    ItemsNotWith(&'static str),
    #[error("items has {0} elements; at most {max} are allowed", max = limits::ITEMS)]
    TooManyItems(usize),
    #[error("items[{index}].{part} is {seen}; expected {expected}")]
    Item {
        /// The item's index, from 0.
        index: usize,
        part: &'static str,
        seen: u64,
        expected: &'static str,
    },
    #[error("candidates has {0} elements; at most {max} are allowed", max = limits::CANDIDATES)]
    TooManyCandidates(usize),
    #[error("candidates[{index}]: {error}")]
    Candidate {
        /// The candidate's index, from 0.
        index: usize,
        error: CandidateError,
    },
    #[error("weights.{medium} is {weight}; expected a number from 0 to 1")]
    Weight { medium: &'static str, weight: f64 },
    #[error("limit is {0}; at most {max} is allowed, 0 for the scorer's own", max = limits::ENDPOINTS)]
    LimitTooLarge(u32),
    #[error("best_holders is {0}; at most {max} is allowed", max = limits::ENDPOINTS)]
    TooManyHolders(usize),
    #[error(
        "estimation cannot be combined with {0}; recorded routes are found by the prompt's text: \
         send text or a request body"
    )]
    EstimationNotWith(&'static str),
    #[error("include_token_ids cannot be combined with estimation, which makes no tokens")]
    TokensWithEstimation,
    #[error("estimation.{part} is {seen}; at most {limit} is allowed, 0 for the default")]
    Estimation {
        part: &'static str,
        seen: u32,
        limit: u32,
    },
}

impl InvalidQuery {
    #[must_use]
    pub fn field(&self) -> &'static str {
        match self {
            Self::RequestIdTooLong(_) | Self::RequestIdMissing => "request_id",
            Self::ModelMissing => "model",
            Self::NameTooLong { field, .. } => field,
            Self::LoraEmpty => "lora",
            Self::InputMissing => "input",
            Self::BodyEmpty(form) | Self::InputTooLarge { form, .. } => form,
            Self::TokenBytes(_) => "token_ids_le",
            Self::KeyForm(_) => "keys.form",
            Self::BlockSizeMissing | Self::BlockSizeTooLarge(_) => "keys.block_size",
            Self::PromptTooShort { .. } => "keys.prompt_tokens",
            Self::Salt(_) => "cache_salt",
            Self::NotWithKeys(field) => field,
            Self::ItemsNotWith(_) | Self::TooManyItems(_) | Self::Item { .. } => "items",
            Self::TooManyCandidates(_) | Self::Candidate { .. } => "candidates",
            Self::Weight { .. } => "weights",
            Self::LimitTooLarge(_) => "limit",
            Self::TooManyHolders(_) => "best_holders",
            Self::EstimationNotWith(_) | Self::Estimation { .. } => "estimation",
            Self::TokensWithEstimation => "include_token_ids",
        }
    }
}

impl From<InvalidQuery> for Failure {
    fn from(error: InvalidQuery) -> Self {
        let kind = match error {
            InvalidQuery::InputTooLarge { .. }
            | InvalidQuery::TooManyItems(_)
            | InvalidQuery::TooManyCandidates(_) => FailureKind::TooLarge,
            _ => FailureKind::InvalidArgument,
        };
        Self::of_field(kind, error.field(), error.to_string())
    }
}

/// Why a server's message cannot be used. Seen by clients of a foreign or newer server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidResponse {
    #[error("{0} is missing or of a kind that this version does not know")]
    Missing(&'static str),
    #[error("{field} has the unknown value {value}")]
    Unknown { field: &'static str, value: i32 },
    #[error("publisher: {0}")]
    Publisher(#[from] EndpointError),
    /// The scope does not follow from the space's other fields.
    #[error(
        "space.scope is {found:#018x}, but its fields give {expected:#018x}: another key version"
    )]
    Scope { found: u64, expected: u64 },
    #[error("{found} outcomes for {expected} commands")]
    Outcomes { found: usize, expected: usize },
}
