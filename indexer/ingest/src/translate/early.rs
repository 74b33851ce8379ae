//! Copies that a new engine announces before its block size is known.
//!
//! vLLM announces a fetched block on the CPU first, with neither tokens nor a size. An engine that
//! replaces a drained one begins with such events. They wait here for its first GPU blocks.

use proto_model::EngineHash;

use super::Translator;
use super::hashed::{HashedEvent, StoreKind};
use crate::pending::PendingMessage;

const HASHES_MAX: usize = 1 << 14;

#[derive(Debug, Default)]
pub(super) struct EarlyCopies {
    /// The next message, while all before it were seen and removed nothing.
    next: u64,
    is_closed: bool,
    hashes: usize,
    stores: Vec<(StoreKind, Vec<EngineHash>)>,
}

impl EarlyCopies {
    /// Gives up at the first sign that a copy may be gone.
    pub(super) fn follow(&mut self, sequence: u64, events: &[HashedEvent]) {
        let is_store = |event: &HashedEvent| matches!(event, HashedEvent::Stored(_));
        if self.is_closed || sequence != self.next || !events.iter().all(is_store) {
            self.is_closed = true;
            self.stores = Vec::new();
        }
        self.next += 1;
    }

    /// Keeps the copies if possible. Returns the outcome for the metric of events.
    pub(super) fn keep(&mut self, kind: StoreKind, hashes: Vec<EngineHash>) -> &'static str {
        if self.is_closed || self.hashes + hashes.len() > HASHES_MAX {
            return "dropped_placeholder";
        }
        self.hashes += hashes.len();
        self.stores.push((kind, hashes));
        "stored_by_hash"
    }
}

impl Translator {
    /// Stores the waiting copies, before the first GPU blocks, which are of the kind `gpu`.
    pub(super) fn store_early_copies(&mut self, gpu: &StoreKind, pending: &mut PendingMessage) {
        self.early.is_closed = true;
        for (mut kind, hashes) in std::mem::take(&mut self.early.stores) {
            // Another group may yet turn out not to hold whole prefixes.
            if kind.group.number == gpu.group.number {
                kind.block_size = gpu.block_size;
                self.store_by_hash(kind, hashes, pending);
            }
        }
    }
}
