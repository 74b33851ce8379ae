//! Tokenisation of prompts, and replies: meaningless words, the same for the same prompt.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokenizers::{DecodeOptions, EncodeOptions};

use super::SimConfig;
use super::body::Params;
use super::template::ChatTemplate;

/// The size of the replies' vocabulary.
const WORDS: usize = 64;

pub struct Tokenizer {
    pub(super) template: ChatTemplate,
    model: Option<tokenizers::Tokenizer>,
    /// The replies' vocabulary. Never empty.
    words: Vec<ReplyToken>,
    /// The stop token. It has no text.
    end: Option<ReplyToken>,
}

/// A token that a reply can hold.
#[derive(Debug, Clone)]
struct ReplyToken {
    id: u32,
    text: Arc<str>,
}

impl Tokenizer {
    /// Reads a `tokenizer.json`, and the chat template in its folder.
    ///
    /// Replies are made of words that are one token each wherever they stand, so
    /// that a conversation's next prompt has the very tokens that were generated.
    pub fn from_file(path: &Path) -> Result<Self> {
        let context = || format!("read tokenizer {}", path.display());
        let model = tokenizers::from_file(path)
            .map_err(|error| anyhow::anyhow!(error))
            .with_context(context)?;
        let words = words(&model);
        ensure!(
            words.len() >= 2,
            "{}: no words of one token to make replies of",
            path.display()
        );
        let end = ["<|im_end|>", "<|endoftext|>", "</s>"];
        let end = end.iter().find_map(|token| model.token_to_id(token));
        let text = Arc::from("");
        let template = ChatTemplate::of_model(&path.with_file_name(""))
            .with_context(|| format!("read the chat template beside {}", path.display()))?;
        Ok(Self {
            template,
            model: Some(model),
            words,
            end: end.map(|id| ReplyToken { id, text }),
        })
    }

    /// Every four bytes of text are a token. Equal prefixes have equal tokens, but no scorer
    /// tokenises the same way.
    pub fn plain() -> Self {
        let text = |number: usize| format!(" w{number:02}");
        let word = |number| ReplyToken {
            id: plain_id(text(number).as_bytes()),
            text: text(number).into(),
        };
        Self {
            template: ChatTemplate::chat_ml(),
            model: None,
            words: (0..WORDS).map(word).collect(),
            end: None,
        }
    }

    /// The token ids of a text. Takes long for long texts.
    pub(crate) fn encode(&self, text: &str) -> Result<Vec<u32>> {
        let Some(model) = &self.model else {
            return Ok(text.as_bytes().chunks(4).map(plain_id).collect());
        };
        encode(model, text)
    }
}

fn plain_id(bytes: &[u8]) -> u32 {
    let mut four = [0; 4];
    four[..bytes.len()].copy_from_slice(bytes);
    u32::from_le_bytes(four) & 0x7fff_ffff
}

fn encode(model: &tokenizers::Tokenizer, text: &str) -> Result<Vec<u32>> {
    let mut ids = Vec::new();
    let encoded = model.encode_into(text, &EncodeOptions::no_specials(), &mut ids);
    encoded.map_err(|error| anyhow::anyhow!(error))?;
    Ok(ids.into_iter().map(u32::from).collect())
}

/// The first words among a vocabulary's common tokens.
fn words(model: &tokenizers::Tokenizer) -> Vec<ReplyToken> {
    let candidates = (0..1 << 16).filter_map(|id| {
        let text = model.decode(&[id], &DecodeOptions::default()).ok()?;
        let letters = text.strip_prefix(' ')?;
        let plain = letters.len() > 1 && letters.bytes().all(|byte| byte.is_ascii_lowercase());
        let one_token = plain && encode(model, &text).ok()? == [id];
        one_token.then(|| ReplyToken {
            id,
            text: text.into(),
        })
    });
    candidates.take(WORDS).collect()
}

/// A reply, chosen in full before the first token is generated.
pub(crate) struct Reply {
    /// One per token. The token that ends the reply has no text.
    words: Vec<ReplyToken>,
    /// Whether a stop token ends the reply.
    pub(crate) stops: bool,
    is_aborted: bool,
}

impl Reply {
    /// The reply to a prompt that the model has room for.
    pub(crate) fn new(config: &SimConfig, params: &Params, prompt: &[u32]) -> Self {
        let room = config.engine.max_model_len.saturating_sub(prompt.len());
        let limit = params.max_tokens().unwrap_or(config.reply_tokens).min(room);
        let natural = config.natural_tokens.filter(|_| !params.ignore_eos);
        let natural = natural.filter(|natural| *natural <= limit);
        let length = natural.unwrap_or(limit).max(1);
        let mut hasher = DefaultHasher::new();
        prompt.hash(&mut hasher);
        let mut random = SmallRng::seed_from_u64(hasher.finish());
        let known = &config.tokenizer.words;
        let word = |_| known[random.random_range(0..known.len())].clone();
        let mut words: Vec<ReplyToken> = (0..length).map(word).collect();
        let end = natural.and(config.tokenizer.end.as_ref());
        if let Some(end) = end {
            words[length - 1] = end.clone();
        }
        Self {
            words,
            stops: end.is_some(),
            is_aborted: false,
        }
    }

    /// In tokens, including the stop token.
    pub(crate) fn length(&self) -> usize {
        self.words.len()
    }

    pub(crate) fn ids(&self, tokens: Range<usize>) -> Vec<u32> {
        self.words[tokens].iter().map(|word| word.id).collect()
    }

    pub(crate) fn text(&self, tokens: Range<usize>) -> String {
        self.words[tokens].iter().map(|word| &*word.text).collect()
    }

    /// Ends the reply with the token after these, because a stream's last chunk needs one.
    pub(crate) fn abort_after(&mut self, tokens: usize) {
        self.words.truncate(tokens + 1);
        self.is_aborted = true;
    }

    pub(crate) fn finish_reason(&self) -> &'static str {
        if self.is_aborted {
            "abort"
        } else if self.stops {
            "stop"
        } else {
            "length"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recorded() -> Tokenizer {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../testdata/vllm/model");
        Tokenizer::from_file(&folder.join("tokenizer.json")).unwrap()
    }

    #[test]
    fn a_reply_in_the_next_prompt_has_the_tokens_that_were_generated() {
        let tokenizer = recorded();
        let reply: Vec<_> = tokenizer.words.iter().cycle().take(200).collect();
        let text: String = reply.iter().map(|word| &*word.text).collect();
        let ids: Vec<u32> = reply.iter().map(|word| word.id).collect();
        let before = tokenizer.encode("<|im_start|>assistant\n").unwrap();
        let prompt = format!("<|im_start|>assistant\n{text}<|im_end|>\n");
        let all = tokenizer.encode(&prompt).unwrap();
        assert_eq!(all[..before.len()], before);
        assert_eq!(all[before.len()..][..ids.len()], ids);
    }

    #[test]
    fn plain_tokens_of_a_prefix_are_a_prefix() {
        let tokenizer = Tokenizer::plain();
        let short = tokenizer.encode("abcdefgh").unwrap();
        let long = tokenizer.encode("abcdefghij").unwrap();
        assert_eq!((short.len(), long.len()), (2, 3));
        assert_eq!(short, long[..2]);
    }
}
