//! `kvatlas standalone`: all roles in one process, on the embedded store.
//!
//! ```text
//!  engines ─▶ ingestor ─▶ embedded store ─▶ replica ─▶ scorer ─▶ gRPC, HTTP
//!                                                        ▲
//!                         Envoy ⇄ picker, if asked for ──┘
//! ```
//! The roles use the same interfaces as they would across processes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::FutureExt;
use indexer_store::{Backend, LoadProgress};
use proto_model::Revision;
use router_decision::Scorers;
use tokio::sync::watch;

use crate::config::Config;
use crate::config::wiring;
use crate::roles::Process;
use crate::roles::backend::OpenStore;
use crate::roles::epp::{EppRole, Pool, follow_announced, picker_settings, prompts_file};
use crate::roles::gateway::GatewayRole;
use crate::roles::ingestor::{IngestorRole, follow_engines, wait_for_replays};
use crate::roles::scorer::ScorerRole;
use crate::{dashboard, roles};

/// How long startup waits for the pool's source to sync.
const POOL_TIMEOUT: Duration = Duration::from_secs(10);

/// The addresses that the process has bound.
pub(crate) struct Addresses {
    /// Where engines connect, as `tcp://ip:port`; empty if nothing is bound.
    pub(crate) events: String,
    pub(crate) grpc_url: String,
    pub(crate) http_url: String,
    /// The picker's ext_proc and gRPC health addresses, if there is a picker.
    epp: Option<(String, String)>,
    /// Where clients reach the gateway, if there is one.
    listen: Option<String>,
}

/// How requests reach the picker, if endpoints are configured.
#[derive(Clone, Copy)]
pub(crate) enum FrontEnd {
    /// Envoy, which asks where each request goes.
    ExtProc,
    /// Clients connect directly.
    Gateway,
}

pub(crate) async fn start(config: &Config, process: &mut Process) -> Result<()> {
    let addresses = Box::pin(start_all(config, process, FrontEnd::ExtProc)).await?;
    let (ext_proc, health) = addresses.epp.unzip();
    tracing::info!(
        events = addresses.events,
        grpc = addresses.grpc_url,
        http = addresses.http_url,
        ext_proc,
        health,
        "standalone is up"
    );
    Ok(())
}

/// Everything, with a gateway as its front end.
pub(crate) async fn start_gateway(config: &Config, process: &mut Process) -> Result<()> {
    let addresses = Box::pin(start_all(config, process, FrontEnd::Gateway)).await?;
    tracing::info!(
        listen = addresses.listen,
        events = addresses.events,
        grpc = addresses.grpc_url,
        http = addresses.http_url,
        "gateway is up"
    );
    Ok(())
}

/// Starts everything. On return, every port is bound and queries are answered.
pub(crate) async fn start_all(
    config: &Config,
    process: &mut Process,
    front_end: FrontEnd,
) -> Result<Addresses> {
    let mut pool = match config.epp.is_used() {
        true => Some(Pool::open(config).await?),
        false => None,
    };
    let configured = config.models.clone();
    let config = &with_policy(config, pool.as_ref()).await?;
    let ingest = wiring::ingest(config)?;
    let ingestor_gate = process.readiness.gate("ingestor");
    let http = roles::bind_http(config, &config.scorer.http).await?;
    let http_port = http.address()?.port();
    let source = config.store.source();
    let is_in_memory = source.backend == Backend::Embedded && config.store.data.is_none();
    if let Some(pool) = pool.as_mut().filter(|_| is_in_memory) {
        pool.prompts_file = prompts_file(http_port);
    }
    let (http, store) = match source.backend {
        Backend::Embedded => {
            let progress = LoadProgress::default();
            let opening = OpenStore::embedded(config, progress.clone());
            roles::load(http, process.routes(), &ingestor_gate, &progress, opening).await?
        }
        Backend::Raft | Backend::Redis => {
            roles::examine_store(&source, &process.overview)?;
            (http, OpenStore::remote(&source, &process.metrics).await?)
        }
    };
    let mut scorer = ScorerRole::build(config, vec![store.clone()], http, process).await?;
    let tokenizers = pool.as_ref().map(|pool| scorer.follow(pool.descriptions()));
    if matches!(front_end, FrontEnd::ExtProc) && !config.epp.endpoints.is_empty() {
        // Another router may serve these engines.
        scorer.expect_no_prompts();
    }
    let replica = Arc::clone(scorer.replicas().first());
    let known = store.is_embedded().then(|| Arc::clone(&replica));
    let store_routes = store.routes();
    let (metrics, gate) = (&process.metrics, ingestor_gate);
    let ingestor = IngestorRole::start(ingest, store, known, metrics, gate).await?;
    if let Some(pool) = &mut pool {
        pool.ingestor = Some(ingestor.monitor());
        let follow = follow_engines(
            pool.descriptions(),
            watch::Sender::default().subscribe(),
            ingestor.monitor(),
            process.roles.stop(),
        );
        process.roles.spawn("engines' event sources", follow);
        let (views, library) = (pool.discovery.views(), scorer.library());
        let policy =
            wiring::policy_model::follow(configured, config.models.clone(), views, library);
        let policy = process.roles.stop().run_until_cancelled_owned(policy);
        process.roles.spawn("the policy's model", policy.map(drop));
    }
    let listed = pool.iter().flat_map(|pool| pool.control.list());
    let pooled = listed.filter(|it| it.endpoint.peer.is_none()).count();
    let events = ingestor.events();
    let (grpc_url, http_url) = scorer.urls()?;
    let announced = match &pool {
        Some(pool) if config.epp.is_announced() => Some(follow_announced(
            ingestor.monitor(),
            pool.control.clone(),
            config.epp.announced_networks.clone(),
            prompts_file(http_port).map(|file| file.with_extension("announced")),
            process.roles.stop(),
        )),
        _ => None,
    };
    let (mut epp, mut gateway) = (None, None);
    if let Some(pool) = pool {
        let settings = picker_settings(config);
        // Without configured scorers, the picker uses the scorer of this process.
        let scorers = match settings.scorers.is_empty() {
            true => Scorers::in_process(
                scorer.in_process(source.backend == Backend::Embedded),
                &settings,
            ),
            false => Scorers::start(settings),
        };
        match front_end {
            FrontEnd::ExtProc => {
                epp = Some(EppRole::build(config, pool, scorers, process).await?);
            }
            FrontEnd::Gateway => {
                let role = GatewayRole::build(config, pool, scorers, tokenizers, process);
                gateway = Some(role.await?);
            }
        }
    }
    let addresses = Addresses {
        events,
        grpc_url,
        http_url,
        epp: epp.as_ref().map(EppRole::addresses).transpose()?,
        listen: gateway.as_ref().map(GatewayRole::url).transpose()?,
    };
    let (pool_routes, services) = match (&epp, &gateway) {
        (Some(epp), _) => (epp.routes(), epp.picks().grpc()),
        (_, Some(gateway)) => (gateway.routes(), gateway.picks().grpc()),
        _ => (roles::epp::without_picker(), Default::default()),
    };
    let routes = ingestor.routes().merge(store_routes).merge(pool_routes);
    let routes = routes.merge(dashboard::routes(config, process));
    process.overview.ingestor.get_or_init(|| ingestor.monitor());
    scorer.spawn(process, routes, services);
    if let Some(announced) = announced {
        process.roles.spawn("announced engines", announced);
    }
    let monitor = ingestor.monitor();
    ingestor.spawn(config, &mut process.roles);
    if gateway.is_some() && is_in_memory {
        let engines = &config.ingest.connect;
        let replayed = engines.iter().filter(|engine| engine.replay.is_some());
        process
            .draining
            .run_until_cancelled(wait_for_replays(monitor, pooled, replayed.count()))
            .await;
    }
    match (epp, gateway) {
        // The other roles keep running until the last response has ended.
        (Some(epp), _) => epp.spawn(process),
        (_, Some(gateway)) => gateway.spawn(process),
        _ => process.stop_after_drain(std::future::ready(())),
    }
    // Callers log the addresses, which should not answer "not ready" by then.
    let loaded = replica.reached(Revision(0));
    process.draining.run_until_cancelled(loaded).await;
    Ok(addresses)
}

/// The configuration, extended by the model that the pool's policy names.
async fn with_policy(config: &Config, pool: Option<&Pool>) -> Result<Config> {
    let mut config = config.clone();
    let Some(pool) = pool else {
        return Ok(config);
    };
    let view = pool.view_within(POOL_TIMEOUT).await;
    if let Some(model) = wiring::policy_model::add_to(&mut config.models, &view)? {
        let engine = model.engine.as_ref();
        tracing::info!(
            model = model.name,
            aliases = ?model.aliases,
            source = model.source,
            profile = ?model.profile,
            block_size = model.block_size,
            hash_seed = engine.and_then(|engine| engine.hash_seed.as_deref()),
            "model of the traffic policy, with what is configured of it"
        );
    }
    Ok(config)
}
