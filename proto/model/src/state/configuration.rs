//! What all copies of a state must agree on, and how two copies are compared.

use std::fmt;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{BlockKey, Delta, Holder, LearningPhase, Medium, Publisher};

/// A version of the rules by which commands are applied, and of what may be stored.
///
/// To change a rule or a stored format:
///
/// 1. Add a version, unless the newest one has not been released. Apply or write the new thing only
///    where `StateLimits::rules` has reached it, so that old logs replay as they did. A store puts
///    the version in its log once all its processes offer it (`indexer/store/src/agreement.rs`).
/// 2. Name the version in `rules_needed` of a new kind of [`Command`](crate::Command) or [`Delta`].
///    Stores then defer the command under older rules, and keep the delta from older readers.
/// 3. Keep old data readable: `git grep -l postcard:: indexer` lists the readers. Raft's entries and
///    snapshots carry no format number, so add variants at the end of an enum, and never change the
///    fields of a stored variant.
/// 4. Give a new version its format in `format_of` of `indexer/store/src/disk/frame.rs`,
///    `indexer/store-raft/src/disk/marker.rs` and `indexer/store-redis/src/stored.rs`. Raising
///    `VERSION` in `indexer/store-raft/src/rpc/wire.rs` forces all nodes to be upgraded at once.
/// 5. Add the new thing to `indexer/store-raft/src/golden.rs`, and to both tests that this command
///    runs. It rewrites the newest format's files in `testdata/store`:
///    `cargo test -p indexer-store -p indexer-store-redis write_newest_format -- --ignored`.
/// 6. Run the failure suite's `upgrade` with the previous release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Rules(pub u32);

impl Rules {
    /// The rules of a history without a [`Configuration`].
    pub const FIRST: Self = Self(1);
    /// Adds the configuration, the fingerprint, and each publisher's share of a full state.
    pub const SECOND: Self = Self(2);
    /// Adds operators' drains, ingestors' leases, and images of runs.
    pub const THIRD: Self = Self(3);
    /// Adds learning, inner markers, shares of the parked copies, and the end of unused key spaces.
    pub const FOURTH: Self = Self(4);
    /// A gap begins no sweep, which a command does instead. Fewer engines are `done`.
    pub const FIFTH: Self = Self(5);
    /// The lowest version that a store agrees on, because every supported release applies it. Lower
    /// ones only replay stored logs.
    pub const MINIMUM: Self = Self::FIFTH;
    /// The highest version that this program can apply.
    pub const NEWEST: Self = Self::FIFTH;

    /// The rules in force under `configuration`.
    #[must_use]
    pub fn of(configuration: Option<Configuration>) -> Self {
        configuration.map_or(Self::FIRST, |configuration| configuration.rules)
    }
}

/// The identity of a history. A store that is restored from a backup gets another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct HistoryId(pub u64);

impl fmt::Display for HistoryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Everything besides the commands that decides an outcome. The other limits are constants of the
/// rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    pub history: HistoryId,
    pub rules: Rules,
    /// The limit on the blocks of all publishers together.
    pub blocks: u64,
}

/// Identifies a state: two copies at one revision are equal if their fingerprints are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint {
    pub history: HistoryId,
    /// A running XXH3 of all deltas, except some phases that the switch to learning announces. It is
    /// stored, so other input needs other [`Rules`].
    pub hash: u64,
}

/// Words are hashed 240 bytes at a time, because a seed costs XXH3 nothing up to that length.
const WORDS_AT_ONCE: usize = 30;

impl Fingerprint {
    /// Continues the hash with a delta. The numbers 0 to 15 tell the kinds of deltas apart.
    pub fn add(&mut self, delta: &Delta) {
        match delta {
            Delta::Stored {
                holder,
                medium,
                keys,
            } => self.add_keys(1, *holder, *medium, keys),
            Delta::Removed {
                holder,
                medium,
                keys,
            } => self.add_keys(0, *holder, *medium, keys),
            Delta::HolderBegan {
                holder,
                publisher,
                source,
            } => self.add_about(publisher, [2, holder.0.into(), *source as u64]),
            Delta::HolderEnded { holder } => self.add_words([3, holder.0.into()]),
            Delta::Status(status) => {
                let cursor = status.cursor;
                let words = [
                    4,
                    cursor.incarnation.0,
                    cursor.next,
                    cursor.timestamp.0,
                    cursor.trust as u64,
                    status.parked,
                    status.lost,
                ];
                self.add_about(&status.publisher, words);
            }
            Delta::Space(announced) => {
                self.add_about(&announced.publisher, [5, announced.space.scope().0]);
            }
            Delta::PublisherRemoved { publisher } => self.add_about(publisher, [6]),
            Delta::DrainBegan(record) => {
                self.add_words([7, record.id.0, record.began_at.0]);
                for text in record.texts() {
                    self.add_bytes(text.as_bytes());
                }
            }
            Delta::DrainEnded { id } => self.add_words([8, id.0]),
            Delta::LeaseRenewed { term, publishers } => {
                let (renewed_at, heard_at) = (term.renewed_at.0, term.heard_at.0);
                self.add_words([9, term.ingestor.0, term.number, renewed_at, heard_at]);
                for entry in publishers.iter().flat_map(|list| list.iter()) {
                    let since = entry.unheard_since.unwrap_or_default();
                    self.add_about(&entry.publisher, [10, since.0]);
                }
            }
            Delta::LeaseEnded { ingestor } => self.add_words([11, ingestor.0]),
            Delta::QuestionAsked(question) => {
                self.add_about(&question.publisher, [12, question.parent.0]);
            }
            Delta::QuestionClosed { publisher, parent } => {
                self.add_about(publisher, [13, parent.0])
            }
            Delta::Learning {
                publisher,
                learning,
            } => {
                let phase = match learning.map(|learning| learning.phase) {
                    None => 0,
                    Some(LearningPhase::Done) => 1,
                    Some(LearningPhase::Linking) => 2,
                    Some(LearningPhase::Checking { percent }) => 3 + u64::from(percent),
                };
                self.add_about(publisher, [14, phase]);
            }
            Delta::SpaceEnded(ended) => {
                self.add_about(&ended.publisher, [15, ended.space.scope().0])
            }
        }
    }

    /// Continues the hash with numbers.
    pub fn add_words(&mut self, words: impl IntoIterator<Item = u64>) {
        let mut buffer = [[0_u8; 8]; WORDS_AT_ONCE];
        let mut filled = 0;

        for word in words {
            if filled == WORDS_AT_ONCE {
                self.add_bytes(buffer.as_flattened());
                filled = 0;
            }
            buffer[filled] = word.to_le_bytes();
            filled += 1;
        }

        self.add_bytes(buffer[..filled].as_flattened());
    }

    fn add_keys(&mut self, kind: u64, holder: Holder, medium: Medium, keys: &[BlockKey]) {
        let head = u64::from(holder.0) << 32 | (medium as u64) << 8 | kind;
        self.add_words(std::iter::once(head).chain(keys.iter().map(|key| key.0)));
    }

    fn add_about<const N: usize>(&mut self, publisher: &Publisher, words: [u64; N]) {
        self.add_words(words.into_iter().chain([publisher.rank.0.into()]));
        self.add_bytes(publisher.endpoint.cluster().as_bytes());
        self.add_bytes(publisher.endpoint.address().as_bytes());
    }

    fn add_bytes(&mut self, bytes: &[u8]) {
        self.hash = xxh3_64_with_seed(bytes, self.hash);
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "hash {:016x} of history {}", self.hash, self.history)
    }
}
