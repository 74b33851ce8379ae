//! Nodes and engines that are away, in logs, in metrics and in `kvatlas doctor`.

use loadtest_testbed::blocking::{free_address, free_port, get, wait_for};
use loadtest_testbed::{Role, bootstrap};
use serde_json::json;

use super::cluster::{Cluster, MODEL, engine};
use crate::browser::Browser;
use crate::gateway;
use crate::programs::{run, start, start_as_typed, text};
use crate::publisher::settled;

#[test]
fn unreachable_store_nodes_are_reported_until_they_return() {
    let mut cluster = Cluster::three();
    let scorer = cluster.scorer(&[]);
    scorer.ready();
    let (server, url) = (scorer.grpc(), scorer.http());
    let examine = || {
        let doctor = ["doctor", "--json", "--server", &server, "--http", &url];
        text(&run(&doctor).stdout)
    };
    assert!(!examine().contains("store node"));
    let nodes = cluster.nodes.iter();
    let names = nodes.map(|node| format!("store node {} at {}", node.id, node.address));
    let names: Vec<_> = names.collect();

    cluster.nodes[2].process.kill();

    wait_for("a node that is away", || {
        let found = examine();
        let is_found =
            found.contains(&names[2]) && found.contains("same ID and an empty data directory");
        is_found.then_some(())
    });
    let logged = cluster.nodes[0].process.logged(&names[2]).to_string();
    assert!(
        logged.contains("refused") && logged.contains("store_node_absent"),
        "{logged}"
    );
    let metrics = format!("{}/metrics", cluster.nodes[0].process.http());
    wait_for("one finding in the gauge", || {
        let (_, metrics) = get(&metrics);
        let of_kind = "\nkvatlas_process_findings_by_kind{kind=\"store_node_absent\"} 1\n";
        (metrics.contains("\nkvatlas_process_findings 1\n") && metrics.contains(of_kind))
            .then_some(())
    });

    cluster.nodes[1].process.kill();
    let command = format!("--node-id 1 --advertise {}", cluster.nodes[0].address);
    let found = wait_for("a lost majority", || {
        let found = examine();
        found.contains(&command).then_some(found)
    });
    let logged = cluster.nodes[0].process.logged(&command).to_string();
    for name in &names[1..] {
        assert!(found.contains(name) && logged.contains(name), "{found}");
    }

    wait_for("the nodes' states in the overview", || {
        let (_, overview) = get(&format!("{url}/v1/overview"));
        let is_shown = overview.matches(r#""silent""#).count() == 2;
        (is_shown && overview.contains("without leader")).then_some(())
    });

    for node in &mut cluster.nodes[1..] {
        node.process.start_again();
    }
    wait_for("all nodes", || {
        let found = examine();
        (!found.contains("store node") && !found.contains(&command)).then_some(())
    });
    wait_for("no series of a resolved kind", || {
        (!get(&metrics).1.contains("store_node_absent")).then_some(())
    });
}

#[test]
fn findings_name_engines_without_kv_events_and_unreachable_scorers() {
    let [heard, mute] = [(); 2].map(|()| gateway::engine());
    let [dead, absent_scorer] = [(); 2].map(|()| free_address());

    let cluster = Cluster::start(1, &[]);
    let scorer = cluster.scorer(&[]);
    let url = scorer.http();
    let scorers = format!("epp.scorers={:?}", [&scorer.grpc(), &absent_scorer]);
    let endpoints = format!("epp.endpoints={:?}", [&heard, &mute, &dead]);
    let ingestor = cluster.ingestor(&["--set", &scorers, "--set", &endpoints]);
    let mut first = engine(&[&ingestor], &heard, &[]);
    first.publish(1);

    let await_missing = |count: usize| {
        let line = format!("\nkvatlas_scorer_missing_engines {count}\n");
        wait_for(&line, || {
            let (_, metrics) = get(&format!("{url}/metrics"));
            metrics.contains(&line).then_some(())
        });
    };
    await_missing(2);
    scorer.logged(&format!("endpoint {mute}: no KV events"));

    let lacks = "\n  seen:     no KV events reach the index: it";
    for finding in [
        format!("error: endpoint {dead}{lacks} accepts no connections"),
        format!("warning: endpoint {mute}{lacks} listens on no port"),
        format!("warning: scorer {absent_scorer}"),
    ] {
        await_finding(&url, &finding, true);
    }

    let browser = Browser::open(&url);
    browser.shows("#verdict", "The index follows 1 of 3 engines");
    browser.shows("#findings", &format!("{dead} · engine_down · expected:"));

    // A newer release's finding can have a kind that this scorer does not name.
    let without_kind = browser.run(
        "return import('./trouble.js').then(({ article }) =>
            article({ level: 'error', subject: 's', seen: 'a', expected: 'b', advice: 'c' }).textContent)",
    );
    assert_eq!(without_kind, "erroras · expected: bFix: c");

    let mut second = engine(&[&ingestor], &mute, &[]);
    second.publish(1);
    await_missing(1);
    browser.shows("#verdict", "The index follows 2 of 3 engines");
}

#[test]
fn silent_engine_counts_as_lost_until_it_leaves_the_pool() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("engines.txt");
    let [staying, ending] = [(); 2].map(|()| gateway::engine());
    std::fs::write(&file, format!("{staying}\n{ending}\n")).expect("written");

    let cluster = Cluster::start(1, &[]);
    let scorer = cluster.scorer(&[]);
    let manifests = format!("epp.manifests=[{}]", file.display());
    let ingestor = cluster.ingestor(&["--scorer", &scorer.grpc(), "--set", &manifests]);
    let await_metric = |name: &str, count: f64| {
        wait_for(name, || (scorer.metric(name) == Some(count)).then_some(()));
    };

    let mut publisher = engine(&[&ingestor], &ending, &[]);
    publisher.publish(1);
    await_metric("kvatlas_scorer_publishers", 1.0);
    drop(publisher);
    await_metric("kvatlas_scorer_lost_publishers", 1.0);

    std::fs::write(&file, format!("{staying}\n")).expect("written");
    await_metric("kvatlas_scorer_lost_publishers", 0.0);
    assert_eq!(
        scorer.metric("kvatlas_scorer_unheard_publishers"),
        Some(1.0)
    );
}

#[test]
fn ingestor_reports_an_unreadable_pool_file_until_it_is_readable() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("engines.txt");
    let cluster = Cluster::start(1, &[]);
    let scorer = cluster.scorer(&[]);
    let manifests = format!("epp.manifests=[{}]", file.display());
    let _ingestor = cluster.ingestor(&["--scorer", &scorer.grpc(), "--set", &manifests]);

    let url = scorer.http();
    await_finding(&url, "the ingestor cannot read it", true);

    std::fs::write(&file, gateway::engine() + "\n").expect("written");
    await_finding(&url, "the ingestor cannot read it", false);
}

#[test]
fn hash_mismatch_at_an_ingestor_lowers_the_trust_at_its_scorer() {
    let models = json!([{"name": MODEL, "server": "sglang", "profile": "engine"}]);
    let models = format!("models={models}");
    let cluster = Cluster::start(1, &[]);
    let scorer = cluster.scorer(&["--set", &models]);
    let ingestor = cluster.ingestor(&["--scorer", &scorer.grpc(), "--set", &models]);

    let mut vllm = engine(&[&ingestor], "127.0.0.1:8000", &[]);
    vllm.publish(3);

    wait_for("the reason other_hashes", || {
        let (_, listed) = scorer.get("/v1/endpoints");
        listed.contains("other_hashes").then_some(())
    });
}

#[test]
fn configured_store_nodes_outside_the_membership_are_reported() {
    let absent = free_address();
    let mut cluster = Cluster::start(1, &[]);
    let scorer = cluster.scorer(&["--store", &absent]);
    await_finding(&scorer.http(), &format!("store address {absent}"), true);

    let node = &mut cluster.nodes[0].process;
    node.kill();
    node.server
        .set(json!({"store": {"bootstrap": false, "peers": {"2": absent}}}));
    node.start_again();
    node.logged(&format!("store node 2 at {absent}: store.peers names it"));
}

#[test]
fn store_forms_without_a_restart_once_a_shared_address_is_corrected() {
    let mut cluster = Cluster::start(0, &[]);
    let [mut first, mut second] = [1, 2].map(|id| cluster.prepare_node(id));
    let corrected = bootstrap([&first, &second]);
    let shared = &corrected["store"]["peers"]["1"];
    first.set(json!({"store": {"bootstrap": true, "peers": {"1": shared, "2": shared}}}));
    second.set(corrected.clone());
    cluster.add(first);
    cluster.add(second);
    let first = &mut cluster.nodes[0].process;
    first.logged("store_peers_share_address");
    first.logged("no store is made yet");

    first.server.set(corrected);
    first.server.write_settings().expect("written");

    first.ready();
}

#[test]
fn an_unreadable_admin_key_is_named_before_a_command_needs_it() {
    let engine = gateway::engine();
    let key = "gateway.engine_admin_key=/absent";
    let standalone = start(
        Role::StandaloneWithPicker,
        &["--endpoint", &engine, "--set", key],
    );

    await_finding(&standalone.http(), "gateway.engine_admin_key /absent", true);
}

fn await_finding(url: &str, words: &str, is_present: bool) {
    wait_for(words, || {
        let found = text(&run(&["doctor", "--http", url]).stdout);
        (found.contains(" finding") && found.contains(words) == is_present).then_some(())
    });
}

#[test]
fn the_log_names_the_address_that_is_bound() {
    let bind = format!("tcp://0.0.0.0:{}", free_port());
    let [own, store] = [free_address(), free_address()];
    let ingestor = start_as_typed(&[
        "ingestor", "--bind", &bind, "--http", &own, "--store", &store,
    ]);
    let events = ingestor.events();
    assert!(!events.contains("127.0.0.1"), "{events}");
}

#[test]
fn full_store_is_reported_until_it_has_room() {
    let cluster = Cluster::start(1, &["--set", "store.blocks=1"]);
    let (ingestor, scorer) = (cluster.ingestor(&[]), cluster.scorer(&[]));
    ingestor.ready();
    scorer.ready();
    let mut publisher = engine(&[&ingestor], "10.1.2.3:8000", &[]);
    publisher.publish(1);
    settled(&scorer, &publisher);
    let (server, url) = (scorer.grpc(), scorer.http());
    let node = cluster.nodes[0].process.http();
    let doctor = [
        "doctor",
        "--server",
        &server,
        "--http",
        &url,
        "--process",
        &node,
    ];
    let found = text(&run(&doctor).stdout);
    assert!(found.contains("raise store.blocks"), "{found}");
    assert!(!found.contains("connection was renewed"), "{found}");

    run(&["forget", "10.1.2.3:8000", "--http", &ingestor.http()]);
    let found = text(&run(&doctor).stdout);
    assert!(!found.contains("store.blocks"), "{found}");
}
