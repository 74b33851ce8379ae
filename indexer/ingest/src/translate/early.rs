//! Holds back offloaded blocks that a new engine announces before its block size is known.
//!
//! vLLM announces a fetched block on the CPU first, with neither tokens nor a size. An engine that
//! replaces a drained one begins with such events. They wait here for its first GPU blocks.

use proto_model::{EngineHash, Medium, MediumSet};

use super::Translator;
use super::hashed::{HashedEvent, StoreEventAttributes};
use crate::translate::pending::PendingMessage;

/// The most hashes that wait on one medium.
const HASHES_MAX: usize = 1 << 14;

#[derive(Debug, Default)]
pub(super) struct EarlyOffloadedBlocks {
    /// The next message, while all before it were seen.
    next: u64,
    is_closed: bool,
    /// Media that have removed something.
    closed_media: MediumSet,
    hashes: [usize; Medium::ALL.len()],
    stores: Vec<(StoreEventAttributes, Vec<EngineHash>)>,
}

impl EarlyOffloadedBlocks {
    /// Gives up at the first sign that a copy may be gone.
    pub(super) fn follow(&mut self, sequence: u64, events: &[HashedEvent]) {
        let clears_all =
            |event: &HashedEvent| matches!(event, HashedEvent::Cleared { medium: None });
        if self.is_closed || sequence != self.next || events.iter().any(clears_all) {
            self.is_closed = true;
            self.stores = Vec::new();
            return;
        }
        self.next += 1;

        for event in events {
            if let HashedEvent::Removed { medium, .. }
            | HashedEvent::Cleared {
                medium: Some(medium),
            } = event
            {
                self.close(*medium);
            }
        }
    }

    /// Gives up the copies on one medium.
    pub(super) fn close(&mut self, medium: Medium) {
        if !self.closed_media.contains(medium) {
            self.closed_media = self.closed_media.with(medium);
            self.stores.retain(|(kind, _)| kind.medium != medium);
        }
    }

    /// Keeps the copies if possible. Returns the outcome for the metric of events.
    pub(super) fn keep(
        &mut self,
        kind: StoreEventAttributes,
        hashes: Vec<EngineHash>,
    ) -> &'static str {
        let kept = &mut self.hashes[kind.medium as usize];
        let is_closed = self.is_closed || self.closed_media.contains(kind.medium);
        if is_closed || *kept + hashes.len() > HASHES_MAX {
            return "dropped_placeholder";
        }

        *kept += hashes.len();
        self.stores.push((kind, hashes));
        "stored_by_hash"
    }
}

impl Translator {
    /// Stores the waiting copies, before the first GPU blocks, which are of the kind `gpu`.
    pub(super) fn store_early_copies(
        &mut self,
        gpu: &StoreEventAttributes,
        pending: &mut PendingMessage,
    ) {
        self.early.is_closed = true;
        for (mut kind, hashes) in std::mem::take(&mut self.early.stores) {
            // Another group may yet turn out not to hold whole prefixes.
            if kind.group.number == gpu.group.number {
                kind.block_size = gpu.block_size;
                kind.extras = gpu.extras;
                self.push_by_hash(&kind, hashes, pending);
            }
        }
    }
}
