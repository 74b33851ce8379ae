//! Decides which media an engine's `AllBlocksCleared` empties.
//!
//! SGLang's event covers all media. vLLM sends the same event whether or not it has also reset its KV
//! connector, as a pause and sleep do. The CPU tier of vLLM's own connectors is taken to be gone,
//! so scores are too low after a bare reset. LMCache's chunks and Mooncake's blocks have that medium
//! too. They stay, because they are announced only once.
//!
//! Only a tier's stores show whose it is, and an ingestor that started late may have seen none. So the
//! first store after the event clears the tier again. Every ingestor adds that change, because the
//! store may take the two messages from different ingestors.

use proto_model::{Change, Medium};

use super::Translator;
use super::hashed::HashedStoreEvent;
use crate::settings::EngineKind;
use crate::translate::pending::PendingMessage;

const CLEARED_CPU: Change = Change::Cleared {
    medium: Some(Medium::Cpu),
};

/// What one publisher's events have shown of its medium `cpu`.
#[derive(Debug, Default)]
pub(super) struct ObservedCpuTier {
    has_own_blocks: bool,
    /// Blocks of LMCache, Mooncake or another shared tier.
    has_external_blocks: bool,
    /// Whether no store has followed the last `AllBlocksCleared`, up to the current event.
    is_cleared: bool,
    /// The message at whose start `is_cleared` holds. A replay interleaves older messages with live
    /// ones, and may repeat them.
    cleared_before: Option<u64>,
}

impl ObservedCpuTier {
    pub(super) fn begin_message(&mut self, sequence: u64, is_external: bool) {
        if sequence == 0 {
            *self = Self::default();
        }
        self.has_external_blocks |= is_external;
        self.is_cleared = self.cleared_before == Some(sequence);
    }

    pub(super) fn end_message(&mut self, sequence: u64) {
        if self.is_cleared {
            self.cleared_before = self.cleared_before.max(sequence.checked_add(1));
        }
    }

    fn note_store(&mut self, store: &HashedStoreEvent, gpu_size: Option<u32>) {
        // vLLM's own events name their group's kind, or else they have no size or the GPU's.
        let size = store.kind.block_size;
        if store.kind.group.kind.is_some() || size == 0 || gpu_size == Some(size) {
            self.has_own_blocks = true;
        } else if gpu_size.is_some() {
            // `LMCacheMPConnector` differs only in the size of its chunks.
            self.has_external_blocks = true;
        }
    }

    fn is_engines_own(&self) -> bool {
        self.has_own_blocks && !self.has_external_blocks
    }
}

impl Translator {
    /// `medium` is the one that the event names.
    pub(super) fn translate_clear(&mut self, medium: Option<Medium>, pending: &mut PendingMessage) {
        self.cpu_tier.is_cleared |= medium.is_none();

        let changes = &mut pending.message.changes;
        let is_sglang = self.engine.is_sglang || self.model.engine == EngineKind::Sglang;
        if is_sglang || medium.is_some() {
            return changes.push(Change::Cleared { medium });
        }

        changes.push(Change::Cleared {
            medium: Some(Medium::Gpu),
        });
        if self.cpu_tier.is_engines_own() {
            changes.push(CLEARED_CPU);
        }
    }

    /// Must precede the changes of a tier's store.
    pub(super) fn complete_clear(
        &mut self,
        store: &HashedStoreEvent,
        pending: &mut PendingMessage,
    ) {
        if store.kind.medium != Medium::Cpu || store.blocks.is_empty() {
            return;
        }
        let gpu_size = self
            .gpu_group(store.kind.group.number)
            .map(|(size, _)| size);
        self.cpu_tier.note_store(store, gpu_size);

        let is_first_store = std::mem::take(&mut self.cpu_tier.is_cleared);
        if is_first_store && self.cpu_tier.is_engines_own() {
            pending.message.changes.push(CLEARED_CPU);
        }
    }
}
