//! The progress of one revalidation, which checks a cache tier's index entries after missed events.

use std::collections::BTreeSet;

use proto_model::{EngineHash, Medium};
use serde::{Deserialize, Serialize};

use crate::limits::StateLimits;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum RevalidationKind {
    /// A chain may have a hole.
    Mending,
    /// A block that was stored in the last revalidation may have an older copy that was never
    /// announced.
    Recounting,
    /// Events have been missed.
    Linking,
    /// Removes the listed blocks that are gone, too.
    Sweeping,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Revalidation {
    pub(crate) medium: Medium,
    pub(crate) kind: RevalidationKind,
    /// The revalidation that must follow, because of a loss during this one.
    pub(crate) next: Option<RevalidationKind>,
    /// Whether a message has come. Until then a further loss, or a repeated `Gap`, adds nothing.
    pub(crate) has_messages: bool,
    /// The blocks at its start, parked ones included.
    pub(crate) listed: u64,
    pub(crate) evicted: u64,
    /// Whether a block that was stored in it has been evicted.
    pub(crate) has_wrapped: bool,
    /// The id of the first copy that was parked in it.
    pub(crate) first_parked: u64,
    /// Old parents whose ancestors are confirmed.
    pub(crate) answered: BTreeSet<EngineHash>,
    pub(crate) has_answers: bool,
}

impl RevalidationKind {
    pub(crate) fn is_check(self, limits: &StateLimits) -> bool {
        self == Self::Sweeping || (self == Self::Linking && limits.sweeps_on_command())
    }
}

impl Revalidation {
    pub(crate) fn sweeps(&self) -> bool {
        self.kind == RevalidationKind::Sweeping
    }

    /// Whether a `suspect` publisher waits for this revalidation.
    pub(crate) fn is_check(&self, limits: &StateLimits) -> bool {
        self.kind.is_check(limits)
    }

    /// It stays below 50 while a further check must follow.
    pub(crate) fn percent(&self, has_proven_hashes: bool, limits: &StateLimits) -> u8 {
        let needed = self.evictions_needed(has_proven_hashes).max(1);
        let percent = (self.evicted.saturating_mul(100) / needed).min(99) as u8;
        if self.next.is_some_and(|next| next.is_check(limits)) {
            percent / 2
        } else {
            percent
        }
    }

    /// Whether an answer's blocks may have more copies than are counted, even if none is missing.
    pub(crate) fn may_undercount(&self) -> bool {
        self.kind > RevalidationKind::Mending
    }

    pub(crate) fn successor(&self) -> Option<RevalidationKind> {
        let recounts = self.medium == Medium::Gpu && self.kind > RevalidationKind::Recounting;
        self.next
            .max(recounts.then_some(RevalidationKind::Recounting))
    }

    pub(crate) fn evictions_needed(&self, has_proven_hashes: bool) -> u64 {
        if has_proven_hashes && self.medium == Medium::Gpu {
            self.listed.div_ceil(2)
        } else {
            self.listed
        }
    }
}
