//! Starts a scorer's work between clusters: it follows its peers' samples of keys, and collects its
//! own sample for them.

use std::io;
use std::sync::Arc;

use common_engine::EngineClient;
use futures::future::join_all;
use router_discovery::{KEYS_PATH, PeerSettings};
use scorer_server::{PeerGateways, PeerSampleCollector, Scorer, follow_peer};

use crate::roles::Process;

/// `peers` are in the order of the scorer's samples.
pub(super) fn spawn(process: &mut Process, scorer: Arc<Scorer>, peers: Vec<PeerSettings>) {
    let collector = Box::new(PeerSampleCollector(Arc::clone(&scorer)));
    process
        .metrics
        .register(|registry| registry.register_collector(collector));

    process.spawn_until_stop("samples of keys", async move {
        let mut followers = Vec::new();
        for (peer, sample) in peers.into_iter().zip(scorer.scoring().peers.iter()) {
            followers.push(follow_peer(ConfiguredPeer(peer), sample));
        }
        tokio::join!(join_all(followers), scorer.key_sampler.run());
    });
}

struct ConfiguredPeer(PeerSettings);

impl PeerGateways for ConfiguredPeer {
    const KEYS_PATH: &str = KEYS_PATH;

    fn url(&self) -> &str {
        &self.0.url
    }

    async fn clients(&self) -> io::Result<Vec<EngineClient>> {
        self.0.clients().await
    }
}
