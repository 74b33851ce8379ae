//! Pods get the annotation by which a ReplicaSet chooses among them.

use std::sync::Arc;

use pool_discovery::DeletionCost::{Drained, Tokens, TokensAtLeast};
use pool_discovery::{DeletionCost, DeletionCosts};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::kubernetes::api_server::ApiServer;
use crate::kubernetes::world::{World, pod, pool};

const ANNOTATION: &str = "controller.kubernetes.io/pod-deletion-cost";

struct Annotating {
    world: World,
    costs: watch::Sender<DeletionCosts>,
}

impl Annotating {
    async fn start(pods: impl IntoIterator<Item = Value>) -> Self {
        let server = ApiServer::start().await;
        server.apply(pool("qwen", &[8000]));
        pods.into_iter().for_each(|pod| server.apply(pod));

        let (costs, wanted) = watch::channel(DeletionCosts::new());
        let mut world =
            World::follow_with(server, |settings| settings.deletion_costs = Some(wanted)).await;
        world.view(|view| view.synced).await;
        Self { world, costs }
    }

    /// Starts a round, and waits until the server has been asked for `count` patches in all.
    async fn round(&self, costs: &[(&str, DeletionCost)], count: usize) -> Vec<String> {
        let costs = costs
            .iter()
            .map(|(pod, cost)| (format!("llm/{pod}"), *cost));
        self.costs.send_replace(costs.collect());

        let patches = self.world.patches(count).await;
        let shown = |(pod, patch): (String, Value)| {
            let value = patch["metadata"]["annotations"][ANNOTATION].clone();
            assert_eq!(
                patch,
                json!({"metadata": {"annotations": {ANNOTATION: value}}})
            );
            format!("{pod} {}", value.as_str().expect("a text"))
        };
        patches.into_iter().map(shown).collect()
    }
}

fn annotated(name: &str, ip: &str, cost: &str) -> Value {
    let mut pod = pod(name, ip, true, "qwen");
    pod["metadata"]["annotations"] = json!({ANNOTATION: cost});
    pod
}

#[tokio::test]
async fn only_pods_whose_cost_has_changed_are_patched_and_the_pool_stays_as_it_is() {
    let mut terminating = pod("a", "10.0.0.1", true, "qwen");
    terminating["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    let mut annotating = Annotating::start([
        terminating,
        annotated("b", "10.0.0.2", "50"),
        annotated("c", "10.0.0.3", "50"),
        annotated("d", "10.0.0.4", "50"),
        pod("e", "10.0.0.5", true, "qwen"),
        annotated("f", "10.0.0.6", "50"),
    ])
    .await;
    let before = Arc::clone(&annotating.world.discovery.views().borrow());
    let views_before = annotating.world.discovery.status().borrow().applied;

    // Another picker annotates d.
    let mut costs = vec![
        ("a", Drained),
        ("b", Tokens(55_000)),
        ("c", TokensAtLeast(0)),
        ("e", Tokens(8_000)),
        ("f", Tokens(20_000)),
        ("unknown", Drained),
    ];
    assert_eq!(annotating.round(&costs, 2).await, ["e 8", "f 20"]);

    // The watch brings the new pod after the two patched ones.
    let world = &mut annotating.world;
    world.server.apply(pod("g", "10.0.0.7", true, "qwen"));
    let after = world.view(|view| view.endpoints.len() == 6).await;
    assert_eq!(after.endpoints[..5], before.endpoints);
    let status = world.status(|status| status.applied > views_before).await;
    assert_eq!(status.applied, views_before + 1);

    costs.push(("g", Tokens(3_000)));
    assert_eq!(annotating.round(&costs, 3).await, ["e 8", "f 20", "g 3"]);
}

#[tokio::test]
async fn forbidden_patch_is_reported_once_with_its_fix_until_a_round_succeeds() {
    let pods = [("a", "10.0.0.1"), ("b", "10.0.0.2")];
    let mut annotating =
        Annotating::start(pods.map(|(name, ip)| pod(name, ip, true, "qwen"))).await;
    let costs = [("a", Drained), ("b", Tokens(5_000))];

    let server = &annotating.world.server;
    server.change(|store| store.forbids_patches = true);
    assert_eq!(annotating.round(&costs, 1).await, ["a -2"]);

    let world = &mut annotating.world;
    let status = world.status(|status| !status.errors.is_empty()).await;
    assert!(status.stale.is_none() && status.errors.len() == 1);
    let reason = &status.errors[0].reason;
    assert!(reason.contains("grant patch on pods"), "{reason}");

    world.server.change(|store| store.forbids_patches = false);
    assert_eq!(annotating.round(&costs, 3).await, ["a -2", "b 5", "a -2"]);
    let world = &mut annotating.world;
    world.status(|status| status.errors.is_empty()).await;
}
