//! The metrics `kvatlas_epp_*` about a picker's scorers, engines and source of endpoints.

use std::collections::BTreeSet;

use common_server::metrics::Scrape;
use pool_discovery::SourceStatus;
use pool_monitor::{EngineState, Engines, PoolSnapshot, ScrapeStats};
use router_decision::Scorers;

use super::mean;

pub(super) fn read(
    scrape: &mut Scrape,
    engines: &Engines,
    scorers: &Scorers,
    status: &SourceStatus,
) {
    let snapshot = engines.current();

    read_scorers(scrape, scorers);
    read_engines_by_state(scrape, &snapshot);
    read_engines_not_up(scrape, &snapshot);
    scrape.gauge(
        "kvatlas_epp_paths_avoided",
        "KV transfer paths, and models of peer clusters, that have failed and get only probe \
             requests",
        engines.avoided_paths(),
    );
    scrape.gauge(
        "kvatlas_epp_endpoints",
        "Endpoints that the pool lists and that are not drained, whether or not they are up",
        snapshot.view.endpoints.len(),
    );
    read_mean_loads(scrape, &snapshot);
    read_source_status(scrape, status);
    read_scrapes(scrape, &engines.counters());
}

fn read_scorers(scrape: &mut Scrape, scorers: &Scorers) {
    let (known, asked) = scorers.known_and_asked();
    scrape.gauge("kvatlas_epp_scorers", "Scorers known", known);
    scrape.gauge(
        "kvatlas_epp_scorers_asked",
        "Scorers that this picker currently queries",
        asked,
    );
}

fn read_engines_by_state(scrape: &mut Scrape, snapshot: &PoolSnapshot) {
    let states: Vec<_> = snapshot
        .all()
        .filter(|engine| engine.peer().is_none())
        .map(|engine| engine.state())
        .collect();

    let metric = scrape.gauges("kvatlas_epp_engines", "Engines, by state");
    for state in EngineState::ALL {
        let count = states.iter().filter(|other| **other == state).count();
        let labels = [("state", state.as_str())];
        metric.add(&labels, count);
    }
}

fn read_engines_not_up(scrape: &mut Scrape, snapshot: &PoolSnapshot) {
    let metric = scrape.gauges(
        "kvatlas_epp_engines_not_up",
        "1 for each engine that is not up",
    );

    // Several engines behind one address may have the same labels.
    let mut listed = BTreeSet::new();
    for engine in snapshot.all() {
        let Some(cause) = engine.cause().filter(|_| !engine.is_worker()) else {
            continue;
        };
        let explanation = cause.explain();
        let address = engine.to_string();
        let labels = [
            ("address", address.as_str()),
            ("state", explanation.state.as_str()),
            ("cause", explanation.label),
        ];
        if listed.insert(labels.map(|(_, value)| value.to_owned())) {
            metric.add(&labels, 1_u64);
        }
    }
}

fn read_mean_loads(scrape: &mut Scrape, snapshot: &PoolSnapshot) {
    let loads: Vec<_> = snapshot
        .engines
        .iter()
        .filter_map(|engine| engine.load())
        .map(|sample| sample.load)
        .collect();

    scrape.gauge(
        "kvatlas_epp_average_queue_size",
        "Requests that wait at an engine, the mean of the pool",
        mean(&loads, |load| load.waiting.into()),
    );
    scrape.gauge(
        "kvatlas_epp_average_running_requests",
        "Requests that run at an engine, the mean of the pool",
        mean(&loads, |load| load.running.into()),
    );
    scrape.gauge(
        "kvatlas_epp_average_kv_cache_utilization",
        "Share of the KV cache in use, the mean of the pool",
        mean(&loads, |load| load.kv_usage),
    );
}

fn read_source_status(scrape: &mut Scrape, status: &SourceStatus) {
    scrape.gauge(
        "kvatlas_epp_pool_synced",
        "1 after the pool has been read completely",
        status.synced,
    );
    scrape.gauge(
        "kvatlas_epp_pool_stale",
        "1 while the pool's source cannot be read",
        status.stale.is_some(),
    );

    scrape.gauge(
        "kvatlas_epp_manifests_broken",
        "1 while manifests have mistakes; the last good ones are in use",
        status.last_error.is_some(),
    );
    scrape.counter(
        "kvatlas_epp_manifests_applied",
        "Manifest changes applied",
        status.applied,
    );
    scrape.counter(
        "kvatlas_epp_manifests_refused",
        "Manifest changes rejected as invalid",
        status.refused,
    );
}

fn read_scrapes(scrape: &mut Scrape, counters: &ScrapeStats) {
    scrape.gauge(
        "kvatlas_epp_loads_fresh",
        "Endpoints whose load is known",
        counters.fresh,
    );
    scrape.gauge(
        "kvatlas_epp_loads_stale",
        "Endpoints whose last metrics sample is too old",
        counters.stale,
    );
    scrape.gauge(
        "kvatlas_epp_loads_silent",
        "Endpoints that have never reported their load",
        counters.silent,
    );

    scrape.counter(
        "kvatlas_epp_scrapes",
        "Successful scrapes of engine metrics",
        counters.answered,
    );
    scrape.counter(
        "kvatlas_epp_scrapes_shared",
        "Metrics samples received from other pickers",
        counters.shared,
    );

    let metric = scrape.counters(
        "kvatlas_epp_scrapes_failed",
        "Failed scrapes of engine metrics, by reason",
    );
    for (reason, count) in counters.failed {
        let labels = [("reason", reason)];
        metric.add(&labels, count);
    }
}
