//! Incremental tokenising: a prompt's text becomes token ids only as far as they are needed.

use std::cmp::Reverse;
use std::fmt;
use std::time::{Duration, Instant};

use proto_model::CacheSalt;

use super::tokenizer::Truncation;
use super::{Model, kimi};
use crate::budget::Budget;
use crate::prompt::{PromptError, TokenizeError};
use crate::read::TokenizeOptions;
use crate::serving::ModelFamily;
use crate::token_cache::SegmentKey;

/// The least bytes of a segment and of one tokenising step, unless the text ends earlier.
const SEGMENT_BYTES: usize = 1024;

/// Common texts have three to five bytes a token.
const BYTES_PER_TOKEN: usize = 5;

/// Once one in this many bytes of a text was found in the cache, room is made for all its ids.
const SAMPLED_PART: usize = 16;

/// A shorter text is tokenised whole, however long its thread has been interrupted.
const UNTIMED_BYTES: usize = 16 << 10;

/// A prompt's text, and the token ids of a prefix of it.
pub struct PartlyTokenizedPrompt {
    text: String,
    /// Bytes of the text whose ids are known.
    read: usize,
    ids: Vec<u32>,
    /// See [`Cut::surplus_ids`](super::pieces::Cut::surplus_ids).
    surplus_ids: usize,
    segment: Segment,
    /// Byte offsets that no token may span, in descending order.
    cuts: Vec<usize>,
    /// The number of special tokens before the text's ids.
    before: usize,
    /// The special tokens after the text's ids.
    after: Vec<u32>,
    truncation: Option<Truncation>,
    is_truncated: bool,
    /// Whether a multimodal item follows the text.
    until_multimodal: bool,
    complete: bool,
    /// The time that the tokenizer has taken so far.
    tokenizing: Duration,
}

/// The segment that is being tokenised; see [`crate::token_cache`].
#[derive(Debug, Clone, Copy, Default)]
struct Segment {
    key: SegmentKey,
    end: usize,
    /// The index of its first token id.
    first: usize,
}

impl fmt::Debug for PartlyTokenizedPrompt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PartlyTokenizedPrompt")
            .field("bytes", &self.text.len())
            .field("read", &self.read)
            .finish_non_exhaustive()
    }
}

impl PartlyTokenizedPrompt {
    /// A prompt that came as token ids, and may have lost its beginning.
    pub fn of_kept_ids(ids: Vec<u32>, is_truncated: bool) -> Self {
        Self {
            is_truncated,
            ..Self::of_ids(ids)
        }
    }

    /// A prompt that came as token ids.
    pub fn of_ids(ids: Vec<u32>) -> Self {
        Self {
            text: String::new(),
            read: 0,
            surplus_ids: 0,
            ids,
            segment: Segment::default(),
            cuts: Vec::new(),
            before: 0,
            after: Vec::new(),
            truncation: None,
            is_truncated: false,
            until_multimodal: false,
            complete: true,
            tokenizing: Duration::ZERO,
        }
    }

    pub fn ids(&self) -> &[u32] {
        &self.ids
    }

    /// The memory of the text and its ids.
    pub fn bytes(&self) -> usize {
        self.text.capacity()
            + self.ids.capacity() * size_of::<u32>()
            + self.cuts.capacity() * size_of::<usize>()
    }

    pub fn into_ids(self) -> Vec<u32> {
        self.ids
    }

    /// Whether the ids end before the prompt's first part that is not text.
    pub fn until_multimodal(&self) -> bool {
        self.until_multimodal
    }

    /// Marks the text as followed by a multimodal item.
    pub(super) fn before_multimodal(mut self) -> Self {
        self.until_multimodal = true;
        self.after.clear();
        self
    }

    pub(super) fn cut_at(mut self, cuts: Vec<usize>) -> Self {
        self.cuts.extend(cuts);
        self.cuts.sort_unstable_by_key(|cut| Reverse(*cut));
        self
    }

    /// Whether a multimodal item follows the current segment.
    fn is_before_multimodal(&self) -> bool {
        self.until_multimodal && self.segment.end == self.text.len()
    }

    /// Whether `truncate_prompt_tokens` has cut the prompt's beginning off.
    pub fn is_truncated(&self) -> bool {
        self.is_truncated
    }

    pub fn is_complete(&self) -> bool {
        self.complete
    }

    /// Tokens of the whole prompt; estimated from the text's length unless
    /// [complete](Self::is_complete).
    pub fn tokens(&self) -> usize {
        if self.complete {
            return self.ids.len();
        }

        let unread_bytes = self.text.len() - self.read;
        let unread_tokens = match self.read {
            0 => unread_bytes / BYTES_PER_TOKEN,
            read => unread_bytes * self.ids.len() / read,
        };
        self.ids.len() + unread_tokens.max(1)
    }

    /// Adds the ids of the whole current segment.
    fn add_cached(&mut self, ids: &[u32]) {
        self.read = self.segment.end;

        // Doubling would copy the ids of a long conversation several times, each time into fresh pages.
        let known = self.ids.len() + ids.len();
        if known > self.ids.capacity() && self.read >= self.text.len() / SAMPLED_PART {
            let expected = known * self.text.len() / self.read;
            self.ids.reserve(expected + expected / 4 - self.ids.len());
        }
        self.ids.extend_from_slice(ids);
    }

    fn finish(&mut self) {
        if let Some(truncation) = self.truncation {
            let mut text_ids = self.ids.split_off(self.before);
            self.is_truncated = text_ids.len() > truncation.limit && !truncation.keeps_first;
            truncation.truncate(&mut text_ids);
            self.ids.append(&mut text_ids);
        }
        self.ids.append(&mut self.after);
        self.complete = true;
    }
}

impl Model {
    /// Makes a prompt of a text without tokenising it. Only prompts with the same salt share cached
    /// segments.
    pub fn begin(
        &self,
        text: String,
        options: TokenizeOptions,
        salt: Option<&CacheSalt>,
    ) -> Result<PartlyTokenizedPrompt, PromptError> {
        let [before, after] = if options.add_special_tokens {
            self.tokenizer.around(self.engine()).clone()
        } else {
            Default::default()
        };

        // The special tokens count towards the limit, but are never cut off.
        let added = before.len() + after.len();
        let truncation = self.truncation(options)?.map(|truncation| Truncation {
            limit: truncation.limit.saturating_sub(added),
            ..truncation
        });

        let cuts = if self.sources.traits.family == ModelFamily::Kimi {
            kimi::cuts(&text, &self.tokenizer, self.engine())
        } else {
            Vec::new()
        };

        let prompt = PartlyTokenizedPrompt {
            text,
            read: 0,
            surplus_ids: 0,
            segment: Segment {
                key: self.tokenizer.segment_keys.start(salt),
                end: 0,
                first: before.len(),
            },
            cuts: Vec::new(),
            before: before.len(),
            ids: before,
            after,
            truncation,
            is_truncated: false,
            until_multimodal: false,
            complete: false,
            tokenizing: Duration::ZERO,
        };
        Ok(prompt.cut_at(cuts))
    }

    /// Tokenises until `tokens` ids are known or the text ends. Cached segments that follow are
    /// always added, because they cost almost nothing.
    pub fn read(
        &self,
        prompt: &mut PartlyTokenizedPrompt,
        tokens: usize,
        budget: &Budget,
    ) -> Result<(), PromptError> {
        if prompt.complete {
            return Ok(());
        }

        // Truncation needs all ids.
        let tokens = if prompt.truncation.is_some() {
            usize::MAX
        } else {
            tokens
        };
        while prompt.read < prompt.text.len() {
            if prompt.read == prompt.segment.end && self.next_segment(prompt) {
                continue;
            }
            let missing = tokens.saturating_sub(prompt.ids.len());
            if missing == 0 {
                return Ok(());
            }

            self.read_step(prompt, missing, budget)
                .map_err(|error| PromptError::Tokenizer {
                    model: self.name.clone(),
                    error,
                })?;
        }

        prompt.finish();
        Ok(())
    }

    /// Tokenises about `tokens` further ids of the current segment, and caches it if it ends.
    fn read_step(
        &self,
        prompt: &mut PartlyTokenizedPrompt,
        tokens: usize,
        budget: &Budget,
    ) -> Result<(), TokenizeError> {
        if prompt.read >= UNTIMED_BYTES {
            budget.check_tokenizing(prompt.tokenizing)?;
        }

        let before_multimodal = prompt.is_before_multimodal();
        let bytes = tokens.saturating_mul(BYTES_PER_TOKEN).max(SEGMENT_BYTES);
        let text = &prompt.text[prompt.read..prompt.segment.end];
        let known = prompt.ids.len();
        let began = Instant::now();
        let cut =
            self.tokenizer
                .encode_start(text, bytes, before_multimodal, budget, &mut prompt.ids)?;
        prompt.tokenizing += began.elapsed();

        let surplus_end = prompt.ids.len().min(known + prompt.surplus_ids);
        prompt.ids.drain(known..surplus_end);
        prompt.read += cut.offset;
        prompt.surplus_ids = cut.surplus_ids;

        // The ids of a segment before a multimodal item are incomplete, and so are not cached.
        if prompt.read == prompt.segment.end && !before_multimodal {
            let Segment { key, first, .. } = prompt.segment;
            self.token_cache.insert(key, &prompt.ids[first..]);
        }
        Ok(())
    }

    /// Moves to the next segment. If that is cached, adds its ids and returns `true`.
    fn next_segment(&self, prompt: &mut PartlyTokenizedPrompt) -> bool {
        let start = prompt.read;
        while prompt.cuts.pop_if(|cut| *cut <= start).is_some() {}
        let limit = prompt.cuts.last().copied().unwrap_or(prompt.text.len());
        let whole = &prompt.text[..limit];
        let end = self.tokenizer.next_cut(whole, start, SEGMENT_BYTES);

        let text = &prompt.text[start..end];
        prompt.segment = Segment {
            key: self.tokenizer.segment_keys.after(prompt.segment.key, text),
            end,
            first: prompt.ids.len(),
        };
        if prompt.is_before_multimodal() {
            return false;
        }

        let Some(ids) = self.token_cache.get(prompt.segment.key) else {
            return false;
        };
        prompt.add_cached(&ids);
        true
    }
}

#[cfg(test)]
mod tests;
