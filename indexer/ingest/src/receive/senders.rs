//! Decides who may send KV events to a bound socket, and for which engines.
//!
//! This machine and the hosts of `access.networks.events` may speak for any engine. A node of the
//! pool may speak for its own address. Nobody may speak for an engine to whose own socket an
//! ingestor is connected.
//!
//! An engine connects before its pod is ready, and so before the pool lists it. An unknown sender is
//! therefore subscribed to, but not read. Its messages wait in the connection and in the engine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use common_server::access::Allowlist;
use proto_model::Endpoint;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::resolver::{PublisherStreamDescriptor, ip_of};
use crate::findings::FindingText;
use crate::pool_engine::{FollowedPool, PoolEngine};
use crate::settings::IngestSettings;

/// How often a waiting sender is looked for in the allowlist, and its refusal is renewed.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Senders that wait for the pool may have one in this many of `ingest.connections`.
const WAITING_SHARE: usize = 4;

/// More than the ranks of one node. One host must not take the permits of all engines that are starting.
const WAITING_PER_HOST_MAX: usize = 64;

/// The endpoints of one connection that are remembered. Only a relay has more than one.
const ENDPOINTS_MAX: usize = 1024;

/// A number of connections for each key that has any.
type Connections<K> = BTreeMap<K, usize>;

#[derive(Debug)]
pub(crate) struct Senders {
    allowlist: Allowlist,
    pool: watch::Receiver<Arc<FollowedPool>>,
    /// The endpoints to whose own sockets this ingestor is connected.
    dialled: watch::Sender<Connections<Endpoint>>,
    waiting: watch::Sender<Connections<IpAddr>>,
    waiting_max: usize,
    joining_time: Duration,
}

impl Senders {
    pub(crate) fn new(settings: &IngestSettings, pool: watch::Receiver<Arc<FollowedPool>>) -> Self {
        Self {
            allowlist: settings.senders.clone(),
            pool,
            dialled: watch::Sender::default(),
            waiting: watch::Sender::default(),
            waiting_max: settings.connections.div_ceil(WAITING_SHARE),
            joining_time: settings.joining_time,
        }
    }

    pub(super) fn pool(&self) -> watch::Receiver<Arc<FollowedPool>> {
        self.pool.clone()
    }

    pub(super) fn admits(&self, remote: IpAddr) -> bool {
        let is_node = |engine: &PoolEngine| engine.has_node(remote);
        self.allowlist.admits(remote) || self.pool.borrow().engines.iter().any(is_node)
    }

    /// Lets a sender that is not admitted keep its connection. `None` if too many wait.
    pub(super) fn waiting_permit(&self, remote: IpAddr) -> Option<CountedConnection<IpAddr>> {
        let waiting = self.waiting.borrow();
        let of_host = waiting.get(&remote).copied().unwrap_or(0);
        let of_all: usize = waiting.values().sum();
        drop(waiting);

        let has_room = of_host < WAITING_PER_HOST_MAX && of_all < self.waiting_max;
        has_room.then(|| CountedConnection::new(&self.waiting, remote))
    }

    /// Returns when the pool or a host name has come to include the sender.
    pub(super) async fn admitted(&self, remote: SocketAddr) {
        let began = Instant::now();
        let mut pool = self.pool.clone();
        let is_node = |engine: &PoolEngine| engine.has_node(remote.ip());

        loop {
            let joining = async {
                let listed = pool.wait_for(|pool| pool.engines.iter().any(is_node));
                // The pool ends only when the ingestor stops.
                let has_ended = listed.await.is_err();
                if has_ended {
                    std::future::pending::<()>().await;
                }
            };
            if timeout(CHECK_INTERVAL, joining).await.is_ok() || self.allowlist.admits(remote.ip())
            {
                return self.allowlist.withdraw_refusal(remote.ip());
            }
            if began.elapsed() >= self.joining_time {
                self.report_refusal(remote);
            }
        }
    }

    pub(super) fn report_refusal(&self, remote: SocketAddr) {
        self.allowlist.check(remote, "KV events").ok();
    }

    /// Nobody else speaks for `endpoint` until the result is dropped.
    pub(super) fn claim(&self, endpoint: &Endpoint) -> CountedConnection<Endpoint> {
        CountedConnection::new(&self.dialled, endpoint.clone())
    }

    /// For the messages of a sender that was admitted.
    pub(super) fn check_for(&self, remote: IpAddr) -> SenderCheck {
        SenderCheck {
            remote,
            allowlist: self.allowlist.clone(),
            pool: self.pool.clone(),
            dialled: self.dialled.subscribe(),
            own_engines: engines_with_node(remote, &self.pool.borrow()),
            last_passed: None,
            passed_endpoints: BTreeSet::new(),
        }
    }
}

/// Counts one connection under its key, until it is dropped.
pub(super) struct CountedConnection<K: Ord + Clone> {
    key: K,
    counts: watch::Sender<Connections<K>>,
}

impl<K: Ord + Clone> CountedConnection<K> {
    fn new(counts: &watch::Sender<Connections<K>>, key: K) -> Self {
        counts.send_modify(|counts| *counts.entry(key.clone()).or_default() += 1);
        Self {
            key,
            counts: counts.clone(),
        }
    }
}

impl<K: Ord + Clone> Drop for CountedConnection<K> {
    fn drop(&mut self) {
        self.counts.send_modify(|counts| {
            if let Some(count) = counts.remove(&self.key).filter(|count| *count > 1) {
                counts.insert(self.key.clone(), count - 1);
            }
        });
    }
}

/// Why a sender may not speak for an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SenderRefusal {
    OtherAddress,
    HasOwnSocket,
}

impl SenderRefusal {
    /// The name used in metrics.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::OtherAddress => "other_address",
            Self::HasOwnSocket => "other_speaker",
        }
    }

    pub(super) fn describe(self, endpoint: &Endpoint, remote: IpAddr) -> FindingText {
        let seen = format!("{remote} sends KV events for {endpoint}, which are dropped");
        match self {
            Self::OtherAddress => FindingText {
                seen,
                expected: "events of an engine for its own address".to_owned(),
                fix: format!(
                    "put the engine's IP address into its topic, or let this sender speak for any \
                     engine with `--allow events={remote}` (access.networks.events)"
                ),
            },
            Self::HasOwnSocket => FindingText {
                seen,
                expected: "no other sender, because KVAtlas is connected to that engine's socket"
                    .to_owned(),
                fix: "give the sender a topic with its own address, or stop it".to_owned(),
            },
        }
    }
}

/// Checks the messages of one accepted connection.
pub(super) struct SenderCheck {
    remote: IpAddr,
    allowlist: Allowlist,
    pool: watch::Receiver<Arc<FollowedPool>>,
    dialled: watch::Receiver<Connections<Endpoint>>,
    /// The engines of which the sender is a node. They stay while the pool has none, as when their
    /// pod is not ready for a while.
    own_engines: Vec<PoolEngine>,
    /// Nearly every message is of this stream.
    last_passed: Option<Arc<PublisherStreamDescriptor>>,
    passed_endpoints: BTreeSet<Endpoint>,
}

impl SenderCheck {
    pub(super) fn check(
        &mut self,
        stream: &Arc<PublisherStreamDescriptor>,
    ) -> Result<(), SenderRefusal> {
        let is_known = |passed| Arc::ptr_eq(passed, stream);
        let has_pool_changed = self.pool.has_changed().unwrap_or(false);
        let has_changed = has_pool_changed || self.dialled.has_changed().unwrap_or(false);
        if !has_changed && self.last_passed.as_ref().is_some_and(is_known) {
            return Ok(());
        }

        let pool = Arc::clone(&self.pool.borrow_and_update());
        if has_pool_changed {
            let own_engines = engines_with_node(self.remote, &pool);
            if !own_engines.is_empty() {
                self.own_engines = own_engines;
            }
        }

        self.last_passed = None;
        let endpoint = &stream.publisher.endpoint;
        if !self.allowlist.admits(self.remote) && !self.is_own_name(endpoint) {
            return Err(SenderRefusal::OtherAddress);
        }
        if has_own_socket(endpoint, &self.dialled.borrow_and_update(), &pool) {
            return Err(SenderRefusal::HasOwnSocket);
        }

        self.last_passed = Some(Arc::clone(stream));
        if !self.may_have_passed(endpoint) {
            self.passed_endpoints.insert(endpoint.clone());
        }
        Ok(())
    }

    /// Whether an earlier message of the connection may have counted for this endpoint.
    pub(super) fn may_have_passed(&self, endpoint: &Endpoint) -> bool {
        self.passed_endpoints.len() == ENDPOINTS_MAX || self.passed_endpoints.contains(endpoint)
    }

    /// Whether `endpoint` is at the sender's address, or is one of the sender's engines.
    fn is_own_name(&self, endpoint: &Endpoint) -> bool {
        let ip = ip_of(endpoint).map(|ip| ip.to_canonical());
        let is_named = |engine: &PoolEngine| {
            ip == Some(engine.address.ip().to_canonical())
                || engine.condition.name.as_deref() == Some(endpoint.address())
        };
        ip == Some(self.remote) || self.own_engines.iter().any(is_named)
    }
}

fn engines_with_node(node: IpAddr, pool: &FollowedPool) -> Vec<PoolEngine> {
    let engines = pool.engines.iter().filter(|engine| engine.has_node(node));
    engines.cloned().collect()
}

/// Whether this ingestor or another one is connected to the endpoint's own socket. A name without a
/// port stands for the engine of its host.
fn has_own_socket(
    endpoint: &Endpoint,
    dialled: &Connections<Endpoint>,
    pool: &FollowedPool,
) -> bool {
    let address = endpoint.address();
    if let Ok(socket) = address.parse::<SocketAddr>() {
        return dialled.contains_key(endpoint) || pool.left_to_others.contains(&socket);
    }

    let Some(ip) = ip_of(endpoint) else {
        return dialled.contains_key(endpoint);
    };
    dialled.keys().any(|other| ip_of(other) == Some(ip))
        || pool.left_to_others.iter().any(|other| other.ip() == ip)
}

#[cfg(test)]
mod tests {
    use common_server::access::{HostEntry, Hosts, Scope};
    use futures::FutureExt;
    use proto_model::{Publisher, Rank};

    use super::SenderRefusal::{HasOwnSocket, OtherAddress};
    use super::*;
    use crate::pool_engine::EngineCondition;

    const LISTED: &str = "10.0.9.9";

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn stream(address: &str) -> Arc<PublisherStreamDescriptor> {
        Arc::new(PublisherStreamDescriptor {
            publisher: Publisher {
                endpoint: Endpoint::new("default", address).unwrap(),
                rank: Rank(0),
            },
            model: "m".to_owned(),
            replay: None,
            snapshot: None,
            named_by: None,
            topic: None,
            is_pooled: false,
        })
    }

    /// An engine at 10.0.0.1:8000 with the further node 10.0.0.2. Another ingestor hears 10.0.0.5:8000.
    fn pool() -> Arc<FollowedPool> {
        let engine = PoolEngine {
            address: "10.0.0.1:8000".parse().unwrap(),
            nodes: vec![ip("10.0.0.2")],
            model: None,
            can_publish: true,
            sockets: Vec::new(),
            ranks: Vec::new(),
            run: 0,
            earlier_run_seen_at: None,
            condition: EngineCondition {
                name: Some("gpu-1:8000".to_owned()),
                ..EngineCondition::default()
            },
        };
        Arc::new(FollowedPool {
            engines: Arc::new([engine]),
            left_to_others: ["10.0.0.5:8000".parse().unwrap()].into(),
            ..FollowedPool::default()
        })
    }

    fn senders(pool: &watch::Sender<Arc<FollowedPool>>) -> Senders {
        let listed = Hosts::new(HostEntry::split(LISTED).unwrap());
        let settings = IngestSettings {
            senders: Allowlist::new(Scope::Events, vec![listed]),
            connections: WAITING_SHARE * 100,
            ..IngestSettings::default()
        };
        Senders::new(&settings, pool.subscribe())
    }

    #[tokio::test]
    async fn pool_engine_speaks_only_for_itself_and_a_listed_host_for_any() {
        let senders = senders(&watch::Sender::new(pool()));

        for (remote, named, expected) in [
            ("10.0.0.1", "10.0.0.1:8000", Ok(())),
            ("10.0.0.1", "10.0.0.1", Ok(())),
            ("10.0.0.1", "gpu-1:8000", Ok(())),
            ("10.0.0.2", "10.0.0.1:8000", Ok(())),
            ("10.0.0.1", "10.0.0.3:8000", Err(OtherAddress)),
            ("10.0.0.1", "gpu-3:8000", Err(OtherAddress)),
            (LISTED, "10.0.0.3:8000", Ok(())),
            ("127.0.0.1", "10.0.0.3:8000", Ok(())),
            (LISTED, "10.0.0.5:8000", Err(HasOwnSocket)),
            (LISTED, "10.0.0.5", Err(HasOwnSocket)),
        ] {
            assert!(senders.admits(ip(remote)), "{remote}");
            let checked = senders.check_for(ip(remote)).check(&stream(named));
            assert_eq!(checked, expected, "{remote} for {named}");
        }
        assert!(!senders.admits(ip("10.0.0.3")));
    }

    #[tokio::test]
    async fn dialled_engine_has_no_other_speaker_until_its_last_connection_ends() {
        let senders = senders(&watch::Sender::default());
        let mut check = senders.check_for(ip(LISTED));
        let engine = stream("10.0.0.1:8000");
        assert_eq!(check.check(&engine), Ok(()));

        let first_rank = senders.claim(&engine.publisher.endpoint);
        let second_rank = senders.claim(&engine.publisher.endpoint);
        assert_eq!(check.check(&engine), Err(HasOwnSocket));
        assert_eq!(check.check(&stream("10.0.0.1")), Err(HasOwnSocket));
        assert_eq!(check.check(&stream("10.0.0.1:8001")), Ok(()));
        assert!(check.may_have_passed(&engine.publisher.endpoint));
        assert!(!check.may_have_passed(&stream("10.0.0.1").publisher.endpoint));

        drop(first_rank);
        assert_eq!(check.check(&engine), Err(HasOwnSocket));
        drop(second_rank);
        assert_eq!(check.check(&engine), Ok(()));
    }

    #[tokio::test]
    async fn further_node_speaks_for_its_engine_while_that_is_out_of_the_pool() {
        let followed = watch::Sender::new(pool());
        let mut check = senders(&followed).check_for(ip("10.0.0.2"));

        followed.send_replace(Arc::default());

        assert_eq!(check.check(&stream("10.0.0.1:8000")), Ok(()));
        assert_eq!(check.check(&stream("10.0.0.3:8000")), Err(OtherAddress));
    }

    #[tokio::test]
    async fn waiting_senders_are_limited_for_each_host_and_in_all() {
        let senders = senders(&watch::Sender::default());
        let take_all =
            |host| Vec::from_iter(std::iter::from_fn(|| senders.waiting_permit(ip(host))));

        let of_first = take_all("10.0.0.7");
        let of_second = take_all("10.0.0.8");
        assert_eq!(of_first.len(), WAITING_PER_HOST_MAX);
        assert_eq!(of_first.len() + of_second.len(), 100);

        drop(of_first);
        assert_eq!(take_all("10.0.0.9").len(), WAITING_PER_HOST_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_sender_is_reported_only_after_its_time_to_join() {
        let followed = watch::Sender::default();
        let senders = Senders {
            joining_time: Duration::from_secs(120),
            ..senders(&followed)
        };
        let mut admitted = Box::pin(senders.admitted("10.0.3.3:1".parse().unwrap()));
        let is_reported = || {
            let mut findings = common_server::finding::current().into_iter();
            findings.any(|finding| finding.seen.contains("10.0.3.3"))
        };

        for (seconds, expected) in [(110, false), (20, true)] {
            let waited = timeout(Duration::from_secs(seconds), &mut admitted).await;
            assert_eq!((waited.is_err(), is_reported()), (true, expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_sender_waits_until_the_pool_lists_it() {
        let followed = watch::Sender::default();
        let senders = senders(&followed);
        let mut admitted = Box::pin(senders.admitted("10.0.0.2:1".parse().unwrap()));

        assert!(timeout(CHECK_INTERVAL * 100, &mut admitted).await.is_err());

        followed.send_replace(pool());
        assert_eq!(admitted.now_or_never(), Some(()));
    }
}
