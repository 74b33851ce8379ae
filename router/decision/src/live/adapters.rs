//! The LoRA adapters that operators have loaded or unloaded through any picker.

use std::sync::Arc;

use pool_monitor::{AdapterCommandRecord, Engines};
use proto_api::v1::{AdapterNews, PickerNews};

use crate::updates::{ChangesLost, LiveViewTopic, UpdateOrigin};

pub(super) struct AdaptersTopic {
    engines: Arc<Engines>,
    cursor: u64,
}

impl AdaptersTopic {
    pub(super) fn new(engines: Arc<Engines>) -> Self {
        Self { engines, cursor: 0 }
    }
}

impl LiveViewTopic for AdaptersTopic {
    fn write_changes(&mut self, update: &mut PickerNews) -> Result<(), ChangesLost> {
        write(&self.engines.adapter_records(&mut self.cursor), update);
        Ok(())
    }

    fn discard_changes(&mut self) {}

    fn write_whole(&mut self, update: &mut PickerNews) {
        write(&self.engines.adapter_records(&mut 0), update);
    }

    fn read(&mut self, update: &PickerNews, _: UpdateOrigin) {
        for adapter in &update.adapters {
            self.engines.take_adapter_record(AdapterCommandRecord {
                version: adapter.version,
                name: adapter.name.clone(),
                base_model: adapter.base_model.clone(),
                path: adapter.path.clone(),
                options: adapter.options.clone(),
            });
        }
    }

    /// The records outlast the picker that has sent them.
    fn end_part(&mut self, _: u64) {}
}

fn write(records: &[Arc<AdapterCommandRecord>], update: &mut PickerNews) {
    for record in records {
        update.adapters.push(AdapterNews {
            version: record.version,
            name: record.name.clone(),
            base_model: record.base_model.clone(),
            path: record.path.clone(),
            options: record.options.clone(),
        });
    }
}
