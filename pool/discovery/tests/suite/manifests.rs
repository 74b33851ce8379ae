//! Manifests as users have them, and every error by name.

mod errors;
mod folder;
mod reload;
mod unsteady;

use std::sync::Arc;

use folder::{Folder, manifest};
use pool_discovery::{
    Criticality, DeclaredBlockHashing, EstimatedRoutingParameters, FileSettings, ModelRoutingRule,
    PoolEndpoint, PoolView, Strategy, TargetModel, follow_files,
};

async fn view_of(settings: FileSettings) -> PoolView {
    let (discovery, _departures) = follow_files(settings).await.expect("good manifests");
    let views = discovery.views();
    let view = views.borrow();
    (**view).clone()
}

fn endpoints(view: &PoolView) -> Vec<String> {
    shown(&view.endpoints)
}

fn shown(endpoints: &[Arc<PoolEndpoint>]) -> Vec<String> {
    let show = |endpoint: &Arc<PoolEndpoint>| format!("{} {}", endpoint.name, endpoint.address);
    endpoints.iter().map(show).collect()
}

#[tokio::test]
async fn tracking_mode_manifests_are_read() {
    let folder = Folder::new();
    folder.write("tracking.yaml", &manifest("tracking.yaml"));
    folder.write("endpoints.yaml", &manifest("endpoints.yaml"));

    let view = view_of(folder.settings()).await;

    let tracking = DeclaredBlockHashing {
        block_size: Some(64),
        hash_seed: Some(42),
        model: Some("Qwen/Qwen3-32B".to_owned()),
    };
    assert_eq!(view.strategy, Strategy::Tracking(tracking));
    assert_eq!(view.pool, "default/qwen-inference-pool");
    assert!(view.synced && view.models.is_empty());
    assert_eq!(
        endpoints(&view),
        [
            "qwen-0 10.0.0.1:8000",
            "10.0.0.2:8100 10.0.0.2:8100",
            "qwen-2 [fd00::2]:8000",
        ]
    );
    assert_eq!(view.endpoints[0].labels["zone"], "a");
}

#[tokio::test]
async fn estimation_mode_manifests_are_read() {
    let folder = Folder::new();
    folder.write("estimation.yaml", &manifest("estimation.yaml"));

    let view = view_of(folder.settings()).await;

    assert_eq!(
        view.strategy,
        Strategy::Estimated(EstimatedRoutingParameters::default())
    );
    let rule = ModelRoutingRule {
        criticality: Criticality::Critical,
        targets: vec![TargetModel {
            name: "/model/qwen".to_owned(),
            weight: 100,
        }],
    };
    assert_eq!(view.models["/model/qwen"], rule);
    assert!(view.endpoints.is_empty());
}

#[tokio::test]
async fn stable_api_group_is_read_with_pods_and_objectives() {
    let folder = Folder::new();
    folder.write("stable.yaml", &manifest("stable.yaml"));

    let view = view_of(folder.settings()).await;

    assert_eq!(view.strategy, Strategy::LoadOnly);
    assert_eq!(view.pool, "llm/vllm-qwen3-32b");
    let objectives: Vec<(&str, i32)> = view
        .objectives
        .iter()
        .map(|(name, priority)| (name.as_str(), *priority))
        .collect();
    assert_eq!(objectives, [("batch", -10), ("chat", 10)]);
    assert_eq!(
        endpoints(&view),
        [
            "llm/vllm-0 10.0.0.10:8000",
            "llm/vllm-0 10.0.0.10:8001",
            "llm/vllm-1 [fd00::11]:8000",
            "llm/vllm-1 [fd00::11]:8001",
        ]
    );
}

#[tokio::test]
async fn first_rewrite_rule_without_matches_is_the_default() {
    let rewrite = "apiVersion: llm-d.ai/v1alpha2
kind: InferenceModelRewrite
metadata: {name: r}
spec:
  poolRef: {name: p}
  rules:
  - targets: [{modelRewrite: first}]
  - targets: [{modelRewrite: second}]
  - {matches: [{model: {value: m}}], targets: [{modelRewrite: exact}]}
---
apiVersion: inference.networking.x-k8s.io/v1alpha2
kind: InferencePool
metadata: {name: p}
spec: {targetPortNumber: 8000, selector: {app: a}}
";
    let folder = Folder::new();
    folder.write("pool.yaml", rewrite);

    let view = view_of(folder.settings()).await;
    assert_eq!(view.targets_of("other")[0].name, "first");
    assert_eq!(view.targets_of("m")[0].name, "exact");
}

#[tokio::test]
async fn llm_d_objectives_rewrites_roles_and_active_ports_are_read() {
    let folder = Folder::new();
    folder.write("llm-d.yaml", &manifest("llm-d.yaml"));

    let view = view_of(folder.settings()).await;

    assert_eq!(view.objectives["batch"], -10, "of the newer group");
    let targets = |model: &str| -> Vec<(&str, u32)> {
        let targets = view.models[model].targets.iter();
        targets
            .map(|target| (target.name.as_str(), target.weight))
            .collect()
    };
    let oldest = [("adapter-v1", 90), ("adapter-v2", 10)];
    assert_eq!(targets("review"), oldest);
    assert_eq!(targets("summary"), [("adapter-v3", 1)]);

    assert_eq!(
        endpoints(&view),
        [
            "llm/decode-0 10.0.0.20:8000",
            "llm/decode-0 10.0.0.20:8001",
            "llm/both-0 10.0.0.21:8000",
        ]
    );
    assert_eq!(
        shown(&view.prefill_endpoints),
        [
            "llm/both-0 10.0.0.21:8000",
            "llm/prefill-0 10.0.0.22:8000",
            "llm/prefill-0 10.0.0.22:8001",
        ]
    );
}

#[tokio::test]
async fn the_configured_strategy_holds_where_no_manifest_says_otherwise() {
    let folder = Folder::new();
    let stable = manifest("stable.yaml");
    let tracking = Strategy::Tracking(DeclaredBlockHashing::default());
    let settings = || FileSettings {
        strategy: tracking.clone(),
        ..folder.settings()
    };

    folder.write("pool.yaml", &stable);
    assert_eq!(view_of(settings()).await.strategy, tracking);

    let annotations = "annotations: {inference.networking.x-k8s.io/routing-strategy: DEFAULT}";
    let by_load = stable.replacen("generation: 1", annotations, 1);
    folder.write("pool.yaml", &by_load);
    assert_eq!(view_of(settings()).await.strategy, Strategy::LoadOnly);

    folder.write("pool.yaml", &manifest("estimation.yaml"));
    let estimated = view_of(settings()).await.strategy;
    assert!(matches!(estimated, Strategy::Estimated(_)));
}

#[tokio::test]
async fn kinds_of_routing_groups_that_are_not_known_are_skipped() {
    let folder = Folder::new();
    let import = "apiVersion: inference.networking.x-k8s.io/v1alpha1\nkind: InferencePoolImport\n\
                  metadata: {name: other-cluster}\n";
    folder.write(
        "a.yaml",
        &format!("{}---\n{import}", manifest("stable.yaml")),
    );
    assert_eq!(view_of(folder.settings()).await.pool, "llm/vllm-qwen3-32b");
}

#[tokio::test]
async fn folder_with_several_pools_requires_a_pool_name() {
    let folder = Folder::new();
    for name in [
        "tracking.yaml",
        "estimation.yaml",
        "stable.yaml",
        "endpoints.yaml",
    ] {
        folder.write(name, &manifest(name));
    }
    let error = follow_files(folder.settings())
        .await
        .expect_err("which pool?");
    let told = error.to_string();
    assert!(told.contains("several InferencePools"), "{told}");
    assert!(told.contains("default/vllm-qwen-pool"), "{told}");

    let view = view_of(FileSettings {
        pool_name: Some("vllm-qwen-pool".to_owned()),
        ..folder.settings()
    })
    .await;
    assert_eq!(view.pool, "default/vllm-qwen-pool");
    assert!(matches!(view.strategy, Strategy::Estimated(_)));
}

#[tokio::test]
async fn mapped_addresses_are_ipv4_addresses() {
    let folder = Folder::new();
    let pool = manifest("estimation.yaml");
    let listed = "apiVersion: kvatlas/v1\nkind: KVAtlasEndpoints\nmetadata: {name: e}\nspec:\n  \
                  endpoints:\n  - {address: \"::ffff:10.0.0.1\"}\n  \
                  - {address: \"[::ffff:10.0.0.2]:8100\"}\n";
    folder.write("a.yaml", &format!("{pool}---\n{listed}"));
    let view = view_of(folder.settings()).await;
    let found: Vec<String> = view
        .endpoints
        .iter()
        .map(|e| e.address.to_string())
        .collect();
    assert_eq!(found, ["10.0.0.1:8000", "10.0.0.2:8100"]);

    let folder = Folder::new();
    let stable = manifest("stable.yaml").replace("10.0.0.10", "\"::ffff:10.0.0.10\"");
    folder.write("stable.yaml", &stable);
    let view = view_of(folder.settings()).await;
    assert_eq!(endpoints(&view)[0], "llm/vllm-0 10.0.0.10:8000");
}

#[tokio::test]
async fn json_manifests_are_read() {
    let folder = Folder::new();
    folder.write(
        "pool.json",
        r#"{"apiVersion": "inference.networking.k8s.io/v1", "kind": "InferencePool",
            "metadata": {"name": "p"},
            "spec": {"selector": {"matchLabels": {"a": "b"}}, "targetPorts": [{"number": 1}]}}"#,
    );
    let view = view_of(folder.settings()).await;
    assert_eq!(view.pool, "default/p");
}

#[tokio::test]
async fn traffic_policy_overrides_the_routing_annotation() {
    let folder = Folder::new();
    let pool = manifest("estimation.yaml");
    let policy = manifest("tracking.yaml")
        .split("---\n")
        .nth(1)
        .expect("the policy")
        .replace("qwen-inference-pool", "vllm-qwen-pool");
    folder.write("a.yaml", &format!("{pool}---\n{policy}"));
    let view = view_of(folder.settings()).await;
    assert!(matches!(view.strategy, Strategy::Tracking(_)));

    let estimate = policy
        .replace("tracking ", "estimate ")
        .split("          trackingConfig")
        .next()
        .expect("the mode")
        .to_owned();
    folder.write("a.yaml", &format!("{pool}---\n{estimate}"));
    let view = view_of(folder.settings()).await;
    assert!(matches!(view.strategy, Strategy::Estimated(_)));
}
