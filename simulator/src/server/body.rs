//! Request bodies, read as vLLM reads them.

use std::io::Read;

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;
use serde_json::Value;

use super::template::ChatTemplate;
use super::{messages, responses};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Api {
    /// `/v1/chat/completions`
    Chat,
    /// `/v1/completions`
    Completion,
    /// `/v1/messages`
    Messages,
    /// `/v1/responses`
    Responses,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Prompt {
    Text(String),
    TokenIds(Vec<u32>),
}

/// The fields that all APIs share.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Params {
    /// `None` or empty: the engine's own.
    pub(crate) model: Option<String>,
    max_tokens: Option<usize>,
    #[serde(alias = "max_output_tokens")]
    pub(crate) max_completion_tokens: Option<usize>,
    pub(crate) ignore_eos: bool,
    pub(crate) cache_salt: Option<String>,
    pub(crate) stream: Option<bool>,
    pub(crate) stream_options: Option<StreamOptions>,
    n: Option<u32>,
    pub(crate) return_token_ids: Option<bool>,
    pub(crate) kv_transfer_params: Option<Value>,
    pub(crate) bootstrap_host: Option<String>,
    pub(crate) bootstrap_port: Option<u64>,
    pub(crate) bootstrap_room: Option<u64>,
}

impl Params {
    pub(crate) fn max_tokens(&self) -> Option<usize> {
        self.max_completion_tokens.or(self.max_tokens)
    }
}

#[derive(Clone, Copy, Deserialize)]
pub(crate) struct StreamOptions {
    #[serde(default)]
    pub(crate) include_usage: bool,
}

#[derive(Deserialize)]
struct CompletionBody {
    prompt: CompletionPrompt,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum CompletionPrompt {
    Text(String),
    TokenIds(Vec<u32>),
    Texts(Vec<String>),
    Lists(Vec<Vec<u32>>),
}

/// Decompresses at most `limit` bytes. vLLM does this in a middleware.
pub(crate) fn decompress(coding: &str, body: &[u8], limit: u64) -> Result<Vec<u8>> {
    let coded: Box<dyn Read + '_> = match coding {
        "gzip" => Box::new(flate2::read::GzDecoder::new(body)),
        "zstd" => Box::new(zstd::Decoder::new(body)?),
        _ => Box::new(body),
    };
    let mut plain = Vec::new();
    coded.take(limit).read_to_end(&mut plain)?;
    Ok(plain)
}

fn parsed<'b, B: Deserialize<'b>>(body: &'b [u8]) -> Result<B> {
    serde_json::from_slice(body).context("body")
}

pub(super) fn read(api: Api, body: &[u8], template: &ChatTemplate) -> Result<(Params, Prompt)> {
    let params: Params = parsed(body)?;
    let prompt = match api {
        Api::Chat => Prompt::Text(template.render(parsed(body)?)?),
        Api::Completion => single_prompt(parsed::<CompletionBody>(body)?.prompt)?,
        Api::Messages => Prompt::Text(template.render(messages::chat(parsed(body)?))?),
        Api::Responses => Prompt::Text(template.render(responses::chat(parsed(body)?))?),
    };

    ensure!(
        params.n.is_none_or(|n| n == 1),
        "n: must be 1; a simulated engine gives one reply"
    );
    ensure!(
        params.max_tokens() != Some(0),
        "max_tokens: must be at least 1"
    );
    Ok((params, prompt))
}

fn single_prompt(prompt: CompletionPrompt) -> Result<Prompt> {
    Ok(match prompt {
        CompletionPrompt::Text(text) => Prompt::Text(text),
        CompletionPrompt::TokenIds(ids) => Prompt::TokenIds(ids),
        CompletionPrompt::Texts(mut texts) if texts.len() == 1 => Prompt::Text(texts.remove(0)),
        CompletionPrompt::Lists(mut lists) if lists.len() == 1 => Prompt::TokenIds(lists.remove(0)),
        _ => bail!("prompt: holds several prompts; send one"),
    })
}
