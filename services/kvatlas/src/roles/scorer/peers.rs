//! Starts a scorer's work between clusters: it follows its peers' samples of keys, and collects its
//! own sample for them.

use std::io;
use std::sync::Arc;

use common_engine::EngineClient;
use pool_discovery::{KEYS_PATH, PeerSettings};
use scorer_server::{
    GatewaySampleSource, PeerGateways, PeerSample, PeerScorerSettings, Scorer, ScorerSampleSource,
    follow_peer,
};
use services_config::Config;
use tokio_util::task::AbortOnDropHandle;

use crate::roles::{Process, ReloadedConfigReceiver};

/// Another cluster, by the way in which its sample is read.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum FollowedPeer {
    Gateways(PeerSettings),
    Scorers(PeerScorerSettings),
}

impl FollowedPeer {
    /// A cluster in both lists is read from its scorers.
    pub(super) fn all_of(config: &Config) -> Vec<Self> {
        let by_scorers = config.peer_scorers().cloned().map(Self::Scorers);
        let by_gateways = config
            .peers()
            .filter(|peer| config.peer_scorers().all(|other| other.name != peer.name));
        by_scorers
            .chain(by_gateways.cloned().map(Self::Gateways))
            .collect()
    }

    fn name_and_url(&self) -> (String, String) {
        match self {
            Self::Gateways(peer) => (peer.name.clone(), peer.url.clone()),
            Self::Scorers(peer) => (
                peer.name.clone(),
                peer.urls.first().cloned().unwrap_or_default(),
            ),
        }
    }

    async fn follow(self, sample: Arc<PeerSample>) {
        match self {
            Self::Gateways(peer) => {
                follow_peer(GatewaySampleSource::new(ConfiguredPeer(peer)), &sample).await
            }
            Self::Scorers(peer) => follow_peer(ScorerSampleSource::new(peer), &sample).await,
        }
    }
}

pub(super) fn spawn(process: &mut Process, scorer: Arc<Scorer>, peers: Vec<FollowedPeer>) {
    let reloads = process.reloads();
    process.spawn_until_stop("samples of keys", async move {
        tokio::join!(
            follow_peers(&scorer, peers, reloads),
            scorer.collect_key_samples()
        );
    });
}

/// Keeps one task for each configured peer.
async fn follow_peers(
    scorer: &Scorer,
    mut peers: Vec<FollowedPeer>,
    mut reloads: ReloadedConfigReceiver,
) {
    let samples = scorer.scoring().peers();
    let mut tasks: Vec<(FollowedPeer, AbortOnDropHandle<()>)> = Vec::new();

    loop {
        tasks.retain(|(followed, _)| peers.contains(followed));
        samples.set(peers.iter().map(FollowedPeer::name_and_url));

        for (peer, sample) in peers.into_iter().zip(samples.all().iter()) {
            if tasks.iter().all(|(followed, _)| *followed != peer) {
                let task = tokio::spawn(peer.clone().follow(Arc::clone(sample)));
                tasks.push((peer, AbortOnDropHandle::new(task)));
            }
        }

        let config = reloads.next().await;
        peers = FollowedPeer::all_of(&config);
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
