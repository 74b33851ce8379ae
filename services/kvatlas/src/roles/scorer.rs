//! The scorer as a role: a replica of each store, gRPC and HTTP.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use axum::routing::get;
use axum::{Json, Router};
use common_engine::Descriptions;
use common_server::admin::ReadyGate;
use common_server::config::ByteSize;
use common_server::listener::BoundPort;
use indexer_store::{IndexWatch, StoreSource};
use proto_model::Revision;
use router_decision::ScorerApi;
use scorer_index::IndexLimits;
use scorer_prompt::ModelLibrary;
use scorer_server::{
    FollowSettings, InstanceNames, ModelCatalog, MoreServices, Prompts, Replica, Replicas,
    RouteWriting, Routes, Scorer, ScorerMetrics, Scoring, ScoringRuntime,
};
use tokio_util::sync::CancellationToken;

use super::Process;
use super::backend::OpenStore;
use super::in_process::InProcess;
use super::port::{answer_http, bind_grpc, bind_http, bound_url};
use super::store_nodes::examine_store;
use crate::config::Config;
use crate::config::wiring;
use crate::dashboard;

const READINESS_TICK: Duration = Duration::from_millis(100);

/// How often a new scorer polls whether its models are loaded.
const LOADING_TICK: Duration = Duration::from_millis(10);

/// How long loading models may delay a new scorer's readiness.
const MODELS_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn start(config: &Config, process: &mut Process) -> Result<()> {
    let mut stores = Vec::new();
    for source in sources(config) {
        examine_store(&source, &process.overview)?;
        stores.push(OpenStore::remote(&source, &process.metrics).await?);
    }
    let http = bind_http(config, &config.scorer.http).await?;
    let role = ScorerRole::build(config, stores, http, process).await?;
    let (grpc, http) = role.urls()?;
    let scorer = Arc::clone(&role.scorer);
    let delay = config.scorer.drain_delay;
    let routes = dashboard::routes(config, process).merge(super::epp::without_picker());
    role.spawn(process, routes, MoreServices::default());
    process.stop_after_drain(async move {
        scorer.start_draining();
        tracing::info!(?delay, "not ready; still answering");
        tokio::time::sleep(delay).await;
    });
    tracing::info!(grpc, http, "scorer is up");
    Ok(())
}

/// The stores to follow: a list, or the one of section `store`.
fn sources(config: &Config) -> Vec<StoreSource> {
    if config.scorer.stores.is_empty() {
        vec![config.store.source()]
    } else {
        config.scorer.stores.clone()
    }
}

/// A scorer whose ports are bound.
pub(crate) struct ScorerRole {
    scorer: Arc<Scorer>,
    watches: Vec<Arc<dyn IndexWatch>>,
    /// One per store, in the same order.
    gates: Vec<ReadyGate>,
    models_gate: ReadyGate,
    /// The engines of this process's pool, if it has one.
    descriptions: Option<Descriptions>,
    instances: InstanceNames,
    peers: Vec<router_discovery::PeerSettings>,
    /// Runs the gRPC and HTTP servers.
    runtime: ScoringRuntime,
    routes: Arc<Routes>,
    /// Appends routes to the stores; `None` if routes are refused.
    writing: Option<RouteWriting>,
    grpc: BoundPort,
    http: BoundPort,
}

impl ScorerRole {
    /// Finishes validating the configuration, and binds the gRPC port.
    pub(crate) async fn build(
        config: &Config,
        stores: Vec<OpenStore>,
        http: BoundPort,
        process: &Process,
    ) -> Result<Self> {
        let readiness = &process.readiness;
        let max_bytes = config.scorer.index_memory;
        let max_bytes =
            max_bytes.map_or_else(|| common_server::memory::share(4), ByteSize::as_usize);
        let labels: Vec<_> = stores.iter().map(|store| store.cluster.clone()).collect();
        let limits = IndexLimits { max_bytes };
        let replicas = Replicas::new(&labels, limits, FollowSettings::default())?;
        let gates = replicas.iter().map(|replica| match replicas.are_several() {
            true => readiness.gate(format!("replica of {}", replica.name())),
            false => readiness.gate("replica"),
        });
        let gates = gates.collect();
        let (mut scoring, peers) = (
            scoring(config, &replicas)?,
            config.peers().cloned().collect(),
        );
        scoring.peers = super::peers::samples(config);
        let instances = config.scorer.instance_names();
        let scorer_metrics = ScorerMetrics::default();
        process.metrics.register(|registry| {
            scorer_metrics.register(registry, replicas.clone());
            scoring.register(registry);
        });
        let scorer = Scorer::new(scoring, config.scorer.clone(), scorer_metrics);
        let overview = &process.overview;
        scorer
            .counter
            .get_or_init(|| Arc::clone(&overview.counter) as _);
        overview.scorer.get_or_init(|| Arc::clone(&scorer));
        let (watches, writers): (Vec<_>, Vec<_>) = stores
            .into_iter()
            .map(|store| (store.watch, store.writer))
            .unzip();
        let (routes, writing) = match config.scorer.accept_routes {
            true => {
                let (routes, writing) = Routes::new(&scorer, config.cluster.clone(), writers);
                (routes, Some(writing))
            }
            false => (Routes::refusing(&scorer), None),
        };
        Ok(Self {
            scorer,
            watches,
            routes,
            writing,
            gates,
            models_gate: readiness.gate("models"),
            descriptions: None,
            instances,
            peers,
            runtime: ScoringRuntime::new().context("start threads that answer")?,
            grpc: bind_grpc(config, &config.scorer.grpc).await?,
            http,
        })
    }

    /// The URLs of gRPC and HTTP.
    pub(crate) fn urls(&self) -> Result<(String, String)> {
        Ok((bound_url(&self.grpc)?, bound_url(&self.http)?))
    }

    pub(crate) fn replicas(&self) -> &Replicas {
        self.scorer.scoring().replicas()
    }

    pub(crate) fn library(&self) -> Arc<ModelLibrary> {
        Arc::clone(self.scorer.scoring().library())
    }

    pub(crate) fn expect_no_prompts(&self) {
        self.scorer.scoring().expect_no_prompts();
    }

    /// Takes names, rules and tokenizers from what a pool's engines say about themselves.
    pub(crate) fn follow(&mut self, descriptions: Descriptions) -> Tokenizers {
        self.descriptions = Some(descriptions.clone());
        Tokenizers {
            scorer: Arc::clone(&self.scorer),
            descriptions,
        }
    }

    /// The scorer's interface for a picker in this process. Other pickers record routes in a store
    /// that is not the process's own.
    pub(crate) fn in_process(&self, has_own_store: bool) -> Arc<dyn ScorerApi> {
        Arc::new(InProcess {
            has_own_store,
            scorer: Arc::clone(&self.scorer),
            routes: Arc::clone(&self.routes),
        })
    }

    /// Starts following and serving; `more` is answered on the HTTP port too, `services` by gRPC.
    pub(crate) fn spawn(self, process: &mut Process, more: Router, services: MoreServices) {
        super::peers::spawn(process, &self.scorer, self.peers);
        let routes = process.routes();
        let roles = &mut process.roles;
        let stop = roles.stop();
        let replicas = self.scorer.scoring().replicas().clone();
        let followed = replicas.iter().zip(&self.watches).zip(self.gates);
        for ((replica, watch), gate) in followed {
            let follow = Arc::clone(replica).follow(Arc::clone(watch), stop.clone());
            roles.spawn(format!("replica of {}", replica.name()), follow);
            let readiness =
                report_readiness(gate, replicas.clone(), Arc::clone(replica), stop.clone());
            roles.spawn(format!("readiness of {}", replica.name()), readiness);
        }
        let scorer = Arc::clone(&self.scorer);
        let models = load_models(self.models_gate, scorer, self.descriptions, stop.clone());
        roles.spawn("models", models);
        if let Some(writing) = self.writing {
            roles.spawn("routes", writing.run(stop.clone()));
        }
        let runtime = Arc::new(self.runtime);
        // Commands need only the HTTP address.
        let port = self.grpc.address().ok().map(|address| address.port());
        let ports = get(async move || Json(serde_json::json!({ "grpc": port })));
        let grpc = scorer_server::serve_grpc(
            self.grpc,
            Arc::clone(&self.scorer),
            self.watches,
            Arc::clone(&self.routes),
            services,
            Default::default(),
            stop.clone(),
        );
        let threads = Arc::clone(&runtime);
        let grpc = Box::pin(grpc);
        roles.spawn("gRPC", async move { threads.run(grpc).await });
        let router = scorer_server::http_routes(self.scorer, self.instances)
            .merge(scorer_server::record_route(self.routes))
            .merge(routes)
            .route("/v1/ports", ports)
            .merge(more);
        let http = answer_http(self.http, router, stop);
        roles.spawn("HTTP", async move { runtime.run(http).await });
    }
}

fn scoring(config: &Config, replicas: &Replicas) -> Result<Scoring> {
    if let Some(note) = config.scorer.without_effect() {
        tracing::warn!("{note}");
    }
    let models = wiring::models(config)?;
    let library = models.with_sources(wiring::library(&config.hub)?);
    let catalog = ModelCatalog::new(models);
    let prompts = Prompts::new(
        Arc::new(ModelLibrary::new(library)),
        config.scorer.request_limits(),
    );
    let weights = config.scorer.medium_weights;
    let scoring = Scoring::new(replicas.clone(), Arc::new(catalog), prompts, weights);
    let mut engines = config.scorer.engines.clone();
    engines.key_file = engines
        .key_file
        .or_else(|| config.gateway.engine_key.clone());
    Ok(scoring
        .with_key_cache(config.scorer.key_cache.as_usize())
        .with_shared_tiers(&config.scorer.shared_tiers)
        .with_engines(engines))
}

/// Loads the configured models, and those that engines list. The scorer becomes ready even if one
/// fails or is slow, so that the other models are served.
async fn load_models(
    gate: ReadyGate,
    scorer: Arc<Scorer>,
    descriptions: Option<Descriptions>,
    stop: CancellationToken,
) {
    scorer.scoring().library().preload();
    let ready = async {
        gate.not_ready("tokenizers are loading");
        if !wait_for_tokenizers(&scorer).await {
            tracing::warn!(
                "tokenizers are still loading after {MODELS_TIMEOUT:?}; until they are loaded, \
                 their models' prompts are compared as text"
            );
        }
        gate.ready();
    };
    let follow = async {
        if let Some(descriptions) = descriptions {
            scorer.follow_engines(descriptions).await;
        }
    };
    stop.run_until_cancelled(async { tokio::join!(biased; follow, ready) })
        .await;
    stop.cancelled().await;
}

/// Returns `false` after [`MODELS_TIMEOUT`].
async fn wait_for_tokenizers(scorer: &Scorer) -> bool {
    let loaded = async {
        while scorer.scoring().is_preparing() {
            tokio::time::sleep(LOADING_TICK).await;
        }
    };
    tokio::time::timeout(MODELS_TIMEOUT, loaded).await.is_ok()
}

/// Lets a front end wait for the tokenizers of its engines' models, so that its first requests are
/// not compared as text.
pub(crate) struct Tokenizers {
    scorer: Arc<Scorer>,
    descriptions: Descriptions,
}

impl Tokenizers {
    /// Waits a few seconds at most, until each model that is listed by now has loaded or failed.
    pub(crate) async fn load(self) {
        self.scorer.scoring().describe(&self.descriptions.borrow());
        wait_for_tokenizers(&self.scorer).await;
    }
}

/// Reports a replica's readiness until `stop`. Losing the store later does not affect it: answers
/// are then stale and say so, but are not wrong.
async fn report_readiness(
    gate: ReadyGate,
    replicas: Replicas,
    replica: Arc<Replica>,
    stop: CancellationToken,
) {
    gate.not_ready("its first snapshot is not complete");
    tokio::select! {
        () = replica.reached(Revision(0)) => {}
        () = replicas.ready() => {}
        () = stop.cancelled() => return,
    }
    let mut tick = tokio::time::interval(READINESS_TICK);
    while stop.run_until_cancelled(tick.tick()).await.is_some() {
        match replica.is_followed() {
            true => gate.ready(),
            false => gate.not_ready("it is followed no longer"),
        }
    }
}
