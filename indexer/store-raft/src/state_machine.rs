//! The state machine: applies committed entries to the state, and makes snapshots.
//!
//! ```text
//!  entries ──▶ blocking thread: decode, WatchedState::apply ──▶ watchers
//!                                │ cheap copy
//!                                ▼
//!                          snapshot, written in the background
//! ```

mod position;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::{Stream, TryStreamExt};
use indexer_state::State;
use indexer_store::{Appended, WatchedState};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::SnapshotMetaOf;
use openraft::{AnyError, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use proto_model::{Batch, Revision};
use tokio::sync::{Notify, Semaphore};

use crate::disk::{DiskError, NodeDisk};
use crate::health::NodeHealth;
use crate::runtime;
use crate::state_machine::position::AppliedPosition;
use crate::types::{
    ClusterId, Entry, EntryApplyResult, EntryPayload, LogId, NodeId, OpenraftSnapshot, Proposal,
    Snapshot, SnapshotImage, SnapshotMeta, StoredMembership, TypeConfig, entry_weight,
};

#[derive(Clone)]
pub(crate) struct StateMachine {
    pub(crate) shared: Arc<SharedStateMachine>,
}

/// Shared by the state machine and the node.
pub(crate) struct SharedStateMachine {
    pub(crate) watched: WatchedState,
    pub(crate) health: Arc<NodeHealth>,
    pub(crate) disk: NodeDisk,
    /// Changed only by the one task that applies.
    position: Mutex<AppliedPosition>,
    /// Set when start-up is over. Until then openraft gets the saved snapshot, because it purges
    /// the log up to that snapshot.
    running: AtomicBool,
    /// Bytes of entries applied since the last snapshot was begun.
    pub(crate) bytes_since_snapshot: AtomicU64,
    /// Notified when `bytes_since_snapshot` has grown.
    pub(crate) grown: Notify,
    /// Its one permit is needed to change the state.
    pub(crate) applying: Semaphore,
    /// The leader's state, which takes the place of this one at its revision.
    replacement: Mutex<Option<(Revision, State)>>,
}

/// A log entry with its batches decoded, which another thread than the applying one can do.
pub(crate) struct DecodedEntry {
    entry: Entry,
    batches: Vec<Batch>,
}

impl DecodedEntry {
    pub(crate) fn of(entry: Entry) -> Result<Self, AnyError> {
        let encoded = match &entry.payload {
            EntryPayload::Normal(Proposal::Batches(encoded)) => encoded.as_slice(),
            _ => &[],
        };
        let batches: Result<_, _> = encoded
            .iter()
            .map(|bytes| postcard::from_bytes(bytes))
            .collect();

        let batches = batches.map_err(|error| AnyError::new(&error))?;
        Ok(Self { entry, batches })
    }

    /// About its stored size.
    pub(crate) fn bytes(&self) -> u64 {
        entry_weight(&self.entry) as u64
    }
}

impl StateMachine {
    /// `watched` must hold the disk's snapshot, or be empty if there is none.
    pub(crate) fn new(watched: WatchedState, health: Arc<NodeHealth>, disk: NodeDisk) -> Self {
        let saved = disk.snapshot().map(|saved| saved.meta);
        Self {
            shared: Arc::new(SharedStateMachine {
                watched,
                health,
                disk,
                position: Mutex::new(saved.map(AppliedPosition::from).unwrap_or_default()),
                running: AtomicBool::new(false),
                bytes_since_snapshot: AtomicU64::new(0),
                grown: Notify::new(),
                applying: Semaphore::new(1),
                replacement: Mutex::default(),
            }),
        }
    }
}

impl SharedStateMachine {
    /// Ends start-up. From then on openraft gets snapshots of the current state.
    pub(crate) fn run(&self) {
        self.running.store(true, Ordering::Release);
    }

    /// The last index in the snapshot on the disk.
    pub(crate) fn saved_index(&self) -> Option<u64> {
        Some(self.disk.snapshot_last()?.index)
    }

    /// The members at the last entry applied. Unlike openraft's membership, it is committed.
    pub(crate) fn membership(&self) -> StoredMembership {
        self.position.lock().membership.clone()
    }

    /// Whether the node votes, and did so before any change of the voters that is under way.
    pub(crate) fn is_settled_voter(&self, id: NodeId) -> bool {
        let position = self.position.lock();
        let before = position.membership.membership().get_joint_config().first();
        before.is_some_and(|voters| voters.contains(&id))
    }

    /// Whether a node with this id was removed, and has not joined since.
    pub(crate) fn was_removed(&self, id: NodeId) -> bool {
        self.position.lock().removed.contains(&id)
    }

    /// Records that nothing beyond the log index `committed` was committed until `age` ago.
    pub(crate) fn confirm_committed(&self, committed: Option<u64>, age: Duration) {
        self.health.confirm_committed(committed, age);
        self.confirm_state();
    }

    /// Dates the following items of watches by when this node was last caught up.
    fn confirm_state(&self) {
        if let Some(age) = self.health.caught_up_age() {
            self.watched.confirm(self.watched.revision(), age);
        }
    }

    pub(crate) fn is_replacing(&self) -> bool {
        self.replacement.lock().is_some()
    }

    /// The caller must hold `applying`, and the state must not be beyond `revision`.
    pub(crate) fn replace_at(&self, revision: Revision, state: State) {
        *self.replacement.lock() = Some((revision, state));
        self.replace_if_due();
    }

    fn replace_if_due(&self) {
        let is_due = |(revision, _): &mut (Revision, State)| *revision == self.watched.revision();
        let due = self.replacement.lock().take_if(is_due);
        if let Some((revision, state)) = due {
            self.watched.replace(state, revision);
            self.health.set_diverged(false);
            self.request_snapshot();
            tracing::info!(revision = revision.0, "this node has the leader's state");
        }
    }

    /// Makes a snapshot due at once. A state needs this if the saved snapshot and the log would not
    /// reproduce it after a restart.
    pub(crate) fn request_snapshot(&self) {
        self.bytes_since_snapshot
            .store(u64::MAX / 2, Ordering::Relaxed);
        self.grown.notify_one();
    }

    /// Blocks.
    fn apply(&self, entries: Vec<EntryResponder<TypeConfig>>) -> Result<(), AnyError> {
        for (entry, responder) in entries {
            let applied = self.apply_entry(&DecodedEntry::of(entry)?, 0)?;
            if let Some(responder) = responder {
                responder.send(applied);
            }
        }
        Ok(())
    }

    /// Blocks. In a running node, the caller must hold `applying`. `backlog_bytes` is what a replay
    /// has yet to apply afterwards, and otherwise 0.
    pub(crate) fn apply_entry(
        &self,
        decoded: &DecodedEntry,
        backlog_bytes: u64,
    ) -> Result<EntryApplyResult, AnyError> {
        let DecodedEntry { entry, batches } = decoded;
        let bytes = decoded.bytes();
        let log_id = entry.log_id;

        let mut applied = EntryApplyResult::default();
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => {
                let membership = StoredMembership::new(Some(log_id), membership.clone());
                self.position.lock().change_members(membership);
            }
            EntryPayload::Normal(Proposal::Begin { cluster, revision }) => {
                self.begin_history(*cluster, *revision)?;
            }
            // No leader proposes batches before `Begin`. If one did, every node must ignore them.
            EntryPayload::Normal(Proposal::Batches(_)) if self.health.cluster().is_none() => {}
            EntryPayload::Normal(Proposal::Batches(_)) => {
                for batch in batches {
                    applied
                        .batches
                        .push(self.apply_batch(batch, backlog_bytes)?);
                }
            }
        }

        if !self.running.load(Ordering::Relaxed) {
            self.disk.settings().progress.add(bytes);
        }
        self.position.lock().applied = Some(log_id);
        self.health.applied_to(log_id.index);
        self.confirm_state();

        self.bytes_since_snapshot
            .fetch_add(bytes, Ordering::Relaxed);
        self.grown.notify_one();
        Ok(applied)
    }

    fn apply_batch(&self, batch: &Batch, backlog_bytes: u64) -> Result<Appended, AnyError> {
        if !self.watched.has_rules_for(batch) {
            let raised = self.disk.raise_format(batch.rules_needed());
            raised.map_err(|error| AnyError::new(&error))?;

            // Entries before the first configuration depend on this process's limit, which may be
            // another at a restart.
            let is_first = self.watched.configuration().is_none();
            if is_first && self.watched.stats().state.publishers > 0 {
                self.request_snapshot();
            }
        }

        let applied = self.watched.apply_with_backlog(batch, backlog_bytes);
        self.replace_if_due();
        applied.map_err(|error| AnyError::new(&error))
    }

    /// Only the first `Begin` takes effect; leaders may have proposed several.
    fn begin_history(&self, cluster: ClusterId, revision: Revision) -> Result<(), AnyError> {
        if self.health.cluster().is_some() {
            return Ok(());
        }

        let empty = State::new(self.disk.settings().limits.clone());
        self.watched.replace(empty, revision);
        let set = self.disk.set_cluster(cluster);
        set.map_err(|error| AnyError::new(&error))?;
        self.health.begin_history(cluster);
        tracing::info!(%cluster, "this node belongs to the cluster now");
        Ok(())
    }

    /// The current state. Do not call it concurrently with `apply`.
    fn snapshot(&self) -> Snapshot {
        let position = self.position.lock().clone();
        let (revision, state) = self.watched.state();
        let snapshot_id =
            position.snapshot_id(self.disk.node(), revision, self.disk.recovered_from());
        Snapshot {
            meta: SnapshotMeta {
                last_log_id: position.applied,
                last_membership: position.membership,
                snapshot_id,
            },
            snapshot: Box::new(SnapshotImage {
                cluster: self.health.cluster(),
                revision,
                state,
            }),
        }
    }

    /// Installs a snapshot from the leader, on the disk first. The purge of the log waits for it.
    async fn install(&self, snapshot: Snapshot) -> io::Result<()> {
        let _applying = self.applying.acquire().await;
        let saved = self.disk.save_snapshot(snapshot.clone()).await;
        let saved = saved.map_err(|error| match error {
            DiskError::Failed { reason } => self.disk.fail(reason),
            other => self.disk.fail(other.to_string()),
        });
        saved.map_err(io::Error::other)?;

        let meta = snapshot.meta;
        let image = snapshot.snapshot;
        let applied = meta.last_log_id;
        *self.position.lock() = meta.into();
        self.bytes_since_snapshot.store(0, Ordering::Relaxed);
        self.watched.replace(image.state, image.revision);
        *self.replacement.lock() = None;

        if let Some(cluster) = image.cluster {
            self.health.begin_history(cluster);
        }
        if let Some(applied) = applied {
            self.health.applied_to(applied.index);
            self.confirm_state();
        }
        Ok(())
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Snapshot;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let position = self.shared.position.lock().clone();
        Ok((position.applied, position.membership))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let entries = entries.try_collect().await?;
        let shared = Arc::clone(&self.shared);

        let _applying = self.shared.applying.acquire().await;
        let applied = runtime::spawn_blocking(async move { shared.apply(entries) }).await;
        applied.map_err(io::Error::other)?.map_err(io::Error::other)
    }

    /// Copies the state now: openraft asks for a builder between two applies.
    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.shared.bytes_since_snapshot.store(0, Ordering::Relaxed);
        SnapshotBuilder {
            disk: self.shared.disk.clone(),
            snapshot: self.shared.snapshot(),
        }
    }

    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: Snapshot,
    ) -> io::Result<()> {
        self.shared.install(snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<OpenraftSnapshot>> {
        // A node far behind gets the current state, not the saved snapshot. That state is
        // committed, and fewer entries must follow it.
        let mut snapshot = self.shared.snapshot();
        if !self.shared.running.load(Ordering::Acquire) {
            let Some(saved) = self.shared.disk.snapshot() else {
                return Ok(None);
            };
            snapshot.meta = saved.meta;
        }
        Ok(Some(snapshot.into()))
    }
}

/// Writes a snapshot while entries continue to be applied.
pub(crate) struct SnapshotBuilder {
    disk: NodeDisk,
    snapshot: Snapshot,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Snapshot;

    async fn build_snapshot(&mut self) -> io::Result<OpenraftSnapshot> {
        let saved = self.disk.save_snapshot(self.snapshot.clone()).await;
        saved.map_err(io::Error::other)?;
        Ok(self.snapshot.clone().into())
    }
}
