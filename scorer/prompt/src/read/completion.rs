//! `/v1/completions` bodies.

use proto_model::CacheSalt;
use serde_json::Value;

use super::fields::{ObjectFields, Path, bad_number, token_id_or_count, within, wrong_type};
use super::{Body, BodyError, CommonRequestFields, PromptLogprobs, TokenizeOptions};
use crate::limits::RequestLimits;

/// A `/v1/completions` body, as far as it decides the prompts.
#[derive(Debug, Clone)]
pub struct CompletionRequest {
    pub(crate) common: CommonRequestFields,
    pub(crate) prompts: Vec<CompletionPrompt>,
    pub(crate) suffix: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CompletionPrompt {
    Text(String),
    Tokens(Vec<u32>),
}

impl CompletionRequest {
    pub fn parse(body: &[u8], limits: &RequestLimits) -> Result<Self, BodyError> {
        Self::of_body(body.into(), limits)
    }

    pub fn of_body(body: Body<'_>, limits: &RequestLimits) -> Result<Self, BodyError> {
        let mut fields = ObjectFields::of_body(body, limits)?;
        let common = fields.common(true)?;
        let prompts = match fields.take("prompt") {
            // vLLM puts the embeddings before all other prompts.
            _ if fields.has("prompt_embeds") => Vec::new(),
            Some(prompt) => parse_prompts(prompt, limits)?,
            None => return Err(fields.missing("prompt", ALLOWED)),
        };
        Ok(Self {
            common,
            prompts,
            suffix: fields.string("suffix")?,
        })
    }

    pub fn model(&self) -> Option<&str> {
        self.common.model.as_deref()
    }

    pub fn cache_salt(&self) -> Option<&CacheSalt> {
        self.common.salt.as_ref()
    }

    /// The adapter that SGLang's field `lora_path` names for the first prompt.
    pub fn lora_path(&self) -> Option<&str> {
        self.common.lora_path.as_deref()
    }

    pub fn prompt_logprobs(&self) -> PromptLogprobs {
        self.common.prompt_logprobs
    }

    /// Empty if the body has `prompt_embeds`.
    pub fn prompts(&self) -> &[CompletionPrompt] {
        &self.prompts
    }

    pub fn prompts_mut(&mut self) -> &mut [CompletionPrompt] {
        &mut self.prompts
    }

    /// The first prompt, and the text that is to follow the answer.
    pub fn into_first_prompt(self) -> (CompletionPrompt, Option<String>) {
        let first = self
            .prompts
            .into_iter()
            .next()
            .unwrap_or_else(|| CompletionPrompt::Tokens(Vec::new()));
        (first, self.suffix)
    }

    pub fn tokenize_options(&self) -> TokenizeOptions {
        self.common.tokenize
    }
}

const ALLOWED: &str =
    "a string, an array of strings, an array of token ids, or an array of such arrays";

fn parse_prompts(
    prompt: Value,
    limits: &RequestLimits,
) -> Result<Vec<CompletionPrompt>, BodyError> {
    let path = Path::Root.field("prompt");
    let values = match prompt {
        Value::String(text) => return Ok(vec![CompletionPrompt::Text(text)]),
        Value::Array(values) => values,
        other => return Err(wrong_type(path, &other, ALLOWED)),
    };

    // Engines read texts beside numbers as token ids too.
    let has_ids = values
        .iter()
        .any(|value| value.is_number() || value.is_boolean());
    let mut budget = limits.token_ids;
    match values.first() {
        None => Err(BodyError::BadValue {
            path: path.to_string(),
            found: "an empty array".to_owned(),
            allowed: ALLOWED,
        }),
        Some(_) if has_ids => Ok(vec![parse_tokens(values, path, &mut budget, limits)?]),
        Some(_) => within(path, values, limits.prompts)?
            .into_iter()
            .enumerate()
            .map(|(index, value)| parse_one(value, path.index(index), &mut budget, limits))
            .collect(),
    }
}

fn parse_one(
    value: Value,
    path: Path<'_>,
    budget: &mut usize,
    limits: &RequestLimits,
) -> Result<CompletionPrompt, BodyError> {
    match value {
        Value::String(text) => Ok(CompletionPrompt::Text(text)),
        Value::Array(values) => parse_tokens(values, path, budget, limits),
        other => Err(wrong_type(
            path,
            &other,
            "a string or an array of token ids, like the first entry",
        )),
    }
}

/// A prompt of token ids. `budget` is the number of ids that the request may still have.
fn parse_tokens(
    values: Vec<Value>,
    path: Path<'_>,
    budget: &mut usize,
    limits: &RequestLimits,
) -> Result<CompletionPrompt, BodyError> {
    let count = values.len();
    if count == 0 {
        return Err(BodyError::BadValue {
            path: path.to_string(),
            found: "an empty array".to_owned(),
            allowed: "at least one token id",
        });
    }

    *budget = budget
        .checked_sub(count)
        .ok_or_else(|| BodyError::TooMany {
            path: path.to_string(),
            count: limits.token_ids - *budget + count,
            limit: limits.token_ids,
        })?;

    let mut tokens = Vec::with_capacity(count);
    for (index, value) in values.iter().enumerate() {
        let Some(token) = token_id_or_count(value) else {
            let allowed = "a token id, an integer from 0 to 4294967295";
            return Err(bad_number(path.index(index), value, allowed));
        };
        tokens.push(token);
    }
    Ok(CompletionPrompt::Tokens(tokens))
}
