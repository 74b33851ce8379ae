//! Connects an ingestor to a pool of engines. The ingestor gets what the engines report about their KV
//! events, and the scorers get the engines' kinds, versions and models.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use common_engine::EngineDescription;
use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use indexer_ingest::{
    EngineCondition, EngineOutage, EventSocketAvailability, IngestorMonitor, ListedPool,
    PoolEngine, RankSockets,
};
use pool_discovery::PoolControl;
use pool_monitor::{Engine, EngineState, Engines, MonitorSettings, PoolSnapshot};
use services_config::Config;
use services_overview::{FIXED_POOL, Overview, examine_pool_problems, publish_pool};
use tokio::time::{sleep, timeout};

use crate::roles::ReloadedConfigReceiver;
use crate::roles::pool::{Pool, reload_pool};

/// How often the engines' health and the pool's problems are looked at.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

const REOPEN_INTERVAL: Duration = Duration::from_secs(5);

/// Opens the pool for an ingestor without a picker, and follows its engines.
pub(super) async fn follow_pool(
    mut config: Config,
    monitor: IngestorMonitor,
    overview: Arc<Overview>,
    reloads: ReloadedConfigReceiver,
) {
    // An ingestor needs no other clusters, no admin key and no load, only restarts, ranks and counters.
    config.gateway.engine_admin_key = None;
    config.epp.peers.clear();
    config.epp.scrape = MonitorSettings {
        interval: Duration::from_secs(2),
        key_file: config.epp.scrape.key_file.take(),
        ..MonitorSettings::default()
    };

    monitor.follow(ListedPool {
        is_in_doubt: true,
        ..ListedPool::default()
    });
    let mut pool = open_pool(&config).await;

    // Pickers remove the endpoints that have left, so departures are only taken out of the channel.
    let departures = pool.departures.take();
    let discard_departures = async {
        if let Some(mut departures) = departures {
            while departures.recv().await.is_some() {}
        }
    };
    tokio::join!(
        follow_engines(Arc::clone(&pool.engines), pool.control.clone(), monitor),
        report_problems(&pool.control),
        publish_pool(&overview, &pool.engines, &config.cluster),
        follow_endpoints(&pool.control, reloads),
        discard_departures
    );
}

/// Tries until it succeeds. One file of settings may serve all roles, so a pool that cannot be read here
/// does not end the process.
async fn open_pool(config: &Config) -> Pool {
    let findings = FindingReporter::default();

    loop {
        match Pool::open(config).await {
            Ok(pool) => {
                findings.clear();
                return pool;
            }
            Err(error) => findings.set(vec![Finding {
                level: Level::Warning,
                kind: FindingKind::PoolUnreadable,
                subject: "pool".to_owned(),
                seen: format!("the ingestor cannot read it: {error:#}"),
                expected: "a list of the engines whose KV events to subscribe to".to_owned(),
                fix: "fix the reported problem, and the pool is read again; changed settings \
                         need a restart. If all engines connect to the ingestor, you can start it \
                         with `--allow events=NETWORK` in the place of the pool's settings"
                    .to_owned(),
            }]),
        }
        sleep(REOPEN_INTERVAL).await;
    }
}

/// A host name without an address yields no engine, so no other finding names it. Never returns.
async fn report_problems(control: &PoolControl) {
    let findings = FindingReporter::default();

    loop {
        sleep(CHECK_INTERVAL).await;

        // A process has one finding for each subject.
        let problems = control.problems().join("; ");
        if problems.is_empty() {
            findings.clear();
        } else {
            findings.set(examine_pool_problems(&[problems]));
        }
    }
}

async fn follow_endpoints(control: &PoolControl, mut reloads: ReloadedConfigReceiver) {
    loop {
        let mut config = reloads.next().await;
        Arc::make_mut(&mut config).epp.peers.clear();
        reload_pool(control, &config).await;
    }
}

/// Never returns.
pub(crate) async fn follow_engines(
    engines: Arc<Engines>,
    control: PoolControl,
    monitor: IngestorMonitor,
) {
    let mut descriptions = engines.descriptions();
    let mut followed = None;
    // Settings that name only peers, candidates or announced engines say nothing of what should run.
    let mut names_engines = control.view().pool != FIXED_POOL;

    loop {
        let described = descriptions.borrow_and_update().clone();
        names_engines |= !described.is_empty();
        let current = ListedPool {
            engines: pool_engines(&described, &engines.current()),
            is_in_doubt: !names_engines || control.is_in_doubt(),
        };
        if followed.as_ref() != Some(&current) {
            monitor.follow(current.clone());
            followed = Some(current);
        }

        // A change of an engine's health changes no description.
        let _ = timeout(CHECK_INTERVAL, descriptions.changed()).await;
    }
}

fn pool_engines(
    described: &[Arc<EngineDescription>],
    snapshot: &PoolSnapshot,
) -> Arc<[PoolEngine]> {
    let monitored: HashMap<_, _> = snapshot
        .all()
        .map(|engine| (engine.id.address, engine))
        .collect();

    let with_health = |description: &Arc<EngineDescription>| {
        let mut pooled = pool_engine(description);
        if let Some(engine) = monitored.get(&pooled.address) {
            pooled.earlier_run_seen_at = engine.earlier_run_seen_at();
            pooled.condition.is_draining = engine.state() == EngineState::Draining;
            pooled.condition.wants_key = engine.wants_key();
            pooled.condition.outage = outage(engine);
        }
        pooled
    };
    described.iter().map(with_health).collect()
}

/// An engine that sleeps or fails requests still says where it publishes.
fn outage(engine: &Engine) -> Option<EngineOutage> {
    let cause = engine.cause().filter(|_| !engine.answers())?.explain();
    Some(EngineOutage {
        level: cause.level,
        seen: engine.seen(&cause),
        advice: cause.advice.to_owned(),
    })
}

fn pool_engine(engine: &EngineDescription) -> PoolEngine {
    let base_model = engine
        .models
        .as_ref()
        .and_then(|models| models.base_models().next());

    let mut described = PoolEngine {
        address: engine.location.address,
        nodes: engine.nodes.clone(),
        model: base_model.map(|model| model.id.clone()),
        can_publish: engine.revision.kind.can_publish_events(),
        sockets: Vec::new(),
        ranks: engine.ranks.clone(),
        run: engine.run,
        earlier_run_seen_at: None,
        condition: EngineCondition {
            name: Some(engine.name.clone()),
            ..EngineCondition::default()
        },
    };

    // Any other host is one that the engine connects to, or one that the operator has not allowed.
    for source in engine.event_sources.iter().flatten() {
        if source.host.is_none_or(|host| described.has_node(host)) {
            described.sockets.push(RankSockets {
                rank: source.rank,
                host: source.host,
                port: source.port,
                replay_port: source.replay_port,
                snapshot_port: source.snapshot_port,
                topic: source.topic.clone(),
            });
        }
    }

    described.condition.event_socket = match engine.event_sources.as_deref() {
        None => EventSocketAvailability::Unreported,
        Some([]) => EventSocketAvailability::Absent,
        Some(_) if described.sockets.is_empty() => EventSocketAvailability::Elsewhere,
        Some(_) => EventSocketAvailability::Own,
    };
    described
}
