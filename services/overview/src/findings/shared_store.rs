//! Notices that another deployment writes to the same Redis prefix.
//!
//! The store does not say which deployment an ingestor belongs to, so two signs must come together.
//! More ingestors renew leases than report to this scorer, and the index has engines that none of
//! the reporting ones knows. The first alone may be an ingestor without `epp.scorers`, and the
//! second alone an engine that has left.

use std::collections::BTreeSet;
use std::time::Duration;

use common_server::finding::{Finding, FindingKind, Level, some_names};
use indexer_ingest::IngestReport;
use parking_lot::Mutex;
use proto_api::v1::EndpointInfo;
use tokio::time::Instant;

use crate::cluster::{ProcessState, Processes};
use crate::names::address_of;

/// In a rolling update, ingestors find a new scorer only when their DNS answers have expired.
const SHARED_FOR_MIN: Duration = Duration::from_secs(120);

pub struct SharedStoreCheck {
    prefix: String,
    /// Engines under another cluster's name are taken to be in the store on purpose.
    cluster: String,
    shared_since: Mutex<Option<Instant>>,
}

impl SharedStoreCheck {
    pub fn new(prefix: String, cluster: String) -> Self {
        Self {
            prefix,
            cluster,
            shared_since: Mutex::default(),
        }
    }

    /// Must be called regularly, because only lasting signs are a finding.
    pub(crate) fn note(&self, processes: &Processes, index: &[EndpointInfo], now: Instant) {
        let is_shared = !self.foreign_engines(processes, index).is_empty();
        let mut since = self.shared_since.lock();
        *since = is_shared.then_some(since.unwrap_or(now));
    }

    pub(crate) fn diagnose(
        &self,
        processes: &Processes,
        index: &[EndpointInfo],
        now: Instant,
    ) -> Option<Finding> {
        let since = (*self.shared_since.lock())?;
        let engines = Vec::from_iter(self.foreign_engines(processes, index));
        if engines.is_empty() || now - since < SHARED_FOR_MIN {
            return None;
        }

        Some(Finding {
            level: Level::Warning,
            kind: FindingKind::RedisSharedPrefix,
            subject: format!("Redis prefix {}", self.prefix),
            seen: format!(
                "another deployment seems to use this store: it has ingestors that do not report \
                 to this scorer, and engines that no reporting ingestor knows ({})",
                some_names(&engines)
            ),
            expected: "one deployment for each prefix".to_owned(),
            fix: "give one deployment another store.redis.prefix, which starts an empty store; \
                     if those ingestors belong here, add this scorer to their epp.scorers"
                .to_owned(),
        })
    }

    fn foreign_engines<'a>(
        &self,
        processes: &Processes,
        index: &'a [EndpointInfo],
    ) -> BTreeSet<&'a str> {
        let reports = own_ingestors(processes);
        let sees_more = |report: &&IngestReport| report.other_ingestors >= reports.len();
        if !reports.iter().any(sees_more) {
            return BTreeSet::new();
        }

        let mut known = BTreeSet::new();
        for report in &reports {
            for engine in &report.engines {
                known.insert(engine.address.to_string());
            }
            for reported in &report.publishers {
                known.insert(address_of(&reported.publisher).to_owned());
            }
        }

        index
            .iter()
            .filter(|endpoint| endpoint.cluster == self.cluster && is_heard(endpoint))
            .map(|endpoint| endpoint.address.as_str())
            .filter(|address| !known.contains(*address))
            .collect()
    }
}

/// Includes those that have vanished, because they may still reach the store.
fn own_ingestors(processes: &Processes) -> Vec<&IngestReport> {
    processes
        .all()
        .iter()
        .filter(|process| !matches!(process.state, ProcessState::Left | ProcessState::Replaced))
        .filter_map(|process| process.status.publishers.as_deref())
        .collect()
}

fn is_heard(endpoint: &EndpointInfo) -> bool {
    endpoint.incarnation > 0 && endpoint.unheard_ms == 0
}

#[cfg(test)]
mod tests {
    use indexer_ingest::ReportedEngine;

    use super::*;
    use crate::cluster::{
        ClusterProcess, LifecyclePhase, ProcessDescription, ProcessStatus, Status,
    };

    const OWN: &str = "10.0.0.1:8000";
    const FOREIGN: &str = "10.0.0.2:8000";

    fn check() -> SharedStoreCheck {
        SharedStoreCheck::new("kvatlas".to_owned(), "east".to_owned())
    }

    fn ingestors(reporting: usize, with_lease: usize) -> Processes {
        let ingestor = |_| {
            let mut status = Status::of(ProcessStatus {
                identity: ProcessDescription::default(),
                phase: LifecyclePhase::Ready,
                findings: Vec::new(),
            });
            status.set_ingestor(IngestReport {
                engines: vec![ReportedEngine {
                    address: OWN.parse().unwrap(),
                    can_publish: true,
                    is_left_to_other: false,
                    model: None,
                    ranks: Vec::new(),
                    condition: Default::default(),
                }],
                other_ingestors: with_lease - 1,
                ..IngestReport::default()
            });
            ClusterProcess::present(status)
        };
        Processes::new((0..reporting).map(ingestor).collect())
    }

    fn heard(cluster: &str, address: &str) -> EndpointInfo {
        EndpointInfo {
            cluster: cluster.to_owned(),
            address: address.to_owned(),
            incarnation: 1,
            ..EndpointInfo::default()
        }
    }

    #[test]
    fn shared_store_is_suspected_only_with_unknown_ingestors_and_engines() {
        let is_shared = |processes: Processes, endpoint: EndpointInfo| {
            let index = [endpoint];
            !check().foreign_engines(&processes, &index).is_empty()
        };
        assert!(is_shared(ingestors(2, 3), heard("east", FOREIGN)));

        assert!(!is_shared(ingestors(2, 2), heard("east", FOREIGN)));
        assert!(!is_shared(ingestors(0, 2), heard("east", FOREIGN)));
        assert!(!is_shared(ingestors(2, 3), heard("east", OWN)));
        assert!(!is_shared(ingestors(2, 3), heard("west", FOREIGN)));

        let mut departed = heard("east", FOREIGN);
        departed.unheard_ms = 20_000;
        assert!(!is_shared(ingestors(2, 3), departed));
    }

    #[test]
    fn shared_store_is_reported_only_if_its_signs_outlast_a_rolling_update() {
        let check = check();
        let index = [heard("east", OWN), heard("east", FOREIGN)];
        let start = Instant::now();
        let found_at = |second: u64, processes: Processes| {
            let now = start + Duration::from_secs(second);
            check.note(&processes, &index, now);
            check.diagnose(&processes, &index, now)
        };

        assert_eq!(found_at(0, ingestors(2, 3)), None);
        assert_eq!(found_at(40, ingestors(3, 3)), None);
        assert_eq!(found_at(100, ingestors(2, 4)), None);
        assert_eq!(found_at(219, ingestors(2, 4)), None);

        let finding = found_at(220, ingestors(2, 4)).unwrap();
        assert!(finding.seen.ends_with("(10.0.0.2:8000)"));
        assert!(finding.fix.contains("store.redis.prefix"));
        assert_eq!(found_at(221, ingestors(2, 2)), None);
    }
}
