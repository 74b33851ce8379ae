//! The limits, counters and statistics of a state.

use proto_model::Rules;
use serde::{Deserialize, Serialize};

/// Most key spaces of one publisher.
pub(crate) const SPACES_MAX: usize = 1024;

/// Bounds on what publishers can make the state hold.
///
/// They decide outcomes, so `Configure` replaces `rules` and `blocks` in every copy. Another default
/// of any other limit needs another version of the rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StateLimits {
    pub rules: Rules,
    /// Publishers known by their events. Events of further publishers are refused.
    pub publishers: usize,
    /// Publishers known by routes only. A further one evicts the least recently used.
    pub routed_publishers: usize,
    /// Blocks (engine hashes) per publisher. A store beyond makes other blocks give way or is not
    /// applied; `shares.rs` has the rules.
    pub blocks_per_publisher: usize,
    /// Blocks of all publishers together. A store beyond is treated like one beyond
    /// `blocks_per_publisher`. A block of a long chain takes about 25 bytes, and a lone
    /// one about 35: the default of 134,217,728 bounds tables at about 3 to 5 GiB.
    pub blocks: usize,
    /// Parked copies per publisher, and from [`Rules::FOURTH`] on per medium. One more drops the
    /// oldest, which is counted and may make the publisher `partial`.
    pub parked_per_publisher: usize,
    /// Parked copies of all publishers together. `parking.rs` says whom it binds.
    pub parked: usize,
    /// Key spaces per publisher, 1,024 at most. `spaces.rs` has the rules.
    pub spaces_per_publisher: usize,
    /// Keys of one publisher's routes of one kind. Beyond it, as beyond the capacity that a
    /// route names, the least recently used keys are dropped.
    pub route_keys_per_publisher: usize,
    /// Keys of all routes together. At the limit a table evicts its own keys. If that leaves a
    /// table no capacity at all, the least recently used publisher known by routes only is evicted.
    /// A key takes about 60 bytes.
    pub route_keys: usize,
}

impl Default for StateLimits {
    fn default() -> Self {
        Self {
            rules: Rules::FIRST,
            publishers: 100_000,
            routed_publishers: 16_384,
            blocks_per_publisher: 16 << 20,
            blocks: 128 << 20,
            parked_per_publisher: 1 << 16,
            parked: 1 << 20,
            spaces_per_publisher: SPACES_MAX,
            route_keys_per_publisher: 1 << 20,
            route_keys: 32 << 20,
        }
    }
}

impl StateLimits {
    /// Whether the rules let the state recover from missed events and from full lists.
    pub(crate) fn supports_learning(&self) -> bool {
        self.rules >= Rules::FOURTH
    }

    /// Whether a command begins a sweep. Under older rules with learning, every loss does.
    pub(crate) fn sweeps_on_command(&self) -> bool {
        self.rules >= Rules::FIFTH
    }

    pub(crate) fn spaces(&self) -> usize {
        self.spaces_per_publisher.min(SPACES_MAX)
    }
}

/// Events since this copy of the state was made. They are not replicated: an image does not
/// carry them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    pub restarts: u64,
    /// Commands refused because of a limit or a bad index.
    pub refused: u64,
    /// Removals of blocks that were not held.
    pub removals_unknown: u64,
    /// Parked copies dropped because of the limits on them.
    pub parked_dropped: u64,
    /// Blocks that were refused or dropped because of the limits on blocks and on key spaces.
    pub blocks_refused: u64,
    /// The part of `blocks_refused` that is due to the limit on key spaces.
    pub blocks_without_space: u64,
    /// Stores that gave a held hash other content. The first content is kept.
    pub conflicts: u64,
    /// Copies not counted because a count or the table of groups was full.
    pub copies_uncounted: u64,
    /// Routes recorded; refused routes are not counted.
    pub routes_recorded: u64,
    /// Scorers' answers that closed a question.
    pub answers: u64,
    /// Blocks that answers added.
    pub blocks_linked: u64,
    /// Blocks and markers that were dropped because their removal may have been missed.
    pub blocks_swept: u64,
}

/// What the state holds, and what happened to it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StateStats {
    /// Publishers known by their events.
    pub publishers: u64,
    /// Triples of publisher, medium and block key, from events.
    pub memberships: u64,
    /// Engine hashes held.
    pub blocks: u64,
    /// Copies whose parent is not known.
    pub parked: u64,
    /// Triples of publisher, kind and block key, from routes.
    pub route_keys: u64,
    pub counters: Counters,
}

/// Upper bounds of the publishers' weights, which spare a full state a search for every message.
///
/// They rise with every change and become exact with every search. So they differ between copies, and
/// may only rule out a search that would find nobody.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct BlockUsageBounds {
    pub(crate) of_all: usize,
    /// Of the publishers whose blocks off the GPU can give way.
    pub(crate) with_off_gpu: usize,
}
