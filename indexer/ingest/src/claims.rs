//! Divides the engines of a pool among several ingestors.
//!
//! Each ingestor draws a number for each engine, and *claims* the engines that it hears. It leaves
//! an engine alone for as long as another ingestor claims it with a higher number. So an engine is
//! given up only once another ingestor hears it, and the ingestors need not agree on who they are.
//! An ingestor that is silent or not ready claims nothing, and the others connect to its engines.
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
use common_server::process_client::ProcessClient;
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::Monitor;

const ROUTE: &str = "/v1/ingest/claims";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_BYTES_MAX: usize = 4 << 20;
/// The most ingestors that are asked behind one URL.
const INGESTORS_MAX: usize = 64;

/// An ingestor's numbers for the engines that it hears.
type Claims = BTreeMap<SocketAddr, u64>;

/// This ingestor's side of the claims. Clones draw the same numbers.
#[derive(Clone, Default)]
pub struct Claimant(RandomState);

impl Claimant {
    /// Serves this ingestor's claims to the other ingestors.
    pub fn routes(&self, monitor: Monitor, readiness: Readiness) -> Router {
        let claimant = self.clone();
        let answer = move || async move {
            if readiness.report().ready {
                Json(claimant.claims(&monitor).await)
            } else {
                Json(Claims::new())
            }
        };
        Router::new().route(ROUTE, get(answer))
    }

    /// Keeps `left_to_others` at the engines that another ingestor claims with a higher number.
    /// This ingestor may be among the `ingestors`. Never returns.
    pub async fn follow_others(
        self,
        ingestors: Vec<ProcessClient>,
        left_to_others: watch::Sender<BTreeSet<SocketAddr>>,
    ) {
        let diagnoses = Diagnoses::default();
        let mut addresses = vec![Vec::new(); ingestors.len()];

        loop {
            let mut outbid = BTreeSet::new();
            let mut findings = Vec::new();
            for answer in fetch_all_claims(&ingestors, &mut addresses).await {
                match answer {
                    Ok(claims) => outbid.extend(self.outbid_by(claims)),
                    Err(error) => findings.extend(misconfiguration(&error)),
                }
            }

            diagnoses.set(findings);
            if *left_to_others.borrow() != outbid {
                left_to_others.send_replace(outbid);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn number_for(&self, engine: SocketAddr) -> u64 {
        self.0.hash_one(engine)
    }

    fn outbid_by(&self, claims: Claims) -> impl Iterator<Item = SocketAddr> {
        claims
            .into_iter()
            .filter(|(engine, number)| *number > self.number_for(*engine))
            .map(|(engine, _)| engine)
    }

    /// The engines whose ranks are all connected here and have a replay.
    async fn claims(&self, monitor: &Monitor) -> Claims {
        let mut heard_ranks = HashMap::<String, usize>::new();
        for view in monitor.publishers().await {
            if view.connections > 0 && view.replayable {
                let address = view.publisher.endpoint.address().to_owned();
                *heard_ranks.entry(address).or_default() += 1;
            }
        }

        let mut claims = Claims::new();
        for engine in monitor.pool().engines.iter() {
            let heard = heard_ranks.get(&engine.address.to_string()).unwrap_or(&0);
            let hears_all_ranks = !engine.sockets.is_empty() && engine.sockets.len() <= *heard;
            if hears_all_ranks && !engine.is_left_to_peer {
                claims.insert(engine.address, self.number_for(engine.address));
            }
        }
        claims
    }
}

/// The answers that arrive in time. `addresses` has the latest successful lookup of each client.
async fn fetch_all_claims(
    ingestors: &[ProcessClient],
    addresses: &mut [Vec<SocketAddr>],
) -> Vec<io::Result<Claims>> {
    let mut requests = Vec::new();
    for (client, addresses) in ingestors.iter().zip(addresses) {
        if let Ok(Ok(found)) = timeout(REQUEST_TIMEOUT, client.addresses()).await {
            *addresses = found;
        }
        for address in addresses.iter().take(INGESTORS_MAX) {
            requests.push(timeout(REQUEST_TIMEOUT, fetch_claims(client, *address)));
        }
    }

    join_all(requests).await.into_iter().flatten().collect()
}

async fn fetch_claims(client: &ProcessClient, address: SocketAddr) -> io::Result<Claims> {
    let response = client.get(&[address], ROUTE).await?;
    let body = axum::body::to_bytes(response.into_body(), ANSWER_BYTES_MAX)
        .await
        .map_err(io::Error::other)?;
    Ok(serde_json::from_slice(&body)?)
}

/// Ingestors come and go, so only a refusal or a wrong certificate is a finding.
fn misconfiguration(error: &io::Error) -> Option<Diagnosis> {
    if !matches!(
        error.kind(),
        ErrorKind::PermissionDenied | ErrorKind::InvalidData
    ) {
        return None;
    }

    Some(Diagnosis {
        level: Level::Warning,
        subject: "ingest.peers".to_owned(),
        seen: format!("{error}; this ingestor hears that peer's engines too"),
        expected: "the engines that the peer hears".to_owned(),
        advice: "check the address, ingest.peer_name and access.ca; ingestors need the right to \
                 ask each other"
            .to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use common_server::tls::ClientTls;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn only_higher_claims_count_and_only_while_their_ingestor_answers() {
        let claimant = Claimant::default();
        let [higher, own, lower] = [1, 2, 3].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        let claims = Claims::from([
            (higher, u64::MAX),
            (own, claimant.number_for(own)),
            (lower, 0),
        ]);
        let routes = Router::new().route(ROUTE, get(move || async move { Json(claims) }));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let other = tokio::spawn(async { axum::serve(listener, routes).await });
        let client = ProcessClient::new(&address, None, ClientTls::default(), None);
        let (leave, mut left) = watch::channel(BTreeSet::new());
        tokio::spawn(claimant.follow_others(vec![client], leave));
        left.changed().await.unwrap();
        assert_eq!(*left.borrow_and_update(), [higher].into());
        other.abort();
        left.wait_for(BTreeSet::is_empty).await.unwrap();
    }
}
