//! The metrics `kvatlas_epp_*` about a picker's scorers, engines and source of endpoints.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use router_decision::Scorers;
use router_discovery::SourceStatus;
use router_monitor::{EngineState, Engines, LoadCounters, Roster};
use tokio::sync::watch;

use super::mean;

pub(super) struct PickerCollector {
    pub(super) engines: Arc<Engines>,
    pub(super) scorers: Arc<Scorers>,
    pub(super) source_status: watch::Receiver<Arc<SourceStatus>>,
}

impl fmt::Debug for PickerCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PickerCollector").finish_non_exhaustive()
    }
}

impl Collector for PickerCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let roster = self.engines.current();
        let source_status = Arc::clone(&self.source_status.borrow());

        let mut writer = Writer(encoder);
        writer.scorers(&self.scorers)?;
        writer.engines_by_state(&roster)?;
        writer.engines_not_up(&roster)?;
        writer.gauge(
            "kvatlas_epp_paths_avoided",
            "KV transfer paths, and models of peer clusters, that have failed and get only probe \
             requests",
            self.engines.avoided_paths() as u64,
        )?;
        writer.gauge(
            "kvatlas_epp_endpoints",
            "Endpoints that the pool lists and that are not drained, whether or not they are up",
            roster.view.endpoints.len() as u64,
        )?;
        writer.mean_loads(&roster)?;
        writer.source_status(&source_status)?;
        writer.scrapes(&self.engines.counters())
    }
}

struct Writer<'a>(DescriptorEncoder<'a>);

impl Writer<'_> {
    fn scorers(&mut self, scorers: &Scorers) -> fmt::Result {
        let (known, asked) = scorers.known_and_asked();
        self.gauge("kvatlas_epp_scorers", "Scorers known", known as u64)?;
        self.gauge(
            "kvatlas_epp_scorers_asked",
            "Scorers that this picker currently queries",
            asked as u64,
        )
    }

    fn engines_by_state(&mut self, roster: &Roster) -> fmt::Result {
        let states: Vec<_> = roster
            .all()
            .filter(|engine| engine.peer().is_none())
            .map(|engine| engine.state())
            .collect();

        let mut family = self.family(
            "kvatlas_epp_engines",
            "Engines, by state",
            MetricType::Gauge,
        )?;
        for state in EngineState::ALL {
            let count = states.iter().filter(|other| **other == state).count();
            let labels = [("state", state.as_str())];
            ConstGauge::new(count as u64).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }

    fn engines_not_up(&mut self, roster: &Roster) -> fmt::Result {
        let mut family = self.family(
            "kvatlas_epp_engines_not_up",
            "1 for each engine that is not up",
            MetricType::Gauge,
        )?;

        // Further engines behind the same address would repeat a series.
        for engine in roster.all().filter(|engine| engine.id.url == 0) {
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
            ConstGauge::new(1_u64).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }

    fn mean_loads(&mut self, roster: &Roster) -> fmt::Result {
        let loads: Vec<_> = roster
            .engines
            .iter()
            .filter_map(|engine| engine.load())
            .map(|sample| sample.load)
            .collect();

        self.gauge_if_known(
            "kvatlas_epp_average_queue_size",
            "Requests that wait at an engine, the mean of the pool",
            mean(&loads, |load| load.waiting.into()),
        )?;
        self.gauge_if_known(
            "kvatlas_epp_average_running_requests",
            "Requests that run at an engine, the mean of the pool",
            mean(&loads, |load| load.running.into()),
        )?;
        self.gauge_if_known(
            "kvatlas_epp_average_kv_cache_utilization",
            "Share of the KV cache in use, the mean of the pool",
            mean(&loads, |load| load.kv_usage),
        )
    }

    fn source_status(&mut self, status: &SourceStatus) -> fmt::Result {
        self.gauge(
            "kvatlas_epp_pool_synced",
            "1 after the pool has been read completely",
            status.synced.into(),
        )?;
        self.gauge(
            "kvatlas_epp_pool_stale",
            "1 while the pool's source cannot be read",
            status.stale.is_some().into(),
        )?;

        self.gauge(
            "kvatlas_epp_manifests_broken",
            "1 while manifests have mistakes; the last good ones are in use",
            status.last_error.is_some().into(),
        )?;
        self.counter(
            "kvatlas_epp_manifests_applied",
            "Manifest changes applied",
            status.applied,
        )?;
        self.counter(
            "kvatlas_epp_manifests_refused",
            "Manifest changes rejected as invalid",
            status.refused,
        )
    }

    fn scrapes(&mut self, counters: &LoadCounters) -> fmt::Result {
        self.gauge(
            "kvatlas_epp_loads_fresh",
            "Endpoints whose load is known",
            counters.fresh as u64,
        )?;
        self.gauge(
            "kvatlas_epp_loads_stale",
            "Endpoints whose last metrics sample is too old",
            counters.stale as u64,
        )?;
        self.gauge(
            "kvatlas_epp_loads_silent",
            "Endpoints that have never reported their load",
            counters.silent as u64,
        )?;

        self.counter(
            "kvatlas_epp_scrapes",
            "Successful scrapes of engine metrics",
            counters.answered,
        )?;
        self.counter(
            "kvatlas_epp_scrapes_shared",
            "Metrics samples received from other pickers",
            counters.shared,
        )?;

        let mut family = self.family(
            "kvatlas_epp_scrapes_failed",
            "Failed scrapes of engine metrics, by reason",
            MetricType::Counter,
        )?;
        for (reason, count) in counters.failed {
            let labels = [("reason", reason)];
            ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }

    fn counter(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        ConstCounter::new(value).encode(self.family(name, help, MetricType::Counter)?)
    }

    fn gauge(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        ConstGauge::new(value).encode(self.family(name, help, MetricType::Gauge)?)
    }

    fn gauge_if_known(&mut self, name: &str, help: &str, value: Option<f64>) -> fmt::Result {
        let Some(value) = value else {
            return Ok(());
        };
        ConstGauge::new(value).encode(self.family(name, help, MetricType::Gauge)?)
    }

    fn family<'s>(
        &'s mut self,
        name: &'s str,
        help: &str,
        kind: MetricType,
    ) -> Result<MetricEncoder<'s>, fmt::Error> {
        self.0.encode_descriptor(name, help, None, kind)
    }
}
