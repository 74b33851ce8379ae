//! A state machine that counts, with its snapshots on the disk under test.

use std::io;

use futures::{Stream, TryStreamExt};
use indexer_state::{State, StateLimits};
use indexer_store_raft::disk::NodeDisk;
use indexer_store_raft::types::{
    EntryApplyResult, EntryPayload, LogId, OpenraftSnapshot, Snapshot, SnapshotImage, SnapshotMeta,
    StoredMembership, TypeConfig,
};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::SnapshotMetaOf;
use openraft::{OptionalSend, RaftSnapshotBuilder};
use proto_model::Revision;

pub(crate) struct CountingMachine {
    disk: NodeDisk,
    applied: Option<LogId>,
    membership: StoredMembership,
    revision: u64,
}

impl CountingMachine {
    pub(crate) fn new(disk: NodeDisk) -> Self {
        Self {
            disk,
            applied: None,
            membership: StoredMembership::default(),
            revision: 0,
        }
    }

    fn image(&self) -> Box<SnapshotImage> {
        Box::new(SnapshotImage {
            cluster: None,
            revision: Revision(self.revision),
            state: State::new(StateLimits::default()),
        })
    }

    async fn save(&self, snapshot: Snapshot) -> io::Result<()> {
        let saved = self.disk.save_snapshot(snapshot).await;
        saved.map_err(io::Error::other)
    }
}

impl RaftStateMachine<TypeConfig> for CountingMachine {
    type SnapshotData = Snapshot;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied = Some(entry.log_id);
            self.revision += 1;
            if let EntryPayload::Membership(membership) = entry.payload {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
            if let Some(responder) = responder {
                responder.send(EntryApplyResult::default());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        Self {
            disk: self.disk.clone(),
            applied: self.applied,
            membership: self.membership.clone(),
            revision: self.revision,
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: Snapshot,
    ) -> io::Result<()> {
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.revision = snapshot.snapshot.revision.0;
        self.save(snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<OpenraftSnapshot>> {
        let loaded = self.disk.load_snapshot().map_err(io::Error::other)?;
        Ok(loaded.map(Into::into))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for CountingMachine {
    type SnapshotData = Snapshot;

    async fn build_snapshot(&mut self) -> io::Result<OpenraftSnapshot> {
        let meta = SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
            snapshot_id: format!("snapshot-{}", self.revision),
        };
        let snapshot = Snapshot {
            meta,
            snapshot: self.image(),
        };
        self.save(snapshot.clone()).await?;
        Ok(snapshot.into())
    }
}
