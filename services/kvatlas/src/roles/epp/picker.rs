//! The parts of a picker that all front ends share: pool, loads, scorers, decisions.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use axum::Router;
use common_server::admin::ReadyGate;
use common_server::drain::RoleEnd;
use ipnet::IpNet;
use router_decision::{Decider, PickerSettings, Scorers};
use router_discovery::{PoolView, Strategy};
use router_ext_proc::StreamStats;
use router_pick_api::{PICK_CHOICES, Picks};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::departed::Remover;
use super::metrics::EppCollector;
use super::pick_routes::PickService;
use super::pool::Pool;
use super::pool_metrics::PoolCollector;
use super::{administration, pool_routes};
use crate::config::Config;
use crate::dashboard::overview::PoolParts;
use crate::roles::Process;
use crate::roles::peers::PeerCollector;

/// Logged whenever the pool becomes empty.
const NO_ENDPOINTS: &str = "the pool has no ready endpoint, so every request is refused with 503: \
    list endpoints (--endpoint HOST:PORT, or a KVAtlasEndpoints or Pod object in the manifests), \
    or, in Kubernetes, see that pods which the InferencePool or epp.pool.selector selects are Ready";

const ALL_DRAINED: &str = "the pool has no ready endpoint that is not drained, so every request is \
    refused with 503: kvatlas pool add ENDPOINT ends a drain";

/// Logged once, because an operator who runs scorers expects them to be used.
const BY_LOAD: &str = "requests are routed by load alone, and scorers are not asked: epp.strategy is \
    load, or the pool's annotation routing-strategy is DEFAULT";

/// How long a new picker is not ready while its scorers' names have no address. Longer than DNS
/// servers remember that.
const SCORERS_TIMEOUT: Duration = Duration::from_secs(60);
const SCORERS_TICK: Duration = Duration::from_millis(50);

pub(crate) struct Picker {
    pool: Pool,
    scorers: Arc<Scorers>,
    decider: Arc<Decider>,
    picks: Arc<Picks>,
    pub(crate) service: PickService,
    takes_candidates: bool,
    gate: ReadyGate,
    cluster: Option<String>,
    operators: Vec<IpNet>,
}

impl Picker {
    /// `streams` is set if the front end is ext_proc.
    pub(crate) fn build(
        section: &PickerSettings,
        pool: Pool,
        scorers: Scorers,
        streams: Option<Arc<StreamStats>>,
        process: &Process,
    ) -> Result<Self> {
        if let Some(note) = section.policy.without_effect() {
            tracing::warn!("{note}");
        }
        let named = PickerSettings {
            name: host_name(),
            ..section.clone()
        };
        scorers.share_readings(Arc::clone(&pool.engines), &named);
        scorers.count_into(Arc::clone(&process.overview.counter) as _);
        let scorers = Arc::new(scorers);
        let decider = Decider::new(
            Arc::clone(&pool.engines),
            Arc::clone(&scorers),
            // Envoy gets only as many as the setting says.
            PickerSettings {
                choices: section.choices.max(PICK_CHOICES),
                is_behind_envoy: streams.is_some(),
                ..section.clone()
            },
        );
        let decider = Arc::new(decider);
        let (control, engines) = (pool.control.clone(), Arc::clone(&pool.engines));
        process.overview.pool.get_or_init(|| PoolParts {
            engines: Arc::clone(&engines),
            list: Box::new(pool_routes::lister(control, Arc::clone(&decider), engines)),
            prefill_rate: section.policy.prefill_rate,
        });
        let picks = Arc::new(Picks::new(Arc::clone(&decider), pool.control.clone()));
        process.metrics.attach(picks.registry());
        let collector = EppCollector {
            status: pool.discovery.status(),
            engines: Arc::clone(&pool.engines),
            scorers: Arc::clone(&scorers),
        };
        let metrics = &process.metrics;
        metrics.attach(Arc::clone(&decider.stats().registry));
        metrics.attach(Arc::clone(&scorers.stats().registry));
        if let Some(streams) = streams {
            metrics.attach(Arc::clone(&streams.registry));
        }
        metrics.register(|registry| registry.register_collector(Box::new(collector)));
        let of_pool = Box::new(PoolCollector(Arc::clone(&pool.engines)));
        metrics.register(|registry| registry.register_collector(of_pool));
        let of_peers = Box::new(PeerCollector(Arc::clone(&pool.engines)));
        metrics.register(|registry| registry.register_collector(of_peers));
        if !section.scorers.is_empty() && scorers.known_and_asked().0 == 0 {
            let (gate, scorers) = (process.readiness.gate("scorers"), Arc::clone(&scorers));
            let waiting = await_scorers(gate, scorers);
            tokio::spawn(process.roles.stop().run_until_cancelled_owned(waiting));
        }
        Ok(Self {
            pool,
            scorers,
            decider,
            service: PickService::new(Arc::clone(&picks), section),
            picks,
            takes_candidates: section.takes_candidates(),
            gate: process.readiness.gate("pool"),
            cluster: section.cluster.clone(),
            operators: section.operator_networks.clone(),
        })
    }

    pub(crate) fn routes(&self) -> Router {
        let control = self.pool.control.clone();
        let (decider, engines) = (Arc::clone(&self.decider), Arc::clone(&self.pool.engines));
        administration::router(Arc::clone(&engines), self.operators.clone())
            .merge(pool_routes::router(
                control,
                decider,
                engines,
                self.operators.clone(),
            ))
            .merge(self.service.http())
    }

    /// Starts everything, including the front end that `serve` makes. The front end drains when the
    /// process does, and the other roles stop after it has ended.
    pub(crate) fn spawn<F>(
        self,
        process: &mut Process,
        front_end: &'static str,
        serve: impl FnOnce(Arc<Decider>, watch::Receiver<bool>) -> F,
    ) where
        F: Future<Output: RoleEnd> + Send + 'static,
    {
        // The process ends when the front end has ended, or when a part fails.
        process.stop_after_drain(std::future::pending());
        let (draining, roles) = (process.draining.clone(), &mut process.roles);
        let stop = roles.stop();
        let Pool {
            discovery,
            departures,
            control: _,
            engines: _,
            monitor,
            ingestor,
            prompts_file,
        } = self.pool;
        if let Some(departures) = departures {
            let remover = Remover {
                scorers: Arc::clone(&self.scorers),
                views: discovery.views(),
                cluster: self.cluster,
                ingestor,
            };
            roles.spawn("departures", remover.run(departures, stop.clone()));
        }
        let (ready, readiness) = watch::channel(false);
        let (views, until) = (discovery.views(), stop.clone());
        let (gate, may_be_empty) = (self.gate, self.takes_candidates);
        roles.spawn("readiness of the pool", async move {
            report_readiness(&gate, &ready, views, may_be_empty, until).await;
            // Dropping it earlier would stop the pool's updates.
            drop((discovery, monitor));
        });
        if let Some(file) = prompts_file {
            let saving = self.decider.save_prompts(file, stop.clone());
            roles.spawn("saved prompts", saving);
        }
        let (picks, until) = (self.picks, stop.clone());
        roles.spawn("tickets", async move {
            until.run_until_cancelled(picks.expire_tickets()).await;
        });
        let serve = serve(self.decider, readiness);
        let scorers = self.scorers;
        roles.spawn(front_end, async move {
            let served = serve.await;
            scorers.stop().await;
            if draining.is_cancelled() {
                stop.cancel();
            }
            served
        });
    }
}

/// Keeps a picker that would route by load from replacing one that knows its scorers.
async fn await_scorers(gate: ReadyGate, scorers: Arc<Scorers>) {
    gate.not_ready("no name in epp.scorers has an address yet");
    let known = async {
        while scorers.known_and_asked().0 == 0 {
            sleep(SCORERS_TICK).await;
        }
    };
    timeout(SCORERS_TIMEOUT, known).await.ok();
    gate.ready();
    std::future::pending::<()>().await;
}

/// Reports readiness to probes and gateways: ready once the pool has synced.
async fn report_readiness(
    gate: &ReadyGate,
    ready: &watch::Sender<bool>,
    mut views: watch::Receiver<Arc<PoolView>>,
    may_be_empty: bool,
    stop: CancellationToken,
) {
    let (mut was_empty, mut warned_by_load) = (false, false);
    loop {
        let (synced, is_empty, has_drained, by_load) = {
            let view = views.borrow_and_update();
            let by_load = view.strategy == Strategy::LoadOnly;
            (
                view.synced,
                view.endpoints.is_empty() && view.peers.is_empty(),
                !view.drained.is_empty(),
                by_load,
            )
        };
        if synced && by_load && !warned_by_load {
            tracing::warn!("{BY_LOAD}");
            warned_by_load = true;
        }
        if synced && is_empty && !was_empty && !may_be_empty {
            let message = if has_drained {
                ALL_DRAINED
            } else {
                NO_ENDPOINTS
            };
            tracing::warn!("{message}");
        }
        was_empty = synced && is_empty;
        if synced {
            gate.ready();
        } else {
            gate.not_ready("the pool has not been read yet; the log says what keeps it");
        }
        let _ = ready.send(synced);
        match stop.run_until_cancelled(views.changed()).await {
            None => return,
            Some(Ok(())) => {}
            // A pool that never changes.
            Some(Err(_)) => return stop.cancelled().await,
        }
    }
}

/// Section `epp`, with this process's name and credentials.
pub(crate) fn picker_settings(config: &Config) -> PickerSettings {
    PickerSettings {
        scorer_tls: config.access.client_tls(),
        scorer_token_file: config.access.token_file.clone(),
        name: host_name(),
        ..config.epp.clone()
    }
}

/// The host name, which is the pod's name in Kubernetes; empty if it cannot be read.
fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname");
    name.map_or_else(|_| String::new(), |name| name.trim().to_owned())
}
