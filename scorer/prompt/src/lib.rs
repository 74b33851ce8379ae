//! Turns request bodies into the same prompts and token ids as the engine does.
//!
//! | step | file |
//! |---|---|
//! | read the body | `read` |
//! | make the chat that the engine gives to its template | `conversation` |
//! | render the template | `render` |
//! | tokenize the text | `model/prompt_text`, `model/tokenizer`, `token_cache` |
//!
//! Sync throughout; [`ModelLibrary::get`] and the hub client block on files and the network,
//! everything else only computes.

mod conversation;
mod engine;
mod hub;
mod json;
mod library;
mod limits;
mod model;
mod prompt;
mod read;
mod render;
mod token_cache;

pub use engine::{Engine, EngineError};
pub use hub::{HubError, HubModel, HubSettings, Proxies};
pub use json::JsonError;
pub use library::{
    LOAD_MAX, LibraryError, LibrarySettings, LoadStall, LoadedModel, ModelLibrary, ModelLocation,
    ModelSource, SourceChanges, Unlisted,
};
pub use limits::{RenderLimits, RequestLimits};
pub use model::{HybridLayers, LoadError, Model, ModelFiles, PromptText, ServingSettings};
pub use prompt::{PromptError, TokenizedPrompt};
pub use read::{
    Body, BodyError, ChatBody, ChatInterface, ChatRequest, CompletionPrompt, CompletionRequest,
    PlainPrompt, PromptLogprobs, TokenizeOptions, Truncate,
};
pub use render::{Clock, ContentFormat, RenderError, Template, TemplateError};
pub use token_cache::TokenCacheStats;

/// The error and its chain of causes in one line, for logs and statuses.
pub fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| (*cause).source()) {
        text = format!("{text}: {cause}");
    }
    text
}
