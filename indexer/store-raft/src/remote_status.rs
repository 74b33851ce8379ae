//! What a process outside the store learns about the store's members.

use std::time::Duration;

use common_server::finding::{Finding, FindingKind, Level, with_causes};
use common_server::tls::TlsClient;
use futures::StreamExt as _;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::admin::{AdminClient, ClusterStatus};
use crate::rpc::client::INSPECT_TIMEOUT;
use crate::status::Role;

/// How long DNS may have a node's former address. That is twice the TTL of CoreDNS on Kubernetes.
pub(crate) const DNS_DELAY_MAX: Duration = Duration::from_secs(60);

/// The other nodes are asked if the first has given no current status by then.
const HEDGE_AFTER: Duration = Duration::from_millis(250);

const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Replaces [`REPLY_TIMEOUT`] once a node has answered. A node may first wait for another that hangs.
const BETTER_REPLY_TIMEOUT: Duration = INSPECT_TIMEOUT.saturating_add(Duration::from_millis(500));

/// Asks several nodes of one store for the store's status.
pub struct StatusClient(Vec<AdminClient>);

impl StatusClient {
    #[must_use]
    pub fn new(addresses: &[String], tls: Option<&TlsClient>) -> Self {
        let client = |address: &String| AdminClient::new(address, tls.cloned());
        Self(addresses.iter().map(client).collect())
    }

    /// The status from a node that reaches the leader, or else from one that knows the members. A single
    /// node may be partitioned from the others, and one that has lost its disk knows nothing.
    pub fn best_status(&self) -> BoxFuture<'_, Option<ClusterStatus>> {
        Box::pin(async move { best_of(self.statuses_until(is_current).await) })
    }

    /// The nodes' answers as they arrive, up to the first that `is_enough`.
    pub(crate) async fn statuses_until(
        &self,
        is_enough: impl Fn(&ClusterStatus) -> bool,
    ) -> Vec<ClusterStatus> {
        let mut answers = FuturesUnordered::new();
        for (index, client) in self.0.iter().enumerate() {
            answers.push(async move {
                if index > 0 {
                    sleep(HEDGE_AFTER).await;
                }
                client.status().await
            });
        }

        let started_at = Instant::now();
        let mut deadline = started_at + REPLY_TIMEOUT;
        let mut statuses = Vec::new();
        while let Ok(Some(answer)) = timeout_at(deadline, answers.next()).await {
            let Ok(status) = answer else {
                continue;
            };
            let is_last = is_enough(&status);
            statuses.push(status);
            if is_last {
                break;
            }
            deadline = started_at + BETTER_REPLY_TIMEOUT;
        }
        statuses
    }

    /// The configured addresses that are no member's, and at which nothing answers.
    pub async fn diagnose_addresses(&self, status: &ClusterStatus) -> Vec<Finding> {
        // An address may be another name of a silent member, which has its own finding.
        if status.nodes.iter().any(|member| member.node.is_none()) {
            return Vec::new();
        }

        let is_member = |address: &str| status.nodes.iter().any(|member| member.address == address);
        let mut checks = Vec::new();
        for client in &self.0 {
            if !is_member(&client.address) {
                checks.push(diagnose_address(client));
            }
        }
        join_all(checks).await.into_iter().flatten().collect()
    }
}

pub(crate) fn best_of(statuses: Vec<ClusterStatus>) -> Option<ClusterStatus> {
    let quality = |status: &ClusterStatus| (is_current(status), !status.nodes.is_empty());
    statuses.into_iter().max_by_key(quality)
}

async fn diagnose_address(client: &AdminClient) -> Option<Finding> {
    let reason = match timeout(REPLY_TIMEOUT, client.status()).await {
        Ok(answer) => with_causes(&answer.err()?),
        Err(_) => "no answer in time".to_owned(),
    };

    Some(Finding {
        level: Level::Warning,
        kind: FindingKind::StoreAddressUnused,
        subject: format!("store address {}", client.address),
        seen: format!("it leads to no node of the store: {reason}"),
        expected: "a node at each address, because a starting process knows only these".to_owned(),
        fix: "check that a node runs there, or correct store.addresses (--store) and restart"
            .to_owned(),
    })
}

/// Whether the leader that the status names answers as one, and serves. A removed node names its last
/// leader, and a store that yields to another still has one.
pub(crate) fn is_current(status: &ClusterStatus) -> bool {
    status
        .nodes
        .iter()
        .filter_map(|member| member.node.as_ref())
        .filter(|node| Some(node.node_id) == status.leader_id)
        .any(|node| node.role == Role::Leader && node.ready)
}
