//! Says what the pool would lose with each pod, so that Kubernetes removes the pod that loses least.
//!
//! All pickers count the same conversations, so any of them could annotate any pod. Rendezvous hashing
//! gives each pod one picker, and the pickers then neither repeat nor undo each other's patches.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pool_discovery::{DeletionCost, DeletionCosts};
use pool_monitor::{Cause, Engine, EngineState, PoolSnapshot};
use router_decision::stable_hash;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::PoolAdmin;

/// The time between two rounds of patches.
const INTERVAL: Duration = Duration::from_secs(15);

/// A new picker may learn of a conversation only at its next turn. Most have had one by this time.
const WARM_UP: Duration = Duration::from_secs(120);

impl PoolAdmin {
    /// Sends the costs of this picker's share of the pods, and never returns. `is_stopping` says whether
    /// the process has stopped taking requests.
    pub async fn send_deletion_costs(
        self: Arc<Self>,
        costs: watch::Sender<DeletionCosts>,
        is_stopping: impl Fn() -> bool,
    ) {
        let started_at = Instant::now();
        loop {
            sleep(INTERVAL).await;
            let is_warm = started_at.elapsed() >= WARM_UP;
            costs.send_replace(self.own_deletion_costs(is_warm, is_stopping()));
        }
    }

    fn own_deletion_costs(&self, is_warm: bool, is_stopping: bool) -> DeletionCosts {
        let snapshot = self.engines.current();
        let mut costs = DeletionCosts::new();

        for pool in snapshot.each_pool() {
            // Without a scorer, this picker knows only its own conversations.
            let Some((own_id, others)) = self.drains.pickers_of(&pool.view.pool) else {
                continue;
            };
            // The successor of a standalone is not in its live view, and has taken the conversations over.
            if is_stopping && others.is_empty() {
                continue;
            }

            let live_tokens = |engine: &Engine| self.decider.use_of(engine).live_tokens;
            for (pod, engines) in engines_by_pod(pool) {
                if is_annotated_by(pod, own_id, &others)
                    && let Some(cost) = cost_of(&engines, is_warm, live_tokens)
                {
                    costs.insert(pod.to_owned(), cost);
                }
            }
        }
        costs
    }
}

/// A pod has one engine at each of the pool's ports.
fn engines_by_pod(pool: &PoolSnapshot) -> BTreeMap<&str, Vec<&Engine>> {
    let mut pods = BTreeMap::<_, Vec<&Engine>>::new();
    for engine in pool
        .engines
        .iter()
        .chain(&pool.prefill)
        .chain(&pool.drained)
    {
        let engines = pods.entry(engine.endpoint.name.as_str()).or_default();

        // An engine with both roles is in two lists.
        if !engines.contains(&&**engine) {
            engines.push(engine);
        }
    }
    pods
}

fn is_annotated_by(pod: &str, picker: u64, others: &[u64]) -> bool {
    let rank = |picker: u64| stable_hash(&(pod, picker));
    others.iter().all(|other| rank(picker) < rank(*other))
}

/// `None` until every engine of the pod has been asked whether it works.
fn cost_of(
    engines: &[&Engine],
    is_warm: bool,
    live_tokens: impl Fn(&Engine) -> u64,
) -> Option<DeletionCost> {
    let in_state = |state| engines.iter().filter(move |engine| engine.state() == state);
    if in_state(EngineState::Draining).count() == engines.len() {
        return Some(DeletionCost::Drained);
    }

    let mut causes = engines.iter().map(|engine| engine.cause());
    if causes.any(|cause| cause == Some(Cause::NotAsked)) {
        return None;
    }

    let of_each = in_state(EngineState::Up).map(|engine| live_tokens(engine));
    Some(match of_each.reduce(u64::saturating_add) {
        None => DeletionCost::NotUp,
        Some(tokens) if is_warm => DeletionCost::Tokens(tokens),
        Some(tokens) => DeletionCost::TokensAtLeast(tokens),
    })
}

#[cfg(test)]
mod tests {
    use pool_discovery::{PoolEndpoint, PoolView};
    use pool_load::Load;
    use pool_monitor::{EngineMetricsSample, Engines, MonitorSettings};

    use super::*;

    #[test]
    fn deletion_cost_of_a_pod_is_set_by_one_picker_that_stays_when_another_leaves() {
        let pickers_of = |pod: &str, pickers: &[u64]| -> Vec<u64> {
            let annotates = |picker: &u64| {
                let others: Vec<_> = pickers.iter().copied().filter(|id| id != picker).collect();
                is_annotated_by(pod, *picker, &others)
            };
            pickers.iter().copied().filter(annotates).collect()
        };

        let mut pods_by_picker = [0; 3];
        for number in 0..300 {
            let pod = format!("llm/engine-{number}");
            let [picker] = pickers_of(&pod, &[0, 1, 2])[..] else {
                panic!("{pod} has not exactly one picker");
            };
            pods_by_picker[picker as usize] += 1;
            assert!(picker == 2 || pickers_of(&pod, &[0, 1]) == [picker]);
        }
        assert!(pods_by_picker.iter().all(|pods| *pods > 60));
    }

    #[tokio::test]
    async fn deletion_cost_is_the_cached_tokens_of_a_pods_undrained_engines() {
        let endpoint =
            |pod: &str, port: u16| Arc::new(PoolEndpoint::new(pod, ([127, 0, 0, 1], port).into()));
        let view = PoolView {
            endpoints: vec![
                endpoint("two ports", 1),
                endpoint("two ports", 2),
                endpoint("partly drained", 4),
                endpoint("not asked", 8),
            ],
            prefill_endpoints: vec![endpoint("two ports", 2)],
            drained: vec![endpoint("partly drained", 16), endpoint("drained", 32)],
            ..PoolView::default()
        };
        let (_views, receiver) = watch::channel(Arc::new(view));
        let engines = Engines::new(MonitorSettings::default(), receiver).unwrap();
        let snapshot = engines.current();
        for engine in snapshot.all().filter(|it| it.endpoint.name != "not asked") {
            engine.sampled(EngineMetricsSample::of(Load::default()));
        }

        let pods = engines_by_pod(&snapshot);
        let live_tokens = |engine: &Engine| u64::from(engine.id.address.port());
        let cost = |pod: &str, is_warm| cost_of(&pods[pod], is_warm, live_tokens);
        assert_eq!(cost("two ports", true), Some(DeletionCost::Tokens(3)));
        assert_eq!(
            cost("two ports", false),
            Some(DeletionCost::TokensAtLeast(3))
        );
        assert_eq!(cost("partly drained", true), Some(DeletionCost::Tokens(4)));
        assert_eq!(cost("drained", false), Some(DeletionCost::Drained));
        assert_eq!(cost("not asked", true), None);
    }
}
