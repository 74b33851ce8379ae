//! The scorer's metrics. Labels are bounded: no names of models, endpoints or
//! callers.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use common_server::failed_calls::{CallKind, FailedCall, FailedCallCounters, note_counted};
use common_server::http::error_code;
use common_server::metrics::{Counter, Counters, Family, Gauge, Histogram, Labels, Registry};
use parking_lot::Mutex;
use proto_api::PromptExtent;
use proto_api::v1::ScoreResponse;
use scorer_analytics::SavingsTally;

use crate::query_totals::{PrevailingFailure, QueryTotals, TypicalFailure};

/// From 50 microseconds, the cost of a short lookup, to 10 seconds.
const LATENCY_SECONDS: [f64; 14] = [
    5e-5, 1e-4, 2.5e-4, 5e-4, 1e-3, 2.5e-3, 5e-3, 0.01, 0.025, 0.05, 0.1, 0.5, 2.5, 10.0,
];

/// Prompt lengths, by factors of four.
const PROMPT_TOKENS: [f64; 8] = [
    64.0,
    256.0,
    1024.0,
    4096.0,
    16_384.0,
    65_536.0,
    262_144.0,
    1_048_576.0,
];

const RATIO: [f64; 11] = [0.0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 1.0];

/// The interface through which a query came; the label `rpc`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Rpc {
    Score,
    ScoreStream,
    GetPodScores,
    SglRouter,
    HttpScore,
    HttpQuery,
    HttpQueryByHash,
}

const QUERY_PATHS: [(&str, Rpc); 7] = [
    ("/kvatlas.v1.Scorer/Score", Rpc::Score),
    ("/kvatlas.v1.Scorer/ScoreStream", Rpc::ScoreStream),
    ("/indexer.v1.IndexerService/GetPodScores", Rpc::GetPodScores),
    (
        "/kv_indexer.v1.KVIndexer/MatchExternalKvPrefix",
        Rpc::SglRouter,
    ),
    ("/v1/score", Rpc::HttpScore),
    ("/query", Rpc::HttpQuery),
    ("/query_by_hash", Rpc::HttpQueryByHash),
];

/// The label `kind` of a removal, and of a route that could not be read.
pub(crate) const REMOVAL: &str = "removal";
pub(crate) const UNKNOWN_ROUTE: &str = "unknown";

const ROUTE_PATHS: [(&str, &str); 3] = [
    ("/kvatlas.v1.Routes/Record", UNKNOWN_ROUTE),
    ("/kvatlas.v1.Routes/RemoveEndpoint", REMOVAL),
    ("/v1/routes", UNKNOWN_ROUTE),
];

impl Rpc {
    /// Whether a query's timeout is gRPC's own, and not from `x-kvatlas-timeout-ms`.
    pub(crate) fn has_grpc_deadline(self) -> bool {
        matches!(self, Self::Score | Self::GetPodScores | Self::SglRouter)
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Score => "score",
            Self::ScoreStream => "score_stream",
            Self::GetPodScores => "get_pod_scores",
            Self::SglRouter => "sgl_router",
            Self::HttpScore => "http_score",
            Self::HttpQuery => "http_query",
            Self::HttpQueryByHash => "http_query_by_hash",
        }
    }
}

/// Counts and times queries. Clones share the metrics.
#[derive(Debug, Clone)]
pub struct ScorerMetrics {
    requests: Counters<2>,
    seconds: Family<Labels<1>, Histogram, fn() -> Histogram>,
    pub(crate) queue_wait: Histogram,
    prompt_tokens: Histogram,
    matched_ratio: Histogram,
    partial_prompts: Counters<1>,
    in_flight: Gauge,
    panics: Counter,
    rejected_handshakes: Counter,
    pub(crate) engine_prompts: Counters<1>,
    totals: Arc<Mutex<QueryTotals>>,
    failure: Arc<Mutex<PrevailingFailure>>,
    pub(crate) routes: RouteMetrics,
    pub(crate) reports: Counters<1>,
    pub(crate) links: LinkMetrics,
    /// The sums of the requests that pickers have reported.
    pub(crate) causes: Arc<SavingsTally>,
    pub(crate) registry: Arc<Registry>,
}

impl Default for ScorerMetrics {
    fn default() -> Self {
        let mut registry = Registry::default();

        Self {
            requests: registry.declare(
                "kvatlas_scorer_requests",
                "Queries answered, by API and result",
            ),
            seconds: registry.declare_as(
                "kvatlas_scorer_request_seconds",
                "Time from a query's arrival to its response, including its wait",
                Family::new_with_constructor(|| Histogram::new(LATENCY_SECONDS)),
            ),
            queue_wait: registry.declare_as(
                "kvatlas_scorer_queue_wait_seconds",
                "Time that queries waited for a thread. A large prompt waits twice",
                Histogram::new(LATENCY_SECONDS),
            ),
            prompt_tokens: registry.declare_as(
                "kvatlas_scorer_prompt_tokens",
                "Tokens of the prompts asked about",
                Histogram::new(PROMPT_TOKENS),
            ),
            matched_ratio: registry.declare_as(
                "kvatlas_scorer_matched_ratio",
                "Share of each prompt that its best endpoint or peer cluster need not compute",
                Histogram::new(RATIO),
            ),
            partial_prompts: registry.declare(
                "kvatlas_scorer_partial_prompts",
                "Answered queries whose prompt KV events cannot follow to its end, by cause",
            ),
            in_flight: registry.declare("kvatlas_scorer_in_flight", "Queries being answered"),
            panics: registry.declare(
                "kvatlas_scorer_panics",
                "Queries that ended in a panic, which is a bug in KVAtlas",
            ),
            rejected_handshakes: registry.declare(
                "kvatlas_scorer_rejected_handshakes",
                "Rejected TLS handshakes that count as failed queries. Those at a gateway do not",
            ),
            engine_prompts: registry.declare(
                "kvatlas_scorer_engine_prompts",
                "Prompts whose token ids a query needed from an engine, by result",
            ),
            totals: Arc::default(),
            failure: Arc::default(),
            routes: RouteMetrics::declare(&mut registry),
            reports: registry.declare(
                "kvatlas_scorer_reports",
                "Schedulers' reports of where requests went, by result",
            ),
            links: LinkMetrics::declare(&mut registry),
            causes: Arc::default(),
            registry: Arc::new(registry),
        }
    }
}

impl ScorerMetrics {
    /// Also counts the queries and routes that fail outside the scorer, in any layer of a port.
    pub fn count_failures_of(&self, calls: &FailedCallCounters) {
        for (path, rpc) in QUERY_PATHS {
            let metrics = self.clone();
            calls.register(path, CallKind::Score, move |call| metrics.failed(rpc, call));
        }

        for (path, kind) in ROUTE_PATHS {
            let metrics = self.routes.clone();
            calls.register(path, CallKind::Route, move |call| {
                metrics.answered(kind, error_code(call.status));
            });
        }
    }

    pub(crate) fn began(&self) -> GaugeGuard {
        GaugeGuard::new(&self.in_flight)
    }

    pub(crate) fn panicked(&self) {
        self.panics.inc();
    }

    /// `total` counts from the start of the process.
    pub fn set_rejected_handshakes(&self, total: u64) {
        let counter = &self.rejected_handshakes;
        counter.inc_by(total.saturating_sub(counter.get()));
    }

    /// The sums of all queries since the start.
    pub fn totals(&self) -> QueryTotals {
        self.totals.lock().clone()
    }

    /// A recent and typical one of the calls that [`QueryTotals::faults`] counts.
    pub fn typical_failure(&self) -> Option<TypicalFailure> {
        self.failure.lock().last.clone()
    }

    /// `best` is the part of the prompt's tokens that the best endpoint or peer can reuse.
    pub(crate) fn answered(&self, rpc: Rpc, answer: &ScoreResponse, best: u32, elapsed: Duration) {
        self.count(rpc, "ok", elapsed);

        let tokens = answer.prompt_tokens;
        let mut totals = self.totals.lock();
        totals.count_answer(tokens, best, elapsed);
        if answer.no_tokens.is_some() {
            totals.without_tokens += 1;
            self.partial_prompts
                .get_or_create(&[("cause", "no_tokens")])
                .inc();
        } else if answer.prompt_extent() == PromptExtent::UntilMedia {
            totals.until_media += 1;
            self.partial_prompts
                .get_or_create(&[("cause", "until_media")])
                .inc();
        }
        drop(totals);

        if tokens > 0 {
            self.prompt_tokens.observe(f64::from(tokens));
            self.matched_ratio
                .observe(f64::from(best) / f64::from(tokens));
        }
    }

    pub(crate) fn failed(&self, rpc: Rpc, call: FailedCall<'_>) {
        self.count(rpc, error_code(call.status), call.elapsed);

        let is_fault = self.totals.lock().count_failure(call.status, call.origin);
        if is_fault {
            self.failure.lock().note(call);
        }
    }

    fn count(&self, rpc: Rpc, result: &'static str, elapsed: Duration) {
        note_counted(CallKind::Score);

        let rpc = ("rpc", rpc.as_str());
        let answered = [rpc, ("result", result)];
        self.requests.get_or_create(&answered).inc();
        self.seconds
            .get_or_create(&[rpc])
            .observe(elapsed.as_secs_f64());
    }
}

/// Counts recorded routes and their results. Clones share the metrics.
#[derive(Debug, Clone)]
pub(crate) struct RouteMetrics {
    calls: Counters<2>,
    queued: Gauge,
    appends: Counters<1>,
    expiries: Counters<1>,
}

impl RouteMetrics {
    fn declare(registry: &mut Registry) -> Self {
        Self {
            calls: registry.declare(
                "kvatlas_scorer_routes",
                "Routes recorded and endpoints removed, by kind and by result",
            ),
            queued: registry.declare(
                "kvatlas_scorer_routes_queued",
                "Routes and removals that wait to be appended, or are under way",
            ),
            appends: registry.declare(
                "kvatlas_scorer_route_appends",
                "Attempts to append batches of routes, by result",
            ),
            expiries: registry.declare(
                "kvatlas_scorer_route_expiries",
                "Times that the store was told to drop expired routes, by result",
            ),
        }
    }

    pub(crate) fn answered(&self, kind: &'static str, result: &'static str) {
        note_counted(CallKind::Route);

        let labels = [("kind", kind), ("result", result)];
        self.calls.get_or_create(&labels).inc();
    }

    /// Counts a command as queued until the guard is dropped.
    pub(crate) fn queued(&self) -> GaugeGuard {
        GaugeGuard::new(&self.queued)
    }

    pub(crate) fn appended(&self, result: &'static str) {
        self.appends.get_or_create(&[("result", result)]).inc();
    }

    pub(crate) fn expired(&self, result: &'static str) {
        self.expiries.get_or_create(&[("result", result)]).inc();
    }
}

/// Counts the work on the stores' questions. Clones share the metrics.
#[derive(Debug, Clone)]
pub(crate) struct LinkMetrics {
    answers: Counters<2>,
    seconds: Counter<f64, AtomicU64>,
}

impl LinkMetrics {
    fn declare(registry: &mut Registry) -> Self {
        Self {
            answers: registry.declare(
                "kvatlas_scorer_answers",
                "Prefixes that were found in prompts and sent to the store, by kind and result",
            ),
            seconds: registry.declare(
                "kvatlas_scorer_linking_seconds",
                "Time spent searching prompts for blocks whose events were missed",
            ),
        }
    }

    pub(crate) fn answered(&self, kind: &'static str, result: &'static str) {
        let labels = [("kind", kind), ("result", result)];
        self.answers.get_or_create(&labels).inc();
    }

    pub(crate) fn searched(&self, time: Duration) {
        self.seconds.inc_by(time.as_secs_f64());
    }
}

/// Counts one in a gauge until it is dropped.
#[derive(Debug)]
pub(crate) struct GaugeGuard(Gauge);

impl GaugeGuard {
    pub(crate) fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}
