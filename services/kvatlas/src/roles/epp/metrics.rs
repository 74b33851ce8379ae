//! The state of a picker's pool and scorers, read at each scrape.

use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use router_cost::Load;
use router_decision::Scorers;
use router_discovery::SourceStatus;
use router_monitor::{EngineState, Engines, Roster};
use tokio::sync::watch;

pub(super) struct EppCollector {
    pub(super) status: watch::Receiver<Arc<SourceStatus>>,
    pub(super) engines: Arc<Engines>,
    pub(super) scorers: Arc<Scorers>,
}

impl std::fmt::Debug for EppCollector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EppCollector").finish_non_exhaustive()
    }
}

/// Writes metrics under one prefix.
struct MetricsEncoder<'a, 'e> {
    encoder: &'a mut DescriptorEncoder<'e>,
    prefix: &'static str,
}

impl MetricsEncoder<'_, '_> {
    fn count(&mut self, name: &str, help: &str, value: u64) -> std::fmt::Result {
        self.one(name, help, &ConstCounter::new(value))
    }

    fn gauge(&mut self, name: &str, help: &str, value: u64) -> std::fmt::Result {
        self.one(name, help, &ConstGauge::new(value))
    }

    fn one(&mut self, name: &str, help: &str, metric: &impl EncodeMetric) -> std::fmt::Result {
        let name = format!("{}_{name}", self.prefix);
        let encoder = self
            .encoder
            .encode_descriptor(&name, help, None, metric.metric_type())?;
        metric.encode(encoder)
    }

    fn counts<'v>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        values: impl IntoIterator<Item = (&'v str, u64)>,
    ) -> std::fmt::Result {
        let name = format!("{}_{name}", self.prefix);
        let kind = MetricType::Counter;
        let mut family = self.encoder.encode_descriptor(&name, help, None, kind)?;
        for (value, count) in values {
            let labels = [(label, value)];
            ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

/// The number of engines in each state, and a series for each engine that has a cause not to be up.
fn engine_states(roster: &Roster, writer: &mut MetricsEncoder<'_, '_>) -> std::fmt::Result {
    let (name, kind) = (format!("{}_engines", writer.prefix), MetricType::Gauge);
    let encoder = &mut *writer.encoder;
    let mut family = encoder.encode_descriptor(&name, "Engines, by state", None, kind)?;
    let own = roster.all().filter(|engine| engine.peer().is_none());
    let states: Vec<_> = own.map(|engine| engine.state()).collect();
    for state in EngineState::ALL {
        let count = states.iter().filter(|known| **known == state).count() as u64;
        ConstGauge::new(count).encode(family.encode_family(&[("state", state.as_str())])?)?;
    }
    let (name, help) = (format!("{name}_not_up"), "1 for each engine that is not up");
    let mut family = encoder.encode_descriptor(&name, help, None, kind)?;
    for engine in roster.all() {
        if let Some(why) = engine.cause().map(|cause| cause.explain()) {
            let address = engine.to_string();
            let labels = [
                ("address", &*address),
                ("state", why.state.as_str()),
                ("cause", why.label),
            ];
            // Engines behind one address would repeat a series.
            if engine.id.url == 0 {
                ConstGauge::new(1_u64).encode(family.encode_family(&labels)?)?;
            }
        }
    }
    Ok(())
}

impl Collector for EppCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let mut writer = MetricsEncoder {
            encoder: &mut encoder,
            prefix: "kvatlas_epp",
        };
        let (known, asked) = self.scorers.known_and_asked();
        writer.gauge("scorers", "Scorers known", known as u64)?;
        let help = "Of those, the ones that get requests";
        writer.gauge("scorers_asked", help, asked as u64)?;
        self.pool(&mut writer)
    }
}

impl EppCollector {
    fn pool(&self, writer: &mut MetricsEncoder<'_, '_>) -> std::fmt::Result {
        let roster = self.engines.current();
        let view = &roster.view;
        engine_states(&roster, writer)?;
        let endpoints = view.endpoints.len() as u64;
        writer.gauge("endpoints", "Ready endpoints of the pool", endpoints)?;
        let loads = roster.engines.iter().filter_map(|engine| engine.load());
        let loads: Vec<_> = loads.map(|sample| sample.load).collect();
        let mut average = |name, help, of: fn(&Load) -> f64| {
            // No load is known: 0 would let an autoscaler stop engines.
            if loads.is_empty() {
                return Ok(());
            }
            let sum: f64 = loads.iter().map(of).sum();
            writer.one(name, help, &ConstGauge::new(sum / loads.len() as f64))
        };
        let help = "Requests that wait at an engine, the mean of the pool";
        average("average_queue_size", help, |load| f64::from(load.waiting))?;
        let help = "Requests that run at an engine, the mean of the pool";
        average("average_running_requests", help, |load| {
            f64::from(load.running)
        })?;
        let help = "Share of the KV cache in use, the mean of the pool";
        average("average_kv_cache_utilization", help, |load| load.kv_usage)?;
        let status = Arc::clone(&self.status.borrow());
        let synced = u64::from(status.synced);
        writer.gauge("pool_synced", "1 once everything was read", synced)?;
        let stale = u64::from(status.stale.is_some());
        let help = "1 while the pool's source cannot be read";
        writer.gauge("pool_stale", help, stale)?;
        let broken = u64::from(status.last_error.is_some());
        let help = "1 while manifests have mistakes; the last good ones are in use";
        writer.gauge("manifests_broken", help, broken)?;
        let help = "Changes of the pool taken";
        writer.count("manifests_applied", help, status.applied)?;
        let help = "Changes not taken for mistakes";
        writer.count("manifests_refused", help, status.refused)?;
        let loads = self.engines.counters();
        let help = "Endpoints whose load is known";
        writer.gauge("loads_fresh", help, loads.fresh as u64)?;
        let help = "Endpoints whose last load is too old";
        writer.gauge("loads_stale", help, loads.stale as u64)?;
        let help = "Endpoints that have never told their load";
        writer.gauge("loads_silent", help, loads.silent as u64)?;
        let help = "Looks at engines' metrics that gave a load";
        writer.count("scrapes", help, loads.answered)?;
        let help = "Loads that another picker has read";
        writer.count("scrapes_shared", help, loads.shared)?;
        let help = "Looks at engines' metrics that gave none, by why";
        writer.counts("scrapes_failed", help, "reason", loads.failed)
    }
}
