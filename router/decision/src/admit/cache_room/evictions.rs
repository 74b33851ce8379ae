//! Tells all pickers that a conversation's context was evicted from the KV cache, as its next request has
//! shown.
//!
//! That request may wait in the queue for minutes. So all pickers stop counting the context as cached at once,
//! and not only when the request is sent.

use std::sync::Arc;

use parking_lot::Mutex;
use proto_api::v1::{EvictionNews, PickerNews};
use router_cost::ConversationHash;

use crate::memory::in_flight::InFlightTracker;
use crate::updates::{ChangesLost, LiveViewTopic, UpdateOrigin};

/// Further contexts in one update are left to fade at the other pickers.
const UPDATES_MAX: usize = 1_024;

#[derive(Clone)]
pub(in crate::admit) struct EvictionsTopic {
    in_flight: Arc<InFlightTracker>,
    /// What the other pickers have yet to learn.
    updates: Arc<Mutex<Vec<EvictionNews>>>,
}

impl EvictionsTopic {
    pub(in crate::admit) fn new(in_flight: Arc<InFlightTracker>) -> Self {
        Self {
            in_flight,
            updates: Arc::default(),
        }
    }

    /// A request is held back. Nothing happens if it is its conversation's first.
    pub(in crate::admit) fn note(&self, conversation: ConversationHash, prompt_tokens: u32) {
        let eviction = EvictionNews {
            conversation: conversation.0,
            prompt_tokens,
        };
        if self.forget_context(&eviction) {
            let mut updates = self.updates.lock();
            updates.truncate(UPDATES_MAX - 1);
            updates.push(eviction);
        }
    }

    fn forget_context(&self, eviction: &EvictionNews) -> bool {
        let mut records = self.in_flight.lock();
        let now = records.now;
        records.ledger.forget_context(
            ConversationHash(eviction.conversation),
            eviction.prompt_tokens,
            now,
        )
    }
}

impl LiveViewTopic for EvictionsTopic {
    fn write_changes(&mut self, update: &mut PickerNews) -> Result<(), ChangesLost> {
        update.evictions = std::mem::take(&mut self.updates.lock());
        Ok(())
    }

    fn discard_changes(&mut self) {
        self.updates.lock().clear();
    }

    fn write_whole(&mut self, _update: &mut PickerNews) {}

    fn read(&mut self, update: &PickerNews, _origin: UpdateOrigin) {
        for eviction in &update.evictions {
            self.forget_context(eviction);
        }
    }

    fn end_part(&mut self, _picker: u64) {}
}
