//! Reports each store in `scorer.stores` whose ingestors do not send their status to this scorer under
//! the store's configured name.
//!
//! A store has only blocks. Its engines' kinds, names and health come from its ingestors.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use common_server::finding::{Finding, FindingKind, Level};
use indexer_ingest::IngestReport;
use scorer_server::Replicas;

use crate::onsets::Onsets;

/// Ingestors find a new scorer by DNS, which keeps an answer for 30 s.
const REPORT_GRACE: Duration = Duration::from_secs(40);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NamedStore {
    /// The entry's `cluster`.
    label: String,
    /// The `cluster` under which ingestors have stored engines there.
    written_as: String,
}

impl NamedStore {
    /// The reachable stores with a label and with events.
    pub(crate) fn all(replicas: &Replicas) -> Vec<Self> {
        let mut stores = Vec::new();
        for replica in replicas
            .iter()
            .filter(|replica| replica.store_failure().is_none())
        {
            let Some(label) = replica.label() else {
                continue;
            };

            let content = replica.content();
            let directory = content.directory();
            let written_as = directory
                .publishers()
                .filter(|known| !known.is_routed_only())
                .filter_map(|known| known.own_cluster.as_deref())
                .min_by_key(|cluster| *cluster != label);
            stores.extend(written_as.map(|cluster| Self {
                label: label.to_owned(),
                written_as: cluster.to_owned(),
            }));
        }
        stores
    }

    fn finding(&self) -> Finding {
        let Self { label, written_as } = self;
        let mut fix =
            "add this scorer to epp.scorers of that store's ingestors, or start one".to_owned();
        if written_as != label {
            fix = format!("change their cluster from {written_as} to {label}, and {fix}");
        }

        Finding {
            level: Level::Warning,
            kind: FindingKind::StoreUnreported,
            subject: format!("ingestors of {label}"),
            seen: format!(
                "none reports to this scorer as cluster {label}, so Score may use the wrong tokens or \
                 model names for that store's engines, and a dead one may go unnoticed"
            ),
            expected: "reports from the ingestors of each entry of scorer.stores".to_owned(),
            fix,
        }
    }
}

/// Must be called regularly.
pub(crate) fn unreported_stores(
    mut stores: Vec<NamedStore>,
    reports: &[Arc<IngestReport>],
    onsets: &Onsets<NamedStore>,
) -> Vec<Finding> {
    let reporting: BTreeSet<_> = reports
        .iter()
        .filter_map(|report| cluster_of(report))
        .collect();
    stores.retain(|store| {
        store.written_as != store.label || !reporting.contains(store.label.as_str())
    });

    onsets.note(stores.iter().cloned());
    stores.retain(|store| onsets.has_lasted(store, REPORT_GRACE));
    stores.iter().map(NamedStore::finding).collect()
}

/// An ingestor without a pool has its cluster only in its publishers' names.
fn cluster_of(report: &IngestReport) -> Option<&str> {
    let of_publisher = || report.publishers.first()?.publisher.split('/').next();
    report.cluster.as_deref().or_else(of_publisher)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn store_whose_ingestors_do_not_report_under_its_name_has_a_finding() {
        let stores =
            [("a", "a"), ("b", "b"), ("c", "default")].map(|(label, written_as)| NamedStore {
                label: label.to_owned(),
                written_as: written_as.to_owned(),
            });
        let reports = ["a", "default"].map(|cluster| {
            Arc::new(IngestReport {
                cluster: Some(cluster.to_owned()),
                ..IngestReport::default()
            })
        });
        let onsets = Onsets::default();

        assert_eq!(unreported_stores(stores.to_vec(), &reports, &onsets), []);
        tokio::time::advance(REPORT_GRACE).await;
        let found = unreported_stores(stores.to_vec(), &reports, &onsets);

        let subjects: Vec<_> = found.iter().map(|found| &found.subject).collect();
        assert_eq!(subjects, ["ingestors of b", "ingestors of c"]);
        assert!(found[0].fix.starts_with("add this scorer to epp.scorers"));
        assert!(found[1].fix.contains("from default to c"));
    }
}
