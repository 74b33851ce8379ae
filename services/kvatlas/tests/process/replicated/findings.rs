//! Nodes that are away, in the logs and metrics of the others and in `kvatlas doctor`.

use super::cluster::{Cluster, engine, settled};
use super::role::{Role, free_port, http, ready};
use crate::running::{run, text, wait_for};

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
    wait_for("a node that is away", || {
        let found = examine();
        let is_found = found.contains(&names[2]) && found.contains("store remove 3");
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
