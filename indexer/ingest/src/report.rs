//! The answer of `GET /v1/ingest`, which `kvatlas doctor` and the operators' page read.

use std::net::{IpAddr, SocketAddr};

use common_server::finding::{FindingKind, Part};
use serde::{Deserialize, Serialize};

use crate::findings::CountedFinding;
use crate::monitor::IngestorMonitor;
use crate::pool_engine::{EngineCondition, PoolEngine};
use crate::publishers::PublisherStatusSnapshot;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct IngestReport {
    /// What is wrong, one entry per subject and kind.
    pub findings: Vec<ReportedFinding>,
    /// Every publisher that the ingestor has seen.
    pub publishers: Vec<ReportedPublisher>,
    /// The remote address of each connection that has published nothing yet.
    #[serde(default, rename = "silent_peers")]
    pub silent_hosts: Vec<IpAddr>,
    /// The engines of the pool that the ingestor follows.
    #[serde(default)]
    pub engines: Vec<ReportedEngine>,
    /// The cluster under which the index has `engines`. `None` without a pool.
    pub cluster: Option<String>,
    /// The pool could not be read completely, so an engine that `engines` lacks may still be in it.
    #[serde(default)]
    pub is_pool_in_doubt: bool,
    /// How many other ingestors renew a lease in the store, and are not stopping.
    #[serde(default)]
    pub other_ingestors: usize,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ReportedFinding {
    /// The same label as in the metrics.
    pub kind: String,
    /// The publisher, or the remote address of a connection.
    pub subject: String,
    /// What was seen first.
    pub seen: String,
    pub expected: String,
    #[serde(rename = "advice")]
    pub fix: String,
    pub count: u64,
}

impl ReportedFinding {
    #[must_use]
    pub fn kind(&self) -> FindingKind {
        FindingKind::named(&self.kind, Part::Events)
    }
}

/// One publisher as its ingestor sees it.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReportedPublisher {
    /// `cluster/address#rank`.
    pub publisher: String,
    /// Connections that deliver the publisher's messages.
    pub connections: usize,
    /// Whether the publisher's earlier messages are being fetched.
    pub replaying: bool,
    /// Whether the publisher's earlier messages can be fetched at all.
    pub replayable: bool,
    /// Whether the ingestor connected to it as an engine of its pool.
    #[serde(default)]
    pub is_pooled: bool,
    /// Whether the ingestor's store has events of it.
    #[serde(default)]
    pub is_stored: bool,
    /// Restarts noticed.
    pub restarts: u64,
    /// Messages received but not yet in the store.
    pub lag: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ReportedEngine {
    pub address: SocketAddr,
    /// Whether engines of this kind can publish events.
    pub can_publish: bool,
    /// Another ingestor hears the engine.
    #[serde(default, rename = "is_left_to_peer")]
    pub is_left_to_other: bool,
    pub model: Option<String>,
    /// All of the engine's data-parallel ranks. Empty unless it names a socket for each.
    #[serde(default)]
    pub ranks: Vec<u32>,
    #[serde(default)]
    pub condition: EngineCondition,
}

fn confirmed_ranks(engine: &PoolEngine) -> Vec<u32> {
    let mut publishing = Vec::from_iter(engine.sockets.iter().map(|socket| socket.rank));
    publishing.sort_unstable();
    if publishing == engine.ranks {
        publishing
    } else {
        Vec::new()
    }
}

impl IngestReport {
    /// The report of a running ingestor.
    pub async fn of(monitor: &IngestorMonitor) -> Self {
        let findings = monitor.findings().list();
        // In this order, a connection whose first event comes in between is listed at least once.
        let silent_hosts = monitor.silent_peers().await;
        let publishers = monitor.publishers().await;
        let pool = monitor.pool();
        let engine = |engine: &PoolEngine| ReportedEngine {
            address: engine.address,
            can_publish: engine.can_publish,
            is_left_to_other: pool.left_to_others.contains(&engine.address),
            model: engine.model.clone(),
            ranks: confirmed_ranks(engine),
            condition: engine.condition.clone(),
        };

        Self {
            findings: findings.into_iter().map(ReportedFinding::of).collect(),
            publishers: publishers.iter().map(ReportedPublisher::of).collect(),
            silent_hosts,
            engines: pool.engines.iter().map(engine).collect(),
            cluster: pool.cluster.clone(),
            is_pool_in_doubt: pool.is_in_doubt,
            other_ingestors: monitor.other_ingestors(),
        }
    }
}

impl ReportedFinding {
    fn of(finding: CountedFinding) -> Self {
        Self {
            kind: finding.kind.as_str().to_owned(),
            subject: finding.subject,
            seen: finding.seen,
            expected: finding.expected,
            fix: finding.fix,
            count: finding.count,
        }
    }
}

impl ReportedPublisher {
    fn of(view: &PublisherStatusSnapshot) -> Self {
        Self {
            publisher: view.publisher.to_string(),
            connections: view.connections,
            replaying: view.replaying,
            replayable: view.replayable,
            is_pooled: view.is_pooled,
            is_stored: view.cursor.is_some_and(|cursor| cursor.next > 0),
            restarts: view.restarts,
            lag: view.lag(),
        }
    }
}
