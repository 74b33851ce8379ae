//! Shows the missing engines in a scorer's metrics and log.

use std::collections::BTreeMap;

use common_server::diagnosis::Diagnosis;
use common_server::metrics::{Gauge, Metrics, Registry};
use parking_lot::Mutex;

use super::{EngineCoverage, EngineKey};

pub(crate) struct MissingEnginesGauge {
    gauge: Gauge,
    logged: Mutex<BTreeMap<EngineKey, Diagnosis>>,
}

impl MissingEnginesGauge {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        let mut registry = Registry::default();
        let gauge = registry.declare(
            "kvatlas_scorer_missing_engines",
            "Engines of the cluster's pools whose KV events should reach the index, and do not",
        );
        metrics.attach(registry);

        Self {
            gauge,
            logged: Mutex::default(),
        }
    }

    /// Logs an engine when it goes missing, when the cause changes, and when that ends.
    pub(crate) fn set(&self, coverage: &EngineCoverage) {
        let missing: BTreeMap<_, _> = coverage
            .missing()
            .filter_map(|engine| Some((engine.key(), engine.finding()?)))
            .collect();
        self.gauge.set(missing.len() as u64);

        let mut logged = self.logged.lock();
        for (key, finding) in &missing {
            if logged.remove(key).as_ref() != Some(finding) {
                finding.log();
            }
        }
        for mended in logged.values() {
            tracing::info!("{}: mended", mended.subject);
        }
        *logged = missing;
    }
}
