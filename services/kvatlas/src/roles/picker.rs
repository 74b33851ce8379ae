//! The parts of a picker that all front ends share: the pool, the scorers, the decider and `Pick`.

mod pick_http;
mod readiness;

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Result;
use axum::Router;
use common_live::LiveViewMember;
use common_server::admin::ReadinessConditionHandle;
use common_server::drain::IntoRoleResult;
use indexer_ingest::IngestorMonitor;
use pool_discovery::{Departure, PoolControl};
use proto_api::v1::picker_server;
use router_admin::{DrainFollower, PoolAdmin};
use router_decision::{Decider, DepartedEndpointRemover, PickerSettings, Scorers};
use router_ext_proc::StreamStats;
use router_pick_api::{PICK_CHOICES, PickHandler, PickService};
use scorer_server::{ExtraServices, GrpcSettings};
use services_config::Config;
use services_overview::{Overview, PickerStatusSources};
use tokio::sync::{mpsc, watch};

use super::overview::host_name;
use super::pool::{Pool, reload_pool};
use super::process::ports::{bind_grpc, bound_url};
use super::{Process, ReloadedConfigReceiver};

pub(super) struct Picker {
    pool: Pool,
    scorers: Arc<Scorers>,
    decider: Arc<Decider>,
    admin: Arc<PoolAdmin>,
    picks: Arc<PickHandler>,
    pick_service: PickService,
    pool_gate: ReadinessConditionHandle,
    takes_candidates: bool,
    prefill_rate: u32,
    cluster: Option<String>,
}

impl Picker {
    /// `envoy_streams` is set if the front end is ext_proc.
    pub(super) fn build(
        section: &PickerSettings,
        pool: Pool,
        scorers: Scorers,
        envoy_streams: Option<&StreamStats>,
        process: &Process,
    ) -> Result<Self> {
        scorers.count_into(Arc::clone(&process.counter) as _);
        let scorers = Arc::new(scorers);

        let decider_settings = PickerSettings {
            // `Pick` needs its fallbacks. Envoy gets only as many endpoints as the setting says.
            choices: section.choices.max(PICK_CHOICES),
            is_behind_envoy: envoy_streams.is_some(),
            ..section.clone()
        };
        let decider = Decider::new(
            Arc::clone(&pool.engines),
            Arc::clone(&scorers),
            decider_settings,
        );
        let decider = Arc::new(decider);
        let picks = Arc::new(PickHandler::new(Arc::clone(&decider), pool.control.clone()));

        let drains = DrainFollower::new(
            Arc::clone(scorers.member()),
            pool.control.clone(),
            Arc::clone(&pool.engines),
            Arc::clone(&decider),
        );
        let admin = Arc::new(PoolAdmin {
            drains,
            control: pool.control.clone(),
            decider: Arc::clone(&decider),
            engines: Arc::clone(&pool.engines),
            has_ingestor: pool.ingestor.is_some(),
            operators: section.operator_networks.clone(),
        });

        picks.count_failures_of(&process.failed_calls);
        let metrics = &process.metrics;
        metrics.attach(picks.registry());
        metrics.attach(Arc::clone(&decider.stats().registry));
        metrics.attach(Arc::clone(&scorers.stats().registry));
        if let Some(streams) = envoy_streams {
            metrics.attach(Arc::clone(&streams.registry));
        }
        metrics.register(|registry| {
            let source_status = pool.discovery.status();
            router_admin::register_metrics(registry, &decider, Arc::clone(&scorers), source_status);
        });

        if !section.scorers.is_empty() && !readiness::knows_a_scorer(&scorers) {
            let gate = process.readiness.gate("scorers");
            let waiting = readiness::wait_for_scorers(gate, Arc::clone(&scorers));
            tokio::spawn(process.roles.stop().run_until_cancelled_owned(waiting));
        }

        Ok(Self {
            pool,
            scorers,
            decider,
            admin,
            pick_service: PickService::new(Arc::clone(&picks), section),
            picks,
            pool_gate: process.readiness.gate("pool"),
            takes_candidates: section.takes_candidates(),
            prefill_rate: section.policy.prefill_rate,
            cluster: section.cluster.clone(),
        })
    }

    pub(super) fn pool_parts(&self) -> PickerStatusSources {
        PickerStatusSources {
            admin: Arc::clone(&self.admin),
            prefill_rate: self.prefill_rate,
            takes_candidates: self.takes_candidates,
        }
    }

    pub(super) fn member(&self) -> Arc<LiveViewMember> {
        Arc::clone(self.scorers.member())
    }

    /// The HTTP routes below `/v1/pool` and `/v1/pick`.
    pub(super) fn routes(&self, overview: &Arc<Overview>) -> Router {
        self.admin
            .routes(Arc::clone(overview) as _)
            .merge(pick_http::routes(self.pick_service.clone()))
    }

    pub(super) fn grpc_services(&self) -> ExtraServices {
        ExtraServices {
            routes: self.pick_service.grpc_routes(),
            names: vec![picker_server::SERVICE_NAME],
            ..ExtraServices::default()
        }
    }

    /// Serves `Pick` over gRPC at `epp.pick_grpc`, if that is set. Returns the port's URL.
    pub(super) async fn serve_grpc(
        &self,
        config: &Config,
        process: &mut Process,
    ) -> Result<Option<String>> {
        let Some(address) = &config.epp.pick_grpc else {
            return Ok(None);
        };

        let port = bind_grpc(config, process, address).await?;
        let url = bound_url(&port)?;
        let services = ExtraServices {
            readiness: process.readiness.clone(),
            failed_calls: process.failed_calls.clone(),
            ..self.grpc_services()
        };
        let server = services.serve(port, GrpcSettings::default(), process.roles.stop());
        process.roles.spawn("gRPC of Pick", server);
        Ok(Some(url))
    }

    /// Starts everything, including the front end that `serve` makes of the decider and the pool's
    /// readiness. The front end drains when the process does, and the other roles stop after it.
    pub(super) fn spawn<F>(
        self,
        process: &mut Process,
        front_end: &'static str,
        serve: impl FnOnce(Arc<Decider>, watch::Receiver<bool>) -> F,
    ) where
        F: Future<Output: IntoRoleResult> + Send + 'static,
    {
        // The process ends when the front end has ended, or when a part fails.
        process.stop_after_drain(std::future::pending());
        let pool = self.pool;

        // A standalone must be ready when it logs its addresses.
        let has_own_scorer = self.scorers.member().has_own_scorer();
        let drains_gate = (!has_own_scorer).then(|| process.readiness.gate("drains"));

        let following = follow_settings(Arc::clone(&self.decider), pool.control, process.reloads());
        process.spawn_until_stop("picker's settings", following);

        if let Some(departures) = pool.departures {
            let remover = DepartedEndpointRemover {
                scorers: Arc::clone(&self.scorers),
                views: pool.discovery.views(),
                cluster: self.cluster,
            };
            process.spawn_until_stop(
                "departures",
                remove_departed(remover, departures, pool.ingestor),
            );
        }

        if let Some(costs) = pool.deletion_costs {
            let draining = process.draining.clone();
            let is_stopping = move || draining.is_cancelled();
            let sending = Arc::clone(&self.admin).send_deletion_costs(costs, is_stopping);
            process.spawn_until_stop("deletion costs", sending);
        }

        let (ready, readiness) = watch::channel(false);
        process.spawn_until_stop("readiness of the pool", async move {
            // The pool gets updates for as long as this task owns these two.
            let discovery = pool.discovery;
            let _monitor = pool.monitor;
            readiness::report_pool(
                self.pool_gate,
                ready,
                discovery.views(),
                self.takes_candidates,
            )
            .await;
        });

        if let Some(file) = pool.prompts_file {
            let saving = self.decider.save_prompts(file, process.roles.stop());
            process.roles.spawn("saved prompts", saving);
        }
        process.spawn_until_stop("tickets", async move { self.picks.expire_tickets().await });

        let drains = Arc::clone(&self.admin.drains);
        process.spawn_until_stop("drains of the pool", Arc::clone(&drains).run());

        let serving = serve(self.decider, readiness);
        let draining = process.draining.clone();
        let stop = process.roles.stop();
        process.roles.spawn(front_end, async move {
            // Meanwhile callers wait in the port's backlog.
            drains.started().await;
            if let Some(gate) = &drains_gate {
                gate.ready();
            }

            let result = serving.await;
            self.scorers.stop().await;
            if draining.is_cancelled() {
                stop.cancel();
            }
            result
        });
    }
}

async fn follow_settings(
    decider: Arc<Decider>,
    control: PoolControl,
    mut reloads: ReloadedConfigReceiver,
) {
    loop {
        let config = reloads.next().await;
        decider.reload(&config.picker());
        reload_pool(&control, &config).await;
    }
}

/// Removes departed endpoints from the index, one at a time, until their source ends.
async fn remove_departed(
    remover: DepartedEndpointRemover,
    mut departures: mpsc::Receiver<Departure>,
    ingestor: Option<IngestorMonitor>,
) {
    while let Some(departure) = departures.recv().await {
        let connected = match &ingestor {
            Some(ingestor) => connected_addresses(ingestor).await,
            None => BTreeSet::new(),
        };
        remover.remove(&departure, &connected).await;
    }
}

async fn connected_addresses(ingestor: &IngestorMonitor) -> BTreeSet<String> {
    ingestor
        .publishers()
        .await
        .iter()
        .filter(|view| view.connections > 0)
        .map(|view| view.publisher.endpoint.address().to_owned())
        .collect()
}

/// Section `epp`, with this process's name and credentials.
pub(super) fn picker_settings(config: &Config) -> PickerSettings {
    PickerSettings {
        scorer_tls: config.access.client_tls(),
        scorer_token_file: config.access.token_file.clone(),
        name: host_name(),
        ..config.epp.clone()
    }
}
