//! OpenAI's and Anthropic's request bodies, as far as they decide the prompt.
//!
//! The other fields (sampling, streaming, tracing) do not change the prompt's tokens, and are not
//! read.
//!
//! A body is refused only if both vLLM and SGLang refuse it, if it exceeds a limit, or if its prompt
//! cannot be known here. So some bodies that an engine refuses are accepted: for example, those with an
//! invalid value in a field that the other engine ignores.

mod body;
mod chat;
mod completion;
mod density;
mod fields;
mod message;
mod messages;
mod plain;
mod responses;
mod responses_tools;
mod sglang;
mod tools;

pub use body::{ChatApiKind, PartlyParsedChatBody};
pub use chat::ChatRequest;
pub(crate) use chat::{ChatTemplateFields, effort_text};
pub use completion::{CompletionPrompt, CompletionRequest};
pub(crate) use message::{Content, Message, Part, without_billing_line};
pub use plain::PlainPrompt;
pub(crate) use sglang::SglangConversionRules;
pub(crate) use tools::{Tool, ToolCall, ToolChoice};

use proto_model::CacheSalt;

use crate::budget::{Budget, OverBudget};
use crate::engine::Engine;
use crate::json::JsonError;

/// A request body. Contains prompt text: never log it.
pub struct Body<'a> {
    pub bytes: &'a [u8],
    /// The same bytes, if the caller has parsed them.
    pub document: Option<serde_json::Map<String, serde_json::Value>>,
    /// For parsing the bytes.
    pub budget: &'a Budget,
}

impl<'a> From<&'a [u8]> for Body<'a> {
    fn from(bytes: &'a [u8]) -> Self {
        Self {
            bytes,
            document: None,
            budget: &Budget::Unlimited,
        }
    }
}

/// How the prompt's text becomes token ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TokenizeOptions {
    /// Whether the tokenizer adds its special tokens (`<s>` and the like): off by
    /// default for chat, whose template writes them, on for completions.
    pub add_special_tokens: bool,
    /// How many of the prompt's tokens to keep; `None` keeps all.
    pub truncate: Option<TruncationTarget>,
    /// Whether truncation keeps the first tokens; the default keeps the last.
    pub truncate_right: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TruncationTarget {
    To(usize),
    /// To the length that the model's context allows (`-1`).
    ToContext {
        /// The most tokens of the answer, if the request limits them.
        output_tokens: Option<usize>,
    },
}

/// The fields that chat and completion bodies share.
#[derive(Debug, Clone)]
pub(crate) struct CommonRequestFields {
    pub(crate) model: Option<String>,
    pub(crate) salt: Option<CacheSalt>,
    pub(crate) tokenize: TokenizeOptions,
    pub(crate) lora_path: Option<String>,
    pub(crate) prompt_logprobs: PromptLogprobs,
}

/// The picker sets this field in the completion that it makes of a request for an engine's native route.
/// No engine reads it.
pub const REUSE_LIMIT_FIELD: &str = "kvatlas_reuse_limit";

/// Whether a request asks for the log probabilities of its prompt's tokens, as each engine reads it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PromptLogprobs {
    vllm: bool,
    sglang: bool,
    /// From [`REUSE_LIMIT_FIELD`].
    native_limit: Option<u32>,
}

impl PromptLogprobs {
    /// The most tokens that the engine takes from its cache, because it computes the others for their
    /// log probabilities. `None` if there is no such limit.
    pub fn reuse_limit(self, engine: Engine) -> Option<u32> {
        let computes_all = match engine {
            Engine::Vllm(_) => self.vllm,
            Engine::Sglang(_) => self.sglang,
        };
        if computes_all {
            Some(0)
        } else {
            self.native_limit
        }
    }
}

/// Why a request body is refused. The text names the path in the body, what was found there and
/// what is allowed. Values that may be secret are not shown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    #[error(
        "body of {bytes} bytes exceeds the limit of {limit} bytes; shorten the prompt or raise the limit"
    )]
    TooLarge { bytes: usize, limit: usize },
    #[error(
        "body of {bytes} bytes has so many small JSON values that they would take {memory} bytes, \
         and the limit is {factor} times the body's size plus 1 MiB; send the prompt's token \
         IDs, or ask for estimates",
        factor = density::SIZE_FACTOR_MAX
    )]
    TooDense { bytes: usize, memory: usize },
    #[error(transparent)]
    OverBudget(#[from] OverBudget),
    #[error("body is not usable JSON; send one JSON object in UTF-8")]
    Json(#[source] JsonError),
    #[error("{path}: found {found}, allowed is {allowed}")]
    WrongType {
        path: String,
        found: &'static str,
        allowed: &'static str,
    },
    #[error("{path}: missing; give {allowed}")]
    Missing { path: String, allowed: &'static str },
    #[error("{path}: found {found}, allowed is {allowed}")]
    BadValue {
        path: String,
        found: String,
        allowed: &'static str,
    },
    /// A content part or input item of a type that an engine may know.
    #[error(
        "{path}: found {kind:?}, allowed is text, input_text, output_text, refusal, thinking, \
         tool_reference or a kind of media"
    )]
    UnknownPart { path: String, kind: String },
    #[error("{path}: {count} entries exceed the limit of {limit}")]
    TooMany {
        path: String,
        count: usize,
        limit: usize,
    },
    #[error("chat_template_kwargs.{name}: the engine sets this itself; use the body's own field")]
    ReservedVariable { name: &'static str },
    #[error(
        "previous_response_id: the earlier turns are known only to the engine that keeps them; \
         send the request there, or the whole conversation as input"
    )]
    EarlierTurnsElsewhere,
    #[error(
        "chat_template: templates in requests are switched off, as in vLLM without \
         --trust-request-chat-template; leave it out, or allow it in this service too"
    )]
    TemplateNotAllowed,
}
