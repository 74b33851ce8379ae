//! The data behind a history's lock: the state, the ring of deltas, the pinned snapshot.

use std::sync::Arc;

use indexer_state::State;
use parking_lot::Mutex;
use proto_model::{Batch, Revision};
use services_edge::diagnosis::{Diagnoses, Diagnosis, Level};
use tokio::sync::watch;

use super::History;
use super::ring::Ring;
use super::snapshot::PinnedSnapshot;
use crate::HistorySettings;
use crate::batch::now_ms;
use crate::seam::Appended;

/// The subject of the finding that a store has reached its block limit.
pub const STORE_FULL: &str = "blocks of the store";

/// Shared by a history, its writers and its watchers. The lock is never
/// held across an await.
#[derive(Debug)]
pub(crate) struct SharedHistory {
    pub(crate) core: Mutex<Core>,
    /// Wakes watchers after every change.
    pub(crate) changed: watch::Sender<()>,
    pub(crate) settings: HistorySettings,
}

#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) state: State,
    pub(crate) ring: Ring,
    /// The snapshot that watchers are reading, if any.
    pub(crate) pinned: Option<Arc<PinnedSnapshot>>,
    pub(crate) pinned_readers: usize,
    /// Why batches are refused, once the history is closed.
    pub(crate) closed: Option<String>,
    pub(crate) batches: u64,
    pub(crate) watchers: usize,
    pub(crate) watchers_lagged: u64,
    pub(crate) snapshots: u64,
    pub(crate) compactions: u64,
    /// Set while the state is at its block limit.
    full: Option<Diagnoses>,
}

impl Core {
    /// An empty state, at a revision above that of any earlier history.
    pub(crate) fn fresh(settings: &HistorySettings) -> Self {
        let state = State::new(settings.limits.clone());
        Self::at(state, History::fresh_revision(), settings)
    }

    pub(crate) fn at(state: State, revision: Revision, settings: &HistorySettings) -> Self {
        Self {
            state,
            ring: Ring::new(revision, settings.ring_bytes),
            pinned: None,
            pinned_readers: 0,
            closed: None,
            batches: 0,
            watchers: 0,
            watchers_lagged: 0,
            snapshots: 0,
            compactions: 0,
            full: None,
        }
    }

    pub(crate) fn apply(&mut self, batch: &Batch) -> Appended {
        let mut deltas = Vec::new();
        let apply = |command| self.state.apply(command, &mut deltas);
        let outcomes = batch.commands.iter().map(apply).collect();
        // Keeps timestamps monotonic when the clock is set back.
        let applied_at_ms = now_ms().max(self.ring.last_applied_at_ms());
        let revision = self.ring.push(applied_at_ms, deltas);
        self.batches += 1;
        if self
            .pinned
            .as_ref()
            .is_some_and(|pinned| pinned.revision < self.ring.floor())
        {
            // The ring lacks the deltas after the snapshot, so its readers could not continue.
            self.pinned = None;
        }
        self.report_full();
        Appended { revision, outcomes }
    }

    /// The finding stays until a tenth is free: a full store dips below its limit with each removal.
    fn report_full(&mut self) {
        let (blocks, limit) = self.state.blocks_and_limit();
        if blocks >= limit && self.full.is_none() {
            self.full.insert(Diagnoses::default()).set(vec![Diagnosis {
                level: Level::Error,
                subject: STORE_FULL.to_owned(),
                seen: format!("the limit of {limit} is reached; further blocks are left out"),
                expected: "room for everything that engines hold".to_owned(),
                advice:
                    "raise store.blocks, alike in all processes of this store, and restart them"
                        .to_owned(),
            }]);
        } else if let Some(full) = self.full.take_if(|_| blocks < limit - limit / 10) {
            full.clear();
        }
    }

    /// Continues from `state` at `revision`. Returns what was replaced.
    pub(crate) fn replace(
        &mut self,
        state: State,
        revision: Revision,
    ) -> (State, Option<Arc<PinnedSnapshot>>) {
        self.ring.restart(revision);
        let old = std::mem::replace(&mut self.state, state);
        (old, self.pinned.take())
    }

    /// The snapshot that other watchers are already reading, or a new one.
    pub(crate) fn pin(&mut self) -> Arc<PinnedSnapshot> {
        let new = || {
            Arc::new(PinnedSnapshot {
                state: self.state.clone(),
                revision: self.ring.head(),
            })
        };
        Arc::clone(self.pinned.get_or_insert_with(new))
    }
}
