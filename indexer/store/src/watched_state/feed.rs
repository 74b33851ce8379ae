//! The data behind a watched state's locks: the state, the ring of deltas, the pinned snapshot.

use std::sync::Arc;

use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use indexer_state::{Counters, State};
use parking_lot::Mutex;
use proto_model::{Configuration, Delta, Revision};
use tokio::sync::watch;

use super::confirmations::FreshnessConfirmations;
use super::ring::DeltaRing;
use super::snapshot::PinnedSnapshot;
use super::usage::{BlockUsage, GAVE_WAY_MS};
use crate::clocks::steady_ms;
use crate::settings::StateSettings;

/// Shared by a watched state, its writers and its watchers. No lock is held across an await.
#[derive(Debug)]
pub(crate) struct SharedState {
    /// Held while a batch is applied, so watchers that read deltas do without it. Taken before
    /// `feed`. Its holder sees the state at the ring's head.
    pub(crate) state: Mutex<State>,
    pub(crate) feed: Mutex<DeltaFeed>,
    /// Wakes watchers after every change.
    pub(crate) changed: watch::Sender<()>,
    pub(crate) settings: StateSettings,
}

#[derive(Debug)]
pub(crate) struct DeltaFeed {
    pub(crate) ring: DeltaRing,
    /// `None` if batches are committed by being applied here.
    pub(crate) confirmations: Option<FreshnessConfirmations<Revision, u64>>,
    /// The state's, for those who must not wait for a batch.
    pub(crate) configuration: Option<Configuration>,
    /// The snapshot that watchers are reading, if any.
    pub(crate) pinned: Option<Arc<PinnedSnapshot>>,
    pub(crate) pinned_readers: usize,
    /// Why batches are refused, once the watched state is closed.
    pub(crate) closed: Option<String>,
    pub(crate) batches: u64,
    pub(crate) watchers: usize,
    pub(crate) watches_begun: u64,
    pub(crate) watchers_lagged: u64,
    pub(crate) snapshots: u64,
    pub(crate) compactions: u64,
    pub(super) usage: BlockUsage,
    /// The state's counters after the last batch.
    pub(crate) counters: Counters,
    /// The finding that blocks have found no key space, and until when it stays.
    spaces_full: Option<(FindingReporter, u64)>,
}

impl DeltaFeed {
    pub(crate) fn at(state: &State, revision: Revision, settings: &StateSettings) -> Self {
        Self {
            ring: DeltaRing::new(revision, state.fingerprint(), settings),
            confirmations: None,
            configuration: state.configuration(),
            pinned: None,
            pinned_readers: 0,
            closed: None,
            batches: 0,
            watchers: 0,
            watches_begun: 0,
            watchers_lagged: 0,
            snapshots: 0,
            compactions: 0,
            usage: BlockUsage::new(state, settings),
            counters: Counters::default(),
            spaces_full: None,
        }
    }

    pub(crate) fn restart(&mut self, state: &State, revision: Revision) {
        self.ring.restart(revision, state.fingerprint());
        self.configuration = state.configuration();
        self.usage.update(state, state.counters(), steady_ms());
    }

    /// Records the deltas of the batch that has led to `state`.
    pub(crate) fn applied(&mut self, state: &State, deltas: Vec<Delta>) -> Revision {
        let revision = Revision(self.ring.head().0 + 1);
        let at_ms = self.time_of(revision);
        self.ring.fit_to(state);
        self.ring.push(at_ms, deltas, state.fingerprint());
        self.configuration = state.configuration();
        self.batches += 1;

        if self
            .pinned
            .as_ref()
            .is_some_and(|pinned| pinned.revision < self.ring.floor())
        {
            // The ring lacks the deltas after the snapshot, so its readers could not continue.
            self.pinned = None;
        }

        let now_ms = steady_ms();
        self.usage.update(state, &self.counters, now_ms);
        self.report_spaces_full(state, now_ms);
        self.counters = *state.counters();
        revision
    }

    /// The time that a [`WatchItem`](crate::WatchItem) of the newest revision gets now.
    pub(crate) fn time_of(&mut self, head: Revision) -> u64 {
        let Some(confirmations) = &mut self.confirmations else {
            return steady_ms();
        };
        confirmations.applied_to(head);
        confirmations.caught_up_at().unwrap_or(0)
    }

    fn report_spaces_full(&mut self, state: &State, now_ms: u64) {
        if state.counters().blocks_without_space > self.counters.blocks_without_space {
            let (finding, until_ms) = self.spaces_full.get_or_insert_default();
            *until_ms = now_ms + GAVE_WAY_MS;
            finding.set(vec![Finding {
                level: Level::Warning,
                kind: FindingKind::StoreAdapterLimit,
                subject: "key spaces of the store".to_owned(),
                seen: "an engine caches blocks of about 1,000 adapters at once; those of further adapters are left out".to_owned(),
                expected: "room for all adapters that an engine caches".to_owned(),
                fix: "spread the adapters over more engines".to_owned(),
            }]);
        }

        let ended = self
            .spaces_full
            .take_if(|(_, until_ms)| *until_ms <= now_ms);
        if let Some((finding, _)) = ended {
            finding.clear();
        }
    }

    /// The snapshot that other watchers are already reading, or a new one of `state`.
    pub(crate) fn pin(&mut self, state: &State) -> Arc<PinnedSnapshot> {
        if let Some(pinned) = &self.pinned {
            return Arc::clone(pinned);
        }

        let revision = self.ring.head();
        let pinned = Arc::new(PinnedSnapshot {
            state: state.clone(),
            revision,
            at_ms: self.time_of(revision),
        });
        self.pinned = Some(Arc::clone(&pinned));
        pinned
    }
}
