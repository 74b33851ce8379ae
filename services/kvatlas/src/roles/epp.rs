//! `kvatlas epp`: a picker whose front end is Envoy's external processing.
//!
//! ```text
//!  manifests ─▶ pool ─┬─▶ engine monitor ───┐
//!                     └────────────────────▶ decider ◀─ scorers
//!  Envoy ⇄ ext_proc ────────────────────────────┘
//! ```

use std::sync::Arc;

use anyhow::Result;
use router_decision::Scorers;
use router_ext_proc::{Listeners, ReadinessAndShutdown, Settings, StreamStats};
use services_config::{Config, Role};
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::Process;
use super::overview::{self, OverviewRoleHandles};
use super::picker::{Picker, picker_settings};
use super::pool::Pool;
use super::process::ports::{bind_http, bound_url};
use super::warm_up::once_warm;

pub(crate) async fn start(config: &Config, process: &mut Process) -> Result<()> {
    let pool = Pool::open(config).await?;
    if config.epp.scorers.is_empty() {
        tracing::warn!("no scorer is configured: requests are routed by load and prompt memory");
    }
    let scorers = Scorers::start(picker_settings(config));
    let epp = EppRole::build(config, pool, scorers, process).await?;

    let http = bind_http(config, process, &config.epp.http).await?;
    let http_url = bound_url(&http)?;
    let parts = OverviewRoleHandles {
        picker: Some(&epp.picker),
        ..OverviewRoleHandles::default()
    };
    let overview = overview::join(config, process, Role::Epp, http.address()?.port(), parts);

    let page = overview::routes(config, process, &overview);
    process.serve_http(config, http, epp.picker.routes(&overview).merge(page));
    let grpc = epp.picker.serve_grpc(config, process).await?;

    let (ext_proc, health) = epp.addresses()?;
    epp.spawn(process, None);
    tracing::info!(ext_proc, health, http = http_url, grpc, "epp is up");
    Ok(())
}

/// A picker whose ports for Envoy are bound.
pub(super) struct EppRole {
    pub(super) picker: Picker,
    settings: Settings,
    streams: Arc<StreamStats>,
    ext_proc: TcpListener,
    /// The ports of `epp.pools`, in order.
    further_pools: Vec<TcpListener>,
    health: TcpListener,
}

impl EppRole {
    pub(super) async fn build(
        config: &Config,
        pool: Pool,
        scorers: Scorers,
        process: &Process,
    ) -> Result<Self> {
        let section = &config.picker();
        let streams = Arc::new(StreamStats::default());
        let picker = Picker::build(section, pool, scorers, Some(&streams), process)?;

        let mut further_pools = Vec::new();
        for address in section.pools.values() {
            further_pools.push(address.bind().await?);
        }

        Ok(Self {
            picker,
            settings: section.ext_proc(config.drain_timeout.duration()),
            streams,
            ext_proc: section.grpc.bind().await?,
            further_pools,
            health: section.health.bind().await?,
        })
    }

    /// The bound addresses of ext_proc and of gRPC health.
    pub(super) fn addresses(&self) -> Result<(String, String)> {
        let ext_proc = self.ext_proc.local_addr()?;
        let health = self.health.local_addr()?;
        Ok((ext_proc.to_string(), health.to_string()))
    }

    /// Starts everything. When the process drains, open streams finish before the other roles stop.
    /// gRPC health also waits for `is_warm`.
    pub(super) fn spawn(self, process: &mut Process, is_warm: Option<watch::Receiver<bool>>) {
        let shutdown = process.draining.clone();
        let callers = process.callers.ext_proc.clone();

        self.picker
            .spawn(process, "ext_proc", |decider, readiness| {
                let further_deciders = (1..).map(|pool| decider.for_pool(pool));
                let listeners = Listeners {
                    ext_proc: self.ext_proc,
                    pools: self
                        .further_pools
                        .into_iter()
                        .zip(further_deciders)
                        .collect(),
                    health: Some(self.health),
                    callers,
                };
                let lifecycle = ReadinessAndShutdown {
                    readiness: match is_warm {
                        Some(is_warm) => once_warm(readiness, is_warm),
                        None => readiness,
                    },
                    shutdown,
                };

                let decider = decider.for_pool(0);
                router_ext_proc::serve(listeners, decider, self.settings, self.streams, lifecycle)
            });
    }
}
