//! The leader and the nodes' log positions, as the nodes report them.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use loadtest_testbed::{Certificates, Port, grpc, retry};
use proto_api::v1::store_admin_client::StoreAdminClient;
use proto_api::v1::{StoreNode as NodeStatus, StoreRole, StoreStatusRequest};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Request;

use super::Cluster;

const ANSWER_LIMIT: Duration = Duration::from_secs(2);

const LEADER_LIMIT: Duration = Duration::from_secs(60);

/// Log entries by which a node that has caught up may lag.
const MAX_LAG: u64 = 100;

impl Cluster {
    /// Of the nodes that claim to lead, the one with the newest term.
    pub(crate) async fn leader(&self) -> Result<u64> {
        retry(LEADER_LIMIT, async || {
            let statuses = self.statuses().await;
            let leads = |node: &&NodeStatus| node.role() == StoreRole::Leader;
            let leader = statuses.iter().filter(leads).max_by_key(|node| node.term);
            Ok(leader.context("no node leads")?.node_id)
        })
        .await
    }

    /// A running follower. `choice` selects among several.
    pub(crate) async fn follower(&self, choice: usize) -> Result<u64> {
        let leader = self.leader().await?;
        let running = self
            .nodes
            .iter()
            .filter(|node| node.member.server.is_running());
        let others: Vec<_> = running.filter(|node| node.id != leader).collect();
        let chosen = others.get(choice % others.len().max(1));
        Ok(chosen.context("no follower runs")?.id)
    }

    /// Waits until every running node is ready and within [`MAX_LAG`] of the others. Appends may go
    /// on meanwhile.
    pub(crate) async fn caught_up(&self, limit: Duration) -> Result<()> {
        retry(limit, async || {
            let running = self
                .nodes
                .iter()
                .filter(|node| node.member.server.is_running())
                .count();
            let statuses = self.statuses().await;
            let furthest = statuses.iter().filter_map(|node| node.applied).max();
            let near = |node: &NodeStatus| {
                node.ready && node.applied.unwrap_or(0) + MAX_LAG >= furthest.unwrap_or(0)
            };
            ensure!(
                statuses.len() == running && statuses.iter().all(near),
                "the nodes' positions differ: {statuses:?}"
            );
            Ok(())
        })
        .await
    }

    /// Waits until all nodes have applied the same, whole log. Appends must be paused.
    pub(crate) async fn in_sync(&self, limit: Duration) -> Result<()> {
        retry(limit, async || {
            let statuses = self.statuses().await;
            let last = statuses.first().and_then(|node| node.last_log);
            let in_sync = |node: &NodeStatus| node.applied == last && node.last_log == last;
            ensure!(
                statuses.len() == self.nodes.len() && statuses.iter().all(in_sync),
                "the nodes are not level: {statuses:?}"
            );
            Ok(())
        })
        .await
    }

    /// The newest term. Each election raises it.
    pub(crate) async fn term(&self) -> Result<u64> {
        let newest = self.statuses().await.iter().map(|node| node.term).max();
        newest.context("no node answers")
    }

    /// The entries in the shortest log of the nodes that answer.
    pub(crate) async fn log_entries(&self) -> u64 {
        let entries = |node: &NodeStatus| {
            let last = node.last_log.unwrap_or(0);
            last.saturating_sub(node.purged.unwrap_or(0))
        };
        self.statuses().await.iter().map(entries).min().unwrap_or(0)
    }

    /// The highest version of the rules that a node or Redis has in force.
    pub(crate) async fn rules_version(&self) -> Option<u32> {
        if self.settings.backend.is_redis() {
            return self.rules_in_redis().await;
        }
        self.statuses().await.iter().map(|node| node.rules).max()
    }

    /// Whether the node is ready, and votes.
    pub(crate) async fn serves_as_voter(&self, id: u64) -> bool {
        self.statuses().await.iter().any(|node| {
            let votes = matches!(node.role(), StoreRole::Leader | StoreRole::Follower);
            node.node_id == id && node.ready && votes
        })
    }

    /// Makes a joined node a voter, once it has caught up.
    pub(super) async fn promote(&self, id: u64) -> Result<()> {
        let promote = ["promote", &id.to_string()];
        retry(LEADER_LIMIT, async || {
            let leader = self.leader().await?;
            self.administer(leader, &promote).await
        })
        .await
    }

    /// The status of every node that answers. All are asked at once, so that their positions compare.
    async fn statuses(&self) -> Vec<NodeStatus> {
        let mut calls = JoinSet::new();
        for node in &self.nodes {
            let server = &node.member.server;
            if server.is_running() {
                let call = status_of(
                    node.id,
                    server.address(Port::Listen),
                    self.certificates.clone(),
                );
                calls.spawn(async { timeout(ANSWER_LIMIT, call).await? });
            }
        }

        calls.join_all().await.into_iter().flatten().collect()
    }
}

async fn status_of(
    id: u64,
    address: SocketAddr,
    certificates: Option<Certificates>,
) -> Result<NodeStatus> {
    let endpoint = grpc::store_endpoint(address, certificates.as_ref())?;
    let mut client = StoreAdminClient::new(endpoint.connect().await?);
    let mut request = Request::new(StoreStatusRequest {});
    request.set_timeout(ANSWER_LIMIT);
    let status = client.status(request).await?.into_inner();
    let mut own = status.nodes.into_iter().filter_map(|node| node.node);
    own.find(|status| status.node_id == id)
        .context("the node says nothing of itself")
}
