//! The picker's metrics, read at each scrape.

use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use router_decision::{
    BUCKETS_US, Count, DecisionStats, FALLBACK_REASONS, Histogram, Mode, ModelStats, PICK_REASONS,
    QueueOutcome, RefusedKind, Scorers,
};
use router_discovery::{EngineState, Engines, Roster, SourceStatus};
use router_ext_proc::StreamStats;
use router_picker::Load;
use tokio::sync::watch;

pub(super) struct EppCollector {
    pub(super) status: watch::Receiver<Arc<SourceStatus>>,
    pub(super) engines: Arc<Engines>,
    pub(super) scorers: Arc<Scorers>,
    pub(super) decisions: Arc<DecisionStats>,
    /// Set if the front end is ext_proc.
    pub(super) streams: Option<Arc<StreamStats>>,
}

impl std::fmt::Debug for EppCollector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EppCollector").finish_non_exhaustive()
    }
}

/// Writes metrics under one prefix.
pub(crate) struct MetricsEncoder<'a, 'e> {
    pub(crate) encoder: &'a mut DescriptorEncoder<'e>,
    pub(crate) prefix: &'static str,
}

impl MetricsEncoder<'_, '_> {
    pub(crate) fn count(&mut self, name: &str, help: &str, value: u64) -> std::fmt::Result {
        self.one(name, help, &ConstCounter::new(value))
    }

    pub(crate) fn gauge(&mut self, name: &str, help: &str, value: u64) -> std::fmt::Result {
        self.one(name, help, &ConstGauge::new(value))
    }

    fn one(&mut self, name: &str, help: &str, metric: &impl EncodeMetric) -> std::fmt::Result {
        let name = format!("{}_{name}", self.prefix);
        let encoder = self
            .encoder
            .encode_descriptor(&name, help, None, metric.metric_type())?;
        metric.encode(encoder)
    }

    pub(crate) fn counts<'v>(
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

    fn seconds(&mut self, name: &str, help: &str, histogram: &Histogram) -> std::fmt::Result {
        self.one(name, help, &Seconds(histogram))
    }
}

/// The number of engines in each state, and a series for each engine that has a cause not to be up.
fn engine_states(roster: &Roster, writer: &mut MetricsEncoder<'_, '_>) -> std::fmt::Result {
    let (name, kind) = (format!("{}_engines", writer.prefix), MetricType::Gauge);
    let encoder = &mut *writer.encoder;
    let mut family = encoder.encode_descriptor(&name, "Engines, by state", None, kind)?;
    let states: Vec<_> = roster.all().map(|engine| engine.state()).collect();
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

/// A histogram of durations, in seconds.
struct Seconds<'a>(&'a Histogram);

impl EncodeMetric for Seconds<'_> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        let counts = self.0.counts();
        let bounds = BUCKETS_US.iter().map(|micros| *micros as f64 / 1e6);
        let buckets: Vec<_> = bounds.chain([f64::INFINITY]).zip(counts).collect();
        let sum = self.0.sum_us() as f64 / 1e6;
        encoder.encode_histogram::<NoLabelSet>(sum, counts.iter().sum(), &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

fn named<'a, const N: usize>(
    names: [&'a str; N],
    counts: &'a [Count; N],
) -> impl Iterator<Item = (&'a str, u64)> {
    names
        .into_iter()
        .zip(counts)
        .map(|(name, count)| (name, count.get()))
}

impl Collector for EppCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let mut writer = MetricsEncoder {
            encoder: &mut encoder,
            prefix: "kvatlas_epp",
        };
        self.decisions(&mut writer)?;
        self.queue(&mut writer)?;
        self.predictions(&mut writer)?;
        self.models(&mut writer)?;
        self.scorers(&mut writer)?;
        if let Some(streams) = &self.streams {
            write_streams(&mut writer, streams)?;
        }
        self.pool(&mut writer)
    }
}

impl EppCollector {
    fn decisions(&self, writer: &mut MetricsEncoder<'_, '_>) -> std::fmt::Result {
        let stats = &self.decisions;
        let modes = named(Mode::ALL.map(Mode::as_str), &stats.modes);
        let help = "Requests routed, by how it was decided";
        writer.counts("decisions", help, "mode", modes)?;
        let fallbacks = named(FALLBACK_REASONS, &stats.fallbacks);
        let help = "Requests whose tokens could not be scored whole, by why";
        writer.counts("fallbacks", help, "reason", fallbacks)?;
        let reasons = named(PICK_REASONS, &stats.reasons);
        let help = "Requests routed, by why the endpoint came first";
        writer.counts("picks", help, "reason", reasons)?;
        let in_flight = stats.begun.get().saturating_sub(stats.ended.get());
        let help = "Requests routed and not over";
        writer.gauge("requests_in_flight", help, in_flight)?;
        let help = "Estimated: requests whose matching ratio was above the threshold";
        writer.count("prefix_routed", help, stats.prefix_routed.get())?;
        let help = "Answers in which an engine's block size differs from the policy's";
        writer.count("block_size_differs", help, stats.block_size_differs.get())?;
        let help = "Decisions that could not be recorded: the endpoint's keys are not known";
        writer.count("routes_unknown", help, stats.not_recorded.get())?;
        let help = "From the whole request to the decision";
        writer.seconds("decision_seconds", help, &stats.decision)?;
        let help = "Of that, the wait for scorers that answered";
        writer.seconds("scorer_seconds", help, &stats.scoring)
    }

    fn queue(&self, writer: &mut MetricsEncoder<'_, '_>) -> std::fmt::Result {
        let stats = &self.decisions.queue;
        let (requests, bytes) = stats.waiting();
        let help = "Requests that wait because all endpoints are saturated";
        writer.gauge("queue_requests", help, requests)?;
        writer.gauge("queue_bytes", "Bytes of their bodies", bytes)?;
        let outcomes = named(QueueOutcome::ALL.map(QueueOutcome::as_str), &stats.outcomes);
        let help = "Requests that have waited, by how that ended";
        writer.counts("queued", help, "outcome", outcomes)?;
        writer.seconds("queue_seconds", "How long requests waited", &stats.waits)?;
        let help = "Requests whose prompt another endpoint computes than the one that answers";
        writer.count("prefills", help, self.decisions.prefills.get())
    }

    fn predictions(&self, writer: &mut MetricsEncoder<'_, '_>) -> std::fmt::Result {
        let stats = &self.decisions;
        let mut count = |name, count: &Count, help| writer.count(name, help, count.get());
        let help = "Tracking: finished requests whose engine said how much it reused";
        count("predictions", &stats.compared, help)?;
        let help = "Of those, the ones predicted to the token";
        count("predictions_exact", &stats.compared_exact, help)?;
        let help = "Cached tokens that were predicted for them";
        count("predicted_cached_tokens", &stats.predicted_tokens, help)?;
        let help = "Cached tokens that their engines reported";
        count("cached_tokens", &stats.cached_tokens, help)?;
        let help = "Sum of the differences, each without its sign";
        count("prediction_error_tokens", &stats.error_tokens, help)
    }

    fn models(&self, writer: &mut MetricsEncoder<'_, '_>) -> std::fmt::Result {
        type Tokens = fn(&ModelStats) -> &Count;
        let models = self.decisions.by_model.all();
        let mut tokens = |name, help, of: Tokens| {
            let counts = models
                .iter()
                .map(|(model, stats)| (model.as_str(), of(stats).get()));
            writer.counts(name, help, "model", counts)
        };
        let help = "Tokens of prompts, as engines report them";
        tokens("prompt_tokens", help, |stats| &stats.prompt_tokens)?;
        let help = "Of those, the ones that were not computed again";
        tokens("prompt_cached_tokens", help, |stats| &stats.cached_tokens)?;
        let help = "Tokens of answers, as engines report them";
        tokens("completion_tokens", help, |stats| &stats.completion_tokens)?;
        let name = format!("{}_time_to_first_token_seconds", writer.prefix);
        let help = "Streamed answers: from the request to the first part";
        let kind = MetricType::Histogram;
        let mut family = writer.encoder.encode_descriptor(&name, help, None, kind)?;
        for (model, stats) in &models {
            let labels = [("model", model.as_str())];
            Seconds(&stats.first_token).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }

    fn scorers(&self, writer: &mut MetricsEncoder<'_, '_>) -> std::fmt::Result {
        let stats = self.scorers.stats();
        let (known, asked) = self.scorers.known_and_asked();
        writer.gauge("scorers", "Scorers known", known as u64)?;
        let help = "Of those, the ones that get requests";
        writer.gauge("scorers_asked", help, asked as u64)?;
        let mut count = |name, count: &Count, help| writer.count(name, help, count.get());
        let help = "Requests to scorers, second ones too";
        count("scorer_requests", &stats.requests, help)?;
        let help = "Second requests because the first was slow";
        count("scorer_hedges", &stats.hedges, help)?;
        let help = "Of those, answered first";
        count("scorer_hedges_won", &stats.hedges_won, help)?;
        let help = "Requests to another scorer because one failed or kept silent";
        count("scorer_failovers", &stats.failovers, help)?;
        let help = "Times that a scorer was left out";
        count("scorers_left_out", &stats.left_out, help)?;
        let help = "Routes recorded through a scorer";
        count("routes_recorded", &stats.recorded, help)?;
        let help = "Routes that no scorer took in time";
        count("routes_lost", &stats.records_lost, help)
    }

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
        let help = "Looks at engines' metrics that gave none, by why";
        writer.counts("scrapes_failed", help, "reason", loads.failed)
    }
}

fn write_streams(writer: &mut MetricsEncoder<'_, '_>, stats: &StreamStats) -> std::fmt::Result {
    let open = stats.streams_open.get();
    writer.gauge("streams_open", "Streams of gateways", open)?;
    let help = "Bytes held for streams: headers, hints, bodies";
    writer.gauge("buffered_bytes", help, stats.bytes_buffered.get())?;
    let refused = RefusedKind::ALL.map(|kind| (kind.label(), stats.refused(kind).get()));
    writer.counts("refused", "Requests refused, by why", "reason", refused)?;
    let mut count = |name, count: &Count, help| writer.count(name, help, count.get());
    count("streams", &stats.streams, "Streams taken")?;
    let help = "Streams answered with 503 at once";
    count("streams_over_limit", &stats.streams_over_limit, help)?;
    count("routed", &stats.routed, "Requests that got an endpoint")?;
    let help = "Decisions that did not come in time";
    count("decisions_late", &stats.decisions_late, help)?;
    count(
        "decisions_panicked",
        &stats.panics,
        "Decisions that panicked",
    )?;
    let help = "Decisions that nobody waited for";
    count("decisions_abandoned", &stats.abandoned, help)?;
    let help = "Responses that passed to their last byte";
    count("completed", &stats.completed, help)?;
    let help = "Routed requests that were left before the end";
    count("cancelled", &stats.cancelled, help)?;
    let help = "Routed requests whose response was not shown";
    count("unseen", &stats.unseen, help)?;
    count("usages", &stats.usages, "Responses with usage")?;
    let help = "Entries of subset hints that could not be read";
    count(
        "subset_entries_ignored",
        &stats.subset_entries_ignored,
        help,
    )?;
    let help = "Streams ended with an error: gateways that are not set up as they must be";
    count("protocol_violations", &stats.violations, help)
}
