//! Pods come, become ready and unready, and go.

use serde_json::json;

use crate::kubernetes::api_server::ApiServer;
use crate::kubernetes::world::{NAMESPACE, STABLE_POOLS, World, pod, pool};

#[tokio::test]
async fn endpoints_follow_pod_readiness_and_deletion() {
    let mut world = World::with_pods(&[("a", "10.0.0.1")]).await;
    world.endpoints(&["llm/a 10.0.0.1:8000"]).await;

    world.server.apply(pod("b", "10.0.0.2", false, "qwen"));
    world.server.apply(pod("c", "10.0.0.3", true, "qwen"));
    world
        .endpoints(&["llm/a 10.0.0.1:8000", "llm/c 10.0.0.3:8000"])
        .await;

    world.server.apply(pod("b", "10.0.0.2", true, "qwen"));
    world.server.apply(pod("a", "10.0.0.1", false, "qwen"));
    world
        .endpoints(&["llm/b 10.0.0.2:8000", "llm/c 10.0.0.3:8000"])
        .await;

    world.server.delete("pods", NAMESPACE, "c");
    let view = world.endpoints(&["llm/b 10.0.0.2:8000"]).await;
    assert_eq!(view.endpoints[0].labels["app"], "qwen");
    assert_eq!(view.pool, "llm/qwen");
}

#[tokio::test]
async fn a_terminating_pod_is_drained_for_as_long_as_it_is_ready() {
    let mut world = World::with_pods(&[("a", "10.0.0.1"), ("b", "10.0.0.2")]).await;
    world
        .endpoints(&["llm/a 10.0.0.1:8000", "llm/b 10.0.0.2:8000"])
        .await;
    let mut leaving = pod("a", "10.0.0.1", true, "qwen");
    leaving["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    world.server.apply(leaving.clone());
    let view = world.endpoints(&["llm/b 10.0.0.2:8000"]).await;
    let drained = Vec::from_iter(view.drained.iter().map(|pod| pod.name.as_str()));
    assert_eq!(drained, ["llm/a"]);
    assert!(view.drained[0].is_terminating && !view.endpoints[0].is_terminating);

    leaving["status"] = pod("a", "10.0.0.1", false, "qwen")["status"].take();
    world.server.apply(leaving);
    world.view(|view| view.drained.is_empty()).await;

    let mut ended = pod("b", "10.0.0.2", true, "qwen");
    ended["status"]["phase"] = json!("Failed");
    world.server.apply(ended);
    world.endpoints(&[]).await;
}

#[tokio::test]
async fn ready_pods_give_one_endpoint_per_port_including_ipv6() {
    let server = ApiServer::start().await;
    server.apply(pool("qwen", &[8001, 8000]));
    server.apply(pod("a", "fd00::1", true, "qwen"));
    server.apply(pod("b", "10.0.0.2", true, "qwen"));

    let mut world = World::follow(server, None).await;

    let expected = [
        "llm/b 10.0.0.2:8000",
        "llm/b 10.0.0.2:8001",
        "llm/a [fd00::1]:8000",
        "llm/a [fd00::1]:8001",
    ];
    world.endpoints(&expected).await;
}

#[tokio::test]
async fn pods_without_an_address_and_pods_of_others_are_left_out() {
    let mut world = World::with_pods(&[("a", "10.0.0.1")]).await;

    let mut early = pod("b", "", true, "qwen");
    early["status"] = json!({"phase": "Pending"});
    world.server.apply(early);
    world.server.apply(pod("c", "10.0.0.3", true, "other"));
    let mut elsewhere = pod("d", "10.0.0.4", true, "qwen");
    elsewhere["metadata"]["namespace"] = json!("other");
    world.server.apply(elsewhere);
    world.server.apply(pod("e", "10.0.0.5", true, "qwen"));

    world
        .endpoints(&["llm/a 10.0.0.1:8000", "llm/e 10.0.0.5:8000"])
        .await;
}

#[tokio::test]
async fn endpoints_follow_changes_of_the_pools_selector_and_ports() {
    let mut world = World::with_pods(&[("a", "10.0.0.1")]).await;
    world.server.apply(pod("b", "10.0.0.2", true, "llama"));

    let mut changed = pool("qwen", &[9000]);
    changed["spec"]["selector"]["matchLabels"] = json!({"app": "llama"});
    world.server.apply(changed);
    world.endpoints(&["llm/b 10.0.0.2:9000"]).await;

    // The old selector's pods are not followed any more, the new one's are.
    world.server.apply(pod("c", "10.0.0.3", true, "qwen"));
    world.server.apply(pod("d", "10.0.0.4", true, "llama"));
    world
        .endpoints(&["llm/b 10.0.0.2:9000", "llm/d 10.0.0.4:9000"])
        .await;
}

#[tokio::test]
async fn paginated_pod_list_is_read_completely() {
    let server = ApiServer::start().await;
    server.change(|store| store.page = 7);
    server.apply(pool("qwen", &[8000]));
    for number in 1..=100 {
        server.apply(pod(
            &format!("p{number:03}"),
            &format!("10.0.0.{number}"),
            true,
            "qwen",
        ));
    }

    let mut world = World::follow(server, None).await;
    let view = world.view(|view| view.synced).await;

    assert_eq!(view.endpoints.len(), 100);
}

#[tokio::test]
async fn pods_are_followed_by_their_labels_without_any_pool() {
    let server = ApiServer::start().await;
    let pods = ([("app".to_owned(), "qwen".to_owned())].into(), vec![8000]);
    let mut world = World::follow_with(server, |settings| settings.pods = Some(pods)).await;
    let status = world.status(|status| status.synced).await;
    assert!(status.stale.is_none() && status.errors.is_empty());

    world.server.apply(pod("other", "10.0.0.2", true, "llama"));
    world.server.apply(pod("a", "10.0.0.1", true, "qwen"));
    world.endpoints(&["llm/a 10.0.0.1:8000"]).await;

    world.server.delete("pods", NAMESPACE, "a");
    assert_eq!(world.departure().await.name, "llm/a");
    assert_eq!(world.server.lists_of(STABLE_POOLS), 0);
}

#[tokio::test]
async fn leader_worker_set_leader_tracks_its_workers_addresses() {
    let member = |group: u32, index: u32, ip: &str| {
        let app = if index == 0 { "qwen" } else { "worker" };
        let mut pod = pod(&format!("set-{group}-{index}"), ip, index == 0, app);
        for (label, value) in [
            ("name", "set".to_owned()),
            ("group-index", group.to_string()),
            ("worker-index", index.to_string()),
        ] {
            pod["metadata"]["labels"][format!("leaderworkerset.sigs.k8s.io/{label}")] =
                json!(value);
        }
        pod
    };
    let has_nodes = |expected: [&'static str; 2]| {
        move |view: &pool_discovery::PoolView| {
            let nodes = view
                .endpoints
                .iter()
                .map(|leader| format!("{:?}", leader.nodes));
            nodes.eq(expected)
        }
    };

    let mut world = World::with_pods(&[]).await;
    for (group, index) in [(0, 0), (0, 1), (0, 2), (1, 0), (1, 1)] {
        world
            .server
            .apply(member(group, index, &format!("10.0.{group}.{index}")));
    }
    world
        .view(has_nodes(["[10.0.0.1, 10.0.0.2]", "[10.0.1.1]"]))
        .await;

    world.server.delete("pods", NAMESPACE, "set-1-1");
    world.view(has_nodes(["[10.0.0.1, 10.0.0.2]", "[]"])).await;
    world.server.apply(member(1, 1, "10.0.9.9"));
    world
        .view(has_nodes(["[10.0.0.1, 10.0.0.2]", "[10.0.9.9]"]))
        .await;
}
