//! Tells the other pickers which engines have received multimodal items with a `uuid`.

use std::sync::Arc;

use pool_monitor::EnginesByHashKey;
use proto_api::v1::{MediaNews, PickerNews};

use crate::hash::MultimodalItemHash;
use crate::memory::multimodal::{MultimodalItemLocations, MultimodalReceipt};
use crate::updates::{ChangesLost, LiveViewTopic, UpdateOrigin};

pub(super) struct MultimodalTopic {
    memory: Arc<MultimodalItemLocations>,
    keys: EnginesByHashKey,
}

impl MultimodalTopic {
    pub(super) fn new(memory: Arc<MultimodalItemLocations>, keys: EnginesByHashKey) -> Self {
        Self { memory, keys }
    }

    fn write(&mut self, receipts: &[MultimodalReceipt], update: &mut PickerNews) {
        if receipts.is_empty() {
            return;
        }

        self.keys.refresh();
        for &(MultimodalItemHash(id), engine) in receipts {
            if let Some(engine) = self.keys.key(engine) {
                update.media.push(MediaNews { id, engine });
            }
        }
    }
}

impl LiveViewTopic for MultimodalTopic {
    fn write_changes(&mut self, update: &mut PickerNews) -> Result<(), ChangesLost> {
        self.write(&self.memory.take_unsent(), update);
        Ok(())
    }

    fn discard_changes(&mut self) {
        self.memory.take_unsent();
    }

    fn write_whole(&mut self, update: &mut PickerNews) {
        self.write(&self.memory.receipts(), update);
    }

    fn read(&mut self, update: &PickerNews, origin: UpdateOrigin) {
        if update.media.is_empty() {
            return;
        }

        // A whole part may be older than what this picker knows of an item.
        let mut receipts = Vec::from_iter(&update.media);
        if origin.is_whole {
            receipts.retain(|receipt| !self.memory.contains(MultimodalItemHash(receipt.id)));
        }

        self.keys.refresh();
        for receipt in receipts {
            if let Some(engine) = self.keys.engine(receipt.engine) {
                self.memory
                    .add((MultimodalItemHash(receipt.id), engine.candidate_id()));
            }
        }
    }

    /// The engines keep what a picker has sent them.
    fn end_part(&mut self, _: u64) {}
}
