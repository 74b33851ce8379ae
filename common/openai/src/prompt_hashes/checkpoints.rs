//! Prompt checkpoints: hashes at places in a prompt's text. Scorers compare them to tell where a prompt
//! leaves earlier ones, and what it repeats of them afterwards.
//!
//! Checkpoints are at the ends of tools and messages, and at ends of lines within long ones. So equal
//! text gets equal checkpoints even if the text before it has another length.

use std::ops::Range;

use bytes::Bytes;
use memchr::memchr2;
use proto_api::{PromptCheckpoint, PromptPart};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::PrefixHash;
use crate::BodyFields;

/// About 1 kB of a decision's report.
const CHECKPOINTS_MAX: usize = 48;

/// The last messages always get a checkpoint, because the conversation's previous prompt ended at one.
const LAST_MESSAGES: usize = 16;

/// This much text before a checkpoint identifies it.
const TEXT_BYTES: usize = 128;

/// The distance of checkpoints within the first [`STRIDE`] bytes.
const FIRST_STRIDE: usize = 256;

/// Later checkpoints are at least this far apart, and at least a sixteenth of the bytes before them.
const STRIDE: usize = 1024;

/// A tool, a message, or a member of the body that is no list of objects.
#[derive(Clone, Copy)]
pub(super) struct PromptSegment {
    /// An offset in the body.
    pub(super) end: usize,
    kind: PromptPart,
    /// Tools and messages count from 1. Other parts have 0.
    number: u16,
    /// Its end gets a checkpoint, however many there are.
    is_required: bool,
    /// A client without a list of turns appends to this part: a plain text, or a chat's first turn.
    pub(super) may_grow: bool,
}

impl PromptSegment {
    /// A prompt of token ids.
    pub(super) const WHOLE: Self = Self {
        end: 0,
        kind: PromptPart::Text,
        number: 0,
        is_required: true,
        may_grow: true,
    };

    /// The parts of the body's member that lies at `member`.
    pub(super) fn of(fields: &BodyFields, member: Range<usize>, kind: PromptPart) -> Vec<Self> {
        let items_until = |offset| fields.item_ends.partition_point(|end| *end <= offset);
        let ends = &fields.item_ends[items_until(member.start)..items_until(member.end)];
        let is_messages = kind == PromptPart::Message;

        if ends.is_empty() {
            return vec![Self {
                end: member.end,
                kind: if is_messages { PromptPart::Text } else { kind },
                may_grow: is_messages,
                ..Self::WHOLE
            }];
        }

        // The messages before the first turn are the system prompt.
        let mut system_messages = 0;
        if is_messages
            && let Some(first_turn) = fields
                .turns
                .iter()
                .find(|turn| member.contains(&turn.at.start))
        {
            system_messages = ends.partition_point(|end| *end < first_turn.at.end);
        }

        let last_required = if is_messages { LAST_MESSAGES } else { 1 };
        let part = |(end, number): (&usize, usize)| Self {
            end: *end,
            kind: if number <= system_messages {
                PromptPart::System
            } else {
                kind
            },
            number: if kind == PromptPart::System {
                0
            } else {
                number as u16
            },
            is_required: number == system_messages || number + last_required > ends.len(),
            may_grow: is_messages && number == system_messages + 1,
        };
        ends.iter().zip(1..).map(part).collect()
    }

    /// Where checkpoints go within `text`, of a part that has `before` bytes before it.
    pub(super) fn cuts(text: &[u8], before: usize) -> impl Iterator<Item = usize> {
        let next = move |cut: &usize| {
            let from = cut + stride(before + cut);
            let ahead = text.get(from..text.len().saturating_sub(TEXT_BYTES))?;

            // The cut snaps to an escape, such as a line's end, or to the end of a sentence.
            let snap = memchr2(b'\\', b'.', &ahead[..ahead.len().min(FIRST_STRIDE)]);
            Some(from + snap.unwrap_or(0))
        };
        std::iter::successors(Some(0), next).skip(1)
    }
}

fn stride(before: usize) -> usize {
    if before < STRIDE {
        FIRST_STRIDE
    } else {
        STRIDE.max((1 << before.ilog2()) / 8)
    }
}

#[derive(Default)]
pub(super) struct CheckpointCollector {
    /// Keeps the texts of models, salts and tenants apart.
    pub(super) scope: u64,
    /// Each with its rank. Where there are too many, the highest ranks are dropped.
    ranked: Vec<(u32, PromptCheckpoint)>,
}

impl CheckpointCollector {
    /// Whether the end of a part, after `end` bytes of the prompt, gets a checkpoint.
    pub(super) fn wants_end(&self, part: PromptSegment, end: usize) -> bool {
        let last_end = self.ranked.last().map_or(0, |(_, last)| last.end as usize);
        part.is_required || end - last_end >= stride(end) / 2
    }

    /// `text` is the part up to the checkpoint, and `prefix` the whole prompt up to there.
    pub(super) fn add(
        &mut self,
        part: PromptSegment,
        text: &[u8],
        ends_part: bool,
        prefix: PrefixHash,
    ) {
        let text = &text[text.len().saturating_sub(TEXT_BYTES)..];
        let checkpoint = PromptCheckpoint {
            prefix: prefix.hash,
            text: xxh3_64_with_seed(text, self.scope) as u32,
            end: prefix.bytes as u32,
            part: part.kind,
            number: part.number,
            ends_part,
        };

        // Only required checkpoints have rank 0, which is never dropped.
        let rank = if part.is_required && ends_part {
            0
        } else {
            checkpoint.text | 1
        };

        if self.ranked.is_empty() {
            self.ranked.reserve(CHECKPOINTS_MAX);
        }
        self.ranked.push((rank, checkpoint));
    }

    /// Drops checkpoints by their hash, so that similar prompts keep the same ones.
    pub(super) fn finish(mut self) -> Bytes {
        let mut limit = u32::MAX;
        while self.ranked.len() > CHECKPOINTS_MAX {
            limit = limit / 8 * 7;
            self.ranked.retain(|(rank, _)| *rank <= limit);
        }

        PromptCheckpoint::pack(self.ranked.into_iter().map(|(_, checkpoint)| checkpoint))
    }
}
