//! A publisher's open questions, each under its witness.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proto_model::{BlockKey, EngineHash};
use serde::{Deserialize, Serialize};

/// The most evictions of markers that are remembered. An older question gets no markers.
const EVICTED_MARKERS_MAX: usize = 4096;

/// The most parents that wait for a second store. Beyond that, all of them wait for two.
const LONE_WITNESSES_MAX: usize = 1024;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Questions {
    pub(crate) by_witness: BTreeMap<EngineHash, OpenQuestion>,
    /// How many witnesses there have been.
    pub(crate) witnesses: u64,
    /// The last markers that were evicted while a question was open, oldest first.
    pub(crate) evicted_markers: VecDeque<EngineHash>,
    /// How many such markers there have been.
    pub(crate) marker_evictions: u64,
    /// The witnesses of answered parents whose markers wait for a second store, by parent. `None` if
    /// they wait for two more.
    pub(crate) lone_witnesses: BTreeMap<EngineHash, Option<EngineHash>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OpenQuestion {
    pub(crate) parent: EngineHash,
    pub(crate) key: Option<BlockKey>,
    /// Index into the publisher's key spaces.
    pub(crate) space: u16,
    /// [`Questions::witnesses`] when the witness was stored.
    pub(crate) number: u64,
    /// [`Questions::marker_evictions`] at that time. `None` if the witness did not begin its store,
    /// and so shows no hit at the parent, or if the parent has been stored since.
    pub(crate) markers_since: Option<u64>,
    /// Whether different blocks have been stored below the parent.
    pub(crate) is_branch: bool,
    pub(crate) subject: Subject,
    /// As in [`Question`](proto_model::Question).
    pub(crate) blocks: u32,
}

/// What a question is for. The last two are asked in inner spaces, and their witnesses are markers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Subject {
    Ancestors,
    /// The inner markers that a hit at the parent has used.
    Hit,
    /// The keys of unplaced copies. The parent is the last of them; see `position_witness`.
    Position,
}

impl Questions {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_witness.is_empty()
    }

    /// Each question with its witness.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (EngineHash, OpenQuestion)> {
        self.by_witness
            .iter()
            .map(|(witness, open)| (*witness, *open))
    }

    pub(crate) fn spaces_mut(&mut self) -> impl Iterator<Item = &mut u16> {
        self.by_witness.values_mut().map(|open| &mut open.space)
    }

    /// The markers that were evicted since the hit that the witness shows. `None` if that is unknown.
    pub(crate) fn markers_evicted_since(
        &self,
        open: &OpenQuestion,
    ) -> Option<BTreeSet<EngineHash>> {
        let count = self.marker_evictions.checked_sub(open.markers_since?)?;
        let start = self.evicted_markers.len().checked_sub(count as usize)?;
        Some(self.evicted_markers.range(start..).copied().collect())
    }

    /// The next store below the parent opens its question again.
    pub(crate) fn await_branch(&mut self, open: &OpenQuestion, witness: EngineHash) {
        if self.lone_witnesses.len() >= LONE_WITNESSES_MAX {
            self.lone_witnesses.clear();
        }
        self.lone_witnesses
            .insert(open.parent, open.markers_since.and(Some(witness)));
    }

    /// A request has computed this block, so the next store below it may be no hit.
    pub(crate) fn forget_hits_at(&mut self, block: EngineHash) {
        if let Some(witness) = self.lone_witnesses.get_mut(&block) {
            *witness = None;
        }
        if let Some(open) = self
            .by_witness
            .values_mut()
            .find(|open| open.parent == block)
        {
            open.markers_since = None;
            open.is_branch = false;
        }
    }

    pub(crate) fn witness_of(&self, parent: EngineHash) -> Option<EngineHash> {
        let (witness, _) = self.iter().find(|(_, open)| open.parent == parent)?;
        Some(witness)
    }

    pub(crate) fn note_evicted_markers(&mut self, markers: &[EngineHash]) {
        for marker in markers {
            if self.evicted_markers.len() >= EVICTED_MARKERS_MAX {
                self.evicted_markers.pop_front();
            }
            self.evicted_markers.push_back(*marker);
            self.marker_evictions += 1;
        }
    }
}
