//! The known scorers, and the choice of the next one to ask.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use common_live::{Member, ScorerChannel};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::api::{GrpcScorer, ScorerApi};
use super::node::ScorerNode;

/// How often breakers are checked for due probes.
const PROBE_TICK: Duration = Duration::from_millis(50);

/// Every scorer by address.
#[derive(Debug, Default)]
pub(super) struct ScorerPool {
    nodes: ArcSwap<Vec<Arc<ScorerNode>>>,
    /// Where the next choice begins.
    next: AtomicUsize,
}

impl ScorerPool {
    /// A fixed pool of the scorer in this process.
    pub(super) fn in_process(scorer: Arc<dyn ScorerApi>) -> Self {
        let node = ScorerNode::new(Member::OWN_SCORER.to_owned(), scorer);
        Self {
            nodes: ArcSwap::from_pointee(vec![node]),
            next: AtomicUsize::new(0),
        }
    }

    pub(super) fn new(channels: &[Arc<ScorerChannel>]) -> Self {
        let pool = Self::default();
        pool.replace(channels);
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

    /// Keeps a node for each of the channels, for as long as they change.
    pub(super) async fn follow(&self, mut channels: watch::Receiver<Vec<Arc<ScorerChannel>>>) {
        while channels.changed().await.is_ok() {
            self.replace(&channels.borrow_and_update());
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
    fn replace(&self, channels: &[Arc<ScorerChannel>]) {
        let old = self.nodes.load();
        let node_of = |channel: &Arc<ScorerChannel>| {
            let name = channel.address.to_string();
            match old.iter().find(|node| node.name == name) {
                Some(kept) => Arc::clone(kept),
                None => ScorerNode::new(name, Arc::new(GrpcScorer::new(Arc::clone(channel)))),
            }
        };
        self.nodes
            .store(Arc::new(channels.iter().map(node_of).collect()));
    }
}
