//! A node's background tasks: monitoring openraft and the disk, beginning the history, taking
//! snapshots, and detecting the node's removal. The longer tasks have modules of their own.

pub(crate) mod addresses;
pub(crate) mod agreement;
pub(crate) mod enrolment;
mod repair;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use indexer_store::WatchedState;
use openraft::rt::WatchReceiver;
use openraft::{Instant, RaftMetrics, ServerState};

use crate::membership::REMOVAL_CHECK_INTERVAL;
use crate::node::Node;
use crate::runtime;
use crate::settings::RaftSettings;
use crate::types::{ClusterId, Proposal, TypeConfig, random_id};

/// How long a snapshot may take before it is checked again whether one is due.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(300);

/// The log outgrows a snapshot only up to this share of the node's space. sled needs half as much
/// again and returns it slowly, and the rest must hold two snapshots of an index that may grow.
const LOG_SPACE_PERCENT: u64 = 25;

/// How often the directory is measured.
const MEASURE_EVERY: Duration = Duration::from_secs(5);

/// How often a leader looks for a joint configuration.
const COMPLETE_EVERY: Duration = Duration::from_secs(1);

/// Follows openraft's metrics until openraft stops.
pub(crate) async fn follow_raft(node: Arc<Node>) {
    let mut metrics = node.cluster.raft.metrics();
    loop {
        let running = {
            let current = metrics.borrow_and_update();
            note_metrics(&node, &current);
            current.running_state.clone()
        };
        if let Err(fatal) = running {
            node.fail(&format!("Raft stopped: {fatal}"));
            return;
        }

        if metrics.changed().await.is_err() {
            node.fail("Raft stopped");
            return;
        }
    }
}

/// Begins the history when this node leads and there is none.
pub(crate) async fn begin_history(node: Arc<Node>) {
    let mut metrics = node.cluster.raft.server_metrics();
    while node.cluster.health.cluster().is_none() {
        let leads = metrics.wait_until(|metrics| metrics.state == ServerState::Leader);
        // Another leader may have begun the history during the wait.
        if leads.await.is_err() || node.cluster.health.cluster().is_some() {
            return;
        }

        let proposal = Proposal::Begin {
            cluster: ClusterId(random_id()),
            revision: WatchedState::fresh_revision(),
        };
        let write = || node.cluster.raft.client_write(proposal.clone());
        if let Err(error) = node.cluster.write_with_lease(write).await {
            tracing::debug!("the history has not begun: {error}");
            tokio::time::sleep(node.cluster.settings.tuning.heartbeat_interval).await;
        }
    }
}

/// Takes a snapshot, which cuts the log, when the log has grown enough.
pub(crate) async fn take_snapshots(node: Arc<Node>) {
    loop {
        node.machine.grown.notified().await;

        let grown = node.machine.bytes_since_snapshot.load(Ordering::Relaxed);
        let settings = &node.cluster.settings;
        let snapshot_bytes = node.machine.disk.stats().snapshot_bytes;
        let space_bytes = node.space_bytes.load(Ordering::Relaxed);
        if grown < log_limit(settings, snapshot_bytes, space_bytes) {
            continue;
        }

        let applied = node.cluster.health.applied();
        if node.cluster.raft.trigger().snapshot().await.is_err() {
            return;
        }

        // Wait for this snapshot, so that only one is written at a time.
        let mut metrics = node.cluster.raft.data_metrics();
        let written = metrics
            .wait_until(|metrics| metrics.snapshot.map(|snapshot| snapshot.index) >= applied);
        // openraft takes none while another snapshot is being installed.
        let _ = tokio::time::timeout(SNAPSHOT_TIMEOUT, written).await;
    }
}

/// The growth of the log at which a snapshot is due.
fn log_limit(settings: &RaftSettings, snapshot_bytes: u64, space_bytes: u64) -> u64 {
    let wanted = snapshot_bytes / 100 * settings.log_share_percent;
    let fitting = snapshot_bytes.max(space_bytes / 100 * LOG_SPACE_PERCENT);
    wanted.min(fitting).max(settings.tuning.log_bytes.0)
}

/// Measures the directory, and replaces a snapshot file that is gone. The node could not start
/// without that file, but has the whole state for as long as it runs.
pub(crate) async fn measure_disk(node: Arc<Node>) {
    loop {
        let disk = node.machine.disk.clone();
        let settings = Arc::clone(&node.cluster.settings);
        let measuring = async move {
            let free = (settings.free_bytes)(&settings.data);
            (disk.bytes_on_disk(), free, disk.missing_snapshot_file())
        };

        if let Ok((bytes, free, missing)) = runtime::spawn_blocking(measuring).await {
            if let Ok(bytes) = bytes {
                node.disk_bytes.store(bytes, Ordering::Relaxed);
                let space = free.map_or(0, |free| free.saturating_add(bytes));
                node.space_bytes.store(space, Ordering::Relaxed);
            }
            if let Some(path) = missing {
                let path = path.display();
                tracing::warn!(%path, "the snapshot's file is gone; writing a new one");
                node.machine.request_snapshot();
            }
        }
        tokio::time::sleep(MEASURE_EVERY).await;
    }
}

/// While this node leads, completes a joint configuration that an interrupted change has left.
pub(crate) async fn complete_changes(node: Arc<Node>) {
    loop {
        tokio::time::sleep(COMPLETE_EVERY).await;
        if node.cluster.leads()
            && node.cluster.is_joint()
            && let Err(refusal) = node.membership.begin().await
        {
            tracing::debug!("the joint configuration stays: {}", refusal.message);
        }
    }
}

/// Ends the node when the disk fails.
pub(crate) async fn follow_disk(node: Arc<Node>) {
    let reason = node.machine.disk.failed().await;
    node.fail(&format!("the disk failed: {reason}"));
}

/// Asks the leader whether this node is still a member. It asks after a removal notice, and while
/// no leader is heard, because the node may have been down when it was removed.
pub(crate) async fn detect_removal(node: Arc<Node>) {
    let cluster = &node.cluster;
    let silence = cluster.settings.tuning.election_timeout_max * 2;
    loop {
        let notified =
            tokio::time::timeout(REMOVAL_CHECK_INTERVAL, node.removal_notice.notified()).await;
        let asks = notified.is_ok() || cluster.health.leader_silent_for(silence);
        // The disk is asked, because a removed node may never learn that its log was committed.
        let has_belonged = node.machine.disk.cluster().is_some();
        if !asks || !has_belonged || cluster.health.removed() {
            continue;
        }

        let others = cluster.others();
        let asked = others.iter().map(|other| cluster.client.committed(other));
        let mut asked: FuturesUnordered<_> = asked.collect();
        while let Some(answer) = asked.next().await {
            // Only a leader that a quorum confirms answers.
            if let Ok(committed) = answer {
                cluster.health.hear_majority(Duration::ZERO);
                if !committed.member {
                    node.note_removed();
                }
                break;
            }
        }
    }
}

fn note_metrics(node: &Node, metrics: &RaftMetrics<TypeConfig>) {
    let membership = metrics.membership_config.membership();
    let quorum_age = match metrics.state {
        ServerState::Leader if membership.voter_ids().eq([metrics.id]) => Some(Duration::ZERO),
        ServerState::Leader => metrics.last_quorum_acked.map(|acked_at| acked_at.elapsed()),
        _ => None,
    };
    let lease = node.cluster.settings.tuning.election_timeout_min;
    node.cluster.health.set_leading(quorum_age, lease);

    if let Some(age) = quorum_age {
        // A leader has committed its whole log once it has applied it.
        node.machine.confirm_committed(metrics.last_log_index, age);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_grows_to_four_snapshots_only_while_the_volume_has_room() {
        const MB: u64 = 1_000_000;
        let settings = RaftSettings::new(1, "", "");

        for (snapshot, space, limit) in [
            (1_300 * MB, 30_000 * MB, 5_200 * MB),
            (1_300 * MB, 4_550 * MB, 1_300 * MB),
            (500 * MB, 4_000 * MB, 1_000 * MB),
            (MB, 10_000 * MB, settings.tuning.log_bytes.0),
        ] {
            assert_eq!(log_limit(&settings, snapshot, space), limit, "in {space}");
        }
    }
}
