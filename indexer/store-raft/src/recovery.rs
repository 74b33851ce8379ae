//! Creates a cluster of one node from surviving data: a node that lost its majority, the directory
//! of a standalone, or a backup.
//!
//! The data is copied to a new directory; the old one is left as it is. Cluster id and directory id
//! are new, so abandoned nodes that return can neither join nor change the new cluster. They end as
//! soon as they reach one of its nodes, because two stores would each get a part of the events.
//!
//! All entries of the node's log are applied, even those not known to be committed, because the
//! other nodes may have acknowledged them. Acknowledged entries that this node never received are
//! lost. Revisions restart above those of the old cluster, so readers load a snapshot once.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use indexer_store::{History, read_directory};
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::{LogId, Membership, RaftLogReader, Snapshot, SnapshotMeta, StoredMembership};
use proto_model::Revision;

use crate::disk::{Disk, RECOVERED_FROM};
use crate::settings::RaftSettings;
use crate::state_machine::StateMachine;
use crate::store::{StartError, open, unreadable};
use crate::types::{ClusterId, NodeId, RaftNode, SnapshotImage, next_index, random_id};

/// The result of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovered {
    /// The new cluster's id in hexadecimal.
    pub cluster: String,
    /// Publishers in the index.
    pub publishers: u64,
}

/// Creates a cluster of one node in the empty directory `settings.data`. `from` is the old
/// directory of node `settings.node_id`, the directory of a standalone, or a backup. Neither
/// directory may be in use. Afterwards start the node with the same settings.
///
/// # Errors
/// If `from` cannot be read, has no index, or `settings.data` is not empty.
pub async fn recover(from: &Path, settings: &RaftSettings) -> Result<Recovered, StartError> {
    if from == settings.data {
        let path = settings.data.clone();
        return Err(StartError::NotEmpty { path });
    }
    let (origin, history) = match standalone(from, settings).await? {
        Some(history) => (None, history),
        None => {
            let source = RaftSettings {
                data: from.to_owned(),
                ..settings.clone()
            };
            let mut old = open(&source).await?;
            apply_log(&mut old).await?;
            let old = old.shared;
            (old.disk.cluster(), old.history.clone())
        }
    };
    let target = open(settings).await?.shared.disk.clone();
    if target.writes() > 0 {
        let path = settings.data.clone();
        return Err(StartError::NotEmpty { path });
    }
    let cluster = ClusterId(random_id());
    let publishers = history.stats().state.publishers;
    let (revision, state) = history.state();
    let revision = History::fresh_revision().max(Revision(revision.0 + 1));
    let snapshot_id = match origin {
        Some(origin) => format!("{RECOVERED_FROM}{origin}"),
        None => "from-a-standalone".to_owned(),
    };
    let meta = first_snapshot(settings, &target, snapshot_id);
    let snapshot = Box::new(SnapshotImage {
        cluster: Some(cluster),
        revision,
        state,
    });
    let saved = target.save_snapshot(Snapshot { meta, snapshot }).await;
    saved.map_err(unreadable)?;
    Ok(Recovered {
        cluster: cluster.to_string(),
        publishers,
    })
}

/// The history in a standalone's directory; `None` if `from` is not such a directory.
async fn standalone(from: &Path, settings: &RaftSettings) -> Result<Option<History>, StartError> {
    let (from, history) = (from.to_owned(), settings.history.clone());
    let read = tokio::task::spawn_blocking(move || read_directory(&from, &history));
    Ok(read.await.map_err(unreadable)??)
}

/// Applies everything that the log has after the snapshot.
async fn apply_log(machine: &mut StateMachine) -> Result<(), StartError> {
    let mut disk = machine.shared.disk.clone();
    let last = disk.get_log_state().await.map_err(unreadable)?.last_log_id;
    let applied = machine.shared.health.applied();
    let (mut next, end) = (
        applied.map_or(0, |index| index + 1),
        next_index(last.as_ref()),
    );
    while next < end {
        let entries = disk.limited_get_log_entries(next, end).await;
        let entries = entries.map_err(unreadable)?;
        if entries.is_empty() {
            return Err(unreadable(format!("log entry {next} is missing")));
        }
        next += entries.len() as u64;
        machine.apply(entries).await.map_err(unreadable)?;
    }
    if machine.shared.history.revision() == Revision(0) {
        return Err(unreadable("no history has begun in it"));
    }
    Ok(())
}

/// A snapshot at the first entry of a log, which makes this node the only member.
fn first_snapshot(
    settings: &RaftSettings,
    disk: &Disk,
    snapshot_id: String,
) -> SnapshotMeta<NodeId, RaftNode> {
    let node = RaftNode {
        addr: settings.advertise.clone(),
        directory: disk.identity(),
    };
    let voters = vec![BTreeSet::from([settings.node_id])];
    let membership = Membership::new(voters, BTreeMap::from([(settings.node_id, node)]));
    // Term 0, so that any election has a higher term.
    let first = Some(LogId::default());
    SnapshotMeta {
        last_log_id: first,
        last_membership: StoredMembership::new(first, membership),
        snapshot_id,
    }
}
