//! What one process knows of the fleet: `GET /v1/overview` and `GET /v1/findings`.
//!
//! Roles attach their parts while they start. A part that the process lacks is left out.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Json, Response};
use axum::routing::get;
use common_server::admin::Readiness;
use common_server::diagnosis::{Diagnosis, current};
use indexer_ingest::Monitor;
use parking_lot::Mutex;
use proto_api::DecisionCounter;
use proto_api::v1::Decision;
use router_monitor::{EngineId, Engines, Served};
use scorer_analytics::history::{
    COARSE_S, EngineCount, EngineCounters, FINE_S, Figures, HOUR_S, History, STEPS,
};
use scorer_server::{Scorer, index_listing};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::commands::doctor::{self, Evidence, SILENT_AFTER};
use crate::commands::pool::Pool;
use crate::roles::ingestor::ingest_report;

/// The span of the figures that stand for the present, without the step that has begun.
const RECENT_S: u64 = 30;

type HttpError = (StatusCode, String);

pub(crate) struct Overview {
    readiness: Readiness,
    pub(crate) counter: Arc<Counter>,
    pub(crate) scorer: OnceLock<Arc<Scorer>>,
    pub(crate) ingestor: OnceLock<Monitor>,
    pub(crate) pool: OnceLock<PoolParts>,
    /// The nodes of each Raft store, by its configured addresses.
    pub(crate) store_nodes: Mutex<BTreeMap<Vec<String>, Vec<Member>>>,
    /// Notified when somebody looks, so that stores are checked more often.
    pub(crate) looked_at: Notify,
}

pub(crate) struct PoolParts {
    pub(crate) engines: Arc<Engines>,
    pub(crate) list: Box<dyn Fn() -> Pool + Send + Sync>,
    /// `epp.policy.prefill_rate`.
    pub(crate) prefill_rate: u32,
}

/// Counts decisions into the history.
#[derive(Debug)]
pub(crate) struct Counter {
    start: Instant,
    history: Mutex<History>,
}

/// An engine, a peer or a store's node.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) state: String,
    pub(crate) models: Vec<String>,
}

impl DecisionCounter for Counter {
    fn count(&self, decision: &Decision, is_new: bool) {
        let now = self.start.elapsed().as_secs();
        self.history.lock().count(now, decision, is_new);
    }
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
struct Answer {
    findings: Vec<Diagnosis>,
    engines: Vec<Member>,
    /// The engines are those of a pool. Otherwise they are the index's.
    has_pool: bool,
    peers: Vec<Member>,
    /// The nodes of each Raft store.
    stores: Vec<Vec<Member>>,
    index: Option<IndexFigures>,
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
struct IndexFigures {
    state: String,
    blocks: u64,
}

#[derive(Serialize)]
struct ModelFigures {
    name: String,
    now: Figures,
    total: Figures,
}

impl Overview {
    pub(crate) fn new(readiness: Readiness) -> Arc<Self> {
        Arc::new(Self {
            readiness,
            counter: Arc::new(Counter {
                start: Instant::now(),
                history: Mutex::default(),
            }),
            scorer: OnceLock::new(),
            ingestor: OnceLock::new(),
            pool: OnceLock::new(),
            store_nodes: Mutex::default(),
            looked_at: Notify::new(),
        })
    }

    pub(crate) fn routes(self: &Arc<Self>) -> Router {
        Router::new()
            .route("/v1/overview", get(overview))
            .route("/v1/findings", get(findings))
            .with_state(Arc::clone(self))
    }

    /// Notes the engines and their counters at the end of each fine step. Never returns.
    pub(crate) async fn follow(self: Arc<Self>) {
        let (start, step) = (self.counter.start, Duration::from_secs(FINE_S));
        let mut tick = interval_at(start + step, step);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut counters = HashMap::new();
        loop {
            tick.tick().await;
            let ended = start.elapsed().as_secs() - 1;
            self.counter.history.lock().forget_idle_models(ended);
            if let Some(pool) = self.pool.get() {
                self.note_engines(ended, &pooled(&pool.engines).0);
                self.note_counters(ended, pool, &mut counters);
            } else if let Ok(evidence) = self.evidence().await {
                self.note_engines(ended, &indexed(&evidence));
            }
        }
    }

    fn note_engines(&self, at: u64, engines: &[Member]) {
        let mut counts = BTreeMap::from([(None, EngineCount::default())]);
        for engine in engines.iter().filter(|engine| engine.state != "draining") {
            let models = engine.models.iter().map(|model| Some(model.as_str()));
            for model in models.chain([None]) {
                let count = counts.entry(model).or_default();
                count.all += 1;
                count.up += u32::from(matches!(&*engine.state, "up" | "indexed"));
            }
        }
        let mut history = self.counter.history.lock();
        for (model, count) in counts {
            history.note_engines(at, model, count);
        }
    }

    fn note_counters(&self, at: u64, pool: &PoolParts, counters: &mut HashMap<EngineId, Served>) {
        let (before, rate) = (std::mem::take(counters), pool.prefill_rate.max(1).into());
        for engine in pool.engines.current().all() {
            let Some(served) = engine.last_load().and_then(|load| load.served) else {
                continue;
            };
            counters.insert(engine.id, served);
            if let Some(gained) = before.get(&engine.id).and_then(|it| served.since(it)) {
                let models = engine.models();
                let model = models.as_ref().and_then(|list| list.base_models().next());
                let model = model.map_or("", |model| &model.id);
                let gained = EngineCounters {
                    requests: gained.requests,
                    first_token_seconds: gained.first_token_seconds,
                    prompt_tokens: gained.prompt_tokens,
                    cached_tokens: gained.cached_tokens,
                };
                let mut history = self.counter.history.lock();
                history.add_served(at, model, gained, rate);
            }
        }
    }

    /// What `kvatlas doctor` would fetch from this process.
    async fn evidence(&self) -> Result<Evidence, HttpError> {
        let index = self.scorer.get().map(|it| index_listing(it.scoring()));
        let failed =
            |failure: proto_api::Failure| (StatusCode::INTERNAL_SERVER_ERROR, failure.message);
        let index = index.transpose().map_err(failed)?;
        let mut ingestors = Vec::new();
        if let Some(ingestor) = self.ingestor.get() {
            ingestors.push(ingest_report(ingestor).await);
        }
        let waiting = self.readiness.report().waiting.into_iter();
        Ok(Evidence {
            index,
            // Only ingestors know which of the silent engines are idle.
            silent_after_s: match ingestors.is_empty() {
                true => u64::MAX,
                false => SILENT_AFTER,
            },
            ingestors,
            of_processes: waiting.map(doctor::not_ready).chain(current()).collect(),
            pool: self.pool.get().map(|pool| (pool.list)()),
        })
    }
}

/// The pool's engines, and its peers.
fn pooled(engines: &Engines) -> (Vec<Member>, Vec<Member>) {
    let (mut own, mut peers) = (Vec::new(), Vec::new());
    for engine in engines.current().all() {
        let list = engine.models();
        let models = list.iter().flat_map(|list| list.base_models());
        let mut member = Member {
            name: engine.endpoint.name.clone(),
            state: engine.state().as_str().to_owned(),
            models: models.map(|model| model.id.clone()).collect(),
        };
        if engine.peer().is_none() {
            own.push(member);
            continue;
        }
        if member.state == "up" && engine.mean_load("").is_none_or(|mean| mean.ranks == 0) {
            "without engines".clone_into(&mut member.state);
        }
        peers.push(member);
    }
    (own, peers)
}

/// The index's endpoints. Nobody here asks them, so none is called up.
fn indexed(evidence: &Evidence) -> Vec<Member> {
    let publishers = evidence.ingestors.iter().flat_map(|it| &it.publishers);
    let gone = publishers.filter(|publisher| publisher.connections == 0);
    let gone: BTreeSet<_> = gone.map(|it| doctor::address_of(&it.publisher)).collect();
    let endpoints = evidence.index.iter().flat_map(|(endpoints, _)| endpoints);
    let mut members = BTreeMap::new();
    for endpoint in endpoints {
        let key = (&endpoint.cluster, &endpoint.address);
        members.entry(key).or_insert_with(|| Member {
            name: endpoint.address.clone(),
            state: match gone.contains(endpoint.address.as_str()) {
                true => "disconnected".to_owned(),
                false => "indexed".to_owned(),
            },
            models: Vec::from_iter(Some(endpoint.model.clone()).filter(|it| !it.is_empty())),
        });
    }
    members.into_values().collect()
}

async fn findings(State(overview): State<Arc<Overview>>) -> Result<Response, HttpError> {
    let findings = doctor::examine(overview.evidence().await?);
    Ok(Json(serde_json::json!({ "findings": findings })).into_response())
}

async fn overview(
    State(overview): State<Arc<Overview>>,
    Query(wanted): Query<Parameters>,
) -> Result<Json<Answer>, HttpError> {
    overview.looked_at.notify_one();
    let evidence = overview.evidence().await?;
    let pool = overview.pool.get().map(|pool| pooled(&pool.engines));
    let (engines, peers) = pool.unwrap_or_else(|| (indexed(&evidence), Vec::new()));
    let index = evidence.index.as_ref().map(|(_, stats)| IndexFigures {
        state: stats.state().as_str_name()["REPLICA_STATE_".len()..].to_lowercase(),
        blocks: stats.blocks,
    });
    let findings = doctor::examine(evidence);
    let stores = overview.store_nodes.lock().values().cloned().collect();
    let elapsed = overview.counter.start.elapsed();
    let now = elapsed.as_secs();
    // The first seconds after a start say nothing about the engines.
    if now >= FINE_S {
        overview.note_engines(now, &engines);
    }
    let history = overview.counter.history.lock();
    let (source, end) = match history.has_decisions(now) {
        true => ("decisions", elapsed.as_secs_f64()),
        false => ("engines", (now - now % FINE_S) as f64),
    };
    let (range, step_s) = match wanted.range {
        Some(Range::Hour) => (Range::Hour, COARSE_S),
        None if now > FINE_S * STEPS => (Range::Hour, COARSE_S),
        _ => (Range::TenMinutes, FINE_S),
    };
    let recent = |model| history.sum(model, FINE_S, now.saturating_sub(RECENT_S), end);
    let from = now.saturating_sub((step_s * STEPS).min(HOUR_S));
    let total = |model| history.sum(model, step_s, from, end);
    let model = wanted.model.as_deref();
    // The rates of a step that has just begun are mostly chance.
    let starts = (from - from % step_s..).step_by(step_s as usize);
    let starts: Vec<_> = starts
        .take_while(|start| (start + step_s / 2) as f64 <= end)
        .collect();
    let end_of = |start: u64| end.min((start + step_s) as f64);
    let steps = starts
        .iter()
        .map(|at| history.sum(model, step_s, *at, end_of(*at)));
    let models = history.models().map(|name| ModelFigures {
        name: name.to_owned(),
        now: recent(Some(name)),
        total: total(Some(name)),
    });
    Ok(Json(Answer {
        findings,
        engines,
        has_pool: overview.pool.get().is_some(),
        peers,
        stores,
        index,
        source,
        range,
        now: recent(model),
        total: total(model),
        steps: steps.collect(),
        age_seconds: elapsed.as_secs_f64() - starts.last().map_or(0.0, |at| end_of(*at)),
        models: models.collect(),
    }))
}
