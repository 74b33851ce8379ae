//! `kvatlas scorer`: a replica of each store, gRPC and HTTP.

mod catch_up;
mod models;
mod peers;

use std::sync::Arc;

use anyhow::{Context, Result};
use axum::routing::get;
use axum::{Json, Router};
use common_engine::Descriptions;
use common_server::admin::ReadinessConditionHandle;
use common_server::config::ByteSize;
use common_server::port::BoundPort;
use indexer_store::{IndexWatch, StoreSource};
use proto_model::Revision;
use scorer_index::IndexLimits;
use scorer_prompt::ModelLibrary;
use scorer_server::{
    ExtraServices, FollowSettings, InstanceNames, ModelCatalog, PromptTokenizers, Replica,
    Replicas, Reports, RouteWriterTask, Routes, Scorer, ScorerMetrics, Scoring, ScoringRuntime,
};
use services_config::{Config, Role};
use services_overview::{
    EngineListReceiver, RelayAccessRules, StoreNodeStatuses, add_relay_service,
};

use self::catch_up::CatchUp;
use self::models::wait_for_tokenizers;
use self::peers::FollowedPeer;
use super::open_store::{OpenStore, watch_members};
use super::overview::{self, OverviewRoleHandles};
use super::process::READINESS_TICK;
use super::process::ports::{answer_http, bind_admin, bind_grpc, bind_sgl_router, bound_url};
use super::{Process, freed_memory, no_picker};

pub(crate) async fn start(config: &Config, process: &mut Process) -> Result<()> {
    let store_nodes = Arc::<StoreNodeStatuses>::default();
    let nodes = Arc::clone(&store_nodes);
    process.admit_members(move || nodes.addresses());

    let mut stores = Vec::new();
    if config.is_global_scorer() {
        tracing::info!("no store is configured, so this scorer answers only for its peers");
        stores.push(OpenStore::empty(config));
    } else {
        for source in sources(config) {
            watch_members(&source, &store_nodes)?;
            stores.push(OpenStore::remote(&source, &process.metrics).await?);
        }
    }

    let http = bind_admin(config, process, Role::Scorer).await?;
    let http_port = http.address()?.port();
    let role = ScorerRole::build(config, stores, http, process).await?;

    let parts = OverviewRoleHandles {
        scorer: Some(role.scorer()),
        store_nodes,
        ..OverviewRoleHandles::default()
    };
    let overview = overview::join(config, process, Role::Scorer, http_port, parts);
    let (grpc, http) = role.urls()?;
    let scorer = role.scorer();

    if let Some(member) = overview.member()
        && let Some(addresses) = member.addresses().cloned()
    {
        let forwarding = Arc::clone(&role.reports).forward(member);
        process.spawn_until_stop("reports for other scorers", forwarding);

        let catch_up = CatchUp {
            scorer: role.scorer(),
            engines: Arc::clone(&role.remote_engines),
            addresses,
            gate: process.readiness.gate("other scorers"),
            readiness: process.readiness.clone(),
        };
        process.spawn_until_stop("other scorers", catch_up.run());
    }

    let routes = overview::routes(config, process, &overview).merge(no_picker::routes());
    role.spawn(process, routes, ExtraServices::default());

    let library = Arc::clone(scorer.models().library());
    let keeping = freed_memory::keep_during_conversations(library);
    process.spawn_until_stop("freed memory", keeping);

    let delay = config.scorer.drain_delay;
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
    pub(super) scorer: Arc<Scorer>,
    watches: Vec<Arc<dyn IndexWatch>>,
    /// One per store, in the same order.
    replica_gates: Vec<ReadinessConditionHandle>,
    models_gate: ReadinessConditionHandle,
    /// The engines of this process's pool, if it has one.
    descriptions: Option<Descriptions>,
    instances: InstanceNames,
    peers: Vec<FollowedPeer>,
    /// Runs the gRPC and HTTP servers.
    runtime: ScoringRuntime,
    pub(super) routes: Arc<Routes>,
    reports: Arc<Reports>,
    /// Appends routes to the stores; `None` if routes are refused.
    route_writing: Option<RouteWriterTask>,
    admission: RelayAccessRules,
    remote_engines: Arc<EngineListReceiver>,
    grpc: BoundPort,
    http: BoundPort,
    sgl_router: Option<BoundPort>,
}

impl ScorerRole {
    /// Finishes validating the configuration, and binds the gRPC ports.
    pub(crate) async fn build(
        config: &Config,
        stores: Vec<OpenStore>,
        http: BoundPort,
        process: &Process,
    ) -> Result<Self> {
        let replicas = replicas(config, &stores)?;
        let mut replica_gates = Vec::new();
        for replica in replicas.iter() {
            let name = if replicas.are_several() {
                format!("replica of {}", replica.name())
            } else {
                "replica".to_owned()
            };
            replica_gates.push(process.readiness.gate(name));
        }

        let scoring = scoring(config, &replicas)?;
        let scorer = Scorer::new(scoring, config.scorer.clone(), ScorerMetrics::default());
        process
            .metrics
            .register(|registry| scorer.register(registry));
        scorer.metrics().count_failures_of(&process.failed_calls);

        // Loading begins here. A task that waited for it earlier would return at once.
        scorer.models().library().preload();

        scorer
            .counter
            .get_or_init(|| Arc::clone(&process.counter) as _);

        let (watches, writers): (Vec<_>, Vec<_>) = stores
            .into_iter()
            .map(|store| (store.watch, store.writer))
            .unzip();
        let (routes, route_writing) = if config.scorer.accept_routes {
            let (routes, writing) = Routes::new(&scorer, config.cluster.clone(), writers);
            (routes, Some(writing))
        } else {
            (Routes::refusing(&scorer, config.cluster.clone()), None)
        };

        let is_on_loopback = http.address()?.ip().to_canonical().is_loopback();
        let admission = RelayAccessRules {
            has_clients: config.access.clients.is_some(),
            is_private: config.access.is_private() || is_on_loopback,
        };

        Ok(Self {
            remote_engines: EngineListReceiver::new(
                Arc::clone(&scorer),
                config.epp.operator_networks.clone(),
            ),
            reports: Reports::new(Arc::clone(&scorer), Arc::clone(&routes)),
            scorer,
            watches,
            routes,
            route_writing,
            admission,
            replica_gates,
            models_gate: process.readiness.gate("models"),
            descriptions: None,
            instances: InstanceNames::configured(&config.scorer),
            peers: FollowedPeer::all_of(config),
            runtime: ScoringRuntime::new().context("start threads that answer")?,
            grpc: bind_grpc(config, process, &config.scorer.grpc).await?,
            http,
            sgl_router: bind_sgl_router(config, process).await?,
        })
    }

    /// The URLs of gRPC and HTTP.
    pub(crate) fn urls(&self) -> Result<(String, String)> {
        Ok((bound_url(&self.grpc)?, bound_url(&self.http)?))
    }

    pub(crate) fn scorer(&self) -> Arc<Scorer> {
        Arc::clone(&self.scorer)
    }

    pub(crate) fn replicas(&self) -> &Replicas {
        self.scorer.scoring().replicas()
    }

    pub(crate) fn library(&self) -> Arc<ModelLibrary> {
        Arc::clone(self.scorer.models().library())
    }

    pub(crate) fn expect_no_prompts(&self) {
        self.scorer.models().expect_no_prompts();
    }

    /// Takes names, rules and tokenizers from what a pool's engines say about themselves.
    pub(crate) fn follow(&mut self, descriptions: Descriptions) -> TokenizerWaiter {
        self.descriptions = Some(descriptions.clone());
        TokenizerWaiter {
            scorer: Arc::clone(&self.scorer),
            descriptions,
        }
    }

    /// Starts following and serving. The HTTP port also serves `more_routes`, and the gRPC port
    /// `extra_services`.
    pub(crate) fn spawn(
        self,
        process: &mut Process,
        more_routes: Router,
        mut extra_services: ExtraServices,
    ) {
        let stop = process.roles.stop();

        peers::spawn(process, Arc::clone(&self.scorer), self.peers);
        spawn_replicas(
            process,
            self.scorer.scoring().replicas(),
            &self.watches,
            self.replica_gates,
        );
        let loading = load_models(
            self.models_gate,
            Arc::clone(&self.scorer),
            self.descriptions,
        );
        process.spawn_until_stop("models", loading);
        let following = models::follow(Arc::clone(&self.scorer), process.reloads());
        process.spawn_until_stop("scorer's models", following);
        let following = Arc::clone(&self.remote_engines).follow();
        process.spawn_until_stop("other processes' engines", following);
        let relaying = self.scorer.hub().relay_drains(self.routes.drains());
        process.spawn_until_stop("drains of the store", relaying);
        if let Some(writing) = self.route_writing {
            process.roles.spawn("routes", writing.run(stop.clone()));
        }
        let linking = scorer_server::link_blocks(&self.scorer, Arc::clone(&self.routes));
        process.spawn_until_stop("linking", linking);
        let sweeping = scorer_server::sweep_stale_entries(&self.scorer, Arc::clone(&self.routes));
        process.spawn_until_stop("sweeping", sweeping);
        let reporting = scorer_server::report_unleased(&self.scorer, Arc::clone(&self.routes));
        process.spawn_until_stop("unleased publishers", reporting);

        // Commands ask this route for the gRPC port, so that they need only the HTTP address.
        let grpc_port = self.grpc.address().ok().map(|address| address.port());
        let ports = get(async move || Json(serde_json::json!({ "grpc": grpc_port })));
        let router = scorer_server::http_routes(Arc::clone(&self.scorer), self.instances)
            .merge(scorer_server::record_route(Arc::clone(&self.reports)))
            .merge(process.routes())
            .route("/v1/ports", ports)
            .merge(more_routes);
        add_relay_service(
            &mut extra_services,
            router.clone(),
            self.admission,
            self.remote_engines,
        );
        extra_services.readiness = process.readiness.clone();
        extra_services.failed_calls = process.failed_calls.clone();

        let runtime = Arc::new(self.runtime);
        if let Some(port) = self.sgl_router {
            let serving = scorer_server::serve_sgl_router(
                port,
                &self.scorer,
                process.readiness.clone(),
                process.failed_calls.clone(),
                stop.clone(),
            );
            let runtime = Arc::clone(&runtime);
            process.roles.spawn(
                "gRPC for sgl-router",
                async move { runtime.run(serving).await },
            );
        }

        let grpc = scorer_server::serve_grpc(
            self.grpc,
            self.scorer,
            self.watches,
            self.reports,
            extra_services,
            Default::default(),
            stop.clone(),
        );
        let grpc_runtime = Arc::clone(&runtime);
        process
            .roles
            .spawn("gRPC", async move { grpc_runtime.run(grpc).await });

        let http = answer_http(self.http, router, process.failed_calls.clone(), stop);
        process
            .roles
            .spawn("HTTP", async move { runtime.run(http).await });
    }
}

fn replicas(config: &Config, stores: &[OpenStore]) -> Result<Replicas> {
    let max_bytes = config
        .scorer
        .index_memory
        .map_or_else(|| common_server::memory::share(4), ByteSize::as_usize);
    let labels: Vec<_> = stores.iter().map(|store| store.cluster.clone()).collect();
    Ok(Replicas::new(
        &labels,
        IndexLimits { max_bytes },
        FollowSettings::default(),
    )?)
}

/// `watches` and `gates` are in the order of the replicas.
fn spawn_replicas(
    process: &mut Process,
    replicas: &Replicas,
    watches: &[Arc<dyn IndexWatch>],
    gates: Vec<ReadinessConditionHandle>,
) {
    for ((replica, watch), gate) in replicas.iter().zip(watches).zip(gates) {
        let following = Arc::clone(replica).follow(Arc::clone(watch), process.roles.stop());
        process
            .roles
            .spawn(format!("replica of {}", replica.name()), following);

        let readiness = report_readiness(
            gate,
            replicas.clone(),
            watches.to_vec(),
            Arc::clone(replica),
        );
        process.spawn_until_stop(format!("readiness of {}", replica.name()), readiness);
    }
}

fn scoring(config: &Config, replicas: &Replicas) -> Result<Scoring> {
    let section = &config.scorer;
    let models = services_config::models_settings(config)?;
    let library =
        ModelLibrary::new(models.with_sources(services_config::library_settings(config)?));
    let catalog = Arc::new(ModelCatalog::new(models));
    let prompts = PromptTokenizers::new(Arc::new(library), section.request_limits());

    let mut engines = section.engines.clone();
    engines.cluster.clone_from(&config.cluster);
    engines.scheme = config.epp.pool.scheme;
    engines.server_name.clone_from(&config.epp.pool.server_name);
    engines.key_file = engines
        .key_file
        .or_else(|| config.gateway.engine_key.clone())
        .or_else(|| config.epp.scrape.key_file.clone());

    let scoring = Scoring::new(replicas.clone(), catalog, prompts, section.medium_weights)
        .with_key_cache(section.key_cache.as_usize())
        .with_shared_tiers(&section.shared_tiers)
        .with_engines(engines);
    Ok(scoring)
}

/// Waits for the configured models, and follows the engines. This gate opens even if a load
/// fails or stalls, so that the other models are served. Never returns, because a dropped gate is
/// not ready.
async fn load_models(
    gate: ReadinessConditionHandle,
    scorer: Arc<Scorer>,
    descriptions: Option<Descriptions>,
) {
    let ready = async {
        gate.not_ready("tokenizers are loading");
        wait_for_tokenizers(&scorer).await;
        gate.ready();
    };
    let follow = scorer.follow_engines(descriptions);

    // `follow` is polled first, so that `ready` waits for the models that engines list already.
    tokio::join!(biased; follow, ready);
    std::future::pending::<()>().await;
}

/// Lets a front end wait for the tokenizers of its engines' models, so that its first requests are
/// not compared as text.
pub(crate) struct TokenizerWaiter {
    scorer: Arc<Scorer>,
    descriptions: Descriptions,
}

impl TokenizerWaiter {
    /// Waits until each model that is listed by now has loaded, failed or stalled.
    pub(crate) async fn load(self) {
        self.scorer.engines().describe(&self.descriptions.borrow());
        wait_for_tokenizers(&self.scorer).await;
    }
}

/// Reports a replica's readiness. Losing the store later does not affect it: answers are then stale
/// and say so, but are not wrong. Never returns.
async fn report_readiness(
    gate: ReadinessConditionHandle,
    replicas: Replicas,
    watches: Vec<Arc<dyn IndexWatch>>,
    replica: Arc<Replica>,
) {
    gate.not_ready("its first snapshot is not complete");
    tokio::select! {
        () = replica.reached(Revision(0)) => {}
        () = replicas.ready(&watches) => {}
    }

    let mut tick = tokio::time::interval(READINESS_TICK);
    loop {
        tick.tick().await;
        if replica.is_followed() {
            gate.ready();
        } else {
            gate.not_ready("it is followed no longer");
        }
    }
}
