//! The requests that wait at all pickers, by pool and model.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pool_load::PickerBacklog;
use proto_api::v1::{BacklogNews, ModelBacklog, PickerNews};
use tokio::time::Instant;

use crate::updates::{ChangesLost, LiveViewTopic, UpdateOrigin};

/// Counting visits every waiting request, so the others are told only this often.
const INTERVAL: Duration = Duration::from_millis(250);

/// Counts the requests that wait at this picker.
type OwnBacklog = dyn Fn() -> Vec<ModelBacklog> + Send + Sync;

#[derive(Clone)]
pub(crate) struct Backlogs {
    own: Arc<OwnBacklog>,
    /// By picker.
    others: Arc<Mutex<BTreeMap<u64, Vec<ModelBacklog>>>>,
}

pub(super) struct BacklogTopic {
    backlogs: Backlogs,
    /// What all other pickers know. `None` if they may know different states.
    told: Option<Vec<ModelBacklog>>,
    counted_at: Instant,
}

impl Backlogs {
    pub(crate) fn new(own: impl Fn() -> Vec<ModelBacklog> + Send + Sync + 'static) -> Self {
        Self {
            own: Arc::new(own),
            others: Arc::default(),
        }
    }

    /// By the name that the requests ask for.
    pub(crate) fn of_pool(&self, pool: &str) -> BTreeMap<String, PickerBacklog> {
        self.sum(|part| part.pool == pool)
    }

    pub(crate) fn of_all_pools(&self) -> BTreeMap<String, PickerBacklog> {
        self.sum(|_| true)
    }

    fn sum(&self, counts: impl Fn(&ModelBacklog) -> bool) -> BTreeMap<String, PickerBacklog> {
        let own = (self.own)();
        let others = self.others.lock();

        let mut sums = BTreeMap::<String, PickerBacklog>::new();
        for part in own.iter().chain(others.values().flatten()) {
            if counts(part) {
                *sums.entry(part.model.clone()).or_default() += PickerBacklog {
                    queued: part.queued,
                    at_limit: part.at_limit,
                    held: part.held,
                    held_tokens: part.held_tokens,
                };
            }
        }
        sums
    }
}

impl BacklogTopic {
    pub(super) fn new(backlogs: Backlogs) -> Self {
        Self {
            backlogs,
            told: None,
            counted_at: Instant::now(),
        }
    }
}

impl LiveViewTopic for BacklogTopic {
    fn write_changes(&mut self, update: &mut PickerNews) -> Result<(), ChangesLost> {
        if self.counted_at.elapsed() < INTERVAL {
            return Ok(());
        }
        self.counted_at = Instant::now();

        let models = (self.backlogs.own)();
        if self.told.as_ref() != Some(&models) {
            self.told = Some(models.clone());
            update.backlog = Some(BacklogNews { models });
        }
        Ok(())
    }

    fn discard_changes(&mut self) {}

    fn write_whole(&mut self, update: &mut PickerNews) {
        let models = (self.backlogs.own)();
        update.backlog = Some(BacklogNews { models });
        self.told = None;
    }

    fn read(&mut self, update: &PickerNews, origin: UpdateOrigin) {
        if let Some(backlog) = &update.backlog {
            let mut others = self.backlogs.others.lock();
            others.insert(origin.picker, backlog.models.clone());
        }
    }

    fn end_part(&mut self, picker: u64) {
        self.backlogs.others.lock().remove(&picker);
    }
}
