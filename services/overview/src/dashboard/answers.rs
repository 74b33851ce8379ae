//! The parts that several JSON answers share, and those that commands read again.

use common_server::finding::Finding;
use pool_monitor::PoolListing;
use proto_api::v1::{EndpointInfo, PeerStats, StatsResponse};
use serde::{Deserialize, Serialize};

use crate::cluster::{ClusterProcess, Processes};
use crate::learning::FleetLearningProgress;
use crate::relay::RelayFailure;
use crate::trust::TrustSummary;

/// Whether an answer covers the cluster.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct AnswerScope {
    /// Why the answer has only the part of the process that was asked. `None` if it has the cluster.
    pub own_part_only: Option<String>,
}

impl AnswerScope {
    pub(super) fn of(no_scorer: Option<&RelayFailure>) -> Self {
        Self {
            own_part_only: no_scorer.map(RelayFailure::to_string),
        }
    }

    /// A line for the terminal.
    pub fn note(&self) -> Option<String> {
        let reason = self.own_part_only.as_ref()?;
        Some(format!(
            "the other processes are not known here, because {reason}"
        ))
    }
}

/// The answer of `GET /v1/findings`.
#[derive(Debug, Serialize, Deserialize)]
pub struct FindingsAnswer {
    pub findings: Vec<Finding>,
    pub processes: Vec<ListedProcess>,
    /// `None` without a scorer.
    pub index: Option<IndexSummary>,
    pub learning: Option<FleetLearningProgress>,
    /// Advice that is no finding.
    pub hint: Option<String>,
    #[serde(flatten)]
    pub scope: AnswerScope,
}

/// The answer of `GET /v1/pools`.
#[derive(Debug, Serialize)]
pub(super) struct PoolsAnswer {
    #[serde(flatten)]
    pub(super) pools: PoolListing,
    #[serde(flatten)]
    pub(super) scope: AnswerScope,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ListedProcess {
    name: String,
    pub role: String,
    version: String,
    pub state: String,
    started_at_ms: u64,
    /// `None` while the process is there.
    gone_seconds: Option<u64>,
    /// The process is there, and has an ingestor.
    pub ingests: bool,
    /// Of a picker.
    pools: Vec<String>,
    /// Of a process that has gone, its last ones.
    findings: Vec<Finding>,
}

impl ListedProcess {
    pub(super) fn all(processes: &Processes) -> Vec<Self> {
        processes.all().iter().map(Self::of).collect()
    }

    fn of(process: &ClusterProcess) -> Self {
        let identity = process.identity().clone();
        let pools = process.status.pools.iter().flat_map(|picker| &picker.pools);

        Self {
            name: identity.name,
            role: identity.role,
            version: identity.version,
            state: process.state.as_str().to_owned(),
            started_at_ms: identity.started_at_ms,
            gone_seconds: process.gone_for.map(|time| time.as_secs()),
            ingests: process.gone_for.is_none() && process.status.publishers.is_some(),
            pools: pools.map(|pool| pool.name.clone()).collect(),
            findings: process.status.process.findings.clone(),
        }
    }
}

/// What `kvatlas doctor` says of the index below its findings.
#[derive(Debug, Serialize, Deserialize)]
pub struct IndexSummary {
    pub endpoints: usize,
    pub models: Vec<ModelNameAndCommit>,
    pub trust: Vec<TrustSummary>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<PeerSummary>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct PeerSummary {
    pub cluster: String,
    pub state: String,
    pub models: Vec<String>,
    /// Why matches at the peer may be missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caveat: Option<String>,
    pub age_ms: u64,
    pub keys: u64,
    pub best_matches: u64,
}

impl PeerSummary {
    pub(super) fn of(peer: &PeerStats) -> Self {
        Self {
            cluster: peer.cluster.clone(),
            state: peer.state().as_str().to_owned(),
            models: peer.models.clone(),
            caveat: peer.engines.and_then(|engines| engines.caveat()),
            age_ms: peer.age_ms,
            keys: peer.keys,
            best_matches: peer.best_matches,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ModelNameAndCommit {
    pub name: String,
    /// The commit of the model's files on the hub, or empty.
    pub commit: String,
}

impl IndexSummary {
    pub fn of((endpoints, stats): &(Vec<EndpointInfo>, StatsResponse)) -> Self {
        let models = stats.models.iter().map(|model| ModelNameAndCommit {
            name: model.name.clone(),
            commit: model.commit.clone(),
        });

        Self {
            peers: stats.peers.iter().map(PeerSummary::of).collect(),
            endpoints: endpoints.len(),
            models: models.collect(),
            trust: TrustSummary::of_all(endpoints),
        }
    }
}
