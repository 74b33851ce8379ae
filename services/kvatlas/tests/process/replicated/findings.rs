//! Nodes and engines that are away, in logs, in metrics and in `kvatlas doctor`.

use super::cluster::{Cluster, engine, settled};
use super::role::{Role, free_port, http, ready};
use crate::browser::Browser;
use crate::epp::FREE;
use crate::gateway;
use crate::running::{Running, run, text, wait_for};

#[test]
fn nodes_that_are_away_are_named_with_the_reason_until_they_are_back() {
    let mut cluster = Cluster::three();
    let scorer = cluster.scorer(&[]);
    ready(&scorer.at("http"));
    let (server, url) = (scorer.at("grpc"), scorer.at("http"));
    let examine = || {
        let doctor = ["doctor", "--json", "--server", &server, "--http", &url];
        text(&run(&doctor).stdout)
    };
    assert!(!examine().contains("store node"));
    let nodes = cluster.nodes.iter();
    let names = nodes.map(|node| format!("store node {} at {}", node.id, node.address));
    let names: Vec<_> = names.collect();

    cluster.nodes[2].role.kill();
    let advice = format!("store remove 3 --at {}", cluster.nodes[0].address);
    wait_for("a node that is away", || {
        let found = examine();
        let is_found = found.contains(&names[2]) && found.contains(&advice);
        is_found.then_some(())
    });
    let logged = cluster.nodes[0].role.logged(&names[2]).to_string();
    assert!(logged.contains("refused"), "{logged}");
    let metrics = format!("{}/metrics", cluster.nodes[0].role.at("http"));
    wait_for("one finding in the gauge", || {
        let (_, metrics) = http("GET", &metrics);
        metrics
            .contains("\nkvatlas_process_findings 1\n")
            .then_some(())
    });

    cluster.nodes[1].role.kill();
    let command = format!("--node-id 1 --advertise {}", cluster.nodes[0].address);
    let found = wait_for("a lost majority", || {
        let found = examine();
        found.contains(&command).then_some(found)
    });
    let logged = cluster.nodes[0].role.logged(&command).to_string();
    for name in &names[1..] {
        assert!(found.contains(name) && logged.contains(name), "{found}");
    }

    wait_for("the nodes' states in the overview", || {
        let (_, overview) = http("GET", &format!("{url}/v1/overview"));
        let is_shown = overview.matches(r#""silent""#).count() == 2;
        (is_shown && overview.contains("without leader")).then_some(())
    });

    for node in &mut cluster.nodes[1..] {
        node.role.again();
    }
    wait_for("all nodes", || {
        let found = examine();
        (!found.contains("store node") && !found.contains(&command)).then_some(())
    });
}

#[test]
fn an_index_service_names_the_engines_and_scorers_that_it_lacks() {
    let [heard, mute] = [(); 2].map(|()| gateway::engine());
    let [dead, absent_scorer] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));

    let cluster = Cluster::of(vec![free_port()], &[]);
    let scorer = cluster.scorer(&[]);
    let url = scorer.at("http");
    let scorers = format!("epp.scorers={:?}", [&scorer.at("grpc"), &absent_scorer]);
    let endpoints = format!("epp.endpoints={:?}", [&heard, &mute, &dead]);
    let ingestor = cluster.ingestor(&["--set", &scorers, "--set", &endpoints]);
    let mut first = engine(&[&ingestor], &heard, &[]);
    first.publish(1);

    let await_missing = |count: usize| {
        let line = format!("\nkvatlas_scorer_missing_engines {count}\n");
        wait_for(&line, || {
            let (_, metrics) = http("GET", &format!("{url}/metrics"));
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
    browser.shows("#verdict", "1 of 3 engines in the index");

    let mut second = engine(&[&ingestor], &mute, &[]);
    second.publish(1);
    await_missing(1);
    browser.shows("#verdict", "2 of 3 engines in the index");
}

#[test]
fn an_ingestor_names_a_pool_that_it_cannot_read_until_it_can() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("engines.txt");
    let cluster = Cluster::of(vec![free_port()], &[]);
    let scorer = cluster.scorer(&[]);
    let manifests = format!("epp.manifests=[{}]", file.display());
    let _ingestor = cluster.ingestor(&["--scorer", &scorer.at("grpc"), "--set", &manifests]);

    let url = scorer.at("http");
    await_finding(&url, "the ingestor cannot read it", true);

    std::fs::write(&file, gateway::engine() + "\n").expect("written");
    await_finding(&url, "the ingestor cannot read it", false);
}

#[test]
fn configured_store_nodes_that_are_no_members_are_named() {
    let port = free_port();
    let absent = format!("127.0.0.1:{}", free_port());
    let mut cluster = Cluster::of(vec![port], &[]);
    let scorer = cluster.scorer(&["--store", &absent]);
    await_finding(&scorer.at("http"), &format!("store address {absent}"), true);

    cluster.nodes[0].role.kill();
    let peers = format!("store.peers={{1: '127.0.0.1:{port}', 2: '{absent}'}}");
    let node = cluster.node(1, port, &["--set", &peers]);
    node.role
        .logged(&format!("store node 2 at {absent}: store.peers names it"));
}

#[test]
fn an_unreadable_admin_key_is_named_before_a_command_needs_it() {
    let engine = gateway::engine();
    let key = "gateway.engine_admin_key=/absent";
    let standalone = Running::start(&[&["--endpoint", &engine, "--set", key], &FREE[..4]].concat());

    await_finding(&standalone.http, "gateway.engine_admin_key /absent", true);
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
    let [own, store] = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    let ingestor = Role::start(&[
        "ingestor", "--bind", &bind, "--http", &own, "--store", &store,
    ]);
    let events = ingestor.at("events");
    assert!(!events.contains("127.0.0.1"), "{events}");
}

#[test]
fn a_full_store_is_named_until_it_has_room() {
    let cluster = Cluster::of(vec![free_port()], &["--set", "store.blocks=1"]);
    let (ingestor, scorer) = (cluster.ingestor(&[]), cluster.scorer(&[]));
    ready(&ingestor.at("http"));
    ready(&scorer.at("http"));
    let mut publisher = engine(&[&ingestor], "10.1.2.3:8000", &[]);
    publisher.publish(1);
    settled(&scorer, &publisher);
    let (server, url) = (scorer.at("grpc"), scorer.at("http"));
    let node = cluster.nodes[0].role.at("http");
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

    run(&["forget", "10.1.2.3:8000", "--http", &ingestor.at("http")]);
    let found = text(&run(&doctor).stdout);
    assert!(!found.contains("store.blocks"), "{found}");
}
