//! The bounded table of which prefix hashes were sent to which endpoints, and its eviction order.

use std::collections::VecDeque;
use std::hash::BuildHasher;

use common_openai::PromptHashes;
use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use pool_monitor::EngineId;
use tokio::time::Instant;

use super::recipients::{Recipient, Recipients};
use super::{CONFIRMED_TTL, ConfirmedPrefix};
use crate::memory::Placement;

/// The confirmed hashes, each counted once for each endpoint: some 20,000 new prompts of 10 KB, in about 60 MB at most.
pub(super) const HASHES_MAX: usize = 1 << 19;

/// Pending hashes cannot be evicted. Once the table has this many hashes, a prompt adds only a sample of its own.
pub(super) const CROWDED_HASHES: usize = HASHES_MAX + HASHES_MAX / 2;

/// The sample has this many last hashes, by which a next turn finds its engine, and as many earlier ones.
const SAMPLED_HASHES: usize = 8;

/// An [`AddedPrefixHashes`] with fewer hashes counts as this many, for its own size.
const CONFIRMED_HASHES_MIN: usize = 8;

/// The most confirmed prefixes that one request evicts, which bounds its latency.
const EVICTIONS_MAX: usize = 16;

/// The hashes that one prompt has added to an endpoint. A later turn adds only its new ones.
struct AddedPrefixHashes {
    /// A hash that has been confirmed again since then is queued anew, instead of being evicted.
    queued_at: Instant,
    /// By [`KnownPrefixes::key`].
    endpoint: u64,
    hashes: Box<[u64]>,
}

#[derive(Default)]
pub(super) struct KnownPrefixes {
    /// By the hash of a prefix or of a conversation.
    pub(super) recipients: HashMap<u64, Recipients>,
    /// By [`KnownPrefixes::key`]: the engine, and the time of its last request.
    pub(super) placements: HashMap<u64, (EngineId, Instant)>,
    /// Until when an engine's speculative routes are distrusted.
    pub(super) refusals: HashMap<EngineId, Instant>,
    /// Oldest first. Has each confirmed hash of an endpoint once.
    confirmed: VecDeque<AddedPrefixHashes>,
    pub(super) confirmed_hashes: usize,
}

impl KnownPrefixes {
    /// A short name for a placement.
    pub(super) fn key(&self, placement: Placement) -> u64 {
        self.placements.hasher().hash_one(placement)
    }

    /// The prompt's prefixes that have recipients, longest first. Each comes with its position, from 1.
    ///
    /// Of the many keys of one conversation, only the last is listed. Each endpoint would otherwise search them all.
    pub(super) fn of_prefixes(&self, prompt: &PromptHashes) -> Vec<(usize, &Recipients)> {
        let with_recipients =
            |(count, key): (usize, u64)| Some((count, self.recipients.get(&key)?));
        let mut prefixes: Vec<_> = (1..)
            .zip(prompt.keys())
            .filter_map(with_recipients)
            .collect();

        prefixes.reverse();
        prefixes.dedup_by(|shorter, longer| shorter.1.are_few_and_among(longer.1));
        prefixes
    }

    pub(super) fn of_id(&self, prompt: &PromptHashes) -> Option<&Recipients> {
        self.recipients.get(&prompt.id?)
    }

    /// A sample always has the prompt's first hash and its last ones.
    pub(super) fn sample_if_crowded(&self, hashes: Vec<u64>) -> Vec<u64> {
        if self.recipients.len() < CROWDED_HASHES || hashes.len() <= 2 * SAMPLED_HASHES {
            return hashes;
        }

        let (earlier, last) = hashes.split_at(hashes.len() - SAMPLED_HASHES);
        let step = earlier.len().div_ceil(SAMPLED_HASHES);
        earlier.iter().step_by(step).chain(last).copied().collect()
    }

    pub(super) fn add_pending(&mut self, placement: Placement, hashes: &[u64], now: Instant) {
        let key = self.key(placement);

        // Engines that have gone are forgotten just before the table would grow.
        let is_new = self
            .placements
            .insert(key, (placement.engine, now))
            .is_none();
        if is_new && self.placements.len() == self.placements.capacity() {
            self.placements
                .retain(|_, (_, last)| now - *last <= 2 * CONFIRMED_TTL);
        }

        for hash in hashes {
            self.recipients
                .entry(*hash)
                .or_insert_with(|| Recipients::new(key))
                .add_pending(key);
        }
    }

    pub(super) fn remove_pending(&mut self, placement: Placement, hashes: &[u64]) {
        self.update(self.key(placement), hashes, |_, recipient| {
            recipient.pending -= 1
        });
    }

    /// Notes the end of a request whose prefix is confirmed.
    pub(super) fn release(&mut self, placement: Placement, hashes: &[u64], now: Instant) {
        self.update(self.key(placement), hashes, |_, recipient| {
            recipient.release(now)
        });
    }

    /// Turns a pending prefix into a confirmed one, which is in use until its release or its eviction.
    pub(super) fn confirm(&mut self, prefix: &ConfirmedPrefix) {
        let now = prefix.confirmed_at;
        let endpoint = self.key(prefix.endpoint);

        let mut added = Vec::new();
        self.update(endpoint, &prefix.hashes, |hash, recipient| {
            added.extend(recipient.confirmed_at.is_none().then_some(hash));
            recipient.confirm(prefix.process_start_ms, now);
        });

        self.enqueue(endpoint, &added, now);
        self.evict(now);
    }

    fn enqueue(&mut self, endpoint: u64, hashes: &[u64], queued_at: Instant) {
        if !hashes.is_empty() {
            let addition = AddedPrefixHashes {
                queued_at,
                endpoint,
                hashes: hashes.into(),
            };
            self.confirmed_hashes += addition.size();
            self.confirmed.push_back(addition);
        }
    }

    /// Forgets a few confirmed prefixes that have expired or exceed the limit.
    fn evict(&mut self, now: Instant) {
        for _ in 0..EVICTIONS_MAX {
            let is_due = |oldest: &AddedPrefixHashes| {
                self.confirmed_hashes > HASHES_MAX || now - oldest.queued_at > CONFIRMED_TTL
            };
            if !self.confirmed.front().is_some_and(is_due) {
                return;
            }
            let Some(oldest) = self.confirmed.pop_front() else {
                return;
            };
            self.confirmed_hashes -= oldest.size();

            let mut used_again = Vec::new();
            self.update(oldest.endpoint, &oldest.hashes, |hash, recipient| {
                recipient
                    .confirmed_at
                    .take_if(|time| *time <= oldest.queued_at);
                used_again.extend(recipient.confirmed_at.map(|_| hash));
            });
            self.enqueue(oldest.endpoint, &used_again, now);
        }
    }

    fn update(
        &mut self,
        endpoint: u64,
        hashes: &[u64],
        mut change: impl FnMut(u64, &mut Recipient),
    ) {
        self.prefetch(hashes);
        for hash in hashes {
            if let Entry::Occupied(mut entry) = self.recipients.entry(*hash)
                && !entry
                    .get_mut()
                    .update(endpoint, |recipient| change(*hash, recipient))
            {
                entry.remove();
            }
        }
    }

    /// The cache misses of so short a loop overlap. That saves a quarter of the time that hashing and
    /// remembering a prompt take.
    fn prefetch(&self, hashes: &[u64]) {
        let known = hashes
            .iter()
            .filter(|hash| self.recipients.contains_key(*hash));
        std::hint::black_box(known.count());
    }
}

impl AddedPrefixHashes {
    /// In hashes.
    fn size(&self) -> usize {
        self.hashes.len().max(CONFIRMED_HASHES_MIN)
    }
}
