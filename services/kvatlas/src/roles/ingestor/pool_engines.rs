//! Tells the ingestor what the engines of a pool say about their events, and the scorers what they are.

use std::sync::Arc;
use std::time::Duration;

use common_engine::{Descriptions, EngineDescription, EngineKind};
use indexer_ingest::{Monitor, PoolEngine, RankSockets};
use router_discovery::PoolControl;
use router_monitor::MonitorSettings;
use services_config::Config;
use services_overview::{Overview, publish_pool};

use crate::roles::Reloads;
use crate::roles::picker::{Pool, reload_pool};

/// Opens the pool for an ingestor without a picker, and follows its engines.
///
/// One file of settings may serve all roles, so a pool that cannot be read here is only a warning.
pub(super) async fn follow_pool(
    mut config: Config,
    monitor: Monitor,
    overview: Arc<Overview>,
    reloads: Reloads,
) {
    // An ingestor needs no other clusters and no load, only restarts and ranks.
    config.epp.peers.clear();
    config.epp.scrape = MonitorSettings {
        interval: Duration::from_secs(2),
        key_file: config.epp.scrape.key_file.take(),
        ..MonitorSettings::default()
    };

    let mut pool = match Pool::open(&config).await {
        Ok(pool) => pool,
        Err(error) => {
            let error = format!("{error:#}");
            tracing::warn!(error, "no pool: engines are not asked where they publish");
            return;
        }
    };

    // Pickers remove the endpoints that have left, so departures are only taken out of the channel.
    let departures = pool.departures.take();
    let discard_departures = async {
        if let Some(mut departures) = departures {
            while departures.recv().await.is_some() {}
        }
    };
    tokio::join!(
        follow_engines(pool.descriptions(), monitor),
        publish_pool(&overview, pool.descriptions()),
        follow_endpoints(&pool.control, reloads),
        discard_departures
    );
}

async fn follow_endpoints(control: &PoolControl, mut reloads: Reloads) {
    loop {
        let mut config = reloads.next().await;
        Arc::make_mut(&mut config).epp.peers.clear();
        reload_pool(control, &config).await;
    }
}

/// Never returns.
pub(crate) async fn follow_engines(mut descriptions: Descriptions, monitor: Monitor) {
    loop {
        let described = descriptions.borrow_and_update().clone();
        monitor.follow(described.iter().map(|engine| pool_engine(engine)).collect());

        if descriptions.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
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
        can_publish: !matches!(
            engine.revision.kind,
            EngineKind::TensorrtLlm | EngineKind::LlamaServer | EngineKind::Ollama
        ),
        sockets: Vec::new(),
        ranks: engine.ranks.clone(),
        run: engine.run,
    };

    // Any other host is one that the engine connects to, or one that the operator has not allowed.
    for source in engine.event_sources.iter().flatten() {
        if source.host.is_none_or(|host| described.has_node(host)) {
            described.sockets.push(RankSockets {
                rank: source.rank,
                host: source.host,
                port: source.port,
                replay_port: source.replay_port,
                topic: source.topic.clone(),
            });
        }
    }
    described
}
