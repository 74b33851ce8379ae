//! An engine's cache, and what the engine says of it.

use std::collections::BTreeMap;
use std::sync::Arc;

use proto_model::{
    BlockKey, Change, ContentChain, EngineHash, Extras, KeySpace, LocalHash, Medium, Message,
    Profile, StoredBlock, Timestamp,
};

use super::Random;
use super::feed::Feed;
use crate::translate::pending::PendingMessage;

/// Blocks of every prompt.
const DEPTH: usize = 4;

/// Prompts that all engines run.
const SHARED: usize = 4;

/// Prompts that only one incarnation of one engine runs.
const OWN: usize = 2;

pub(super) struct Engine {
    number: u64,
    pub(super) incarnation: u64,
    clock: u64,
    /// Blocks held of each prompt, from the first.
    held: BTreeMap<u64, usize>,
    /// What this incarnation has said.
    published: Vec<PendingMessage>,
    /// Messages kept for replays.
    kept: usize,
    space: Arc<KeySpace>,
}

impl Engine {
    pub(super) fn new(number: usize, kept: usize) -> Self {
        Self {
            number: number as u64,
            incarnation: 1,
            clock: 1_000_000_000,
            held: BTreeMap::new(),
            published: Vec::new(),
            kept,
            space: Arc::new(space()),
        }
    }

    /// Sends at most so many messages of the replay that the feed has asked for.
    pub(super) fn replay(&self, feed: &mut Feed, messages: usize) {
        let end = self.published.len();
        let kept = end.saturating_sub(self.kept)..end;
        feed.replay(kept, messages, |sequence| self.published[sequence].clone());
    }

    pub(super) fn restart(&mut self) {
        self.incarnation += 1;
        self.clock += 5_000_000;
        self.held.clear();
        self.published.clear();
    }

    /// Runs a prompt, evicts a block or clears the cache.
    pub(super) fn step(&mut self, random: &mut Random) -> PendingMessage {
        self.clock += 2_000_000;
        let prompt = if random.below(3) == 0 {
            self.own(self.incarnation)[random.below(OWN)]
        } else {
            random.below(SHARED) as u64
        };

        let held = self.held.get(&prompt).copied().unwrap_or(0);
        let change = match random.below(12) {
            0 => {
                self.held.clear();
                Change::Cleared { medium: None }
            }
            1..4 if held > 0 => {
                self.held.insert(prompt, held - 1);
                Change::Removed {
                    medium: Medium::Gpu,
                    group: 0,
                    hashes: vec![hash(prompt, held - 1)],
                }
            }
            _ => {
                self.held.insert(prompt, DEPTH);
                Change::Stored {
                    space: 0,
                    medium: Medium::Gpu,
                    group: 0,
                    parent: held.checked_sub(1).map(|last| hash(prompt, last)),
                    blocks: (held..DEPTH).map(|depth| block(prompt, depth)).collect(),
                }
            }
        };

        let message = PendingMessage {
            message: Message {
                sequence: self.published.len() as u64,
                timestamp: Timestamp(self.clock),
                stream: None,
                changes: vec![change],
            },
            spaces: vec![Arc::clone(&self.space)],
            model: "m".into(),
            replayed: false,
            unverified: false,
            other_engine: false,
        };
        self.published.push(message.clone());
        message
    }

    /// Prompts that only this incarnation of the engine runs.
    pub(super) fn own(&self, incarnation: u64) -> Vec<u64> {
        let first = 1_000 + self.number * 100_000 + incarnation * OWN as u64;
        (first..).take(OWN).collect()
    }

    /// Every prompt that may be in the cache, and its blocks there.
    pub(super) fn truth(&self) -> impl Iterator<Item = (u64, usize)> {
        let prompts = (0..SHARED as u64).chain(self.own(self.incarnation));
        prompts.map(|prompt| (prompt, self.held.get(&prompt).copied().unwrap_or(0)))
    }
}

fn hash(prompt: u64, depth: usize) -> EngineHash {
    EngineHash(prompt * DEPTH as u64 + depth as u64)
}

fn block(prompt: u64, depth: usize) -> StoredBlock {
    let hash = hash(prompt, depth);
    StoredBlock {
        hash,
        local: LocalHash(hash.0),
    }
}

fn space() -> KeySpace {
    KeySpace {
        profile: Profile::Content,
        model: "m".into(),
        lora: None,
        block_size: 16,
        extras: Extras::Published,
    }
}

/// The keys that a scorer looks a prompt up by.
pub(super) fn keys(prompt: u64) -> Vec<BlockKey> {
    let scope = space().scope();
    let mut chain = ContentChain::root();
    let blocks = (0..DEPTH).map(|depth| block(prompt, depth).local);
    blocks.map(|local| scope.key(chain.push(local))).collect()
}
