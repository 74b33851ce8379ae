//! Kimi's `tiktoken.model`. The file has only tokens. The other rules are those of the model's
//! `tokenization_kimi.py`, from K2 to K2.6.

use std::ops::Range;

use bitcannon::regexes::KIMI_K2;

use super::ranks;
use super::tokenizer::ModelTokenizer;
use super::tokenizer_config::{Token, TokenizerConfig};
use crate::engine::Engine;

pub(super) const TOKENIZER_CLASS: &str = "TikTokenTokenizer";

/// The ids after the file's tokens that are kept for special tokens.
const SPECIAL_IDS: usize = 258;

/// A text is tokenised in slices of this many characters.
const SLICE_CHARS: usize = 400_000;

/// A longer run of white space, or of other characters, is cut too.
const RUN_CHARS: usize = 25_000;

pub(super) fn load(file: &[u8], config: &TokenizerConfig) -> Result<ModelTokenizer, String> {
    if let Some(class) = &config.tokenizer_class
        && class != TOKENIZER_CLASS
    {
        return Err(format!(
            "the tokenizer's class is {class}, and only the rules of Kimi's {TOKENIZER_CLASS} are known"
        ));
    }

    let tokens = parse(file)?;
    let special: Vec<_> = (tokens.len()..tokens.len() + SPECIAL_IDS)
        .map(|id| special_token(id, config))
        .collect();
    ModelTokenizer::from_json(ranks::tokenizer_json(tokens, 0, KIMI_K2)?, &special)
}

/// Each token's rank and its bytes in base64, by rank.
fn parse(file: &[u8]) -> Result<Vec<(usize, &str)>, String> {
    let text = str::from_utf8(file).map_err(|_| "not UTF-8 text")?;

    let mut tokens = Vec::new();
    for (index, line) in text.lines().enumerate() {
        if let Some((token, rank)) = line.split_once(char::is_whitespace)
            && let Ok(rank) = rank.trim().parse::<usize>()
        {
            tokens.push((rank, token));
        } else if !line.is_empty() {
            return Err(format!("line {} is not a token and its rank", index + 1));
        }
    }

    tokens.sort_unstable();
    Ok(tokens)
}

fn special_token(id: usize, config: &TokenizerConfig) -> Token {
    let mut listed = config.added_tokens.iter();
    match listed.find(|(listed_id, _)| *listed_id as usize == id) {
        Some((_, token)) => Token::special(&token.content),
        None => Token::special(&format!("<|reserved_token_{id}|>")),
    }
}

/// The byte offsets at which a long text is cut before it is tokenised.
pub(super) fn cuts(text: &str, tokenizer: &ModelTokenizer, engine: Engine) -> Vec<usize> {
    let mut cuts = Vec::new();
    if text.len() <= RUN_CHARS {
        return cuts;
    }

    // vLLM calls the tokenizer through `transformers`, which first splits at special tokens.
    let mut start = 0;
    if matches!(engine, Engine::Vllm(_)) {
        while let Some((token_start, token_end)) = tokenizer.added_token(text, start, false) {
            push_cuts(text, start..token_start, &mut cuts);
            start = token_end;
        }
    }
    push_cuts(text, start..text.len(), &mut cuts);
    cuts
}

fn push_cuts(text: &str, piece: Range<usize>, cuts: &mut Vec<usize>) {
    if piece.len() <= RUN_CHARS {
        return;
    }

    let start = piece.start;
    let mut run = 0;
    let mut was_space = false;
    for (index, (offset, character)) in text[piece].char_indices().enumerate() {
        let is_space = character.is_whitespace();
        if is_space != was_space {
            run = 0;
        }

        let begins_slice = index > 0 && index.is_multiple_of(SLICE_CHARS);
        if begins_slice || run == RUN_CHARS {
            cuts.push(start + offset);
            run = 0;
        }

        run += 1;
        was_space = is_space;
    }
}
