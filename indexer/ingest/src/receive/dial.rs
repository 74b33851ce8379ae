//! Connections that the ingestor opens, and opens again when they end.

use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use common_server::finding::FindingKind;
use futures::future::select_ok;
use indexer_store::Backoff;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::resolver::PublisherResolver;
use super::{HANDSHAKE_TIMEOUT, ReceiveContext};
use crate::address::TcpAddress;
use crate::findings::{FindingText, Findings};
use crate::network;
use crate::random;
use crate::zmtp::{ConnectingSide, ZmtpConnection, ZmtpError};

/// How often names are looked up again.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);

/// An address to connect to. A name may resolve to many engines.
#[derive(Debug)]
pub(crate) struct DialTarget {
    pub(crate) address: TcpAddress,
    pub(crate) resolver: PublisherResolver,
    pub(crate) backoff: Backoff,
}

/// The addresses of one engine, which may have one of each family.
type EngineAddresses = Vec<SocketAddr>;

/// Keeps connections to all engines at an address until the ingestor stops, and resolves the name
/// again periodically.
pub(crate) async fn dial_engines(
    context: Arc<ReceiveContext>,
    target: DialTarget,
    tasks: TaskTracker,
) {
    let subject = target.address.to_string();
    let target = Arc::new(target);
    let mut is_resolved = true;
    let (listing, _) = watch::channel(Vec::new());
    let mut dialled: HashMap<EngineAddresses, JoinHandle<()>> = HashMap::new();

    loop {
        let looking_up = tokio::time::timeout(HANDSHAKE_TIMEOUT, target.address.resolve());
        let Some(found) = context.stop.run_until_cancelled(looking_up).await else {
            return;
        };

        match found.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(found) => {
                if !is_resolved {
                    is_resolved = true;
                    context.findings.clear(FindingKind::NotConnected, &subject);
                }

                let is_one_engine = target.resolver.names_one_engine();
                if is_one_engine {
                    check_one_engine(&context.findings, &subject, &found);
                }

                let engines = engines_at(found, is_one_engine);
                listing.send_replace(engines.clone());
                dialled.retain(|_, dialling| !dialling.is_finished());
                for engine in engines {
                    dialled.entry(engine.clone()).or_insert_with(|| {
                        let context = Arc::clone(&context);
                        let target = Arc::clone(&target);
                        tasks.spawn(dial_engine(context, target, engine, listing.subscribe()))
                    });
                }
            }
            // Connections to the engines found earlier stay open.
            Err(error) => {
                is_resolved = false;
                context.report_not_connected(&subject, &target.resolver, &error);
            }
        }

        let pause = tokio::time::sleep(LOOKUP_INTERVAL);
        if context.stop.run_until_cancelled(pause).await.is_none() {
            return;
        }
    }
}

/// Groups addresses by engine. One IPv4 and one IPv6 address count as one dual-stack engine. With
/// more, each address is an engine, and IPv4 is preferred.
fn engines_at(mut found: Vec<SocketAddr>, is_one_engine: bool) -> Vec<EngineAddresses> {
    found.sort_unstable();
    found.dedup();

    let (v4, v6): (Vec<_>, Vec<_>) = found.iter().copied().partition(SocketAddr::is_ipv4);
    if is_one_engine || (v4.len() <= 1 && v6.len() <= 1) {
        return vec![found];
    }
    let engines = if v4.is_empty() { v6 } else { v4 };
    engines.into_iter().map(|address| vec![address]).collect()
}

/// Keeps a connection to an engine until the ingestor stops. An engine that is no longer `listed`
/// is dropped only when its connection ends, because DNS may omit running engines.
async fn dial_engine(
    context: Arc<ReceiveContext>,
    target: Arc<DialTarget>,
    engine: EngineAddresses,
    listed: watch::Receiver<Vec<EngineAddresses>>,
) {
    context.configured.send_modify(|all| all.extend(&engine));

    let dialler = Redialler {
        backoff: target.backoff,
        stop: context.stop.clone(),
        reports_failures: true,
        remote: watch::Sender::default(),
    };
    let while_listed = || {
        let listed = listed.borrow();
        let own = listed.iter().find(|addresses| **addresses == engine);
        own.cloned().unwrap_or_default()
    };
    dialler
        .stay_connected(&context, &target.resolver, while_listed)
        .await;

    context
        .configured
        .send_modify(|all| all.retain(|address| !engine.contains(address)));
}

/// Connects to one publisher again and again.
pub(crate) struct Redialler {
    pub(crate) backoff: Backoff,
    /// Also ends an open connection.
    pub(crate) stop: CancellationToken,
    /// Whether a failed attempt is a finding.
    pub(crate) reports_failures: bool,
    /// Where the last connection has led.
    pub(crate) remote: watch::Sender<Option<SocketAddr>>,
}

impl Redialler {
    /// Each attempt tries all `addresses` of that moment. Ends when there are none.
    pub(crate) async fn stay_connected(
        &self,
        context: &ReceiveContext,
        resolver: &PublisherResolver,
        addresses: impl Fn() -> Vec<SocketAddr>,
    ) {
        let stop = &self.stop;
        let mut next = addresses();
        let names: Vec<_> = next.iter().map(ToString::to_string).collect();
        let subject = format!("tcp://{}", names.join(" or "));
        let mut failures = 0_u32;

        while !stop.is_cancelled() && !next.is_empty() {
            let opening = context.open_any(&next, resolver);
            let opened = stop.run_until_cancelled(opening).await;
            match opened {
                None => break,
                Some(Ok((connection, remote))) => {
                    self.remote.send_replace(Some(remote));

                    // The node may have left the engine during the handshake.
                    let listed = addresses();
                    if listed != next && !listed.contains(&remote) {
                        next = listed;
                        continue;
                    }

                    failures = 1;
                    context.findings.clear(FindingKind::NotConnected, &subject);
                    context
                        .receive_all(connection, resolver, remote, ConnectingSide::Ingestor, stop)
                        .await;
                }
                Some(Err(error)) => {
                    failures = failures.saturating_add(1);
                    context.metrics.connection_errors.add(error.label(), 1);
                    if self.reports_failures {
                        context.report_not_connected(&subject, resolver, &error);
                    }
                }
            }

            let pause = tokio::time::sleep(random::delay(self.backoff, failures));
            stop.run_until_cancelled(pause).await;
            next = addresses();
        }

        context.findings.clear(FindingKind::NotConnected, &subject);
    }
}

impl ReceiveContext {
    /// The first connection whose handshake succeeds. Tries all addresses at once, so that one that drops
    /// packets or is a replay socket does not hide the others. Panics without an address.
    async fn open_any(
        &self,
        addresses: &[SocketAddr],
        resolver: &PublisherResolver,
    ) -> Result<(ZmtpConnection, SocketAddr), ZmtpError> {
        let open = |address: SocketAddr| async move {
            let connected =
                tokio::time::timeout(HANDSHAKE_TIMEOUT, network::connect(&[address])).await;
            let (stream, remote) = connected.map_err(io::Error::from)??;
            Ok::<_, ZmtpError>((self.open(stream, resolver).await?, remote))
        };

        let attempts: Vec<_> = addresses.iter().copied().map(open).map(Box::pin).collect();
        Ok(select_ok(attempts).await?.0)
    }

    fn report_not_connected(&self, subject: &str, resolver: &PublisherResolver, error: &dyn Error) {
        let fix = if resolver.is_pooled() {
            "check that the engine runs, and that this port is open to KVAtlas without a port mapping"
        } else {
            "start the engine with publisher zmq and an endpoint tcp://*:PORT, or correct \
             --connect (ingest.connect)"
        };

        let cause = error.source().map(|cause| format!(": {cause}"));
        let describe = || FindingText {
            seen: format!("{error}{}", cause.unwrap_or_default()),
            expected: "an engine that publishes its KV events there".to_owned(),
            fix: fix.to_owned(),
        };
        self.findings
            .add(FindingKind::NotConnected, subject, describe);
    }
}

/// Reports a name with several engines, for as long as it has them.
fn check_one_engine(findings: &Findings, subject: &str, found: &[SocketAddr]) {
    if engines_at(found.to_vec(), false).len() <= 1 {
        return findings.clear(FindingKind::UnknownSource, subject);
    }

    findings.add(FindingKind::UnknownSource, subject, || FindingText {
        seen: format!("{} addresses; only one is listened to", found.len()),
        expected: "one address, because the settings name one engine there".to_owned(),
        fix: "leave out endpoint and model there, and set each engine's topic to \
                 kv@IP:PORT@MODEL"
            .to_owned(),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finding_about_several_addresses_ends_when_the_name_has_one() {
        let findings = Findings::new(1, Default::default());
        let addresses = ["10.0.0.1:5557", "10.0.0.2:5557"].map(|text| text.parse().unwrap());

        check_one_engine(&findings, "tcp://engine:5557", &addresses);
        assert_eq!(findings.list().len(), 1);

        check_one_engine(&findings, "tcp://engine:5557", &addresses[..1]);
        assert_eq!(findings.list(), []);
    }

    #[test]
    fn dns_name_gives_one_engine_per_address_of_one_family() {
        let engines = |addresses: &[&str], is_one_engine| {
            let found = addresses.iter().map(|address| address.parse().unwrap());
            engines_at(found.collect(), is_one_engine).len()
        };

        let three = ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"];
        assert_eq!(engines(&three, false), 3);
        assert_eq!(engines(&three, true), 1);
        assert_eq!(engines(&["127.0.0.1:1", "[::1]:1"], false), 1);

        let both = ["10.0.0.1:1", "10.0.0.2:1", "[fd00::1]:1", "[fd00::2]:1"];
        assert_eq!(engines(&both, false), 2);
        assert_eq!(engines(&both[2..], false), 2);
    }
}
