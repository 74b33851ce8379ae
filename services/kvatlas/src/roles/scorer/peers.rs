//! Starts a scorer's work between clusters: it follows its peers' samples of keys, and collects its
//! own sample for them.

use std::io;
use std::sync::Arc;

use common_engine::EngineClient;
use router_discovery::{KEYS_PATH, PeerSettings};
use scorer_server::{PeerGateways, Scorer, follow_peer};
use tokio_util::task::AbortOnDropHandle;

use crate::roles::{Process, Reloads};

pub(super) fn spawn(process: &mut Process, scorer: Arc<Scorer>, peers: Vec<PeerSettings>) {
    let reloads = process.reloads();
    process.spawn_until_stop("samples of keys", async move {
        tokio::join!(
            follow_peers(&scorer, peers, reloads),
            scorer.key_sampler.run()
        );
    });
}

/// Keeps one task for each configured peer.
async fn follow_peers(scorer: &Scorer, mut peers: Vec<PeerSettings>, mut reloads: Reloads) {
    let samples = scorer.scoring().peers();
    let mut tasks: Vec<(PeerSettings, AbortOnDropHandle<()>)> = Vec::new();

    loop {
        tasks.retain(|(followed, _)| peers.contains(followed));
        samples.set(
            peers
                .iter()
                .map(|peer| (peer.name.clone(), peer.url.clone())),
        );

        for (peer, sample) in peers.into_iter().zip(samples.all().iter()) {
            if tasks.iter().all(|(followed, _)| *followed != peer) {
                let gateways = ConfiguredPeer(peer.clone());
                let sample = Arc::clone(sample);
                let task = tokio::spawn(async move { follow_peer(gateways, &sample).await });
                tasks.push((peer, AbortOnDropHandle::new(task)));
            }
        }

        peers = reloads.next().await.peers().cloned().collect();
    }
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
