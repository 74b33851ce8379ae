//! The known scorers, and the choice of the next one to ask.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use common_server::access::TokenFile;
use common_server::tls::ClientTls;
use futures::future::join_all;
use tokio::net::lookup_host;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::api::{GrpcScorer, ScorerApi};
use super::node::ScorerNode;
use crate::PickerSettings;

const NODES_MAX: usize = 64;

/// How often breakers are checked for due probes.
const PROBE_TICK: Duration = Duration::from_millis(50);

const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Scorers' addresses. With TLS, each has the host that its certificate must name.
type Addresses = BTreeMap<SocketAddr, Option<String>>;

/// Every scorer by address.
#[derive(Debug)]
pub(super) struct ScorerPool {
    nodes: ArcSwap<Vec<Arc<ScorerNode>>>,
    /// Where the next choice begins.
    next: AtomicUsize,
    tls: ClientTls,
    token: Option<Arc<TokenFile>>,
}

impl ScorerPool {
    /// A fixed pool of the scorer in this process.
    pub(super) fn in_process(scorer: Arc<dyn ScorerApi>) -> Self {
        let node = ScorerNode::new("in this process".to_owned(), scorer);
        Self {
            nodes: ArcSwap::from_pointee(vec![node]),
            next: AtomicUsize::new(0),
            tls: ClientTls::default(),
            token: None,
        }
    }

    /// Scorers with IP addresses are available at once, the others after name resolution.
    pub(super) fn new(settings: &PickerSettings) -> Self {
        let pool = Self {
            nodes: ArcSwap::default(),
            next: AtomicUsize::new(0),
            tls: settings.scorer_tls.clone(),
            token: settings
                .scorer_token_file
                .clone()
                .map(|path| Arc::new(TokenFile::new("access.token_file", path))),
        };

        let known = settings.scorers.iter().filter_map(|text| {
            let (address, host) = split(text);
            Some((address.parse().ok()?, host.map(str::to_owned)))
        });
        pool.replace(&known.collect());
        pool
    }

    pub(super) fn nodes(&self) -> Arc<Vec<Arc<ScorerNode>>> {
        self.nodes.load_full()
    }

    /// The better of the next two scorers in round-robin order, skipping those that are left out or
    /// in `tried`.
    pub(super) fn choose(&self, tried: &[Arc<ScorerNode>]) -> Option<Arc<ScorerNode>> {
        let nodes = self.nodes.load();
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        let is_tried = |node: &Arc<ScorerNode>| tried.iter().any(|tried| Arc::ptr_eq(tried, node));

        (0..nodes.len())
            .map(|step| &nodes[first.wrapping_add(step) % nodes.len()])
            .filter(|node| node.is_available() && !is_tried(node))
            .take(2)
            .min_by_key(|node| node.burden())
            .map(Arc::clone)
    }

    /// Resolves names until `stop`. A name keeps its last addresses while its lookup fails.
    pub(super) async fn resolve(&self, names: &[String], stop: CancellationToken) {
        let mut known: Vec<Vec<SocketAddr>> = vec![Vec::new(); names.len()];
        let mut tick = tokio::time::interval(LOOKUP_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        while stop.run_until_cancelled(tick.tick()).await.is_some() {
            let found = join_all(names.iter().map(|text| look_up(split(text).0))).await;
            for (known, found) in known.iter_mut().zip(found) {
                if let Some(found) = found {
                    *known = found;
                }
            }

            let mut addresses = Addresses::new();
            for (name, resolved) in names.iter().zip(&known) {
                let (_, tls_host) = split(name);
                for address in resolved {
                    addresses.insert(*address, tls_host.map(str::to_owned));
                }
            }
            self.replace(&addresses);
        }
    }

    /// Probes the scorers that are left out, until `stop`.
    pub(super) async fn probe(&self, stop: CancellationToken) {
        let probes = TaskTracker::new();
        let mut tick = tokio::time::interval(PROBE_TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        while stop.run_until_cancelled(tick.tick()).await.is_some() {
            for node in self.nodes.load().iter().filter(|node| node.wants_probe()) {
                let node = Arc::clone(node);
                probes.spawn(async move { node.probe().await });
            }
        }

        probes.close();
        probes.wait().await;
    }

    /// Keeps the nodes whose addresses stay.
    fn replace(&self, addresses: &Addresses) {
        let old = self.nodes.load();
        let mut nodes = Vec::new();
        for (address, host) in addresses.iter().take(NODES_MAX) {
            let name = address.to_string();
            match old.iter().find(|node| node.name == name) {
                Some(kept) => nodes.push(Arc::clone(kept)),
                None => nodes.extend(self.connect(*address, host.as_deref())),
            }
        }

        let mut pairs = nodes.iter().zip(old.iter());
        if nodes.len() == old.len() && pairs.all(|(new, old)| Arc::ptr_eq(new, old)) {
            return;
        }

        tracing::info!(scorers = nodes.len(), "scorers known");
        self.nodes.store(Arc::new(nodes));
    }

    fn connect(&self, address: SocketAddr, host: Option<&str>) -> Option<Arc<ScorerNode>> {
        let tls = host.map(|host| (&self.tls, host));
        match GrpcScorer::new(address, tls, self.token.clone()) {
            Ok(scorer) => Some(ScorerNode::new(address.to_string(), Arc::new(scorer))),
            Err(error) => {
                tracing::error!(scorer = %address, error, "unusable address");
                None
            }
        }
    }
}

/// `host:port` of a configured address, and the host alone if it is under TLS.
fn split(address: &str) -> (&str, Option<&str>) {
    let Some(address) = address.strip_prefix("https://") else {
        return (address.strip_prefix("http://").unwrap_or(address), None);
    };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    (address, Some(host.trim_matches(['[', ']'])))
}

async fn look_up(name: &str) -> Option<Vec<SocketAddr>> {
    let found = match tokio::time::timeout(LOOKUP_TIMEOUT, lookup_host(name)).await {
        Ok(Ok(found)) => found.collect(),
        Ok(Err(error)) => {
            tracing::warn!(scorer = name, %error, "the name leads nowhere");
            Vec::new()
        }
        Err(_) => {
            tracing::warn!(scorer = name, "the name could not be looked up in time");
            Vec::new()
        }
    };
    (!found.is_empty()).then_some(found)
}
