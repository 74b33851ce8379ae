//! A publisher's open learning questions, which ask scorers for a block's ancestors. Each is keyed
//! by its *proof block*: a cached child, which proves that the engine still holds those ancestors.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proto_model::{BlockKey, EngineHash};
use serde::{Deserialize, Serialize};

/// The most evictions of markers that are remembered. An older question gets no markers.
const EVICTED_MARKERS_MAX: usize = 4096;

/// The most parents that wait for a second store. Beyond that, all of them wait for two.
const LONE_PROOF_BLOCKS_MAX: usize = 1024;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PublisherQuestions {
    pub(crate) by_proof_block: BTreeMap<EngineHash, OpenQuestion>,
    /// How many proof blocks there have been.
    pub(crate) proof_block_count: u64,
    /// The last markers that were evicted while a question was open, oldest first.
    pub(crate) evicted_markers: VecDeque<EngineHash>,
    /// How many such markers there have been.
    pub(crate) marker_evictions: u64,
    /// The proof blocks of answered parents whose markers wait for a second store, by parent.
    /// `None` if they wait for two more.
    pub(crate) lone_proof_blocks: BTreeMap<EngineHash, Option<EngineHash>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OpenQuestion {
    pub(crate) parent: EngineHash,
    pub(crate) key: Option<BlockKey>,
    /// Index into the publisher's key spaces.
    pub(crate) space: u16,
    /// [`PublisherQuestions::proof_block_count`] when the proof block was stored.
    pub(crate) number: u64,
    /// [`PublisherQuestions::marker_evictions`] at that time. `None` if the proof block did not
    /// begin its store, and so shows no hit at the parent, or if the parent has been stored since.
    pub(crate) markers_since: Option<u64>,
    /// Whether different blocks have been stored below the parent.
    pub(crate) is_branch: bool,
    pub(crate) subject: QuestionKind,
    /// As in [`Question`](proto_model::Question).
    pub(crate) blocks: u32,
}

/// What a question is for. The last two are asked in inner spaces, and their proof blocks are
/// markers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum QuestionKind {
    Ancestors,
    /// The inner markers that a hit at the parent has used.
    Hit,
    /// The keys of unplaced copies. The parent is the last of them; see `position_proof_block`.
    Position,
}

impl PublisherQuestions {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_proof_block.is_empty()
    }

    /// Each question with its proof block.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (EngineHash, OpenQuestion)> {
        self.by_proof_block
            .iter()
            .map(|(proof_block, open)| (*proof_block, *open))
    }

    pub(crate) fn spaces_mut(&mut self) -> impl Iterator<Item = &mut u16> {
        self.by_proof_block.values_mut().map(|open| &mut open.space)
    }

    /// The markers that were evicted since the hit that the proof block shows. `None` if that is
    /// unknown.
    pub(crate) fn markers_evicted_since(
        &self,
        open: &OpenQuestion,
    ) -> Option<BTreeSet<EngineHash>> {
        let count = self.marker_evictions.checked_sub(open.markers_since?)?;
        let start = self.evicted_markers.len().checked_sub(count as usize)?;
        Some(self.evicted_markers.range(start..).copied().collect())
    }

    /// The next store below the parent opens its question again.
    pub(crate) fn await_branch(&mut self, open: &OpenQuestion, proof_block: EngineHash) {
        if self.lone_proof_blocks.len() >= LONE_PROOF_BLOCKS_MAX {
            self.lone_proof_blocks.clear();
        }
        self.lone_proof_blocks
            .insert(open.parent, open.markers_since.and(Some(proof_block)));
    }

    /// A request has computed this block, so the next store below it may be no hit.
    pub(crate) fn forget_hits_at(&mut self, block: EngineHash) {
        if let Some(proof_block) = self.lone_proof_blocks.get_mut(&block) {
            *proof_block = None;
        }
        if let Some(open) = self
            .by_proof_block
            .values_mut()
            .find(|open| open.parent == block)
        {
            open.markers_since = None;
            open.is_branch = false;
        }
    }

    pub(crate) fn proof_block_of(&self, parent: EngineHash) -> Option<EngineHash> {
        let (proof_block, _) = self.iter().find(|(_, open)| open.parent == parent)?;
        Some(proof_block)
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
