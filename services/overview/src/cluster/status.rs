//! The status that each process reports to the scorers, for the dashboard and `kvatlas doctor`.
//!
//! A status travels as named sections of JSON, and only a section that has changed is sent. So the long
//! lists, which rarely change, are kept apart from the counts. A later release may add sections, and
//! fields with defaults. A section that cannot be read counts as missing.

use std::sync::Arc;

use bytes::Bytes;
use common_live::StatusSections;
use common_server::finding::Finding;
use indexer_ingest::IngestReport;
use pool_monitor::EndpointListing;
use router_decision::QueuedModel;
use scorer_server::QueryTotals;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const PROCESS: &str = "process";
pub(super) const POOLS: &str = "pools";
const LOADS: &str = "loads";
const QUEUE: &str = "queue";
const SCORER: &str = "scorer";
const PUBLISHERS: &str = "publishers";
pub(super) const INGEST_FINDINGS: &str = "ingest_findings";

/// Each field is a section. A process has the sections of its roles.
#[derive(Clone)]
pub(crate) struct Status {
    pub(crate) process: Arc<ProcessStatus>,

    pub(crate) pools: Option<Arc<PickerPools>>,
    /// One for each endpoint of `pools`, in that order.
    pub(crate) loads: Option<Arc<Vec<EndpointLoad>>>,
    pub(crate) queue: Option<Arc<PickerQueueStatus>>,

    pub(crate) scorer: Option<Arc<ScorerStatus>>,

    /// The ingestor's report without its findings.
    pub(crate) publishers: Option<Arc<IngestReport>>,
    /// The ingestor's report with only its findings.
    pub(crate) ingest_findings: Option<Arc<IngestReport>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProcessStatus {
    pub(crate) identity: ProcessDescription,
    pub(crate) phase: LifecyclePhase,
    /// What is wrong with the process itself, or is known only to it.
    pub(crate) findings: Vec<Finding>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ProcessDescription {
    /// The host name and the HTTP port.
    pub name: String,
    /// The subcommand that it runs.
    pub role: String,
    pub version: String,
    /// Unix time.
    pub started_at_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LifecyclePhase {
    /// The process is young, and has not been ready yet.
    Starting,
    Ready,
    /// The process has got a signal, and finishes its requests.
    Stopping,
    #[serde(other)]
    NotReady,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ScorerStatus {
    /// Since the scorer's start.
    pub(crate) queries: QueryTotals,
    /// The age of its copy of the index. `None` until it has one.
    pub(crate) age_ms: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PickerPools {
    /// `epp.cluster`.
    pub(crate) cluster: Option<String>,
    pub(crate) pools: Vec<PickerPool>,
    #[serde(rename = "troubles")]
    pub(crate) problems: Vec<String>,
    /// Callers of `Pick` bring the engines.
    #[serde(default)]
    pub(crate) takes_candidates: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PickerPool {
    /// `namespace/name`.
    pub(crate) name: String,
    /// Without what [`EndpointLoad`] has.
    pub(crate) endpoints: Vec<EndpointListing>,
}

/// The figures of an endpoint that change all the time. The names are short, because a large pool
/// repeats them a thousand times.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EndpointLoad {
    /// In-flight requests, conversations, and their live tokens.
    #[serde(rename = "u")]
    pub(crate) usage: (u32, u32, u64),
    /// Waiting requests, running requests and the KV cache's usage, if the engine reports them.
    #[serde(rename = "m", skip_serializing_if = "Option::is_none")]
    pub(crate) metrics: Option<(u32, u32, f64)>,
    /// Of a peer.
    #[serde(rename = "rtt", skip_serializing_if = "Option::is_none")]
    pub(crate) round_trip_ms: Option<f64>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct PickerQueueStatus {
    /// The requests that flow control holds back at this picker.
    pub(crate) waiting: Vec<QueuedModel>,
    pub(crate) saturated: Vec<SaturatedModel>,
    #[serde(default)]
    pub(crate) thrashing: Vec<ThrashingModel>,
}

/// A model whose conversations evict each other's contexts, at a picker without admission by cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ThrashingModel {
    /// Empty for engines that list no model.
    pub(crate) model: String,
    /// Live contexts, of what the caches hold.
    pub(crate) live_percent: u32,
    /// Computing evicted contexts again, of the engines' time.
    pub(crate) lost_percent: u32,
}

/// A model whose working engines in one pool are all saturated.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SaturatedModel {
    /// Empty for engines that list no model.
    pub(crate) model: String,
    pub(crate) pool: String,
}

impl Status {
    /// The status of a process without a picker, a scorer or an ingestor.
    pub(crate) fn of(process: ProcessStatus) -> Self {
        Self {
            process: Arc::new(process),
            pools: None,
            loads: None,
            queue: None,
            scorer: None,
            publishers: None,
            ingest_findings: None,
        }
    }

    pub(crate) fn set_ingestor(&mut self, mut report: IngestReport) {
        let findings = IngestReport {
            findings: std::mem::take(&mut report.findings),
            ..IngestReport::default()
        };

        // No finding needs the lag or the order, and the list would be sent again for each change of them.
        for publisher in &mut report.publishers {
            publisher.lag = 0;
        }
        report
            .publishers
            .sort_by(|one, other| one.publisher.cmp(&other.publisher));
        report.silent_hosts.sort_unstable();

        self.publishers = Some(Arc::new(report));
        self.ingest_findings = Some(Arc::new(findings));
    }

    pub(crate) fn ingest_reports(&self) -> impl Iterator<Item = &Arc<IngestReport>> {
        self.publishers.iter().chain(&self.ingest_findings)
    }

    pub(crate) fn encode(&self) -> StatusSections {
        let sections = [
            (PROCESS, json(Some(&self.process))),
            (POOLS, json(self.pools.as_ref())),
            (LOADS, json(self.loads.as_ref())),
            (QUEUE, json(self.queue.as_ref())),
            (SCORER, json(self.scorer.as_ref())),
            (PUBLISHERS, json(self.publishers.as_ref())),
            (INGEST_FINDINGS, json(self.ingest_findings.as_ref())),
        ];
        sections
            .into_iter()
            .filter_map(|(name, content)| Some((name.to_owned(), content?)))
            .collect()
    }

    /// Takes the sections that have not changed from `earlier`. `None` if the process has not said who it is.
    pub(crate) fn decode(
        sections: &StatusSections,
        earlier: Option<&(StatusSections, Self)>,
    ) -> Option<Self> {
        let reader = SectionReader { sections, earlier };
        Some(Self {
            process: reader.read(PROCESS, |status| Some(&status.process))?,
            pools: reader.read(POOLS, |status| status.pools.as_ref()),
            loads: reader.read(LOADS, |status| status.loads.as_ref()),
            queue: reader.read(QUEUE, |status| status.queue.as_ref()),
            scorer: reader.read(SCORER, |status| status.scorer.as_ref()),
            publishers: reader.read(PUBLISHERS, |status| status.publishers.as_ref()),
            ingest_findings: reader.read(INGEST_FINDINGS, |status| status.ingest_findings.as_ref()),
        })
    }
}

fn json(section: Option<&impl Serialize>) -> Option<Bytes> {
    serde_json::to_vec(section?).ok().map(Bytes::from)
}

struct SectionReader<'a> {
    sections: &'a StatusSections,
    earlier: Option<&'a (StatusSections, Status)>,
}

impl SectionReader<'_> {
    fn read<T: DeserializeOwned>(
        &self,
        name: &str,
        field: impl FnOnce(&Status) -> Option<&Arc<T>>,
    ) -> Option<Arc<T>> {
        let content = self.sections.get(name)?;
        if let Some((sections, status)) = self.earlier
            && sections.get(name) == Some(content)
        {
            return field(status).cloned();
        }

        let section = serde_json::from_slice(content);
        if let Err(error) = &section {
            tracing::debug!(name, %error, "a status has an unreadable section");
        }
        section.ok()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A ready process without findings.
    pub(in crate::cluster) fn status(role: &str, name: &str, started_at_ms: u64) -> Status {
        Status::of(ProcessStatus {
            identity: ProcessDescription {
                name: name.to_owned(),
                role: role.to_owned(),
                version: "1".to_owned(),
                started_at_ms,
            },
            phase: LifecyclePhase::Ready,
            findings: Vec::new(),
        })
    }

    #[test]
    fn status_of_a_newer_release_decodes_its_known_parts() {
        let process = r#"{"identity": {"name": "a:1", "role": "gateway", "version": "9",
            "started_at_ms": 1, "zone": "x"}, "phase": "paused", "findings": []}"#;
        let sections = StatusSections::from([
            (PROCESS.to_owned(), Bytes::from(process)),
            (POOLS.to_owned(), Bytes::from("[1]")),
            ("weather".to_owned(), Bytes::from("{}")),
        ]);

        let status = Status::decode(&sections, None).unwrap();
        assert_eq!(status.process.identity.name, "a:1");
        assert_eq!(status.process.phase, LifecyclePhase::NotReady);
        assert!(status.pools.is_none());
        assert!(Status::decode(&StatusSections::new(), None).is_none());
    }

    #[test]
    fn only_changed_status_sections_are_parsed_again() {
        let mut status = status("gateway", "a:1", 0);
        let sections = status.encode();
        let earlier = (sections.clone(), Status::decode(&sections, None).unwrap());

        status.queue = Some(Arc::default());
        let later = Status::decode(&status.encode(), Some(&earlier)).unwrap();
        assert!(Arc::ptr_eq(&later.process, &earlier.1.process));
        assert!(later.queue.is_some());
    }
}
