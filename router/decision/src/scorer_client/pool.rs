//! The known scorers, and the choice of the next one to ask.
//!
//! A scorer caches the tokens of the conversations that it has seen. So all pickers order the scorers
//! alike for a conversation, by rendezvous hashing, and take the first one that is not overloaded. A scorer
//! that comes or goes moves only its own share of the conversations.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use common_live::{LiveViewMember, ScorerChannel};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::api::{GrpcScorer, ScorerApi};
use super::node::{ScorerLoad, ScorerNode};
use crate::stable_hash;

/// How often breakers are checked for due probes, and recent queries fade.
const PROBE_TICK: Duration = Duration::from_millis(50);

/// A scorer is overloaded with this multiple of the mean load, plus a slack. The slacks keep conversations
/// in place while their number is too small to spread evenly.
const LOAD_FACTOR: f64 = 1.25;
const IN_FLIGHT_SLACK: f64 = 3.0;
const RECENT_SLACK: f64 = 32.0;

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
        let node = ScorerNode::new(LiveViewMember::OWN_SCORER.to_owned(), scorer);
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

        (0..nodes.len())
            .map(|step| &nodes[first.wrapping_add(step) % nodes.len()])
            .filter(|node| is_usable(node, tried))
            .take(2)
            .min_by_key(|node| {
                let load = node.load();
                (load.is_stale, load.in_flight)
            })
            .map(Arc::clone)
    }

    /// The scorer for a query with this [`affinity`](super::ScorerRequest::affinity).
    pub(super) fn choose_for(
        &self,
        affinity: Option<u64>,
        tried: &[Arc<ScorerNode>],
    ) -> Option<Arc<ScorerNode>> {
        let nodes = self.nodes.load();
        let Some(affinity) = affinity.filter(|_| nodes.len() > 1) else {
            return self.choose(tried);
        };

        let mut usable: Vec<_> = nodes
            .iter()
            .filter(|node| is_usable(node, tried))
            .map(|node| (node, node.load()))
            .collect();
        if usable.iter().any(|(_, load)| !load.is_stale) {
            usable.retain(|(_, load)| !load.is_stale);
        }

        let bound = |count: fn(&ScorerLoad) -> usize, slack: f64| {
            let sum: usize = usable.iter().map(|(_, load)| count(load)).sum();
            (LOAD_FACTOR * sum as f64 / usable.len() as f64 + slack) as usize
        };
        let in_flight_max = bound(|load| load.in_flight, IN_FLIGHT_SLACK);
        let recent_max = bound(|load| load.recent, RECENT_SLACK);

        let (node, _) = usable.into_iter().min_by_key(|(node, load)| {
            let is_slow = load.in_flight > in_flight_max;
            let is_popular = load.recent > recent_max;
            (is_slow, is_popular, stable_hash(&(affinity, &node.name)))
        })?;
        Some(Arc::clone(node))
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
            for node in self.nodes.load().iter() {
                node.fade_recent(PROBE_TICK);
                if node.wants_probe() {
                    let node = Arc::clone(node);
                    probes.spawn(async move { node.probe().await });
                }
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
        self.set_nodes(channels.iter().map(node_of).collect());
    }

    /// A new scorer may still be loading. It gets no request before a probe, unless no other works.
    pub(super) fn set_nodes(&self, nodes: Vec<Arc<ScorerNode>>) {
        let old = self.nodes.load();
        let (kept, added): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| is_among(node, &old));
        if kept.iter().any(|node| node.is_available()) {
            for node in added {
                node.await_probe();
            }
        }

        self.nodes.store(Arc::new(nodes));
    }
}

fn is_usable(node: &Arc<ScorerNode>, tried: &[Arc<ScorerNode>]) -> bool {
    node.is_available() && !is_among(node, tried)
}

fn is_among(node: &Arc<ScorerNode>, nodes: &[Arc<ScorerNode>]) -> bool {
    nodes.iter().any(|other| Arc::ptr_eq(other, node))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::slice;

    use async_trait::async_trait;
    use proto_api::{Failure, v1};

    use super::*;
    use crate::ScorerRequest;

    /// Says in every answer that it is cut off from its store.
    struct StaleScorer;

    #[async_trait]
    impl ScorerApi for StaleScorer {
        async fn score(
            &self,
            _: &ScorerRequest,
            _: Duration,
        ) -> Result<v1::ScoreResponse, Failure> {
            Ok(v1::ScoreResponse {
                state: v1::ReplicaState::Stale.into(),
                ..Default::default()
            })
        }

        async fn record(&self, _: v1::RecordRouteRequest, _: Duration) -> Result<(), Failure> {
            Ok(())
        }

        async fn remove_endpoint(
            &self,
            _: v1::RemoveEndpointRequest,
            _: Duration,
        ) -> Result<(), Failure> {
            Ok(())
        }

        async fn is_serving(&self) -> bool {
            true
        }
    }

    fn node(name: char) -> Arc<ScorerNode> {
        ScorerNode::new(name.to_string(), Arc::new(StaleScorer))
    }

    fn pool(names: &str) -> ScorerPool {
        let pool = ScorerPool::default();
        pool.set_nodes(names.chars().map(node).collect());
        pool
    }

    fn first(pool: &ScorerPool, affinity: u64) -> Arc<ScorerNode> {
        pool.choose_for(Some(affinity), &[]).unwrap()
    }

    #[test]
    fn pickers_agree_and_a_lost_scorer_moves_only_its_own_conversations() {
        let [four, reordered, three] = ["abcd", "dbca", "abc"].map(pool);
        let mut moved = 0;

        for affinity in 0..1000 {
            let mut chosen = first(&four, affinity);
            assert_eq!(chosen.name, first(&reordered, affinity).name);

            // Hedges have warmed the scorer that takes over.
            if chosen.name == "d" {
                moved += 1;
                chosen = four
                    .choose_for(Some(affinity), slice::from_ref(&chosen))
                    .unwrap();
            }
            assert_eq!(chosen.name, first(&three, affinity).name);
        }
        assert!((200..300).contains(&moved), "{moved}");
    }

    #[test]
    fn hot_conversation_spreads_over_scorers_and_returns_to_its_own() {
        let pool = pool("abcd");
        let home = first(&pool, 1);

        let mut queries = BTreeMap::<_, u32>::new();
        for _ in 0..1000 {
            let chosen = first(&pool, 1);
            drop(chosen.begin_query());
            *queries.entry(chosen.name.clone()).or_default() += 1;
        }
        assert!(queries.values().all(|count| *count < 350), "{queries:?}");

        for _ in 0..100 {
            home.fade_recent(PROBE_TICK);
        }
        assert_eq!(home.load().recent, 0);
        assert_eq!(first(&pool, 1).name, home.name);
    }

    #[test]
    fn a_scorer_that_falls_behind_is_passed_over() {
        let pool = pool("abcd");
        let home = first(&pool, 1);

        let mut unanswered: Vec<_> = (0..5).map(|_| home.begin_query()).collect();
        assert_ne!(first(&pool, 1).name, home.name);
        drop(unanswered.pop());
        assert_eq!(first(&pool, 1).name, home.name);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stale_scorer_is_passed_over_and_later_tried_again() {
        let pool = pool("ab");
        let home = first(&pool, 1);

        home.score(&ScorerRequest::default(), Duration::ZERO)
            .await
            .unwrap();
        assert_ne!(first(&pool, 1).name, home.name);
        tokio::time::advance(Duration::from_secs(6)).await;
        assert_eq!(first(&pool, 1).name, home.name);
    }

    #[tokio::test]
    async fn a_new_scorer_needs_a_probe_while_another_works() {
        let pool = pool("a");
        let added = node('b');
        pool.set_nodes(vec![first(&pool, 1), Arc::clone(&added)]);
        assert!(!added.is_available() && added.wants_probe());

        added.probe().await;
        assert!(added.is_available());

        pool.set_nodes(vec![node('c')]);
        assert_eq!(first(&pool, 1).name, "c");
    }
}
