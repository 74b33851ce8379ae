//! Shows the missing and the lost engines in a scorer's metrics and log.

use std::collections::BTreeMap;
use std::sync::Arc;

use common_server::finding::Finding;
use common_server::metrics::{Gauge, Metrics, Registry};
use parking_lot::Mutex;

use super::{EngineCoverage, EngineKey, OutageEvidence};

/// The only store of a scorer has no name.
type OutagesByStore = BTreeMap<Option<String>, bool>;

pub(crate) struct CoverageGauges {
    missing: Gauge,
    lost: Gauge,
    outages: Arc<Mutex<OutagesByStore>>,
    logged: Mutex<BTreeMap<EngineKey, Finding>>,
}

impl CoverageGauges {
    /// `stores` has the names of all stores that the scorer follows.
    pub(crate) fn new(metrics: &Metrics, stores: &[&str]) -> Self {
        let mut registry = Registry::default();
        let missing = registry.declare(
            "kvatlas_scorer_missing_engines",
            "Engines of the cluster's pools whose KV events should reach the index, and do not",
        );
        let lost = registry.declare(
            "kvatlas_scorer_lost_publishers",
            "Publishers that no ingestor has contact with, except those that have left their pool",
        );

        let labels = stores
            .iter()
            .map(|&name| (stores.len() > 1).then(|| name.to_owned()));
        let outages: OutagesByStore = labels.map(|store| (store, false)).collect();
        let outages = Arc::new(Mutex::new(outages));
        let scraped = Arc::clone(&outages);
        registry.collect(move |scrape| {
            let gauge = scrape.gauges(
                "kvatlas_scorer_events_outage",
                "1 while no engine of a store is heard, unless its engines are idle or have left their pool",
            );
            for (store, has_outage) in &*scraped.lock() {
                let label = store.as_deref().map(|cluster| ("cluster", cluster));
                gauge.add(label.as_slice(), *has_outage);
            }
        });
        metrics.attach(registry);

        Self {
            missing,
            lost,
            outages,
            logged: Mutex::default(),
        }
    }

    pub(crate) fn set_lost_and_outages(&self, evidence: &OutageEvidence<'_>) {
        self.lost.set(evidence.lost().count() as u64);

        for (store, has_outage) in &mut *self.outages.lock() {
            *has_outage = evidence.has_outage(store.as_deref());
        }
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
