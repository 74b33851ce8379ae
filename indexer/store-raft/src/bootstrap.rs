//! `store.bootstrap`: the first members create their store without an operator.

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::time::sleep;

use crate::admin::{AdminClient, AdminError, RefusalReason};
use crate::settings::RaftSettings;
use crate::store::RaftStore;
use crate::tasks::enrolment::ENROLMENT_INTERVAL;

/// Creates the Raft cluster if this node has the lowest id in `store.peers`, which an operator may
/// correct meanwhile. Returns when this node has a log.
///
/// No second Raft cluster arises among the members. A node that is in a cluster refuses, and a new
/// node refuses while any member is unreachable or in a cluster.
pub fn bootstrap(node: Arc<RaftStore>, settings: RaftSettings) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        // A store of one may have grown. Its members call within an election timeout, which ends a
        // node that has lost its disk.
        if settings.peers.len() == 1 {
            sleep(settings.tuning.election_timeout_max + settings.tuning.heartbeat_interval).await;
        }

        let client = AdminClient::new(&settings.advertise, settings.tls);
        let mut last_logged = None;
        while node.status().last_log.is_none() {
            let members = Vec::from_iter(node.node.cluster.peers());
            let lowest_id = members.iter().map(|(id, _)| *id).min();
            if lowest_id != Some(settings.node_id) {
                sleep(ENROLMENT_INTERVAL).await;
                continue;
            }

            let Err(error) = client.init(&members).await else {
                tracing::info!(peers = ?members, "made a new store of these nodes");
                continue;
            };

            let error = describe(&error);
            if last_logged.as_ref() != Some(&error) {
                tracing::info!(error, "no store is made yet");
                last_logged = Some(error);
            }
            // Even an existing store is asked again, because the other members may be emptied too.
            sleep(ENROLMENT_INTERVAL).await;
        }
    })
}

fn describe(error: &AdminError) -> String {
    match error {
        AdminError::Refused {
            reason: RefusalReason::AlreadyInitialised,
            ..
        } => "a store exists; this node waits for its admission".to_owned(),
        other => other.to_string(),
    }
}
