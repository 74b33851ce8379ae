//! Gateways whose pools change, for tests of several gateways.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use pool_discovery::PoolView;
use pool_monitor::{Engines, MonitorSettings};
use router_decision::{Decider, PickerSettings, Scorers};
use router_gateway::{GatewaySettings, Keys};
use tokio::sync::watch;

use crate::peers::peer;
use crate::world::{PATIENCE, TestGateway, nobody, view_of};

pub(crate) struct Site {
    pub(crate) gateway: TestGateway,
    pub(crate) decider: Arc<Decider>,
    pub(crate) views: watch::Sender<Arc<PoolView>>,
}

impl Site {
    /// Begins with an empty pool, and has no scorer.
    pub(crate) async fn with(picker: PickerSettings) -> Self {
        Self::with_keys(picker, Keys::default()).await
    }

    pub(crate) async fn with_keys(mut picker: PickerSettings, keys: Keys) -> Self {
        let (views, pool) = watch::channel(Arc::new(view_of(&[], Vec::new())));
        let engines = Arc::new(Engines::new(MonitorSettings::default(), pool).unwrap());
        picker.scorers = vec![nobody().to_string()];
        let scorers = Arc::new(Scorers::start(picker.clone()));
        let decider = Arc::new(Decider::new(Arc::clone(&engines), scorers, picker));

        let decide = Arc::clone(&decider);
        let settings = GatewaySettings::default();
        let gateway = TestGateway::start(engines, decide, Arc::default(), keys, settings).await;
        Self {
            gateway,
            decider,
            views,
        }
    }

    pub(crate) async fn start() -> Self {
        Self::with(PickerSettings::default()).await
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.gateway.address
    }

    /// Returns when all have listed their models. Entries of `peers` with one name are one peer.
    pub(crate) async fn list(&self, endpoints: &[SocketAddr], peers: &[(&str, SocketAddr)]) {
        let peers = peers.iter().map(|(name, at)| peer(name, *at, None, None));
        self.views
            .send_replace(Arc::new(view_of(endpoints, peers.collect())));

        let snapshot = self.gateway.engines.current();
        eventually(async || snapshot.all().all(|engine| engine.models().is_some())).await;
    }
}

pub(crate) async fn eventually(mut is_so: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !is_so().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, wait).await.unwrap();
}
