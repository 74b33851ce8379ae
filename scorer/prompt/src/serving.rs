//! What decides how an engine renders the chats of a model, besides its template.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use minijinja::Value;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use crate::engine::Engine;
use crate::limits::RenderLimits;

/// How the engines serve the model, where that differs from what its files say.
#[derive(Debug, Clone, Default)]
pub struct ServingSettings {
    pub engine: Engine,
    /// The source of a template to use instead of the model's
    /// (`--chat-template`).
    pub chat_template: Option<String>,
    /// The form in which templates take content (`--chat-template-content-format`); detected if
    /// absent.
    pub content_format: Option<ContentFormat>,
    /// Template variables for requests that do not set them
    /// (`--default-chat-template-kwargs`).
    pub template_variables: Map<String, Json>,
    /// Whether a request that forbids the model to call tools leaves them out of the
    /// prompt (vLLM's `--exclude-tools-when-tool-choice-none`).
    pub exclude_unused_tools: bool,
    /// Reasoning efforts that templates know by other names than requests do
    /// (vLLM's `--reasoning-effort-map`).
    pub reasoning_efforts: BTreeMap<String, String>,
    /// The engines' context in tokens (`--max-model-len`), needed only for
    /// requests that truncate to it.
    pub max_model_len: Option<usize>,
    pub render: RenderLimits,
    pub clock: Clock,
}

/// How message content is given to a template.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContentFormat {
    /// As one text.
    #[serde(rename = "string")]
    String,
    /// As a list of parts.
    #[serde(rename = "openai")]
    Parts,
}

/// What a template's input takes from the model.
#[derive(Debug)]
pub(crate) struct SpecialTokensAndFamily {
    pub(crate) special_tokens: Vec<(String, Value)>,
    pub(crate) family: ModelFamily,
}

/// The models with a template that have rules of their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ModelFamily {
    Gigachat4,
    Kimi,
    MinimaxM3,
    Other,
}

/// What `strftime_now` reads: the engine's wall clock and time zone. Templates
/// that print the date give equal prompts only if both agree.
#[derive(Clone)]
pub struct Clock(Arc<dyn Fn() -> i64 + Send + Sync>);

impl Clock {
    /// The system's clock in the process's time zone (`TZ`, or else `/etc/localtime`), as in Python.
    pub fn system() -> Self {
        Self::from_fn(|| {
            let now = jiff::ZonedDateTime::now();
            now.timestamp().as_second() + i64::from(now.offset().seconds())
        })
    }

    /// Any clock: local seconds since 1970-01-01T00:00.
    pub fn from_fn(now: impl Fn() -> i64 + Send + Sync + 'static) -> Self {
        Self(Arc::new(now))
    }

    pub(crate) fn now(&self) -> i64 {
        (self.0)()
    }
}

impl Default for Clock {
    fn default() -> Self {
        Self::system()
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Clock(..)")
    }
}
