//! `kvatlas gateway`: a picker, and the proxy that forwards requests to the picked engine.
//!
//! ```text
//!  clients ⇄ proxy ⇄ engines
//!              │ ▲
//!              ▼ │
//!            picker ⇄ scorer: in this process, or elsewhere
//! ```

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use common_server::access::AllowedClients;
use common_server::port::BoundPort;
use common_server::tls::TlsSource;
use futures::future::join;
use pool_monitor::Engines;
use router_decision::{PickerSettings, Scorers};
use router_gateway::{Gateway, GatewaySettings, Keys, PROTOCOLS, register_key_metrics};
use services_config::{Config, Role};
use tokio::signal::ctrl_c;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::overview::{self, OverviewRoleHandles};
use super::picker::{Picker, picker_settings};
use super::pool::Pool;
use super::process::ports::{bind_admin, bound_url};
use super::scorer::TokenizerWaiter;
use super::warm_up::{WarmUpReadinessWaiter, wait_briefly};
use super::{Process, ReloadedConfigReceiver, open_files};

/// The most engines that are tried for one request.
const CHOICES: usize = 16;

/// A gateway whose scorers are other processes.
pub(super) async fn start(config: &Config, process: &mut Process) -> Result<()> {
    let pool = Pool::open(config).await?;
    let scorers = Scorers::start(picker_settings(config));
    let gateway = GatewayRole::build(config, pool, scorers, None, process).await?;

    let http = bind_admin(config, process, Role::Gateway).await?;
    let http_url = bound_url(&http)?;
    let parts = OverviewRoleHandles {
        picker: Some(&gateway.picker),
        ..OverviewRoleHandles::default()
    };
    let overview = overview::join(
        config,
        process,
        Role::Gateway,
        http.address()?.port(),
        parts,
    );

    let page = overview::routes(config, process, &overview);
    process.serve_http(config, http, gateway.picker.routes(&overview).merge(page));
    let grpc = gateway.picker.serve_grpc(config, process).await?;

    let listen = gateway.url()?;
    gateway.spawn(process);
    tracing::info!(listen, http = http_url, grpc, "gateway is up");
    Ok(())
}

/// A gateway whose port is bound.
pub(super) struct GatewayRole {
    pub(super) picker: Picker,
    engines: Arc<Engines>,
    keys: Arc<Keys>,
    settings: GatewaySettings,
    port: BoundPort,
    warm_up: WarmUpReadinessWaiter,
}

impl GatewayRole {
    /// There are `tokenizers` if the scorer is in this process.
    pub(super) async fn build(
        config: &Config,
        pool: Pool,
        scorers: Scorers,
        tokenizers: Option<TokenizerWaiter>,
        process: &Process,
    ) -> Result<Self> {
        anyhow::ensure!(
            config.epp.pools.is_empty(),
            "epp.pools is for pickers behind Envoy. A gateway serves all models of one pool: \
             remove the setting, and let that pool select all engines"
        );
        let section = &config.gateway;

        let epp = PickerSettings {
            choices: CHOICES,
            transfers_kv: section.hand_over || !config.epp.prefill_endpoints.is_empty(),
            ..config.picker()
        };
        let engines = Arc::clone(&pool.engines);
        let warm_up = WarmUpReadinessWaiter::new(&pool, tokenizers, process);
        let picker = Picker::build(&epp, pool, scorers, None, process)?;

        let keys = Keys::read(section.keys.clone(), section.engine_key.clone())?;
        let settings = GatewaySettings {
            decision_timeout: epp.serve.decision_timeout,
            trusts_clients: epp.trust_clients,
            cluster: config.cluster.clone(),
            files_max: open_files::for_requests(section.requests_max),
            ..section.clone()
        };

        let tls = match &section.certificates {
            Some(folder) => TlsSource::directory(folder),
            None => TlsSource::Plaintext,
        };
        // The gateway checks its clients itself, so that a refusal has their API's form.
        let access = AllowedClients::default();
        let port = BoundPort::bind(&section.http, &PROTOCOLS, &tls, access).await?;

        Ok(Self {
            picker,
            engines,
            keys: Arc::new(keys),
            settings,
            port,
            warm_up,
        })
    }

    /// The clients' base URL, with the address that is bound.
    pub(super) fn url(&self) -> Result<String> {
        let url = bound_url(&self.port)?;
        Ok(format!("{url}{}/v1", self.settings.path_prefix))
    }

    /// Starts everything. When the process drains, open responses finish before the other roles
    /// stop.
    pub(super) fn spawn(self, process: &mut Process) {
        let is_warm = self.warm_up.spawn(process);

        let reloading_keys = Arc::clone(&self.keys).follow(process.roles.stop());
        process.roles.spawn("API keys", reloading_keys);

        let leaving = process.leaving.clone();
        let shutdown = end_of_accepting(process.draining.clone(), self.settings.drain_delay);
        let readiness = process.readiness.clone();
        let metrics = process.metrics.clone();
        let reloads = process.reloads();
        let clients = process.callers.gateway.clone();
        let sample_readers = process.callers.key_sample.clone();
        self.picker.spawn(process, "gateway", |decider, _| {
            metrics.register(|registry| register_key_metrics(registry, Arc::clone(&self.keys)));

            let is_ready = {
                let leaving = leaving.clone();
                move || readiness.report().ready && !leaving.is_cancelled()
            };
            let gateway = Gateway::new(decider, self.engines, self.keys, is_ready, self.settings)
                .with_allowlists(clients, sample_readers);
            metrics.attach(Arc::clone(&gateway.stats().registry));

            let port = self.port;
            async move {
                let gateway = Arc::new(gateway);
                let following = join(
                    follow_limits(Arc::clone(&gateway), reloads),
                    follow_leaving(Arc::clone(&gateway), leaving),
                );
                let _following = AbortOnDropHandle::new(tokio::spawn(following));

                // Meanwhile clients wait in the port's backlog.
                wait_briefly(is_warm).await;
                router_gateway::serve(port, gateway, Box::pin(shutdown)).await
            }
        });
    }
}

async fn follow_limits(gateway: Arc<Gateway>, mut reloads: ReloadedConfigReceiver) {
    loop {
        let config = reloads.next().await;
        gateway.reload(&config.gateway);
    }
}

async fn follow_leaving(gateway: Arc<Gateway>, leaving: CancellationToken) {
    leaving.cancelled().await;
    gateway.start_leaving();
}

/// Completes `delay` after the drain begins, so that load balancers notice it first. Ctrl-C skips
/// the delay, since a process in a terminal has no load balancer.
async fn end_of_accepting(draining: CancellationToken, delay: Duration) {
    let delayed = async {
        draining.cancelled().await;
        tokio::time::sleep(delay).await;
    };
    tokio::select! {
        () = delayed => {}
        Ok(()) = ctrl_c() => {}
    }

    // The signal handler may cancel `draining` only after `ctrl_c` has returned.
    draining.cancelled().await;
}
