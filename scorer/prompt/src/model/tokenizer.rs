//! Text to token ids, with the tokenizer configured as in `transformers`.
//!
//! In this crate, only this module uses `tokenizers`. It needs items that the crate's documentation
//! hides, so the crate's version is pinned.

use std::collections::HashSet;
use std::fmt;

use bitcannon::regexes::{CL100K, DEEPSEEK, GPT2, KIMI_K2, O200K, QWEN35, TEKKEN};
use serde_json::{Value, json};
use tokenizers::piece_normalizers::PrependScheme;
use tokenizers::pipeline::{
    Normalizer, PatternMatcher, PieceNormalizer, PreTokenize, PreTokenizer, PreTokenizerScratch,
    normalize_all,
};
use tokenizers::pre_tokenizers::SplitPattern;
use tokenizers::{EncodeOptions, SplitDelimiterBehavior, Tokenizer};

use super::pieces::{Cut, PIECE_BYTES, WHOLE_BYTES_MAX};
use super::tokenizer_config::Token;
use super::{LoadError, ModelFiles, SpecialTokens, TokenizerConfig};
use crate::budget::Budget;
use crate::engine::Engine;
use crate::prompt::TokenizeError;
use crate::token_cache::SegmentHasher;

/// Classes that prepend the `bos_token` by default.
const CLASSES_WITH_BOS: [&str; 3] = ["LlamaTokenizer", "CodeLlamaTokenizer", "GemmaTokenizer"];

pub(super) struct ModelTokenizer {
    inner: Tokenizer,
    cuts: SafeTextSplitRule,
    /// Whether a pattern may read far beyond its match, as for digits in groups of thousands.
    pub(super) looks_ahead: bool,
    /// The ids before and after a text with `add_special_tokens`.
    around: [Vec<u32>; 2],
    /// The same as `tokenizer_config.json` has them, which `transformers` 5 ignores.
    configured_around: Option<[Vec<u32>; 2]>,
    pub(super) segment_keys: SegmentHasher,
}

impl fmt::Debug for ModelTokenizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ModelTokenizer").finish_non_exhaustive()
    }
}

/// Which of a prompt's ids to keep.
#[derive(Debug, Clone, Copy)]
pub(super) struct Truncation {
    pub(super) limit: usize,
    /// Keep the first ids instead of the last.
    pub(super) keeps_first: bool,
}

impl Truncation {
    pub(super) fn truncate(self, ids: &mut Vec<u32>) {
        if self.keeps_first {
            ids.truncate(self.limit);
        } else {
            ids.drain(..ids.len().saturating_sub(self.limit));
        }
    }
}

impl ModelTokenizer {
    pub(super) fn load(
        tokenizer_json: &[u8],
        files: &ModelFiles,
        config: &TokenizerConfig,
        special: &SpecialTokens,
    ) -> Result<Self, LoadError> {
        let missing = missing_tokens(files, config, special)?;
        let mut tokenizer = serde_json::from_slice(tokenizer_json)
            .map_err(|error| error.to_string())
            .and_then(|json| Self::from_json(json, &missing))
            .map_err(|reason| LoadError::Tokenizer { reason })?;

        if config.add_bos_token.is_some() || config.add_eos_token.is_some() {
            tokenizer.configured_around = Some(tokenizer.bos_and_eos(config, special));
        }
        Ok(tokenizer)
    }

    /// Takes the content of a `tokenizer.json`, and appends the `missing` tokens.
    pub(super) fn from_json(json: Value, missing: &[Token]) -> Result<Self, String> {
        let inner = build(json, missing)?;

        let single = inner.get_post_processor().single();
        let around =
            [&single.prefix, &single.suffix].map(|run| run.iter().map(|(id, _)| id.id()).collect());
        Ok(Self {
            cuts: SafeTextSplitRule::of(&inner),
            looks_ahead: has_lookahead(inner.get_pre_tokenizer()),
            inner,
            around,
            configured_around: None,
            segment_keys: SegmentHasher::new(),
        })
    }

    /// Puts this id before a text with `add_special_tokens`.
    pub(super) fn with_bos(mut self, id: u32) -> Self {
        self.around = [vec![id], Vec::new()];
        self
    }

    pub(super) fn around(&self, engine: Engine) -> &[Vec<u32>; 2] {
        match &self.configured_around {
            Some(configured) if !engine.has_transformers_5() => configured,
            _ => &self.around,
        }
    }

    /// Whether the tokenizer's rules allow a cut between any two pre-tokens.
    pub(super) fn cuts_anywhere(&self) -> bool {
        self.cuts == SafeTextSplitRule::Anywhere
    }

    pub(super) fn is_added_token(&self, token: &str) -> bool {
        self.added_token(token, 0, false) == Some((0, token.len()))
    }

    /// The next offset at which the text can be cut without changing its ids: the first added token
    /// at least `least` bytes after `from`, or the end of the text.
    pub(super) fn next_cut(&self, text: &str, from: usize, least: usize) -> usize {
        if self.cuts == SafeTextSplitRule::None {
            return text.len();
        }

        let mut offset = from;
        while let Some((start, end)) = self.added_token(text, offset, false) {
            if start >= from + least {
                return start;
            }
            offset = end;
        }
        text.len()
    }

    pub(super) fn encode(&self, text: &str) -> Result<Vec<u32>, String> {
        // The request decides about special tokens and truncation.
        let plain = EncodeOptions::no_specials()
            .without_padding()
            .without_truncation();

        // Common texts have three to five bytes a token.
        let mut ids = Vec::with_capacity(text.len() / 3);
        self.inner
            .encode_into(text, &plain, &mut ids)
            .map_err(|error| error.to_string())?;
        Ok(ids.into_iter().map(u32::from).collect())
    }

    /// Appends the ids of a prefix of `text`, and returns where that prefix ends.
    ///
    /// The prefix has `bytes` or slightly fewer. It is longer if that would be only two pre-tokens, or
    /// if the tokenizer allows no such cut, but never longer than [`WHOLE_BYTES_MAX`]. With
    /// `before_multimodal`, only ids that the following multimodal item cannot change are appended.
    pub(super) fn encode_start(
        &self,
        text: &str,
        mut bytes: usize,
        before_multimodal: bool,
        budget: &Budget,
        ids: &mut Vec<u32>,
    ) -> Result<Cut, TokenizeError> {
        let encode = |text: &str| self.encode_within(text, budget);

        while self.cuts_anywhere()
            && (bytes < text.len() || before_multimodal)
            && (bytes <= PIECE_BYTES || text.len() <= WHOLE_BYTES_MAX)
        {
            let last_pre_tokens = self.last_pre_tokens(text, bytes);
            if let Some((last, end)) = last_pre_tokens.map_err(TokenizeError::Library)? {
                ids.extend(encode(&text[..end])?);
                let last_ids = encode(&text[last..end])?.len();
                ids.truncate(ids.len() - last_ids);
                return Ok(Cut::at(last));
            }
            if bytes >= text.len() {
                break;
            }
            bytes *= 2;
        }

        if text.len() > WHOLE_BYTES_MAX {
            return self.encode_piece(text, budget, ids);
        }
        if before_multimodal {
            // A multimodal placeholder begins with a special token, punctuation or a word. Only the ids
            // that are the same before a `<` and before a letter are certain.
            let before_sign = encode(&format!("{text}<"))?;
            let before_letter = encode(&format!("{text}a"))?;
            let pairs = before_sign.into_iter().zip(before_letter);
            ids.extend(
                pairs
                    .take_while(|(one, other)| one == other)
                    .map(|(id, _)| id),
            );
        } else {
            ids.extend(encode(text)?);
        }
        Ok(Cut::at(text.len()))
    }

    /// The byte range of the last two pre-tokens within the first `bytes`; `None` if none precedes
    /// them. Later text may merge both: `we` and `'l`, or a line feed and an indentation.
    fn last_pre_tokens(&self, text: &str, bytes: usize) -> Result<Option<(usize, usize)>, String> {
        let end = text.floor_char_boundary(bytes);

        // Added tokens are not pre-tokenised, and one may extend beyond `end`.
        let window = &text[..text.floor_char_boundary(end + LONGEST_TOKEN)];
        let mut plain_start = 0;
        for normalized in [false, true] {
            while let Some((start, after)) = self.added_token(window, plain_start, normalized)
                && start < end
            {
                plain_start = after;
            }
        }
        if plain_start >= end {
            return Ok(Some((plain_start, plain_start)));
        }

        let plain = &text[plain_start..end];
        let failed = |error: tokenizers::Error| error.to_string();
        let normalized = normalize_all(self.inner.get_normalizers(), plain).map_err(failed)?;
        let mut spans = Vec::new();
        self.inner
            .get_pre_tokenizer()
            .pre_tokenize(plain, &mut PreTokenizerScratch::default(), &mut spans)
            .map_err(failed)?;

        // The spans are those of the tokenizer only if normalising leaves the text as it is.
        let Some(span) = spans.get(spans.len().saturating_sub(2)) else {
            return Ok(None);
        };
        let start = plain_start + span.start as usize;
        Ok((start > 0 && normalized == plain).then_some((start, end)))
    }

    /// The ids around a text if the configuration says whether to add `bos_token` and `eos_token`,
    /// which overrides `tokenizer.json`.
    fn bos_and_eos(&self, config: &TokenizerConfig, special: &SpecialTokens) -> [Vec<u32>; 2] {
        let class = config
            .tokenizer_class
            .as_deref()
            .map(|class| class.trim_end_matches("Fast"));
        let adds_bos = class.is_some_and(|class| CLASSES_WITH_BOS.contains(&class));

        // A special token's text encodes to exactly that token.
        let token = |wanted: bool, name: &str| {
            if wanted
                && let Some(token) = special.get(name)
                && let Ok(ids) = self.encode(token)
                && ids.len() == 1
            {
                return ids;
            }
            Vec::new()
        };
        [
            token(config.add_bos_token.unwrap_or(adds_bos), "bos_token"),
            token(config.add_eos_token.unwrap_or(false), "eos_token"),
        ]
    }

    /// The byte range of the first added token at or after `from`.
    pub(super) fn added_token(
        &self,
        text: &str,
        from: usize,
        normalized: bool,
    ) -> Option<(usize, usize)> {
        let added = self.inner.get_added_vocabulary();
        let found = added.extract_next(text, from, normalized, false);
        found.map(|(range, _)| range)
    }
}

/// The length limit of added tokens, in bytes. With longer ones, a text is one segment.
pub(super) const LONGEST_TOKEN: usize = 1024;

/// Where a text can be cut without changing an id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SafeTextSplitRule {
    None,
    /// Where an added token begins.
    AtTokens,
    /// At added tokens, and anywhere else if the last two pre-tokens are tokenised again.
    Anywhere,
}

impl SafeTextSplitRule {
    fn of(tokenizer: &Tokenizer) -> Self {
        let added = || tokenizer.get_added_vocabulary().get_added_tokens_decoder();
        let normalizers = tokenizer.get_normalizers();
        let piece_normalizer = tokenizer.get_piece_normalizer();

        // In these cases the ids on one side of a cut would depend on the text on the other side.
        let has_context_token = added().any(|(_, token)| {
            token.lstrip || token.rstrip || token.single_word || token.content.len() > LONGEST_TOKEN
        });
        let prepends_at_start = match piece_normalizer {
            Some(PieceNormalizer::Metaspace(metaspace)) => {
                metaspace.prepend() == PrependScheme::First
            }
            _ => false,
        };
        if has_context_token || prepends_at_start {
            return Self::None;
        }

        let only_nfc = normalizers
            .iter()
            .all(|normalizer| matches!(normalizer, Normalizer::NFC(_)));
        let has_normalized_token = added().any(|(_, token)| token.normalized);
        let leaves_text = piece_normalizer.is_none()
            && (normalizers.is_empty() || (only_nfc && !has_normalized_token));
        if leaves_text && has_short_lookahead(tokenizer.get_pre_tokenizer()) {
            Self::Anywhere
        } else {
            Self::AtTokens
        }
    }
}

fn build(mut json: Value, missing: &[Token]) -> Result<Tokenizer, String> {
    drop_unused_fields(&mut json);
    append_tokens(&mut json, missing);
    tokenizers::canonicalize_value(&mut json).map_err(|error| error.to_string())?;

    // The document is large, so it is freed before the library builds its own form.
    let text = json.to_string();
    drop(json);
    tokenizers::from_json(&text).map_err(|error| error.to_string())
}

/// The library refuses fields that it does not know, although they change no id. Files in its own
/// format 2.0 stay as they are.
fn drop_unused_fields(json: &mut Value) {
    const USED: [&str; 6] = [
        "added_tokens",
        "normalizer",
        "pre_tokenizer",
        "model",
        "post_processor",
        "decoder",
    ];

    if json["version"] != "2.0"
        && let Some(fields) = json.as_object_mut()
    {
        fields.retain(|name, value| USED.contains(&name.as_str()) && !value.is_null());
    }
}

/// Appends the tokens that `added_tokens` lacks.
fn append_tokens(json: &mut Value, tokens: &[Token]) {
    let Some(fields) = json.as_object_mut() else {
        return;
    };
    let Value::Array(added) = fields.entry("added_tokens").or_insert_with(|| json!([])) else {
        return;
    };

    let mut known: HashSet<String> = added
        .iter()
        .filter_map(|token| Some(token.get("content")?.as_str()?.to_owned()))
        .collect();
    for token in tokens {
        if token.content.is_empty() || !known.insert(token.content.clone()) {
            continue;
        }
        // The library numbers added tokens in the order of the list, and ignores this id.
        added.push(json!({
            "id": u32::MAX,
            "content": token.content,
            "special": token.special,
            "single_word": token.single_word,
            "lstrip": token.lstrip,
            "rstrip": token.rstrip,
            "normalized": token.normalized,
        }));
    }
}

/// The tokens that files other than `tokenizer.json` list, in the order in which they are added.
fn missing_tokens(
    files: &ModelFiles,
    config: &TokenizerConfig,
    special: &SpecialTokens,
) -> Result<Vec<Token>, LoadError> {
    let listed = config.added_tokens.iter();
    let mut missing: Vec<Token> = listed.map(|(_, token)| token.clone()).collect();
    if !config.lists_added_tokens {
        missing.extend(older_added_tokens(files, special)?);
    }
    missing.extend(special.tokens.iter().cloned());
    Ok(missing)
}

/// `added_tokens.json`: token to id, added in the order of the ids.
fn older_added_tokens(
    files: &ModelFiles,
    special: &SpecialTokens,
) -> Result<Vec<Token>, LoadError> {
    let file = files.added_tokens()?;
    let Some(map) = file.as_ref().and_then(Value::as_object) else {
        return Ok(Vec::new());
    };

    let mut tokens: Vec<_> = map
        .iter()
        .filter_map(|(token, id)| Some((id.as_u64()?, token)))
        .collect();
    tokens.sort();

    let is_special = |content: &str| special.tokens.iter().any(|token| token.content == content);
    let tokens = tokens.into_iter().map(|(_, content)| {
        let special = is_special(content);
        Token {
            content: content.clone(),
            special,
            normalized: !special,
            ..Token::default()
        }
    });
    Ok(tokens.collect())
}

/// Models vary GPT-4's pattern in the digits of one pre-token. The first rule is GPT-4's own.
const DIGIT_RULES: [&str; 4] = [r"\p{N}{1,3}", r"\p{N}{1,2}", r"\p{N}", r"\p{N}+"];

/// Whether further text changes only the last two pre-tokens. That is so with
/// the patterns of GPT-2, GPT-4 (Llama 3, Qwen), Qwen3.5, GPT-4o, Tekken, Kimi and DeepSeek.
fn has_short_lookahead(pre_tokenizer: &PreTokenizer) -> bool {
    match patterns(pre_tokenizer).as_deref() {
        Some([only]) => is_known_pattern(only),
        Some(several) => several == DEEPSEEK,
        None => false,
    }
}

/// Common patterns have only a negative lookahead, of one character.
fn has_lookahead(pre_tokenizer: &PreTokenizer) -> bool {
    match pre_tokenizer {
        PreTokenizer::Sequence(sequence) => sequence.pre_tokenizers().iter().any(has_lookahead),
        PreTokenizer::Split(split) => {
            matches!(&split.pattern, SplitPattern::Regex(regex) if regex.pattern.contains("(?="))
        }
        _ => false,
    }
}

fn is_known_pattern(pattern: &str) -> bool {
    let is_variant_of_gpt_4 = DIGIT_RULES
        .iter()
        .any(|digits| pattern == CL100K.replace(DIGIT_RULES[0], digits));
    is_variant_of_gpt_4 || [GPT2, QWEN35, O200K, TEKKEN, KIMI_K2].contains(&pattern)
}

/// The regular expressions whose matches become pre-tokens, in the order of their use. `None` if
/// anything else splits the text too.
fn patterns(pre_tokenizer: &PreTokenizer) -> Option<Vec<String>> {
    match pre_tokenizer {
        PreTokenizer::None => Some(Vec::new()),
        PreTokenizer::Sequence(sequence) => {
            let steps = sequence.pre_tokenizers().iter().map(patterns);
            Some(steps.collect::<Option<Vec<_>>>()?.concat())
        }
        PreTokenizer::Split(split) if split.behavior == SplitDelimiterBehavior::Isolated => {
            let SplitPattern::Regex(regex) = &split.pattern else {
                return None;
            };
            // DeepSeek's files have raw line breaks in their pattern.
            let escaped = regex.pattern.replace("\r\n", r"\r\n");
            Some(vec![escaped])
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use tokenizers::pre_tokenizers::{Sequence, Split};

    use super::*;

    fn is_short(patterns: &[&str]) -> bool {
        let splits = patterns.iter().map(|pattern| {
            let regex = SplitPattern::Regex((*pattern).into());
            let split = Split::native(regex, SplitDelimiterBehavior::Isolated, false);
            PreTokenizer::Split(split.unwrap())
        });
        let steps = splits.chain([PreTokenizer::None]).collect();
        has_short_lookahead(&PreTokenizer::Sequence(Sequence::new(steps)))
    }

    #[test]
    fn known_pre_tokenizer_patterns_have_short_lookahead() {
        let qwen = CL100K.replace("{1,3}", "");
        for pattern in [GPT2, CL100K, &qwen, QWEN35, O200K, TEKKEN, KIMI_K2] {
            assert!(is_short(&[pattern]), "{pattern}");
        }

        let with_raw_breaks = DEEPSEEK[2].replace(r"\r\n", "\r\n");
        assert!(is_short(&[DEEPSEEK[0], DEEPSEEK[1], &with_raw_breaks]));
    }

    #[test]
    fn unknown_pre_tokenizer_patterns_may_have_long_lookahead() {
        let thousands = r"\d{1,3}(?=(?:\d{3})*\b)";
        assert!(!is_short(&[thousands]));
        assert!(!is_short(&[thousands, O200K]));
        assert!(!is_short(&[]));
    }
}
