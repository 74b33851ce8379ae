//! Shows the missing and the lost engines in a scorer's metrics and log.

use std::collections::BTreeMap;

use common_server::finding::Finding;
use common_server::metrics::{Gauge, Metrics, Registry};
use parking_lot::Mutex;
use proto_api::v1::EndpointInfo;

use super::{Departures, EngineCoverage, EngineKey};
use crate::names::publisher_name;

pub(crate) struct CoverageGauges {
    missing: Gauge,
    lost: Gauge,
    logged: Mutex<BTreeMap<EngineKey, Finding>>,
}

impl CoverageGauges {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        let mut registry = Registry::default();
        let missing = registry.declare(
            "kvatlas_scorer_missing_engines",
            "Engines of the cluster's pools whose KV events should reach the index, and do not",
        );
        let lost = registry.declare(
            "kvatlas_scorer_lost_publishers",
            "Publishers that no ingestor has contact with, except those that have left their pool",
        );
        metrics.attach(registry);

        Self {
            missing,
            lost,
            logged: Mutex::default(),
        }
    }

    pub(crate) fn set_lost(&self, index: &[EndpointInfo], departures: &Departures) {
        let unheard = index.iter().filter(|endpoint| endpoint.unheard_ms > 0);
        let lost = unheard.filter(|endpoint| !departures.contains(&publisher_name(endpoint)));
        self.lost.set(lost.count() as u64);
    }

    /// Logs an engine when it goes missing, when the cause changes, and when that ends.
    pub(crate) fn set_missing(&self, coverage: &EngineCoverage) {
        let missing: BTreeMap<_, _> = coverage
            .missing()
            .filter_map(|engine| Some((engine.key(), engine.finding()?)))
            .collect();
        self.missing.set(missing.len() as u64);

        let mut logged = self.logged.lock();
        for (key, finding) in &missing {
            if logged.remove(key).as_ref() != Some(finding) {
                finding.log();
            }
        }
        for resolved in logged.values() {
            resolved.log_resolved();
        }
        *logged = missing;
    }
}
