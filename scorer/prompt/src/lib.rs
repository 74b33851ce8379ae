//! Turns request bodies into the same prompts and token ids as the engine does.
//!
//! | step | file |
//! |---|---|
//! | read the body | `read` |
//! | make the chat that the engine gives to its template | `conversation` |
//! | render the template | `render`, `harmony` |
//! | tokenize the text | `model/prompt_text`, `model/pieces`, `model/tokenizer`, `token_cache` |
//!
//! Sync throughout; [`ModelLibrary::get`] and the hub client block on files and the network,
//! everything else only computes, for as long as its [`Budget`] allows.

mod budget;
mod causes;
mod conversation;
mod engine;
mod harmony;
mod hub;
mod json;
mod library;
mod limits;
mod long_texts;
mod model;
mod prompt;
mod read;
mod reasoning;
mod render;
mod serving;
mod token_cache;
mod values;

pub use budget::{Budget, OverBudget};
pub use causes::with_causes;
pub use engine::{Engine, EngineNameParseError};
pub use hub::{HubError, HubModel, HubSettings, Proxies};
pub use json::{JsonError, json_text, parse_json, to_standard_json};
pub use library::{
    LOAD_MAX, LibraryError, LibrarySettings, LoadStallReason, LoadedModel, ModelLibrary,
    ModelLocation, ModelReloadReport, ModelSource, UnlistedModelPolicy,
};
pub use limits::{RenderLimits, RequestLimits};
pub use model::{HybridLayerKind, LoadError, Model, ModelFiles, PartlyTokenizedPrompt};
pub use prompt::{PromptError, TokenizeError, TokenizedPrompt};
pub use read::{
    Body, BodyError, ChatApiKind, ChatRequest, CompletionPrompt, CompletionRequest,
    PartlyParsedChatBody, PlainPrompt, PromptLogprobs, REUSE_LIMIT_FIELD, TokenizeOptions,
    TruncationTarget,
};
pub use render::{RenderError, Template, TemplateCompileError};
pub use serving::{Clock, ContentFormat, ServingSettings};
pub use token_cache::TokenCacheStats;
