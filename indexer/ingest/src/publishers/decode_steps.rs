//! Recognises the messages of an engine's decode steps, which may wait for a fuller batch.
//!
//! At modest rates a replicated store pays for its log entries, not for their events, and most messages
//! only add a block to a reply. These rules keep the wait from costing a cache hit or a link:
//!
//! - The parent must be the end of a recent store. A short message after a cached prefix goes at once,
//!   because the state may have to ask for its parent while a scorer still has the prompt.
//! - That store must be older than the wait. So a conversation's next turn finds at most one step of the
//!   reply missing, however fast the engine is.

use std::collections::VecDeque;
use std::time::Duration;

use proto_model::{Change, EngineHash};
use tokio::time::Instant;

use crate::translate::pending::PendingMessage;

/// Decode steps alone cause a batch at most this often.
pub(super) const DECODE_BATCH_INTERVAL: Duration = Duration::from_millis(50);

/// The most that one step adds to one reply.
const STORED_BLOCKS_MAX: usize = 2;
const STORED_TOKENS_MAX: usize = 64;

/// More evictions make room for a prompt.
const REMOVED_BLOCKS_MAX: usize = 8;

/// An engine with more running requests fills batches without waiting.
const CHAIN_ENDS_MAX: usize = 64;

/// The decode steps of one publisher.
#[derive(Default)]
pub(crate) struct DecodeStepDetector {
    /// The last block of each recent store that has not been continued, oldest first.
    chain_ends: VecDeque<(EngineHash, Instant)>,
    /// The sequences of the latest messages, as far as all of them may wait.
    waiting: Option<(u64, u64)>,
}

impl DecodeStepDetector {
    /// Takes each live message, in the order of arrival.
    pub(super) fn note(&mut self, pending: &PendingMessage, now: Instant) {
        let sequence = pending.message.sequence;
        let first = match self.waiting {
            Some((first, last)) if sequence.checked_sub(1) == Some(last) => first,
            _ => sequence,
        };
        self.waiting = self
            .is_decode_step(pending, now)
            .then_some((first, sequence));
    }

    /// Whether the message with this sequence and all later ones may wait.
    pub(super) fn may_wait_from(&self, sequence: u64) -> bool {
        self.waiting
            .is_some_and(|(first, last)| (first..=last).contains(&sequence))
    }

    fn is_decode_step(&mut self, pending: &PendingMessage, now: Instant) -> bool {
        let mut is_step = true;
        let mut removed = 0;

        for change in &pending.message.changes {
            match change {
                Change::Stored {
                    space,
                    parent,
                    blocks,
                    ..
                } => {
                    let space = pending.spaces.get(usize::from(*space));
                    let is_short = blocks.len() <= STORED_BLOCKS_MAX
                        && space.is_some_and(|space| {
                            blocks.len() * space.block_size as usize <= STORED_TOKENS_MAX
                        });
                    let parent_at = parent
                        .filter(|_| is_short)
                        .and_then(|parent| self.take_chain_end(parent));
                    is_step &=
                        parent_at.is_some_and(|stored_at| now - stored_at >= DECODE_BATCH_INTERVAL);

                    if let Some(last) = blocks.last() {
                        self.add_chain_end(last.hash, now);
                    }
                }
                Change::Removed { hashes, .. } => removed += hashes.len(),
                _ => is_step = false,
            }
        }
        is_step && removed <= REMOVED_BLOCKS_MAX
    }

    fn take_chain_end(&mut self, hash: EngineHash) -> Option<Instant> {
        let position = self
            .chain_ends
            .iter()
            .rposition(|(chain_end, _)| *chain_end == hash)?;
        let (_, stored_at) = self.chain_ends.remove(position)?;
        Some(stored_at)
    }

    fn add_chain_end(&mut self, hash: EngineHash, now: Instant) {
        if self.chain_ends.len() == CHAIN_ENDS_MAX {
            self.chain_ends.pop_front();
        }
        self.chain_ends.push_back((hash, now));
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::sync::Arc;

    use proto_model::{Extras, KeySpace, LocalHash, Medium, Profile, StoredBlock};

    use super::*;

    /// Each block's parent is the number before it.
    fn stored(hashes: Range<u64>) -> Change {
        let block = |hash| StoredBlock {
            hash: EngineHash(hash),
            local: LocalHash(hash),
        };
        Change::Stored {
            space: 0,
            medium: Medium::Gpu,
            group: 0,
            parent: hashes.start.checked_sub(1).map(EngineHash),
            blocks: hashes.map(block).collect(),
        }
    }

    fn removed(blocks: u64) -> Change {
        Change::Removed {
            medium: Medium::Gpu,
            group: 0,
            hashes: (0..blocks).map(EngineHash).collect(),
        }
    }

    #[test]
    fn only_small_decode_steps_of_a_known_response_may_be_delayed() {
        // The pause before each message, its block size, and the first sequence that may wait after it.
        let messages = [
            ("a prompt", 0, 16, stored(0..10), None),
            ("a decode step", 300, 16, stored(10..11), Some(1)),
            ("its eviction", 1, 16, removed(1), Some(1)),
            ("the next step", 300, 16, stored(11..13), Some(1)),
            ("a step of a fast engine", 10, 16, stored(13..14), None),
            (
                "a message after a shared prefix",
                300,
                16,
                stored(5..6),
                None,
            ),
            ("an orphan", 300, 16, stored(100..101), None),
            ("the next turn", 300, 16, stored(14..17), None),
            ("its first step", 300, 16, stored(17..18), Some(8)),
            ("a large block", 300, 528, stored(18..19), None),
            ("room for a prompt", 300, 16, removed(9), None),
            ("a reset", 300, 16, Change::Cleared { medium: None }, None),
        ];

        let mut steps = DecodeStepDetector::default();
        let mut now = Instant::now();
        for (sequence, (what, pause_ms, block_size, change, expected)) in (0..).zip(messages) {
            let mut pending = PendingMessage::placeholder("m".into());
            pending.message.sequence = sequence;
            pending.message.changes.push(change);
            pending.spaces.push(Arc::new(KeySpace {
                profile: Profile::Content,
                model: "m".to_owned(),
                lora: None,
                block_size,
                extras: Extras::Published,
            }));

            now += Duration::from_millis(pause_ms);
            steps.note(&pending, now);
            assert_eq!(
                (0..20).find(|first| steps.may_wait_from(*first)),
                expected,
                "{what}"
            );
        }
    }
}
