//! Tells the other pickers when this one tests an unknown KV connector. The test request can crash its engine,
//! so the pickers must not each send one.

use std::sync::Arc;

use pool_monitor::Engines;
use proto_api::v1::{ConnectorNews, PickerNews};

use crate::updates::{ChangesLost, LiveViewTopic, UpdateOrigin};

pub(super) struct ConnectorProbesTopic {
    engines: Arc<Engines>,
    /// What all other pickers know. `None` if they may know different states.
    told: Option<Vec<u64>>,
}

impl ConnectorProbesTopic {
    pub(super) fn new(engines: Arc<Engines>) -> Self {
        Self {
            engines,
            told: None,
        }
    }
}

impl LiveViewTopic for ConnectorProbesTopic {
    fn write_changes(&mut self, update: &mut PickerNews) -> Result<(), ChangesLost> {
        let closed_setups = self.engines.closed_setups();
        if self.told.as_ref() != Some(&closed_setups) {
            self.told = Some(closed_setups.clone());
            update.connectors = Some(ConnectorNews { closed_setups });
        }
        Ok(())
    }

    fn discard_changes(&mut self) {}

    fn write_whole(&mut self, update: &mut PickerNews) {
        let closed_setups = self.engines.closed_setups();
        update.connectors = Some(ConnectorNews { closed_setups });
        self.told = None;
    }

    fn read(&mut self, update: &PickerNews, origin: UpdateOrigin) {
        if let Some(connectors) = &update.connectors {
            self.engines
                .take_closed_setups(origin.picker, &connectors.closed_setups);
        }
    }

    fn end_part(&mut self, picker: u64) {
        self.engines.take_closed_setups(picker, &[]);
    }
}
