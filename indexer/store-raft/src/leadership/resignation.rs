//! A leader that reaches no majority resigns, which the Raft thesis calls checking the quorum.
//!
//! A voter that hears a leader refuses other candidates. So a leader that still reaches one voter
//! could keep a connected majority from electing another leader for ever.
//!
//! openraft's own check only pauses the leader's messages, and it has no call to step down. A leader
//! does step down when it grants a vote in a later term, so this node grants one to [`NOBODY`].

use std::collections::BTreeSet;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::ServerState;
use openraft::raft::VoteRequest;
use openraft::rt::WatchReceiver;
use openraft::vote::RaftLeaderId;
use tokio::time::sleep;

use super::elections::answers;
use crate::cluster::RaftCluster;
use crate::health::millis;
use crate::types::{LeaderId, LogId, NodeId, Vote};

/// No node has this id. openraft orders the votes of one term by node id, so every real candidate of
/// the term can still get this node's vote, and the term's leader is not unseated.
const NOBODY: NodeId = 0;

/// Checks the quorum whenever this node leads, until the node stops.
pub(crate) async fn check_quorum(cluster: RaftCluster) {
    loop {
        sleep(cluster.settings.tuning.heartbeat_interval).await;
        let Some(term) = term_as_leader(&cluster) else {
            continue;
        };

        // Acknowledgements alone do not decide, because they also cease while a voter installs a
        // snapshot, or while its disk is slow. An election would only begin that work again.
        let has_majority = is_acknowledged(&cluster) || majority_answers(&cluster).await;
        if !has_majority && !is_acknowledged(&cluster) {
            resign(&cluster, term).await;
        }
    }
}

fn term_as_leader(cluster: &RaftCluster) -> Option<u64> {
    let metrics = cluster.raft.server_metrics();
    let metrics = metrics.borrow_watched();
    (metrics.state == ServerState::Leader).then(|| metrics.vote.leader_id().term)
}

/// Whether a majority has acknowledged a message of this leader within an election timeout.
fn is_acknowledged(cluster: &RaftCluster) -> bool {
    let limit_ms = millis(cluster.settings.tuning.election_timeout_min);
    let age_ms = cluster.health.quorum_age_ms();
    age_ms.is_some_and(|age_ms| age_ms <= limit_ms)
}

async fn majority_answers(cluster: &RaftCluster) -> bool {
    let limit = cluster.settings.tuning.election_timeout_max;
    let voters = cluster.other_voters().into_iter();
    let asked =
        voters.map(|voter| async move { (voter.id, answers(cluster, &voter, limit).await) });
    let mut asked: FuturesUnordered<_> = asked.collect();

    let mut answering = BTreeSet::from([cluster.settings.node_id]);
    while !cluster.is_majority(&answering) {
        let Some((id, has_answered)) = asked.next().await else {
            return false;
        };
        if has_answered {
            answering.insert(id);
        }
    }
    true
}

/// Ends this node's leadership of `term`. openraft refuses if the node has reached a later term,
/// during the first election timeout of a leadership, and while a majority acknowledges it.
async fn resign(cluster: &RaftCluster, term: u64) {
    let next_term = term + 1;
    // A vote is granted only to a log that is at least as long as this node's.
    let longer_log = LogId::new(LeaderId::new(next_term, NOBODY), 0);
    let request = VoteRequest::new(Vote::new(next_term, NOBODY), Some(longer_log));

    let response = Box::pin(cluster.raft.vote(request)).await;
    if response.is_ok_and(|response| response.vote_granted) {
        tracing::warn!(
            term,
            "no majority of the voters answers; this leader resigns"
        );
    }
}
