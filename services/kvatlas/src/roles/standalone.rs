//! `kvatlas standalone`: all roles in one process, on the embedded store.
//!
//! ```text
//!  engines ─▶ ingestor ─▶ embedded store ─▶ replica ─▶ scorer ─▶ gRPC, HTTP
//!                                                        ▲
//!                         Envoy ⇄ picker, if asked for ──┘
//! ```
//! The roles use the same interfaces as they would across processes.

mod announced;
mod in_process;
mod prompts_file;
mod saved_commands;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use common_server::admin::ReadinessConditionHandle;
use common_server::port::BoundPort;
use indexer_ingest::{IngestorMonitor, wait_for_replays};
use indexer_store::{Backend, LoadProgress};
use proto_model::Revision;
use router_admin::PoolAdmin;
use router_decision::Scorers;
use scorer_server::{ExtraServices, Replica};
use services_config::{Config, Role};
use services_overview::{RoundRobinComparison, StoreNodeStatuses};

use self::prompts_file::prompts_file;
use self::saved_commands::CommandsFile;
use super::epp::EppRole;
use super::gateway::GatewayRole;
use super::ingestor::{IngestorRole, follow_engines};
use super::open_store::{OpenStore, watch_members};
use super::overview::{self, OverviewRoleHandles};
use super::picker::{Picker, picker_settings};
use super::pool::Pool;
use super::process::ports::bind_admin;
use super::scorer::{ScorerRole, TokenizerWaiter};
use super::warm_up::{WarmUpReadinessWaiter, wait_briefly};
use super::{Process, no_picker};

/// How long startup waits for the pool's source to sync.
const POOL_TIMEOUT: Duration = Duration::from_secs(10);

/// The addresses that the process has bound.
pub(crate) struct BoundAddresses {
    /// Where engines connect, as `tcp://ip:port`; empty if nothing is bound.
    pub(crate) events: String,
    pub(crate) grpc_url: String,
    pub(crate) http_url: String,
    /// The picker's ext_proc and gRPC health addresses, if there is a picker.
    epp: Option<(String, String)>,
    /// Where clients reach the gateway, if there is one.
    pub(crate) listen: Option<String>,
}

/// How requests reach the picker, if endpoints are configured.
#[derive(Clone, Copy)]
pub(crate) enum FrontEnd {
    /// Envoy, which asks where each request goes.
    ExtProc,
    /// Clients connect directly.
    Gateway,
}

impl FrontEnd {
    fn role(self) -> Role {
        match self {
            Self::ExtProc => Role::Standalone,
            Self::Gateway => Role::Gateway,
        }
    }
}

pub(crate) async fn start(config: &Config, process: &mut Process) -> Result<()> {
    let standalone = Box::pin(Standalone::build(config, process, FrontEnd::ExtProc)).await?;
    let addresses = Box::pin(standalone.spawn(process, None)).await;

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
pub(super) async fn start_gateway(config: &Config, process: &mut Process) -> Result<()> {
    let standalone = Box::pin(Standalone::build(config, process, FrontEnd::Gateway)).await?;
    let addresses = Box::pin(standalone.spawn(process, None)).await;

    tracing::info!(
        listen = addresses.listen,
        events = addresses.events,
        grpc = addresses.grpc_url,
        http = addresses.http_url,
        "gateway is up"
    );
    Ok(())
}

/// All roles, with their ports bound.
pub(crate) struct Standalone {
    pub(crate) addresses: BoundAddresses,
    /// With the model of the pool's policy.
    config: Config,
    role: Role,
    http_port: u16,
    store: OpenStore,
    store_nodes: Arc<StoreNodeStatuses>,
    scorer: ScorerRole,
    ingestor: IngestorRole,
    picker: Option<PickerRole>,
    pooled_engines: usize,
}

impl Standalone {
    pub(crate) async fn build(
        configured: &Config,
        process: &mut Process,
        front_end: FrontEnd,
    ) -> Result<Self> {
        let mut pool = None;
        if configured.epp.is_used() {
            pool = Some(Pool::open(configured).await?);
        }
        let config = &with_policy_model(configured, pool.as_ref(), process).await?;
        let mut ingest_settings = services_config::ingest_settings(config)?;
        // A gateway's requests run on the ingestor's own threads, so yielding would only delay them.
        ingest_settings.yields_to_queries = matches!(front_end, FrontEnd::ExtProc);

        let ingestor_gate = process.readiness.gate("ingestor");
        let http = bind_admin(config, process, front_end.role()).await?;
        let http_port = http.address()?.port();
        let store_nodes = Arc::default();
        let (http, store) = open_store(config, http, &ingestor_gate, &store_nodes, process).await?;

        // Before the scorer reads the store, so that the picker starts with the drains.
        let mut commands_file = None;
        if let Some(pool) = &pool
            && let Some(path) = prompts_file(http_port)
        {
            let file = CommandsFile {
                path: path.with_file_name(format!("commands-{http_port}")),
                has_drains: is_index_in_memory(config),
            };
            file.restore(&*store.writer, &pool.engines).await;
            commands_file = Some(file);
        }

        let mut scorer = ScorerRole::build(config, vec![store.clone()], http, process).await?;
        if matches!(front_end, FrontEnd::ExtProc) && !config.epp.endpoints.is_empty() {
            // Another router may serve these engines.
            scorer.expect_no_prompts();
        }

        let replica = scorer.replicas().first();
        let own_replica = store.is_embedded().then(|| Arc::clone(replica));
        let ingestor = IngestorRole::start(
            ingest_settings,
            store.clone(),
            own_replica,
            process,
            ingestor_gate,
        )
        .await?;
        let monitor = ingestor.monitor();

        let mut pooled_engines = 0;
        let mut picker = None;
        if let Some(mut pool) = pool {
            let tokenizers = scorer.follow(pool.descriptions());
            connect_pool_to_ingestor(config, &mut pool, &monitor, http_port, process);
            follow_policy_model(configured, config, &pool, &scorer, process);

            pooled_engines = pool.engine_count();
            let role =
                PickerRole::build(front_end, config, pool, &scorer, tokenizers, process).await?;
            if let Some(file) = commands_file {
                let (admin, member) = (role.picker().pool_parts().admin, role.picker().member());
                let saving = file.keep_saving(admin, member, process.roles.stop());
                process.roles.spawn("saved drains and adapters", saving);
            }
            picker = Some(role);
        }

        Ok(Self {
            addresses: BoundAddresses::of(&ingestor, &scorer, picker.as_ref())?,
            config: config.clone(),
            role: front_end.role(),
            http_port,
            store,
            store_nodes,
            scorer,
            ingestor,
            picker,
            pooled_engines,
        })
    }

    /// `None` without a picker.
    pub(crate) fn pool_admin(&self) -> Option<Arc<PoolAdmin>> {
        Some(self.picker.as_ref()?.picker().pool_parts().admin)
    }

    /// Starts everything. On return, queries are answered. The dashboard shows the demo's `comparison`.
    pub(crate) async fn spawn(
        self,
        process: &mut Process,
        comparison: Option<Arc<RoundRobinComparison>>,
    ) -> BoundAddresses {
        let config = &self.config;
        let monitor = self.ingestor.monitor();
        let replica = Arc::clone(self.scorer.replicas().first());

        let parts = OverviewRoleHandles {
            scorer: Some(self.scorer.scorer()),
            ingestor: Some(monitor.clone()),
            picker: self.picker.as_ref().map(PickerRole::picker),
            store_nodes: self.store_nodes,
            comparison,
        };
        let overview = overview::join(config, process, self.role, self.http_port, parts);

        let (picker_routes, picker_services) = match &self.picker {
            Some(role) => (
                role.picker().routes(&overview),
                role.picker().grpc_services(),
            ),
            None => (no_picker::routes(), ExtraServices::default()),
        };
        let routes = self
            .ingestor
            .routes()
            .merge(self.store.routes())
            .merge(picker_routes)
            .merge(overview::routes(config, process, &overview));
        self.scorer.spawn(process, routes, picker_services);
        self.ingestor.spawn(config, process);

        if self.picker.is_some() {
            let refilled =
                refill_index(config, &monitor, self.pooled_engines, &self.store, &replica);
            process.draining.run_until_cancelled(refilled).await;
        }

        // With a picker, the other roles keep running until its last response has ended.
        match self.picker {
            Some(PickerRole::Epp(epp, warm_up)) => {
                let is_warm = warm_up.spawn(process);
                epp.spawn(process, Some(is_warm.clone()));
                process
                    .draining
                    .run_until_cancelled(wait_briefly(is_warm))
                    .await;
            }
            Some(PickerRole::Gateway(gateway)) => gateway.spawn(process),
            None => process.stop_after_drain(std::future::ready(())),
        }

        // Callers log the addresses, which should not answer "not ready" by then.
        let loaded = replica.reached(Revision(0));
        process.draining.run_until_cancelled(loaded).await;
        self.addresses
    }
}

/// Returns the HTTP port too, which answers probes while an embedded store loads.
async fn open_store(
    config: &Config,
    http: BoundPort,
    gate: &ReadinessConditionHandle,
    nodes: &Arc<StoreNodeStatuses>,
    process: &mut Process,
) -> Result<(BoundPort, OpenStore)> {
    let source = config.store.source();
    match source.backend {
        Backend::Embedded => {
            let progress = LoadProgress::default();
            let opening = OpenStore::embedded(config, progress.clone(), &process.metrics);
            process
                .answer_probes_while(http, gate, &progress, opening)
                .await
        }
        Backend::Raft | Backend::Redis => {
            watch_members(&source, nodes)?;
            let nodes = Arc::clone(nodes);
            process.admit_members(move || nodes.addresses());
            Ok((http, OpenStore::remote(&source, &process.metrics).await?))
        }
    }
}

fn is_index_in_memory(config: &Config) -> bool {
    config.store.backend == Backend::Embedded && config.store.data.is_none()
}

/// The ingestor subscribes to the pool's engines, and the pool takes the engines that announce
/// themselves to the ingestor. The files that outlast a restart are named after `http_port`.
fn connect_pool_to_ingestor(
    config: &Config,
    pool: &mut Pool,
    ingestor: &IngestorMonitor,
    http_port: u16,
    process: &mut Process,
) {
    pool.ingestor = Some(ingestor.clone());
    if is_index_in_memory(config) {
        pool.prompts_file = prompts_file(http_port);
    }

    let following = follow_engines(
        Arc::clone(&pool.engines),
        pool.control.clone(),
        ingestor.clone(),
    );
    process.spawn_until_stop("engines' event sources", following);

    if config.epp.is_announced() {
        let following = announced::follow(
            ingestor.clone(),
            pool.control.clone(),
            config.epp.announced_networks.clone(),
            prompts_file(http_port).map(|file| file.with_extension("announced")),
            process.roles.stop(),
        );
        process.roles.spawn("announced engines", following);
    }
}

/// Waits until the engines' replays have filled an in-memory index. Meanwhile clients wait in the
/// backlog of the front end's port.
async fn refill_index(
    config: &Config,
    ingestor: &IngestorMonitor,
    pooled_engines: usize,
    store: &OpenStore,
    replica: &Replica,
) {
    if !is_index_in_memory(config) {
        return;
    }

    let configured = &config.ingest.connect;
    let with_replay = configured
        .iter()
        .filter(|engine| engine.replay.is_some())
        .count();
    if !wait_for_replays(ingestor, pooled_engines, with_replay).await {
        tracing::info!("not all engines have replayed their events yet; serving begins");
        return;
    }

    if let Some(revision) = store.revision() {
        replica.reached(revision).await;
    }
}

/// A picker with its front end.
enum PickerRole {
    Epp(Box<EppRole>, WarmUpReadinessWaiter),
    Gateway(Box<GatewayRole>),
}

impl PickerRole {
    async fn build(
        front_end: FrontEnd,
        config: &Config,
        pool: Pool,
        scorer: &ScorerRole,
        tokenizers: TokenizerWaiter,
        process: &Process,
    ) -> Result<Self> {
        let settings = picker_settings(config);
        let scorers = if settings.scorers.is_empty() {
            let own = in_process::InProcessScorer::new(scorer, is_index_in_memory(config));
            Scorers::in_process(Arc::new(own), &settings)
        } else {
            Scorers::start(settings)
        };

        match front_end {
            FrontEnd::ExtProc => {
                let warm_up = WarmUpReadinessWaiter::new(&pool, Some(tokenizers), process);
                let epp = EppRole::build(config, pool, scorers, process).await?;
                Ok(Self::Epp(Box::new(epp), warm_up))
            }
            FrontEnd::Gateway => {
                let gateway =
                    GatewayRole::build(config, pool, scorers, Some(tokenizers), process).await?;
                Ok(Self::Gateway(Box::new(gateway)))
            }
        }
    }

    fn picker(&self) -> &Picker {
        match self {
            Self::Epp(epp, _) => &epp.picker,
            Self::Gateway(gateway) => &gateway.picker,
        }
    }
}

impl BoundAddresses {
    fn of(
        ingestor: &IngestorRole,
        scorer: &ScorerRole,
        picker: Option<&PickerRole>,
    ) -> Result<Self> {
        let (grpc_url, http_url) = scorer.urls()?;
        let mut addresses = Self {
            events: ingestor.events(),
            grpc_url,
            http_url,
            epp: None,
            listen: None,
        };

        match picker {
            Some(PickerRole::Epp(epp, _)) => addresses.epp = Some(epp.addresses()?),
            Some(PickerRole::Gateway(gateway)) => addresses.listen = Some(gateway.url()?),
            None => {}
        }
        Ok(addresses)
    }
}

/// Follows the changes of the pool's policy after the start. `running` is `configured` with the
/// policy as it was at the start.
fn follow_policy_model(
    configured: &Config,
    running: &Config,
    pool: &Pool,
    scorer: &ScorerRole,
    process: &mut Process,
) {
    let following = services_config::follow_policy_model(
        configured.models.clone(),
        running.models.clone(),
        pool.discovery.views(),
        scorer.library(),
    );
    process.spawn_until_stop("the policy's model", following);
}

/// The configuration, extended by the model that the pool's policy names.
async fn with_policy_model(
    config: &Config,
    pool: Option<&Pool>,
    process: &mut Process,
) -> Result<Config> {
    let mut config = config.clone();
    let Some(pool) = pool else {
        return Ok(config);
    };

    let view = pool.view_within(POOL_TIMEOUT).await;
    if let Some(model) = services_config::add_policy_model(&mut config.models, &view)? {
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
    process.policy = Some(view);
    Ok(config)
}
