//! Marks a prompt, so that scorers can tell where it leaves earlier prompts and what it repeats of
//! them afterwards.
//!
//! Marks are at the ends of tools and messages, and at ends of lines within long ones. So equal text
//! gets equal marks even if the text before it has another length.

use std::ops::Range;

use bytes::Bytes;
use memchr::memchr2;
use proto_api::{PromptCheckpoint, PromptPart};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use router_openai::BodyFields;

/// About 1 kB of a decision.
const MARKS_MAX: usize = 48;

/// The last parts are always marked, because the conversation's previous prompt ended at one.
const LAST_PARTS: usize = 16;

/// The text that identifies a mark, and the distance of the first marks.
const TEXT_BYTES: usize = 128;
const FIRST_STRIDE: usize = 256;

/// Later marks are at least this far apart, and at least a sixteenth of the bytes before them.
const STRIDE: usize = 1024;

/// A tool, a message, or a member of the body that is no list of objects.
#[derive(Clone, Copy)]
pub(crate) struct Part {
    /// In the body.
    pub(crate) end: usize,
    kind: PromptPart,
    number: u16,
    is_required: bool,
}

impl Part {
    /// A prompt of token ids.
    pub(crate) const WHOLE: Self = Self {
        end: 0,
        kind: PromptPart::Text,
        number: 0,
        is_required: true,
    };

    /// The parts of a member. Only tools and messages have numbers.
    pub(crate) fn of(fields: &BodyFields, member: Range<usize>, kind: PromptPart) -> Vec<Self> {
        let items = |end| fields.item_ends.partition_point(|item| *item <= end);
        let ends = &fields.item_ends[items(member.start)..items(member.end)];
        if ends.is_empty() {
            let (end, is_text) = (member.end, kind == PromptPart::Message);
            let kind = if is_text { PromptPart::Text } else { kind };
            return vec![Self {
                end,
                kind,
                ..Self::WHOLE
            }];
        }
        let is_prompt = kind == PromptPart::Message;
        let mut turns = fields.turns.iter().filter(|_| is_prompt);
        let first_turn = turns.find(|turn| member.contains(&turn.at.start));
        let system = first_turn.map_or(0, |turn| ends.partition_point(|end| *end < turn.at.end));
        let last_parts = if is_prompt { LAST_PARTS } else { 1 };
        let part = |(end, number): (&usize, usize)| Self {
            end: *end,
            kind: if number <= system {
                PromptPart::System
            } else {
                kind
            },
            number: if kind == PromptPart::System {
                0
            } else {
                number as u16
            },
            is_required: number == system || number + last_parts > ends.len(),
        };
        ends.iter().zip(1..).map(part).collect()
    }

    /// Where marks go within `text`, of a part that has `before` bytes before it.
    pub(crate) fn cuts(text: &[u8], before: usize) -> impl Iterator<Item = usize> {
        let next = move |cut: &usize| {
            let from = cut + stride(before + cut);
            let ahead = text.get(from..text.len().saturating_sub(TEXT_BYTES))?;
            // An escape, such as a line's end, or the end of a sentence.
            let snap = memchr2(b'\\', b'.', &ahead[..ahead.len().min(FIRST_STRIDE)]);
            Some(from + snap.unwrap_or(0))
        };
        std::iter::successors(Some(0), next).skip(1)
    }
}

fn stride(before: usize) -> usize {
    match before {
        ..STRIDE => FIRST_STRIDE,
        _ => STRIDE.max((1 << before.ilog2()) / 8),
    }
}

#[derive(Default)]
pub(crate) struct Marks {
    /// Keeps the texts of models, salts and tenants apart.
    pub(crate) scope: u64,
    /// Each with its rank: where there are too many, the highest go first.
    ranked: Vec<(u32, PromptCheckpoint)>,
}

impl Marks {
    /// Whether the end of a part, after `end` bytes of the prompt, gets a mark.
    pub(crate) fn wants_end(&self, part: Part, end: usize) -> bool {
        let last = self.ranked.last().map_or(0, |(_, mark)| mark.end as usize);
        part.is_required || end - last >= stride(end) / 2
    }

    /// `text` is the part up to the mark. `prefix` is the hash of the prompt's first `end` bytes.
    pub(crate) fn add(
        &mut self,
        part: Part,
        text: &[u8],
        ends_part: bool,
        end: usize,
        prefix: u64,
    ) {
        let text = &text[text.len().saturating_sub(TEXT_BYTES)..];
        let mark = PromptCheckpoint {
            prefix,
            text: xxh3_64_with_seed(text, self.scope) as u32,
            end: end as u32,
            part: part.kind,
            number: part.number,
            ends_part,
        };
        let rank = if part.is_required && ends_part {
            0
        } else {
            mark.text | 1
        };
        if self.ranked.is_empty() {
            self.ranked.reserve(MARKS_MAX);
        }
        self.ranked.push((rank, mark));
    }

    /// Thins by hash, so that similar prompts keep the same marks.
    pub(crate) fn finish(mut self) -> Bytes {
        let mut limit = u32::MAX;
        while self.ranked.len() > MARKS_MAX {
            limit = limit / 8 * 7;
            self.ranked.retain(|(rank, _)| *rank <= limit);
        }
        PromptCheckpoint::pack(self.ranked.into_iter().map(|(_, mark)| mark))
    }
}
