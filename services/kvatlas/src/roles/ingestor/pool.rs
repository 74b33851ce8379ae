//! Tells the ingestor what the engines of a pool say about their events.

use std::time::Duration;

use common_engine::{Descriptions, EngineDescription, EngineKind};
use indexer_ingest::{Monitor, PoolEngine, RankSockets};
use router_monitor::MonitorSettings;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::claims::LeftToPeers;
use crate::config::Config;
use crate::roles::epp::Pool;

/// How long a gateway's first requests may wait for the engines to name their sockets, and then
/// for their replays.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(1);
const REPLAY_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs until `stop`.
pub(crate) async fn follow_engines(
    mut descriptions: Descriptions,
    mut left: LeftToPeers,
    monitor: Monitor,
    stop: CancellationToken,
) {
    let follow = async {
        loop {
            let engines = descriptions.borrow_and_update().clone();
            let of_peers = left.borrow_and_update().clone();
            let engines = engines
                .iter()
                .map(|engine| pool_engine(engine, of_peers.contains(&engine.location.address)));
            monitor.follow(engines.collect());
            tokio::select! {
                Ok(()) = descriptions.changed() => {}
                Ok(()) = left.changed() => {}
                else => return std::future::pending::<()>().await,
            }
        }
    };
    stop.run_until_cancelled(follow).await;
}

/// For an ingestor without a picker. A file of settings may serve all roles, so a pool that cannot
/// be read here is no reason to stop.
pub(super) async fn follow_pool(
    mut config: Config,
    left: LeftToPeers,
    monitor: Monitor,
    stop: CancellationToken,
) {
    config.epp.peers.clear();
    // An ingestor needs no load, only restarts and ranks.
    config.epp.scrape = MonitorSettings {
        interval: Duration::from_secs(2),
        key_file: config.epp.scrape.key_file.take(),
        ..MonitorSettings::default()
    };
    match stop.run_until_cancelled(Pool::open(&config)).await {
        Some(Ok(mut pool)) => {
            let mut departures = pool.departures.take();
            // Pickers remove endpoints that have left.
            let discard = async {
                while let Some(departures) = &mut departures
                    && departures.recv().await.is_some()
                {}
            };
            let follow = follow_engines(pool.descriptions(), left, monitor, stop.clone());
            tokio::join!(follow, stop.run_until_cancelled(discard));
        }
        Some(Err(error)) => {
            let error = format!("{error:#}");
            tracing::warn!(error, "no pool: engines are not asked where they publish");
            stop.cancelled().await;
        }
        None => {}
    }
}

fn pool_engine(engine: &EngineDescription, is_left_to_peer: bool) -> PoolEngine {
    let sources = engine.event_sources.iter().flatten();
    let sockets = sources.map(|source| RankSockets {
        rank: source.rank,
        port: source.port,
        replay_port: source.replay_port,
        topic: source.topic.clone(),
    });
    let models = engine.models.as_ref();
    let model = models.and_then(|models| models.base_models().next());
    PoolEngine {
        address: engine.location.address,
        model: model.map(|model| model.id.clone()),
        can_publish: !matches!(
            engine.kind,
            EngineKind::TensorrtLlm | EngineKind::LlamaServer | EngineKind::Ollama
        ),
        sockets: sockets.collect(),
        ranks: engine.ranks.clone(),
        run: engine.run,
        is_left_to_peer,
    }
}

/// Waits for the replays of the `pooled` engines, and of those that are `configured` with one. An
/// in-memory index is empty after a restart, so conversations would move to other engines.
/// Meanwhile clients wait in the backlog of the gateway's port.
pub(crate) async fn wait_for_replays(monitor: Monitor, pooled: usize, configured: usize) {
    let described = async {
        while monitor.pool().engines.len() < pooled {
            sleep(POLL_INTERVAL).await;
        }
    };
    // An engine that does not answer must not hold up the others.
    timeout(DESCRIPTION_TIMEOUT, described).await.ok();
    let replayed = async {
        loop {
            let expected = configured + monitor.pool().replayed.len();
            let known = monitor.publishers().await;
            let replayable = known.iter().filter(|engine| engine.replayable).count();
            // A publisher that the store has at 0 was found empty.
            let is_fetching = |engine: &indexer_ingest::PublisherView| {
                engine.replaying && engine.cursor.is_none_or(|cursor| cursor.next > 0)
            };
            if replayable >= expected && !known.iter().any(is_fetching) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(REPLAY_TIMEOUT, replayed).await.is_err() {
        tracing::info!("not all engines have replayed their events yet; serving begins");
    }
}
