//! A replica's copy of the store's list of drained engines.

use std::collections::BTreeMap;
use std::sync::Arc;

use proto_model::{DrainId, DrainRecord, HistoryId, Revision};

/// Readers see the drains exactly as they were at one revision. Pickers compare the revisions of
/// several scorers, so a part of a later revision must not show.
#[derive(Debug, Default)]
pub(crate) struct ReplicatedDrains {
    applied: BTreeMap<DrainId, DrainRecord>,
    has_changed: bool,
    pub(crate) history: Option<HistoryId>,
    revision: u64,
    at_revision: Arc<[DrainRecord]>,
}

impl ReplicatedDrains {
    pub(crate) fn begin(&mut self, record: &DrainRecord) {
        self.applied.insert(record.id, record.clone());
        self.has_changed = true;
    }

    pub(crate) fn end(&mut self, id: DrainId) {
        self.applied.remove(&id);
        self.has_changed = true;
    }

    /// Shows readers the changes that led to `revision`.
    pub(crate) fn reached(&mut self, revision: Revision) {
        self.revision = revision.0;
        if std::mem::take(&mut self.has_changed) {
            self.at_revision = self.applied.values().cloned().collect();
        }
    }

    pub(crate) fn read(&self) -> (Revision, Arc<[DrainRecord]>) {
        (Revision(self.revision), Arc::clone(&self.at_revision))
    }
}
