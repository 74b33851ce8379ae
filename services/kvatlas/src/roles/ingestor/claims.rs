//! Divides the engines of a pool among several ingestors.
//!
//! Each ingestor draws a number for each engine, and *claims* the engines that it hears. It leaves an
//! engine alone for as long as a peer claims it with a higher number. So an engine is given up only
//! once another ingestor hears it, and ingestors need not agree on who their peers are. A peer that
//! is silent or not ready claims nothing, and the others connect to its engines.
//!
//! Engines without a replay are never claimed, because a change of ingestors would lose messages.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use axum::routing::get;
use axum::{Json, Router};
use common_server::admin::Readiness;
use common_server::diagnosis::{Diagnoses, Diagnosis, Level};
use common_server::peer::PeerClient;
use futures::future::join_all;
use indexer_ingest::{Monitor, PoolEngine};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const ROUTE: &str = "/v1/ingest/claims";
const ASK_INTERVAL: Duration = Duration::from_secs(1);
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_BYTES_MAX: usize = 4 << 20;
const PEERS_MAX: usize = 64;

/// An ingestor's numbers for the engines that it hears.
type Claims = BTreeMap<SocketAddr, u64>;

/// The engines that are left to peers.
pub(crate) type LeftToPeers = watch::Receiver<BTreeSet<SocketAddr>>;

/// This ingestor's numbers.
#[derive(Clone, Default)]
pub(super) struct Draw(RandomState);

impl Draw {
    pub(super) fn routes(&self, monitor: Monitor, readiness: Readiness) -> Router {
        let draw = self.clone();
        let answer = move || async move {
            match readiness.report().ready {
                true => Json(draw.claims(&monitor).await),
                false => Json(Claims::new()),
            }
        };
        Router::new().route(ROUTE, get(answer))
    }

    async fn claims(&self, monitor: &Monitor) -> Claims {
        let mut ranks = HashMap::<String, usize>::new();
        for view in monitor.publishers().await {
            let address = view.publisher.endpoint.address().to_owned();
            *ranks.entry(address).or_default() +=
                usize::from(view.connections > 0 && view.replayable);
        }
        let is_heard = |engine: &&PoolEngine| {
            let heard = ranks.get(&engine.address.to_string());
            !engine.is_left_to_peer
                && heard.is_some_and(|n| (1..=*n).contains(&engine.sockets.len()))
        };
        let pool = monitor.pool();
        let heard = pool.engines.iter().filter(is_heard).map(|it| it.address);
        heard.map(|at| (at, self.0.hash_one(at))).collect()
    }

    /// Keeps `left` current until it is dropped. This ingestor may be among the `peers`.
    pub(super) async fn ask_peers(
        self,
        peers: Vec<PeerClient>,
        left: watch::Sender<BTreeSet<SocketAddr>>,
    ) {
        let refused = Diagnoses::default();
        let mut known = vec![Vec::new(); peers.len()];
        loop {
            let mut questions = Vec::new();
            for (peer, addresses) in peers.iter().zip(&mut known) {
                if let Ok(Ok(found)) = timeout(ASK_TIMEOUT, peer.addresses()).await {
                    *addresses = found;
                }
                let addresses = addresses.iter().take(PEERS_MAX);
                questions.extend(addresses.map(|at| timeout(ASK_TIMEOUT, ask(peer, *at))));
            }
            let answers: Vec<_> = join_all(questions).await.into_iter().flatten().collect();
            let errors = answers.iter().filter_map(|answer| answer.as_ref().err());
            refused.set(errors.filter_map(misconfiguration).collect());
            let claims = answers.into_iter().flatten().flatten();
            let lost = claims.filter(|(engine, number)| *number > self.0.hash_one(engine));
            let lost = lost.map(|(engine, _)| engine).collect();
            if *left.borrow() != lost {
                left.send_replace(lost);
            }
            sleep(ASK_INTERVAL).await;
        }
    }
}

async fn ask(peer: &PeerClient, address: SocketAddr) -> io::Result<Claims> {
    let body = peer.get(&[address], ROUTE).await?.into_body();
    let body = axum::body::to_bytes(body, ANSWER_BYTES_MAX).await;
    Ok(serde_json::from_slice(&body.map_err(io::Error::other)?)?)
}

/// Peers come and go, so only a refusal or a wrong certificate is a finding.
fn misconfiguration(error: &io::Error) -> Option<Diagnosis> {
    let is_lasting = [ErrorKind::PermissionDenied, ErrorKind::InvalidData].contains(&error.kind());
    is_lasting.then(|| Diagnosis {
        level: Level::Warning,
        subject: "ingest.peers".to_owned(),
        seen: format!("{error}; this ingestor hears that peer's engines too"),
        expected: "the engines that the peer hears".to_owned(),
        advice:
            "check the address, ingest.peer_name and access.ca; ingestors need the right to ask \
                 each other"
                .to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use common_server::tls::ClientTls;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn only_higher_claims_count_and_only_while_their_peer_answers() {
        let draw = Draw::default();
        let [higher, own, lower] = [1, 2, 3].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        let claims = Claims::from([(higher, u64::MAX), (own, draw.0.hash_one(own)), (lower, 0)]);
        let routes = Router::new().route(ROUTE, get(move || async move { Json(claims) }));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let peer = tokio::spawn(async { axum::serve(listener, routes).await });
        let client = PeerClient::new(&address, None, ClientTls::default(), None);
        let (leave, mut left) = watch::channel(BTreeSet::new());
        tokio::spawn(draw.ask_peers(vec![client], leave));
        left.changed().await.unwrap();
        assert_eq!(*left.borrow_and_update(), [higher].into());
        peer.abort();
        left.wait_for(BTreeSet::is_empty).await.unwrap();
    }
}
