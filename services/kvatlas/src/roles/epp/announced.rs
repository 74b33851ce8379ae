//! Engines that publish their events to this process become endpoints of the pool.
//!
//! Any client can connect and announce any address, and endpoints receive prompts. So the
//! connection must come from the announced address, or both addresses must be in trusted networks.

mod remembered;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use common_server::diagnosis::{Diagnoses, Diagnosis, Level};
use indexer_ingest::{Description, FindingKind, Monitor, PublisherView};
use ipnet::IpNet;
use router_discovery::PoolControl;
use tokio_util::sync::CancellationToken;

use self::remembered::Remembered;

/// How often publishers are polled.
const INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the pool's announced endpoints up to date until `stop`. They are saved in `file`.
pub(crate) async fn follow_announced(
    monitor: Monitor,
    pool: PoolControl,
    trusted: Vec<IpNet>,
    file: Option<PathBuf>,
    stop: CancellationToken,
) {
    let mut tick = tokio::time::interval(INTERVAL);
    let mut refused = BTreeSet::new();
    let mut remembered = Remembered::load(file, &trusted).await;
    let diagnoses = Diagnoses::default();
    while stop.run_until_cancelled(tick.tick()).await.is_some() {
        let silent = monitor.silent_peers().await;
        let publishers = monitor.publishers().await;
        let mut engines = Vec::new();
        let mut refused_now = BTreeSet::new();
        for view in publishers.iter().filter(|view| view.connections > 0) {
            match engine(view, &trusted) {
                Ok(engine) => {
                    remembered.hear(engine, &view.named_by, &trusted, Instant::now());
                    engines.push(engine);
                }
                Err(reason) => {
                    let publisher = view.publisher.to_string();
                    if !refused.contains(&publisher) {
                        let kind = FindingKind::Refused;
                        monitor.findings().add(kind, &publisher, || reason);
                    }
                    refused_now.insert(publisher);
                }
            }
        }
        refused = refused_now;
        engines.extend(remembered.behind(&silent, Instant::now()));
        pool.announce(engines);
        let listed: BTreeSet<_> = pool
            .list()
            .iter()
            .map(|it| it.endpoint.address.ip())
            .collect();
        let is_waiting = |peer: &&IpAddr| !listed.contains(peer) && !remembered.has_peer(**peer);
        let waiting: Vec<_> = silent.iter().filter(is_waiting).collect();
        diagnoses.set(
            waiting
                .first()
                .map(|peer| unannounced(waiting.len(), peer))
                .into_iter()
                .collect(),
        );
        remembered.save().await;
    }
}

fn unannounced(count: usize, first: &IpAddr) -> Diagnosis {
    Diagnosis {
        level: Level::Warning,
        subject: "announced endpoints".to_owned(),
        seen: format!(
            "{count} engines are connected and silent, one from {first}; they get no requests"
        ),
        expected: "an event, whose topic has the engine's address".to_owned(),
        advice: "send each engine a prompt of a block or more directly, or name it with --endpoint"
            .to_owned(),
    }
}

/// Whether a connection from `peer` may announce an engine at `ip`.
fn may_announce(peer: IpAddr, ip: IpAddr, trusted: &[IpNet]) -> bool {
    let is_trusted = |ip| trusted.iter().any(|network| network.contains(&ip));
    let ip = ip.to_canonical();
    peer == ip || is_trusted(peer) && is_trusted(ip)
}

/// The publisher's address for requests, if its announcement can be trusted.
fn engine(view: &PublisherView, trusted: &[IpNet]) -> Result<SocketAddr, Description> {
    let named = view.publisher.endpoint.address();
    let Ok(address) = named.parse::<SocketAddr>() else {
        return Err(Description {
            seen: format!("an engine that announces {named:?}"),
            expected: "an IP address and the port that takes requests".to_owned(),
            advice: "set the engine's topic to kv@IP:PORT@MODEL, or name it with --endpoint"
                .to_owned(),
        });
    };
    let ip = address.ip().to_canonical();
    let may_name = |by: &Option<_>| by.is_none_or(|by| may_announce(by, ip, trusted));
    if view.named_by.iter().any(may_name) {
        return Ok(address);
    }
    let peers = view.named_by.iter().flatten().map(ToString::to_string);
    let peers: BTreeSet<_> = peers.collect();
    let peers = peers.into_iter().collect::<Vec<_>>().join(", ");
    Err(Description {
        seen: format!("{peers} announces an engine at {address}"),
        expected: format!("a connection from {ip}; requests are not sent there"),
        advice: format!(
            "if that is right, list the networks of {peers} and of {ip} in epp.announced_networks"
        ),
    })
}

#[cfg(test)]
mod tests {
    use proto_model::{Endpoint, Publisher, Rank};

    use super::*;

    fn publisher(address: &str, named_by: &[Option<&str>]) -> PublisherView {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        PublisherView {
            publisher: Publisher {
                endpoint: Endpoint::new("c", address).unwrap(),
                rank: Rank(0),
            },
            model: "m".to_owned(),
            connections: named_by.len(),
            named_by: named_by.iter().map(|by| by.map(ip)).collect(),
            silent_for: None,
            heard: None,
            cursor: None,
            replaying: false,
            replayable: false,
            restarts: 0,
            lost: 0,
            unreadable: 0,
        }
    }

    #[test]
    fn an_engine_announces_only_itself() {
        let allowed = |address, by: &[Option<&str>]| engine(&publisher(address, by), &[]).is_ok();
        assert!(allowed("10.0.0.1:8000", &[Some("10.0.0.1")]));
        assert!(allowed("[::ffff:10.0.0.1]:8000", &[Some("10.0.0.1")]));
        // Somebody else names it too, which changes nothing.
        assert!(allowed(
            "10.0.0.1:8000",
            &[Some("10.0.0.9"), Some("10.0.0.1")]
        ));
        // The settings name it.
        assert!(allowed("10.0.0.1:8000", &[None]));
        assert!(!allowed("10.0.0.1:8000", &[Some("10.0.0.9")]));
        assert!(!allowed("127.0.0.1:8000", &[Some("10.0.0.9")]));
        assert!(!allowed("10.0.0.1", &[Some("10.0.0.1")]));
        let refused = engine(&publisher("10.0.0.1:8000", &[Some("10.0.0.9")]), &[]);
        let advice = refused.expect_err("another address").advice;
        assert!(advice.contains("epp.announced_networks"), "{advice}");
    }

    #[test]
    fn both_addresses_must_be_trusted() {
        let trusted = ["10.0.0.0/24", "10.244.0.0/16"].map(|network| network.parse().unwrap());
        let allowed = |address, by| engine(&publisher(address, &[Some(by)]), &trusted).is_ok();
        assert!(allowed("10.244.1.7:8000", "10.0.0.9"));
        assert!(!allowed("10.244.1.7:8000", "192.168.0.9"));
        assert!(!allowed("127.0.0.1:8000", "10.0.0.9"));
        assert!(!allowed("169.254.169.254:80", "10.0.0.9"));
    }
}
