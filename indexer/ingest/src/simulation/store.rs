//! The real state with its watches, in a store that can be restarted and has a clock of its own.

use std::collections::BTreeMap;

use indexer_state::{Restorer, State};
use indexer_store::{AppendError, Appended, StateSettings, WatchedState, stamped};
use parking_lot::Mutex;
use proto_model::{Batch, Command, Configuration, HistoryId, Outcome, Revision, Rules, Timestamp};
use tokio::time::Instant;

/// A limit on blocks that no run reaches.
pub(super) const AMPLE_BLOCKS: u64 = 1 << 20;

pub(super) struct Store {
    pub(super) watched: WatchedState,
    settings: StateSettings,
    began: Instant,
    /// The store's clock at `began`, in microseconds.
    epoch: Mutex<u64>,
    renewed_at: Mutex<BTreeMap<Revision, Instant>>,
}

pub(super) fn first_configuration(rules: Rules) -> Configuration {
    Configuration {
        history: HistoryId(1),
        rules,
        blocks: AMPLE_BLOCKS,
    }
}

impl Store {
    /// Without a configuration.
    pub(super) fn new(settings: StateSettings) -> Self {
        let state = State::new(settings.limits.clone());
        Self {
            watched: WatchedState::new(state, Revision(1), settings.clone()),
            settings,
            began: Instant::now(),
            epoch: Mutex::new(1 << 50),
            renewed_at: Mutex::default(),
        }
    }

    pub(super) fn append(&self, command: &Command) -> Outcome {
        let commands = vec![command.clone()];
        let appended = self.apply(&Batch { commands });
        appended.expect("the store is open").outcomes.remove(0)
    }

    pub(super) fn apply(&self, batch: &Batch) -> Result<Appended, AppendError> {
        let now = || Timestamp(*self.epoch.lock() + self.began.elapsed().as_micros() as u64);
        let appended = self.watched.apply(&stamped(batch, now))?;

        if appended.leases.is_some() {
            self.renewed_at
                .lock()
                .insert(appended.revision, Instant::now());
        }
        Ok(appended)
    }

    /// The true time of a revision that has renewed a lease.
    pub(super) fn renewed_at(&self, revision: Revision) -> Instant {
        self.renewed_at.lock()[&revision]
    }

    /// The clock jumps, as it does when another node leads.
    pub(super) fn shift_clock(&self, seconds: i64) {
        let mut epoch = self.epoch.lock();
        *epoch = epoch.saturating_add_signed(seconds * 1_000_000);
    }

    pub(super) fn state(&self) -> State {
        let (_, state) = self.watched.state();
        state
    }

    /// A copy of the state, read from its image.
    pub(super) fn backup(&self) -> State {
        let mut restorer = Restorer::new(self.settings.limits.clone());
        for piece in self.state().image() {
            restorer.push(piece).expect("a whole image");
        }
        restorer.finish().expect("a whole image")
    }

    /// Comes back with everything, read from its image, and without its readers.
    pub(super) fn restart(&mut self) {
        self.restart_with(self.backup());
    }

    pub(super) fn restart_with(&mut self, state: State) {
        self.watched.close("restarted");
        self.watched = WatchedState::new(state, self.watched.revision(), self.settings.clone());
    }
}
