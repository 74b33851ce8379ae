//! The JSON routes behind the page: `GET /v1/overview` and `GET /v1/findings`.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Json;
use axum::routing::get;
use common_server::diagnosis::Diagnosis;
use proto_api::Failure;
use scorer_analytics::history::{COARSE_S, FINE_S, Figures, HOUR_S, History, STEPS};
use serde::{Deserialize, Serialize};

use super::overview::{Component, Overview, engines_and_peers, indexed_engines};
use crate::findings::examine;

/// The span of the figures that stand for the present, without the step that has begun.
const RECENT_S: u64 = 30;

type HttpError = (StatusCode, String);

pub(super) fn routes(overview: Arc<Overview>) -> Router {
    Router::new()
        .route("/v1/overview", get(get_overview))
        .route("/v1/findings", get(get_findings))
        .with_state(overview)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Parameters {
    model: Option<String>,
    range: Option<Range>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Range {
    #[serde(rename = "10m")]
    TenMinutes,
    #[serde(rename = "1h")]
    Hour,
}

#[derive(Serialize)]
struct OverviewAnswer {
    findings: Vec<Diagnosis>,
    engines: Vec<Component>,
    /// The engines are those of a pool. Otherwise they are the index's.
    has_pool: bool,
    peers: Vec<Component>,
    /// The nodes of each Raft store.
    stores: Vec<Vec<Component>>,
    index: Option<IndexFigures>,
    #[serde(flatten)]
    traffic: TrafficFigures,
}

#[derive(Serialize)]
struct IndexFigures {
    state: String,
    blocks: u64,
}

#[derive(Serialize)]
struct TrafficFigures {
    /// `decisions`, or `engines` while their counters stand in.
    source: &'static str,
    range: Range,
    now: Figures,
    total: Figures,
    /// Oldest first. The last one ended `age_seconds` ago.
    steps: Vec<Figures>,
    age_seconds: f64,
    models: Vec<ModelFigures>,
}

#[derive(Serialize)]
struct ModelFigures {
    name: String,
    now: Figures,
    total: Figures,
}

async fn get_findings(
    State(overview): State<Arc<Overview>>,
) -> Result<Json<serde_json::Value>, HttpError> {
    let evidence = overview.evidence().await.map_err(internal_error)?;
    Ok(Json(serde_json::json!({ "findings": examine(evidence) })))
}

async fn get_overview(
    State(overview): State<Arc<Overview>>,
    Query(parameters): Query<Parameters>,
) -> Result<Json<OverviewAnswer>, HttpError> {
    overview.looked_at.notify_one();
    let evidence = overview.evidence().await.map_err(internal_error)?;

    let pool = overview.pool.get();
    let (engines, peers) = match pool {
        Some(pool) => engines_and_peers(&pool.admin.engines),
        None => (indexed_engines(&evidence), Vec::new()),
    };
    let index = evidence.index.as_ref().map(|(_, stats)| IndexFigures {
        state: stats.state().as_str_name()["REPLICA_STATE_".len()..].to_lowercase(),
        blocks: stats.blocks,
    });
    let findings = examine(evidence);
    let stores = overview.store_nodes.lock().values().cloned().collect();

    // The first seconds after a start say nothing about the engines.
    let uptime = overview.counter.started_at.elapsed();
    if uptime.as_secs() >= FINE_S {
        overview.note_engines(uptime.as_secs(), &engines);
    }
    let traffic = traffic_figures(&overview.counter.history.lock(), uptime, &parameters);

    Ok(Json(OverviewAnswer {
        findings,
        engines,
        has_pool: pool.is_some(),
        peers,
        stores,
        index,
        traffic,
    }))
}

fn traffic_figures(history: &History, uptime: Duration, parameters: &Parameters) -> TrafficFigures {
    let now = uptime.as_secs();
    let model = parameters.model.as_deref();

    // Decisions are counted at once, but engines' counters only at the end of a fine step.
    let (source, end) = if history.has_decisions(now) {
        ("decisions", uptime.as_secs_f64())
    } else {
        ("engines", (now - now % FINE_S) as f64)
    };

    let range = match parameters.range {
        Some(range) => range,
        None if now > FINE_S * STEPS => Range::Hour,
        None => Range::TenMinutes,
    };
    let step_s = match range {
        Range::TenMinutes => FINE_S,
        Range::Hour => COARSE_S,
    };
    let from = now.saturating_sub((step_s * STEPS).min(HOUR_S));

    // A step is shown once half of it has passed, because its rates are mostly chance before that.
    let mut steps = Vec::new();
    let mut step_start = from - from % step_s;
    let mut step_end = 0.0;
    while (step_start + step_s / 2) as f64 <= end {
        step_end = end.min((step_start + step_s) as f64);
        steps.push(history.sum(model, step_s, step_start, step_end));
        step_start += step_s;
    }

    let recent = |model| history.sum(model, FINE_S, now.saturating_sub(RECENT_S), end);
    let total = |model| history.sum(model, step_s, from, end);
    let models = history.models().map(|name| ModelFigures {
        name: name.to_owned(),
        now: recent(Some(name)),
        total: total(Some(name)),
    });

    TrafficFigures {
        source,
        range,
        now: recent(model),
        total: total(model),
        steps,
        age_seconds: uptime.as_secs_f64() - step_end,
        models: models.collect(),
    }
}

fn internal_error(failure: Failure) -> HttpError {
    (StatusCode::INTERNAL_SERVER_ERROR, failure.message)
}
