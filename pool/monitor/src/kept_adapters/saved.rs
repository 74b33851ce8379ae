//! The kept adapters that a single process saves for its next run.

use super::{AdapterCommandRecord, KeptAdapter};
use crate::Engines;

impl Engines {
    /// Leaves out another picker's loads that no engine has confirmed.
    pub fn adapters_to_save(&self) -> Vec<AdapterCommandRecord> {
        let table = self.shared.kept_adapters.borrow();
        let counts = |kept: &&KeptAdapter| kept.is_confirmed || kept.record.path.is_none();

        let saved = table.entries.values().filter(counts);
        saved.map(|kept| (*kept.record).clone()).collect()
    }

    /// These records need no engine's confirmation, because the engines may have restarted too.
    pub fn restore_adapters(&self, records: Vec<AdapterCommandRecord>) {
        for record in records {
            let table = &self.shared.kept_adapters;
            table.send_if_modified(|table| table.merge(record, true));
        }
        self.shared.next_generation();
    }
}
