//! Nodes that look after themselves, and commands that refuse what would harm the store.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use loadtest_testbed::Port;
use loadtest_testbed::blocking::{RunningKvatlas, get, wait_for};
use serde_json::json;

use super::cluster::{Cluster, engine};
use crate::programs::{curl, parsed, run, text};
use crate::publisher::{recovered, settled};

/// Waits until the store has this many members, all of them ready voters.
fn await_voters(cluster: &Cluster, count: usize) {
    wait_for("ready voters", || {
        let status = cluster.command(&cluster.nodes[0].address, &["status", "--json"]);
        let status: serde_json::Value = serde_json::from_slice(&status.stdout).ok()?;
        let nodes = status["nodes"].as_array()?;
        let votes =
            |node: &serde_json::Value| node["voter"] == true && node["node"]["ready"] == true;
        (nodes.len() == count && nodes.iter().all(votes) && status["joint"].is_null()).then_some(())
    });
}

fn restart_empty(cluster: &mut Cluster, at: usize) {
    cluster.nodes[at].process.kill();
    fs::remove_dir_all(cluster.data(cluster.nodes[at].id)).expect("emptied");
    cluster.nodes[at].process.start_again();
}

#[test]
fn wiped_store_node_rejoins_automatically_but_a_removed_one_only_by_command() {
    let mut cluster = Cluster::three();
    let first = cluster.nodes[0].address.clone();
    let third = format!("3={}", cluster.nodes[2].address);
    let done = |cluster: &Cluster, action: &[&str]| {
        let output = cluster.command(&first, action);
        assert!(output.status.success(), "{}", text(&output.stderr));
        text(&output.stdout)
    };
    // Node 1 is the one that would create a store.
    for at in [0, 2] {
        restart_empty(&mut cluster, at);
        cluster.nodes[at].process.ready();
        await_voters(&cluster, 3);
    }
    done(&cluster, &["join", "--node", &third]);
    done(&cluster, &["promote", "3"]);
    assert_eq!(done(&cluster, &["transfer", "3"]), "node 3 leads\n");

    done(&cluster, &["remove", "3"]);
    restart_empty(&mut cluster, 2);
    let url = cluster.nodes[2].process.http();
    wait_for("the leader's refusal", || {
        let (_, said) = get(&format!("{url}/readyz"));
        said.contains("node 3 was removed").then_some(())
    });
    let second_store = cluster.command(&cluster.nodes[2].address, &["init"]);
    let said = text(&second_store.stderr);
    assert!(said.contains("is in a store already"), "{said}");
    for query in ["", "?force=true"] {
        let (status, said) = get(&format!("{url}/v1/store/backup{query}"));
        assert_eq!(status, 503, "{said}");
    }
    await_voters(&cluster, 2);
    done(&cluster, &["join", "--node", &third]);
    await_voters(&cluster, 3);
}

#[test]
fn store_node_joins_when_the_leaders_reloaded_config_lists_it() {
    let mut cluster = Cluster::start(1, &[]);
    let mut added = cluster.prepare_node(2);
    let peers = json!({"1": cluster.nodes[0].address, "2": added.address(Port::Listen)});
    let both = json!({"store": {"peers": peers}});
    added.set(both.clone());
    cluster.add(added);
    cluster.nodes[1].process.logged("does not name node 2");

    let leader = &mut cluster.nodes[0].process;
    fs::write(
        leader.server.settings_file(),
        "store: {peers: [not, a, map}",
    )
    .expect("written");
    leader.logged("the previous settings stay in effect");

    leader.server.set(both).write_settings().expect("written");
    await_voters(&cluster, 2);
}

#[test]
fn store_is_recreated_after_all_nodes_are_wiped_in_turn() {
    let mut cluster = Cluster::three();
    // Without a leader, node 1 is not admitted, and finds the data of node 2.
    cluster.nodes[2].process.kill();
    restart_empty(&mut cluster, 0);
    let url = cluster.nodes[0].process.http();
    let said = wait_for("a request for admission", || {
        let (_, said) = get(&format!("{url}/readyz"));
        said.contains("through store.peers").then_some(said)
    });
    assert!(said.contains("start all nodes of store.peers"), "{said}");
    assert!(!said.contains("store init"), "{said}");

    for at in [1, 2] {
        restart_empty(&mut cluster, at);
    }
    await_voters(&cluster, 3);
}

#[test]
fn store_node_removal_that_leaves_no_majority_is_refused() {
    let mut cluster = Cluster::three();
    cluster.nodes[2].process.kill();
    cluster.leader(Some(2));
    let first = cluster.nodes[0].address.clone();

    for healthy in ["1", "2"] {
        let said = text(&cluster.command(&first, &["remove", healthy]).stderr);
        assert!(said.contains("leaves no majority"), "{said}");
    }

    assert!(cluster.command(&first, &["remove", "3"]).status.success());
    await_voters(&cluster, 2);
}

#[test]
fn store_clients_fail_over_from_their_only_configured_node() {
    let mut cluster = Cluster::three();
    await_voters(&cluster, 3);
    let others = cluster.nodes.split_off(1);
    let (ingestor, scorer) = (cluster.ingestor(&[]), cluster.scorer(&[]));
    cluster.nodes.extend(others);

    let mut publisher = engine(&[&ingestor], "10.1.2.3:8000", &[]);
    publisher.publish(20);
    settled(&scorer, &publisher);

    cluster.nodes[0].process.kill();
    publisher.publish(20);
    assert_eq!(recovered(&scorer, &publisher)["trust"], "exact");
}

fn files(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        match fs::read(&path) {
            Ok(bytes) => _ = found.insert(path, bytes),
            Err(_) => found.extend(files(&path)),
        }
    }
    found
}

#[test]
fn a_deleted_snapshot_is_written_again_and_recover_names_a_missing_one() {
    let mut cluster = Cluster::start(1, &[]);
    let [backup, recovered, target] = [8, 5, 9].map(|id| cluster.data(id));
    fs::create_dir(&backup).expect("a folder");
    let url = format!("{}/v1/store/backup", cluster.nodes[0].process.http());
    curl(&url, &["--output-dir", &backup, "-OJ"]);
    cluster.nodes[0].process.kill();

    // A recovered node begins with a snapshot.
    let server = cluster.prepare_node(5);
    let address = server.address(Port::Listen).to_string();
    let recover = |from: &str, data: &str, id: &str| {
        let own = ["--node-id", id, "--advertise", &address, "--data", data];
        text(&run(&[&["store", "recover", "--from", from], &own[..]].concat()).stderr)
    };
    recover(&backup, &recovered, "5");
    let mut node = RunningKvatlas::start(server);
    node.ready();

    let snapshots = Path::new(&recovered).join("snapshots");
    fs::remove_dir_all(&snapshots).expect("removed");
    node.logged("the snapshot's file is gone");
    wait_for("a new file", || {
        snapshots.join("1.kva").exists().then_some(())
    });
    node.restart();
    node.ready();

    node.kill();
    fs::remove_dir_all(&snapshots).expect("removed");
    let said = recover(&recovered, &target, "5");
    assert!(
        said.contains(&format!("{}/", snapshots.display())),
        "{said}"
    );
    assert!(said.contains("recover from another node"), "{said}");
    let said = recover(&recovered, &target, "1");
    assert!(said.contains("give --node-id 5"), "{said}");
}

#[test]
fn store_recover_leaves_its_source_unchanged_and_verify_detects_damage() {
    let mut cluster = Cluster::start(1, &[]);
    let [node, backup, empty] = [1, 8, 9].map(|id| cluster.data(id));
    for folder in [&backup, &empty] {
        fs::create_dir(folder).expect("a folder");
    }
    let url = format!("{}/v1/store/backup", cluster.nodes[0].process.http());
    curl(&url, &["--output-dir", &backup, "-OJ"]);
    cluster.nodes[0].process.kill();
    assert!(parsed(&run(&["store", "verify", "--json", &backup]))["revision"].as_u64() > Some(0));

    for (from, is_source) in [(&node, true), (&backup, true), (&empty, false)] {
        let (before, data) = (files(Path::new(from)), format!("{from}-new"));
        let own = ["--node-id", "1", "--advertise", "a:1", "--data", &data];
        let output = run(&[&["store", "recover", "--from", from], &own[..]].concat());
        let said = text(&output.stderr);
        assert_eq!(output.status.success(), is_source, "{said}");
        assert!(files(Path::new(from)) == before, "{from} was written to");
    }

    let (path, bytes) = files(Path::new(&backup)).pop_first().expect("a backup");
    fs::write(path, &bytes[..bytes.len() - 1]).expect("cut");
    let said = text(&run(&["store", "verify", &backup]).stderr);
    assert!(said.contains("damaged"), "{said}");
}
