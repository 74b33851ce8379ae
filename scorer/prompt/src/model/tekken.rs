//! Mistral's `tekken.json`, as `mistral_common` 1.13 reads it.
//!
//! No text becomes a special token, so this tokenizer cannot serve a chat template.

use serde::Deserialize;

use super::ranks;
use super::tokenizer::ModelTokenizer;

/// The id of `<s>` in files that do not list their special tokens.
const DEFAULT_BOS: u32 = 1;

#[derive(Deserialize)]
struct TekkenFile {
    config: TekkenConfig,
    vocab: Vec<RankedToken>,
    special_tokens: Option<Vec<ControlToken>>,
}

#[derive(Deserialize)]
struct TekkenConfig {
    pattern: String,
    /// Includes the special tokens. The model does not use the file's further tokens.
    default_vocab_size: usize,
    /// The special tokens have the first ids.
    default_num_special_tokens: u16,
}

#[derive(Deserialize)]
struct RankedToken {
    rank: usize,
    token_bytes: String,
}

#[derive(Deserialize)]
struct ControlToken {
    rank: u32,
    token_str: String,
}

pub(super) fn load(file: &[u8]) -> Result<ModelTokenizer, String> {
    let file: TekkenFile = serde_json::from_slice(file).map_err(|error| error.to_string())?;
    let config = &file.config;

    let first_id = config.default_num_special_tokens;
    let count = config.default_vocab_size.saturating_sub(first_id.into());
    let Some(used) = file.vocab.get(..count) else {
        return Err(format!(
            "found {} tokens, expected {count}",
            file.vocab.len()
        ));
    };
    let tokens = used
        .iter()
        .map(|token| (token.rank, token.token_bytes.as_str()));
    let json = ranks::tokenizer_json(tokens, first_id.into(), &config.pattern)?;

    let mut special = file.special_tokens.iter().flatten();
    let bos = special
        .find(|token| token.token_str == "<s>")
        .map_or(DEFAULT_BOS, |token| token.rank);
    Ok(ModelTokenizer::from_json(json, &[])?.with_bos(bos))
}
