//! Creates a Raft cluster of one node from surviving data: a node that lost its majority, the
//! directory of a standalone, or a backup.
//!
//! The data is copied to a new directory; the old one is only read. Cluster id and directory id are
//! new, so abandoned nodes that return can neither join nor change the new Raft cluster. They end as
//! soon as they reach one of its nodes, because two stores would each get a part of the events.
//!
//! All entries of the node's log are applied, even those not known to be committed, because the
//! other nodes may have acknowledged them. Acknowledged entries that this node never received are
//! lost. Revisions restart above those of the old Raft cluster, so readers load a snapshot once.
//! Publishers are `suspect` until their engines confirm them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use futures::future::BoxFuture;
use indexer_store::{
    ConfigurationOffer, StateSettings, WatchedState, configuring, negotiate, read_directory,
};
use openraft::storage::RaftLogStorage;
use openraft::vote::RaftLeaderId;
use proto_model::{HistoryId, Revision};
use serde::Serialize;

use crate::disk::{self, BACKUP, NodeDisk, OpenError, RECOVERED_FROM};
use crate::replay::replay;
use crate::settings::RaftSettings;
use crate::state_machine::StateMachine;
use crate::store::{StartError, open, unreadable};
use crate::types::{
    ClusterId, LeaderId, LogId, Membership, RaftNode, Snapshot, SnapshotImage, SnapshotMeta,
    StoredMembership, next_index, random_id,
};

/// The temporary copy of a node's directory, within the new directory.
const COPY: &str = "recovering";

/// The result of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoverySummary {
    /// The new Raft cluster's id in hexadecimal.
    pub cluster: String,
    /// Publishers in the index.
    pub publishers: u64,
}

/// Creates a Raft cluster of one node in the empty directory `settings.data`. `from` is the old
/// directory of node `settings.node_id`, the directory of a standalone, or a backup. Neither
/// directory may be in use. Afterwards start the node with the same settings.
///
/// # Errors
/// If `from` cannot be read, has no index, or `settings.data` is not empty.
pub fn recover<'a>(
    from: &'a Path,
    settings: &'a RaftSettings,
) -> BoxFuture<'a, Result<RecoverySummary, StartError>> {
    Box::pin(async move {
        let not_empty = || StartError::NotEmpty {
            path: settings.data.clone(),
        };
        if same_directory(from, &settings.data) {
            return Err(not_empty());
        }

        let (origin, watched) = match standalone(from, &settings.state).await? {
            Some(watched) => {
                let origin = watched
                    .configuration()
                    .map(|agreed| ClusterId(agreed.history.0));
                (origin, watched)
            }
            None => Box::pin(stopped_node(from, settings)).await?,
        };

        let target = open(settings).await?.shared.disk.clone();
        if target.writes() > 0 {
            return Err(not_empty());
        }

        let cluster = ClusterId(random_id());
        let current = watched.configuration();
        // This command may have another memory limit than the nodes, so a default limit stays.
        let offer = ConfigurationOffer {
            capacity: current.map(|current| current.blocks),
            ..settings.state.offer()
        };
        if let Some(agreed) = negotiate(HistoryId(cluster.0), current, &[offer], None) {
            watched
                .apply(&configuring(agreed, true))
                .map_err(unreadable)?;
        }

        let publishers = watched.stats().state.publishers;
        let (revision, state) = watched.state();
        let revision = WatchedState::fresh_revision().max(Revision(revision.0 + 1));
        let snapshot_id = match origin {
            Some(origin) => format!("{RECOVERED_FROM}{origin}"),
            None => format!("{RECOVERED_FROM}{BACKUP}"),
        };
        let meta = first_snapshot(settings, &target, snapshot_id);
        let snapshot = Box::new(SnapshotImage {
            cluster: Some(cluster),
            revision,
            state,
        });
        let saved = target.save_snapshot(Snapshot { meta, snapshot }).await;
        saved.map_err(|error| StartError::Target {
            path: settings.data.clone(),
            reason: error.to_string(),
        })?;

        Ok(RecoverySummary {
            cluster: cluster.to_string(),
            publishers,
        })
    })
}

/// What a backup holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BackupSummary {
    pub revision: u64,
    /// The identity of its store, in hexadecimal; `None` in a backup of format 2.
    pub history: Option<String>,
    pub publishers: u64,
    pub memberships: u64,
}

/// Reads a backup, or the newest in a directory, as [`recover`] would, and writes nothing.
///
/// # Errors
/// If there is none, or it is damaged.
pub fn check_backup<'a>(
    directory: &'a Path,
    settings: &'a StateSettings,
) -> BoxFuture<'a, Result<BackupSummary, StartError>> {
    Box::pin(async move {
        let watched = standalone(directory, settings).await?;
        let watched = watched.ok_or_else(|| no_index(directory, "backup"))?;

        let stats = watched.stats();
        Ok(BackupSummary {
            revision: stats.revision.0,
            history: watched
                .configuration()
                .map(|agreed| agreed.history.to_string()),
            publishers: stats.state.publishers,
            memberships: stats.state.memberships,
        })
    })
}

fn same_directory(one: &Path, other: &Path) -> bool {
    let both = one.canonicalize().ok().zip(other.canonicalize().ok());
    both.is_some_and(|(one, other)| one == other)
}

fn no_index(path: &Path, wanted: &'static str) -> StartError {
    let path = path.to_owned();
    StartError::NoIndex { path, wanted }
}

/// The state in a backup or a standalone's directory; `None` if `from` is neither.
async fn standalone(
    from: &Path,
    settings: &StateSettings,
) -> Result<Option<WatchedState>, StartError> {
    let directory = from.to_owned();
    let settings = settings.clone();
    let read = tokio::task::spawn_blocking(move || read_directory(&directory, &settings));
    let watched = read.await.map_err(unreadable)??;

    if watched
        .as_ref()
        .is_some_and(|watched| watched.revision() == Revision(0))
    {
        return Err(no_index(
            from,
            "index: the backup is of a node without a store",
        ));
    }
    Ok(watched)
}

/// The Raft cluster and the state of a node, read from a temporary copy of its directory.
async fn stopped_node(
    from: &Path,
    settings: &RaftSettings,
) -> Result<(Option<ClusterId>, WatchedState), StartError> {
    if !disk::is_node(from)? {
        return Err(no_index(
            from,
            "backup, and no data of a node or a standalone",
        ));
    }

    let copy = RaftSettings {
        data: settings.data.join(COPY),
        ..settings.clone()
    };
    let read = async {
        let from = from.to_owned();
        let to = copy.data.clone();
        let id = copy.node_id;
        let wait = copy.disk.lock_wait;
        let copied = tokio::task::spawn_blocking(move || {
            // An interrupted recovery leaves its copy.
            let _ = std::fs::remove_dir_all(&to);
            disk::copy(&from, &to, id, wait)
        });
        copied.await.map_err(unreadable)??;

        let old = open(&copy).await?;
        apply_log(&old).await?;
        Ok((old.shared.disk.cluster(), old.shared.watched.clone()))
    };
    let read = read
        .await
        .map_err(|error| about_source(error, from, &copy.data));

    // If the copy stays, opening the new directory fails and names it.
    let _ = tokio::task::spawn_blocking(move || std::fs::remove_dir_all(copy.data)).await;
    read
}

/// The errors of a node's start name the temporary copy, and advise to empty it. Here they are about
/// what may be the last copy of the data.
fn about_source(error: StartError, from: &Path, copy: &Path) -> StartError {
    match error {
        StartError::Open(OpenError::Damaged { what, .. }) => StartError::DamagedSource {
            what: what.replace(&*copy.to_string_lossy(), &from.to_string_lossy()),
        },
        StartError::Open(OpenError::Behind {
            seen, acknowledged, ..
        }) => StartError::DamagedSource {
            what: format!("it ends at write {seen}, but write {acknowledged} was acknowledged"),
        },
        StartError::Open(OpenError::Node { seen, expected, .. }) => {
            StartError::OtherSource { seen, expected }
        }
        other => other,
    }
}

/// Applies everything that the log has after the snapshot.
async fn apply_log(machine: &StateMachine) -> Result<(), StartError> {
    let mut disk = machine.shared.disk.clone();
    let last = disk.get_log_state().await.map_err(unreadable)?.last_log_id;
    let replayed = replay(&machine.shared, next_index(last.as_ref())).await;
    replayed.map_err(unreadable)?;

    if machine.shared.watched.revision() == Revision(0) {
        return Err(unreadable("no history has begun in it"));
    }
    Ok(())
}

/// A snapshot at the first entry of a log, which makes this node the only member.
fn first_snapshot(settings: &RaftSettings, disk: &NodeDisk, snapshot_id: String) -> SnapshotMeta {
    let node = RaftNode {
        addr: settings.advertise.clone(),
        directory: disk.identity(),
    };
    let voters = vec![BTreeSet::from([settings.node_id])];
    let membership = Membership::new(voters, BTreeMap::from([(settings.node_id, node)]));
    let membership = membership.expect("the voter is among the nodes");

    // Term 0, so that any election has a higher term.
    let first = Some(LogId::new(LeaderId::new(0, 0), 0));
    SnapshotMeta {
        last_log_id: first,
        last_membership: StoredMembership::new(first, membership),
        snapshot_id,
    }
}
