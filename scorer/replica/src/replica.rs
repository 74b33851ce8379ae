//! One store's replica: its current content, and how fresh that is.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use indexer_store::steady_ms;
use parking_lot::RwLock;
use proto_api::ReplicaState;
use proto_model::Revision;
use scorer_analytics::ComputedBlockCounter;
use scorer_index::IndexLimits;
use tokio::sync::Notify;

use crate::content::{ReplicaContent, RevisionWentBack};
use crate::freshness::Freshness;
use crate::memory::MemoryShare;
use crate::settings::FollowSettings;

/// After this many consecutive watches with an older revision, the store has gone back. Fewer may
/// come from one lagging node.
pub(crate) const WENT_BACK_THRESHOLD: u64 = 5;

/// A replica of one store's index, shared by all queries.
#[derive(Debug)]
pub struct Replica {
    name: String,
    /// Replaces the cluster in the names of the store's endpoints. With one store per cluster,
    /// engines then need not know their cluster.
    label: Option<String>,
    content: RwLock<Arc<ReplicaContent>>,
    pub(crate) freshness: Freshness,
    /// Each running follower holds a clone.
    pub(crate) followers: Arc<()>,
    pub(crate) settings: FollowSettings,
    pub(crate) memory: MemoryShare,
    pub stored_blocks: ComputedBlockCounter,
    /// Notified when the content may have new questions.
    pub asked: Notify,
}

impl Replica {
    /// An empty replica of the only store. It answers nothing until it is followed. For several
    /// stores, see [`Replicas::new`](crate::Replicas::new).
    pub fn new(limits: IndexLimits, settings: FollowSettings) -> Arc<Self> {
        let memory = MemoryShare::alone(limits);
        Self::numbered(1, None, memory, settings)
    }

    /// The replica of the `number`th store, from 1.
    pub(crate) fn numbered(
        number: usize,
        label: Option<String>,
        memory: MemoryShare,
        settings: FollowSettings,
    ) -> Arc<Self> {
        let name = label.clone().unwrap_or_else(|| format!("store-{number}"));
        Arc::new(Self {
            name,
            content: RwLock::new(Arc::new(ReplicaContent::new(
                memory.limits(),
                label.clone(),
            ))),
            label,
            freshness: Freshness::new(),
            followers: Arc::default(),
            settings,
            memory,
            stored_blocks: ComputedBlockCounter::default(),
            asked: Notify::new(),
        })
    }

    /// The store's name in answers, metrics and logs: its label, or its position in the
    /// configuration (`store-2`).
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn label(&self) -> Option<&str> {
        self.label.as_deref()
    }

    /// Whether [`follow`](Self::follow) is running. Without it the replica is never updated.
    pub fn is_followed(&self) -> bool {
        Arc::strong_count(&self.followers) > 1
    }

    #[inline]
    pub fn is_complete(&self) -> bool {
        self.freshness.complete()
    }

    /// The current content. Keep it for one answer, not longer: a snapshot
    /// replaces it.
    #[inline]
    pub fn content(&self) -> Arc<ReplicaContent> {
        Arc::clone(&self.content.read())
    }

    /// Milliseconds since the replica was last known to be up to date, or else since its start.
    pub fn age_ms(&self) -> u64 {
        self.freshness.age(steady_ms()).as_millis() as u64
    }

    pub fn state(&self) -> ReplicaState {
        if !self.freshness.complete() {
            ReplicaState::Starting
        } else if self.freshness.connected()
            && u128::from(self.age_ms()) <= self.settings.stale_after.as_millis()
        {
            ReplicaState::Live
        } else {
            ReplicaState::Stale
        }
    }

    /// Waits until answers include every change up to `revision`. Revision 0 waits for the first
    /// snapshot.
    pub async fn reached(&self, revision: Revision) {
        self.freshness.wait_for(revision).await;
    }

    /// Why the store counts as lost. `None` for a stale replica means that it lags a working store.
    pub fn store_failure(&self) -> Option<String> {
        self.freshness.store_failure(steady_ms())
    }

    pub fn resets(&self) -> u64 {
        self.freshness.resets.load(Ordering::Relaxed)
    }

    pub fn reconnects(&self) -> u64 {
        self.freshness.reconnects.load(Ordering::Relaxed)
    }

    /// Watches given up because the store offered an older history.
    pub fn refusals(&self) -> u64 {
        self.freshness.refusals.load(Ordering::Relaxed)
    }

    /// Whether the store keeps offering revisions older than the replica's. It was then emptied or
    /// given an older disk, and the replica takes its next snapshot at any revision.
    pub fn store_went_back(&self) -> bool {
        let refusals = &self.freshness.refusals_in_a_row;
        refusals.load(Ordering::Relaxed) >= WENT_BACK_THRESHOLD
    }

    /// `None` before the first snapshot.
    pub(crate) fn resume_from(&self) -> Option<Revision> {
        self.freshness.complete().then(|| self.content().revision())
    }

    pub(crate) fn empty_content(&self) -> ReplicaContent {
        ReplicaContent::new(self.memory.limits(), self.label.clone())
    }

    /// Swaps in a complete snapshot. Returns the old content, because dropping it is slow.
    pub(crate) fn install(
        &self,
        content: ReplicaContent,
        at_ms: u64,
    ) -> Result<Arc<ReplicaContent>, RevisionWentBack> {
        let content = Arc::new(content);
        let mut current = self.content.write();
        let from = current.revision();
        let to = content.revision();
        let is_older = self.freshness.complete() && to < from;
        if is_older && !self.store_went_back() {
            return Err(RevisionWentBack { from, to });
        }
        let old = std::mem::replace(&mut *current, content);
        drop(current);

        old.replaced().cancel();
        self.freshness.up_to_date(at_ms);
        self.freshness.installed();
        self.freshness.reached(to);
        self.asked.notify_one();
        Ok(old)
    }
}
