//! The JSON routes behind the page and the commands. A process without a scorer passes them on to one.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::middleware::from_fn_with_state;
use axum::response::Json;
use axum::routing::get;
use axum::{Extension, Router};
use common_server::access::Caller;
use common_server::finding::{Finding, summarize};
use futures::future::BoxFuture;
use pool_monitor::PoolListing;
use proto_api::Failure;
use router_admin::{IndexLister, IndexedEngine, PoolLister};
use scorer_analytics::history::{DashboardDataPoint, History, Resolution, SAMPLE_S, SeriesScope};
use serde::{Deserialize, Serialize};

use super::answers::{
    AnswerScope, FindingsAnswer, IndexSummary, ListedProcess, PeerSummary, PoolsAnswer,
};
use crate::cluster::{AskingProcess, InFlightFigures, SaturatedModel};
use crate::comparison::ComparisonFigures;
use crate::coverage::EngineCoverage;
use crate::findings::examine;
use crate::fleet::{ComponentStatus, FleetStatusBuilder};
use crate::history::RECENT_S;
use crate::index_history::IndexSeries;
use crate::learning::FleetLearningProgress;
use crate::overview::Overview;
use crate::relay::{
    RelayFailure, SCORER_ROUTES, ask_scorer, ask_scorer_for_json, ask_scorer_for_pools,
    ask_scorer_while_not_ready,
};

type HttpError = (StatusCode, String);

pub(super) fn routes(overview: Arc<Overview>) -> Router {
    let mut router = Router::new()
        .route("/v1/overview", get(get_overview))
        .route("/v1/findings", get(get_findings))
        .route("/v1/pools", get(get_pools));

    if overview.parts.pool.is_none() {
        router = router.route("/v1/pool", get(get_pools));
    }
    if overview.parts.scorer.is_none() {
        let refuse = async |Extension(no_scorer): Extension<RelayFailure>| no_scorer.refusal();
        for path in SCORER_ROUTES {
            router = router.route(path, get(refuse));
        }
        router = router.route_layer(from_fn_with_state(Arc::clone(&overview), ask_scorer));
    } else if overview.parts.is_one_of_several_scorers {
        let relay = from_fn_with_state(Arc::clone(&overview), ask_scorer_while_not_ready);
        router = router.route_layer(relay);
    }
    router.with_state(overview)
}

#[derive(Deserialize)]
struct FindingsParameters {
    /// `false` leaves out the findings that are made of ingestors' reports.
    publishers: Option<bool>,
    silent_after: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OverviewParameters {
    model: Option<String>,
    engine: Option<String>,
    range: Option<ChartTimeRange>,
}

impl OverviewParameters {
    fn subject(&self) -> Result<SeriesScope<'_>, HttpError> {
        match (&self.model, &self.engine) {
            (None, None) => Ok(SeriesScope::Fleet),
            (Some(model), None) => Ok(SeriesScope::Model(model)),
            (None, Some(address)) => Ok(SeriesScope::Engine(address)),
            (Some(_), Some(_)) => {
                let message = "the query has both model and engine; give at most one of them";
                Err((StatusCode::BAD_REQUEST, message.to_owned()))
            }
        }
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum ChartTimeRange {
    #[serde(rename = "10m")]
    TenMinutes,
    #[serde(rename = "1h")]
    Hour,
}

impl ChartTimeRange {
    fn resolution(self, subject: SeriesScope<'_>) -> Resolution {
        match self {
            Self::TenMinutes => subject.resolutions()[0],
            Self::Hour => Resolution::COARSE,
        }
    }
}

#[derive(Serialize)]
struct OverviewAnswer {
    findings: Vec<Finding>,
    /// As `kvatlas doctor` prints them.
    merged_findings: Vec<Finding>,
    engines: Vec<ComponentStatus>,
    /// A picker is known, and the engines are those of pools. Otherwise they are the index's and the ingestors'.
    has_pool: bool,
    /// How many engines' KV events should reach the index, and do not.
    missing_engines: usize,
    peers: Vec<ComponentStatus>,
    /// The nodes of each Raft store.
    stores: Vec<Vec<ComponentStatus>>,
    index: Option<IndexFigures>,
    learning: Option<FleetLearningProgress>,
    hint: Option<String>,
    awaits_candidates: bool,
    processes: Vec<ListedProcess>,
    under_way: Option<InFlightFigures>,
    saturated: Vec<SaturatedModel>,
    /// The process that was asked has passed the request on to a scorer.
    is_relayed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    demo: Option<ComparisonFigures>,
    #[serde(flatten)]
    scope: AnswerScope,
    #[serde(flatten)]
    traffic: TrafficFigures,
}

#[derive(Serialize)]
struct IndexFigures {
    cluster: String,
    state: String,
    blocks: u64,
    history: IndexSeries,
    peers: Vec<PeerSummary>,
}

#[derive(Serialize)]
struct TrafficFigures {
    /// `decisions`, or `engines` while their counters stand in.
    source: &'static str,
    range: ChartTimeRange,
    now: DashboardDataPoint,
    total: DashboardDataPoint,
    /// Oldest first. The last one ended `age_seconds` ago.
    steps: Vec<DashboardDataPoint>,
    age_seconds: f64,
    models: Vec<ModelTrafficFigures>,
}

#[derive(Serialize)]
struct ModelTrafficFigures {
    name: String,
    now: DashboardDataPoint,
    total: DashboardDataPoint,
}

async fn get_findings(
    State(overview): State<Arc<Overview>>,
    Query(parameters): Query<FindingsParameters>,
    asking: Option<Extension<AskingProcess>>,
    no_scorer: Option<Extension<RelayFailure>>,
) -> Result<Json<FindingsAnswer>, HttpError> {
    let asking = asking.as_deref();
    let processes = overview.processes(asking).await;
    let mut evidence = overview
        .evidence(&processes, asking)
        .map_err(internal_error)?;
    let index = evidence.index.as_ref().map(IndexSummary::of);
    let learning = evidence.learning();
    let hint = evidence.hint();

    if let Some(seconds) = parameters.silent_after {
        evidence.silent_after_s = seconds;
    }
    if parameters.publishers == Some(false) {
        evidence.index = None;
        evidence.ingestors.clear();
        evidence.coverage = EngineCoverage::default();
    }

    Ok(Json(FindingsAnswer {
        findings: examine(&evidence),
        processes: ListedProcess::all(&processes),
        index,
        learning,
        hint,
        scope: AnswerScope::of(no_scorer.as_deref()),
    }))
}

async fn get_pools(
    State(overview): State<Arc<Overview>>,
    asking: Option<Extension<AskingProcess>>,
    no_scorer: Option<Extension<RelayFailure>>,
) -> Result<Json<PoolsAnswer>, HttpError> {
    let no_scorer = no_scorer.as_deref();
    Ok(Json(PoolsAnswer {
        pools: known_pools(&overview, asking.as_deref(), no_scorer).await?,
        scope: AnswerScope::of(no_scorer),
    }))
}

/// The pools that this process knows without asking another.
async fn known_pools(
    overview: &Overview,
    asking: Option<&AskingProcess>,
    no_scorer: Option<&RelayFailure>,
) -> Result<PoolListing, HttpError> {
    let processes = overview.processes(asking).await;

    match (overview.pools(&processes, asking), no_scorer) {
        (Some(pools), _) => Ok(pools),
        (None, Some(no_scorer)) => Err(no_scorer.refusal()),
        (None, None) => {
            let message = "no picker or gateway reports to this scorer";
            Err((StatusCode::NOT_FOUND, message.to_owned()))
        }
    }
}

/// Gives the list of `GET /v1/pools`, and asks a scorer in the same cases as that route.
impl PoolLister for Overview {
    fn list_pools<'a>(
        &'a self,
        caller: &'a Caller,
    ) -> BoxFuture<'a, Result<PoolListing, HttpError>> {
        Box::pin(async move {
            let needs_relay = self.parts.scorer.is_none()
                || (self.parts.is_one_of_several_scorers && !self.is_ready());
            if !needs_relay {
                return known_pools(self, None, None).await;
            }

            match ask_scorer_for_pools(self, caller).await {
                Ok(answer) => answer,
                Err(failure) => known_pools(self, None, Some(&failure)).await,
            }
        })
    }
}

/// A page of `GET /v1/endpoints`.
#[derive(Deserialize)]
struct IndexPage {
    endpoints: Vec<IndexedEngine>,
    #[serde(default)]
    next_page_token: String,
}

impl IndexLister for Overview {
    fn list_index<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Option<Vec<IndexedEngine>>> {
        Box::pin(async move {
            let mut engines = Vec::new();
            let mut page_token = String::new();
            loop {
                let page = index_page(self, caller, page_token).await?;
                engines.extend(page.endpoints);
                if page.next_page_token.is_empty() {
                    return Some(engines);
                }
                page_token = page.next_page_token;
            }
        })
    }
}

async fn index_page(overview: &Overview, caller: &Caller, page_token: String) -> Option<IndexPage> {
    if let Some(scorer) = &overview.parts.scorer {
        let page = scorer.scoring().endpoints_after(page_token).ok()?;
        return serde_json::from_value(serde_json::to_value(page).ok()?).ok();
    }

    let escaped = Vec::from_iter(page_token.bytes().map(|byte| format!("%{byte:02X}")));
    let uri = format!("/v1/endpoints?page_token={}", escaped.concat());
    ask_scorer_for_json(overview, caller, &uri.parse().ok()?).await
}

async fn get_overview(
    State(overview): State<Arc<Overview>>,
    Query(parameters): Query<OverviewParameters>,
    asking: Option<Extension<AskingProcess>>,
    no_scorer: Option<Extension<RelayFailure>>,
) -> Result<Json<OverviewAnswer>, HttpError> {
    let subject = parameters.subject()?;
    overview.parts.store_nodes.looked_at.notify_one();

    let asking = asking.as_deref();
    let processes = overview.processes(asking).await;
    let evidence = overview
        .evidence(&processes, asking)
        .map_err(internal_error)?;
    let fleet = FleetStatusBuilder::of(&evidence);

    // The first seconds after a start say nothing about the engines.
    let uptime = overview.parts.counter.started_at.elapsed();
    if uptime.as_secs() >= SAMPLE_S && asking.is_none() {
        fleet.note(uptime.as_secs(), &overview.parts.counter.history);
    }
    let traffic = traffic_figures(
        &overview.parts.counter.history.lock(),
        uptime,
        subject,
        parameters.range,
    );

    let resolution = traffic.range.resolution(SeriesScope::Fleet);
    let index = evidence.index.as_ref().map(|(_, stats)| IndexFigures {
        cluster: stats.cluster.clone(),
        state: stats.state().as_str_name()["REPLICA_STATE_".len()..].to_lowercase(),
        blocks: stats.blocks,
        history: overview.index_history.lock().series(uptime, resolution),
        peers: stats.peers.iter().map(PeerSummary::of).collect(),
    });
    let stores = overview.parts.store_nodes.list();
    let findings = examine(&evidence);

    Ok(Json(OverviewAnswer {
        merged_findings: summarize(&findings),
        findings,
        under_way: fleet.requests(subject),
        engines: fleet.engines,
        has_pool: evidence.pool.is_some(),
        missing_engines: evidence.coverage.missing().count(),
        peers: fleet.peers,
        stores,
        index,
        learning: evidence.learning(),
        hint: evidence.hint(),
        awaits_candidates: evidence.awaits_candidates,
        processes: ListedProcess::all(&processes),
        saturated: evidence.backlog.saturated.iter().cloned().collect(),
        is_relayed: asking.is_some(),
        demo: overview
            .parts
            .comparison
            .as_ref()
            .map(|comparison| comparison.figures()),
        scope: AnswerScope::of(no_scorer.as_deref()),
        traffic,
    }))
}

fn traffic_figures(
    history: &History,
    uptime: Duration,
    subject: SeriesScope<'_>,
    range: Option<ChartTimeRange>,
) -> TrafficFigures {
    let now = uptime.as_secs();

    // Decisions are counted at once, but engines' counters only at the end of a fine step.
    let (source, end) = if history.has_decisions(now) {
        ("decisions", uptime.as_secs_f64())
    } else {
        ("engines", (now - now % SAMPLE_S) as f64)
    };

    let range = match range {
        _ if !subject.resolutions().contains(&Resolution::COARSE) => ChartTimeRange::TenMinutes,
        Some(range) => range,
        None if now > Resolution::FINE.span_s => ChartTimeRange::Hour,
        None => ChartTimeRange::TenMinutes,
    };
    let resolution = range.resolution(subject);
    let step_s = resolution.step_s;
    let from = now.saturating_sub(resolution.span_s);

    // A step is shown once half of it has passed, because its rates are mostly chance before that.
    let mut steps = Vec::new();
    let mut step_start = from - from % step_s;
    let mut step_end = 0.0;
    while (step_start + step_s / 2) as f64 <= end {
        step_end = end.min((step_start + step_s) as f64);
        steps.push(history.sum(subject, resolution, step_start, step_end));
        step_start += step_s;
    }

    let recent = |subject| {
        let finest = ChartTimeRange::TenMinutes.resolution(subject);
        history.sum(subject, finest, now.saturating_sub(RECENT_S), end)
    };
    let total = |subject| history.sum(subject, range.resolution(subject), from, end);
    let models = history.models().map(|name| ModelTrafficFigures {
        name: name.to_owned(),
        now: recent(SeriesScope::Model(name)),
        total: total(SeriesScope::Model(name)),
    });

    TrafficFigures {
        source,
        range,
        now: recent(subject),
        total: total(subject),
        steps,
        age_seconds: uptime.as_secs_f64() - step_end,
        models: models.collect(),
    }
}

fn internal_error(failure: Failure) -> HttpError {
    (StatusCode::INTERNAL_SERVER_ERROR, failure.message)
}
