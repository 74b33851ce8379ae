//! The result: a prompt as the engine will see it.

use proto_model::CacheSalt;

use crate::budget::OverBudget;
use crate::engine::Engine;
use crate::read::BodyError;
use crate::render::{RenderError, TemplateCompileError};

/// One prompt's token ids, with what else its block keys depend on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenizedPrompt {
    /// The prompt's token ids, exactly the engine's.
    pub token_ids: Vec<u32>,
    /// Whether the ids end before the first multimodal part. Only the engine knows how many tokens an
    /// image, audio or video takes.
    pub until_multimodal: bool,
    /// The salt of the first block.
    pub salt: Option<CacheSalt>,
    /// The model or LoRA adapter that the request names; without one, the model
    /// that tokenised it.
    pub model: String,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PromptError {
    #[error(transparent)]
    Body(BodyError),
    #[error(
        "model {model:?} has no chat template{}; configure one for it, or use completions",
        if *.tools { " for requests with tools" } else { "" }
    )]
    NoTemplate { model: String, tools: bool },
    #[error(
        "model {model:?} ({kind}): {engine} renders the chats of such models by code of its own, not by \
         their chat template"
    )]
    OwnRenderer {
        model: String,
        kind: String,
        engine: Engine,
    },
    #[error("the request's chat_template cannot be compiled")]
    Template(#[source] TemplateCompileError),
    #[error("the chat template cannot be rendered")]
    Render(#[source] RenderError),
    #[error("the tokenizer of model {model:?} cannot take the text")]
    Tokenizer {
        model: String,
        #[source]
        error: TokenizeError,
    },
    #[error(
        "truncate_prompt_tokens: which tokens are kept depends on those of an image, audio or \
         video, whose number only the engine knows"
    )]
    TruncatedMultimodal,
    #[error(
        "truncate_prompt_tokens: -1 needs the context length of model {model:?}; configure its max_model_len, or send the number"
    )]
    ContextUnknown { model: String },
    #[error("truncate_prompt_tokens: the context of {context} tokens less {output} output tokens allows at most {}", .context.saturating_sub(*.output))]
    ContextTooSmall { context: usize, output: usize },
}

impl PromptError {
    pub fn is_over_budget(&self) -> bool {
        matches!(
            self,
            Self::Render(RenderError::OverBudget(_))
                | Self::Tokenizer {
                    error: TokenizeError::OverBudget(_),
                    ..
                }
        )
    }
}

/// Why a text has no token ids.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenizeError {
    #[error(
        "the text has a number of more than {limit} digits, which is the limit with this \
         tokenizer's pattern; send the prompt's token IDs"
    )]
    NumberTooLong { limit: usize },
    #[error(
        "the text is tokenized in pieces of {limit} bytes, but at the end of one each cut would \
         change its tokens; send the prompt's token IDs"
    )]
    NoCut { limit: usize },
    #[error(transparent)]
    OverBudget(#[from] OverBudget),
    #[error("{0}")]
    Library(String),
}
