//! Tells the other pickers which engines have received media with a `uuid`.

use std::sync::Arc;

use proto_api::v1::{MediaNews, PickerNews};
use router_monitor::EngineKeys;

use crate::hash::MediaHash;
use crate::memory::media::{MediaMemory, MediaReceipt};
use crate::updates::{ChangesLost, Origin, Topic};

pub(super) struct MediaTopic {
    memory: Arc<MediaMemory>,
    keys: EngineKeys,
}

impl MediaTopic {
    pub(super) fn new(memory: Arc<MediaMemory>, keys: EngineKeys) -> Self {
        Self { memory, keys }
    }

    fn write(&mut self, receipts: &[MediaReceipt], update: &mut PickerNews) {
        if receipts.is_empty() {
            return;
        }

        self.keys.refresh();
        for &(MediaHash(id), engine) in receipts {
            if let Some(engine) = self.keys.key(engine) {
                update.media.push(MediaNews { id, engine });
            }
        }
    }
}

impl Topic for MediaTopic {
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

    fn read(&mut self, update: &PickerNews, origin: Origin) {
        if update.media.is_empty() {
            return;
        }

        // A whole part may be older than what this picker knows of an item.
        let mut receipts = Vec::from_iter(&update.media);
        if origin.is_whole {
            receipts.retain(|receipt| !self.memory.contains(MediaHash(receipt.id)));
        }

        self.keys.refresh();
        for receipt in receipts {
            if let Some(engine) = self.keys.engine(receipt.engine) {
                self.memory
                    .add((MediaHash(receipt.id), engine.candidate_id()));
            }
        }
    }

    /// The engines keep what a picker has sent them.
    fn end_part(&mut self, _: u64) {}
}
