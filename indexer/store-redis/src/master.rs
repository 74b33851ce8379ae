//! Tracks which Redis server is the master: the configured one, the one that the Sentinels name, or
//! the owner of our hash slot in a Redis Cluster.
//!
//! The Sentinels, or the nodes of the Redis Cluster, serve as seed nodes. One task asks all seed
//! nodes twice a second, each on its own connection, so a silent one delays nothing. It does not
//! wait for an error, because after a planned failover the old master goes on taking writes for some
//! seconds.
//!
//! The seed nodes are those of the settings, and up to eight more that these name. The answer with
//! the newest epoch counts. Without the right to `sentinel|master` or `cluster|info` the most
//! frequent answer counts, and without `sentinel|sentinels` only the configured Sentinels are asked.

mod ask;
mod seed_nodes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use self::ask::SeedNode;
use self::seed_nodes::SeedNodes;
use crate::connection::COMMAND_TIMEOUT;
use crate::error::LinkError;
use crate::settings::{RedisSettings, Topology};

/// The pause between two queries to one seed node.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// Follows the master. Clones share one task, which ends with the last of them.
#[derive(Debug, Clone)]
pub(crate) struct MasterTracker {
    view: watch::Receiver<MasterDiscoveryStatus>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum MasterDiscoveryStatus {
    /// No seed node has answered yet.
    Searching,
    /// Every seed node has failed so far, for these reasons.
    NotFound(String),
    Found {
        address: String,
        /// No majority of the Sentinels names this address at present.
        unconfirmed: bool,
    },
}

impl MasterTracker {
    pub(crate) fn follow(settings: &Arc<RedisSettings>) -> Self {
        let (sender, view) = watch::channel(MasterDiscoveryStatus::Searching);
        match &settings.topology {
            Topology::Standalone { address } => {
                sender.send_replace(MasterDiscoveryStatus::Found {
                    address: address.clone(),
                    unconfirmed: false,
                });
            }
            Topology::Sentinel { addresses, .. } | Topology::Cluster { addresses } => {
                let seed_nodes = SeedNodes::new(addresses, Instant::now());
                tokio::spawn(keep_asking(Arc::clone(settings), seed_nodes, sender));
            }
        }
        Self { view }
    }

    /// The master's `host:port`. Waits only before the first answer.
    pub(crate) async fn address(&self) -> Result<String, LinkError> {
        let mut view = self.view.clone();
        let searched = view.wait_for(|view| *view != MasterDiscoveryStatus::Searching);
        match searched.await.as_deref() {
            Ok(MasterDiscoveryStatus::Found { address, .. }) => Ok(address.clone()),
            Ok(MasterDiscoveryStatus::NotFound(reasons)) => Err(LinkError::Redis(reasons.clone())),
            _ => Err(LinkError::Redis("no master is known".to_owned())),
        }
    }

    /// Returns when another server than `old` is the master.
    pub(crate) async fn moved_from(&self, old: &str) -> LinkError {
        let mut view = self.view.clone();
        loop {
            if let MasterDiscoveryStatus::Found { address, .. } = &*view.borrow_and_update()
                && address != old
            {
                return LinkError::Redis(format!("the master moved from {old} to {address}"));
            }
            if view.changed().await.is_err() {
                // A single server has no task.
                return std::future::pending().await;
            }
        }
    }

    /// Whether Sentinels that this process does not reach may have chosen another master.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        let view = self.view.borrow();
        matches!(*view, MasterDiscoveryStatus::Found { unconfirmed, .. } if unconfirmed)
    }
}

async fn keep_asking(
    settings: Arc<RedisSettings>,
    mut seed_nodes: SeedNodes,
    view: watch::Sender<MasterDiscoveryStatus>,
) {
    let ask = async |mut seed_node: SeedNode, pause| {
        sleep(pause).await;
        let report = seed_node.ask(&settings).await;
        (seed_node, report)
    };
    let mut queries = FuturesUnordered::new();
    let mut asked = BTreeSet::new();

    while !view.is_closed() {
        for address in seed_nodes.addresses() {
            if asked.insert(address.clone()) {
                queries.push(ask(SeedNode::at(address), Duration::ZERO));
            }
        }

        // The wait has a timeout, because reports also grow old while all seed nodes are silent.
        if let Ok(Some((seed_node, report))) = timeout(ASK_EVERY, queries.next()).await {
            if seed_nodes.record(&seed_node.address, report, Instant::now()) {
                queries.push(ask(seed_node, ASK_EVERY));
            } else {
                asked.remove(&seed_node.address);
            }
        }

        let next = current_view(&mut seed_nodes, &settings.topology);
        view.send_if_modified(|view| {
            let has_changed = *view != next;
            *view = next;
            has_changed
        });
    }
}

fn current_view(seed_nodes: &mut SeedNodes, topology: &Topology) -> MasterDiscoveryStatus {
    let now = Instant::now();
    let Some(address) = seed_nodes.choose(now) else {
        return match seed_nodes.failures(now, COMMAND_TIMEOUT) {
            Some(reasons) => MasterDiscoveryStatus::NotFound(reasons),
            None => MasterDiscoveryStatus::Searching,
        };
    };

    // An isolated master of a Redis Cluster stops serving by itself. One under Sentinel does not.
    let needs_majority = matches!(topology, Topology::Sentinel { .. });
    MasterDiscoveryStatus::Found {
        address,
        unconfirmed: needs_majority && !seed_nodes.majority_agrees(now),
    }
}
