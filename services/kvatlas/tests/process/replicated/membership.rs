//! Making a store, changing its nodes and moving its index, by command.

use std::process::Command;

use loadtest_testbed::blocking::{get, wait_for};
use loadtest_testbed::{Port, Role};

use super::cluster::{Cluster, engine, recorded};
use crate::programs::{run, start, text};
use crate::publisher::{Engine, recordings, recovered, settled};

#[test]
fn store_membership_is_initialized_grown_and_shrunk_by_commands() {
    let mut cluster = Cluster::start(0, &[]);
    for id in 1..=3 {
        cluster.add(cluster.prepare_node(id));
    }

    let at = |cluster: &Cluster, id: usize| cluster.nodes[id - 1].address.clone();
    let first = at(&cluster, 1);
    let done = |cluster: &Cluster, at: &str, action: &[&str]| {
        let output = cluster.command(at, action);
        assert!(
            output.status.success(),
            "{action:?}: {}",
            text(&output.stderr)
        );
        text(&output.stdout)
    };
    let refused = |cluster: &Cluster, at: &str, action: &[&str], why: &str| {
        let output = cluster.command(at, action);
        let said = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{action:?}: {said}");
        assert!(said.contains(why), "{action:?}: {said}");
    };

    // Nothing has begun: alive, not ready, and it says what to do.
    let url = cluster.nodes[0].process.http();
    let (status, said) = get(&format!("{url}/readyz"));
    assert_eq!(status, 503);
    assert!(said.contains("store init"), "{said}");

    done(&cluster, &first, &["init"]);
    cluster.nodes[0].process.ready();
    refused(&cluster, &first, &["init"], "already");
    let ingestor = cluster.ingestor(&[]);
    let scorer = cluster.scorer(&[]);
    let mut publisher = engine(&[&ingestor], "10.1.2.3:8000", &[]);
    publisher.publish(20);
    settled(&scorer, &publisher);

    for id in [2, 3] {
        let node = format!("{id}={}", at(&cluster, id));
        done(&cluster, &first, &["join", "--node", &node]);
        cluster.nodes[id - 1].process.ready();
        let id_text = id.to_string();
        wait_for("a vote", || {
            let promoted = cluster.command(&first, &["promote", &id_text]);
            promoted.status.success().then_some(())
        });
    }
    refused(&cluster, &first, &["promote", "9"], "9");
    let table = done(&cluster, &at(&cluster, 3), &["status"]);
    assert_eq!(table.matches("127.0.0.1:").count(), 3, "{table}");
    publisher.publish(20);
    settled(&scorer, &publisher);

    // The leader itself is removed, asked at a follower.
    let leader = cluster.leader(None);
    assert_eq!(leader, 0);
    done(&cluster, &at(&cluster, 2), &["remove", "1"]);
    let next = cluster.leader(Some(0));
    assert_eq!(
        cluster.status(&at(&cluster, 2))["nodes"]
            .as_array()
            .map(Vec::len),
        Some(2)
    );
    wait_for("the removed node's word", || {
        let (status, said) = get(&format!("{url}/readyz"));
        (status == 503 && said.contains("removed")).then_some(())
    });
    assert_ne!(next, 0);
    publisher.publish(recorded() - 40);
    assert_eq!(recovered(&scorer, &publisher)["trust"], "exact");
}

#[test]
fn store_recover_restores_service_from_one_surviving_node() {
    let mut cluster = Cluster::three();
    let ingestor = cluster.ingestor(&[]);
    let scorer = cluster.scorer(&[]);
    let mut publisher = engine(&[&ingestor], "10.1.2.3:8000", &[]);
    publisher.publish(20);
    settled(&scorer, &publisher);
    let address = cluster.nodes[0].address.clone();
    wait_for("all entries on all nodes", || {
        let status = cluster.status(&address);
        let mut nodes = status["nodes"].as_array()?.iter();
        let last = status["nodes"][0]["node"]["last_log"].as_u64()?;
        nodes
            .all(|node| node["node"]["applied"] == last)
            .then_some(())
    });

    for lost in [1, 2] {
        cluster.nodes[lost].process.kill();
    }
    let said = wait_for("the loss", || {
        let output = cluster.command(&address, &["status"]);
        (output.status.code() == Some(1)).then(|| text(&output.stdout))
    });
    assert!(said.contains("no majority"), "{said}");

    // A recovery by hand takes longer than a lease lasts.
    wait_for("the end of the lease", || {
        (settled(&scorer, &publisher)["trust"] == "suspect").then_some(())
    });

    cluster.nodes[0].process.kill();
    let (data, before) = (cluster.data(1), cluster.data(9));
    std::fs::rename(&data, &before).expect("moved");
    let output = run(&[
        "store",
        "recover",
        "--from",
        &before,
        "--data",
        &data,
        "--node-id",
        "1",
        "--advertise",
        &address,
    ]);
    assert!(output.status.success(), "{}", text(&output.stderr));
    cluster.nodes[0].process.start_again();
    cluster.nodes[0].process.ready();

    publisher.publish(20);
    assert_eq!(recovered(&scorer, &publisher)["trust"], "exact");
}

/// A standalone becomes a node and a node's backup a standalone, while engines publish.
#[test]
fn online_backup_restores_between_standalone_and_replicated_stores() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| {
        let path = folder.path().join(name);
        std::fs::create_dir_all(&path).expect("a folder");
        path.into_os_string().into_string().expect("UTF-8")
    };
    let back_up = |http: &str, name: &str| {
        let taken = Command::new("curl")
            .args([
                "--silent",
                "--fail",
                "--remote-name",
                "--remote-header-name",
            ])
            .arg(format!("{http}/v1/store/backup"))
            .current_dir(path(name))
            .status();
        assert!(taken.expect("curl is installed").success());
        path(name)
    };

    let alone = start(Role::Standalone, &[]);
    let mut publisher = Engine::connect(
        &[alone.events()],
        &recordings().join("traces/v0.32.0-sha256_cbor.events.jsonl"),
        "kv@10.1.2.3:8000@Qwen3-32B",
        &["--step"],
    );
    publisher.publish(10);
    let before = settled(&alone, &publisher);
    let backup = back_up(&alone.http(), "of-a-standalone");

    let mut cluster = Cluster::start(0, &[]);
    let server = cluster.prepare_node(1);
    let address = server.address(Port::Listen).to_string();
    let args = [
        "store",
        "recover",
        "--from",
        &backup,
        "--data",
        &cluster.data(1),
    ];
    let node = ["--node-id", "1", "--advertise", &address];
    let output = run(&[&args[..], &node].concat());
    assert!(output.status.success(), "{}", text(&output.stderr));
    cluster.add(server);
    let scorer = cluster.scorer(&[]);
    assert_eq!(settled(&scorer, &publisher)["blocks"], before["blocks"]);

    let backup = back_up(&cluster.nodes[0].process.http(), "of-a-node");
    let again = start(Role::Standalone, &["--data", &backup]);
    let after = settled(&again, &publisher);
    for field in ["incarnation", "next_sequence", "blocks"] {
        assert_eq!(before[field], after[field], "{field}");
    }
    assert_eq!(after["trust"], "suspect", "no engine has confirmed it");

    drop((cluster, again));
    publisher.publish(10);
    settled(&alone, &publisher);
}

#[test]
fn store_status_names_the_at_flag_when_no_node_responds() {
    let output = run(&["store", "status", "--at", "127.0.0.1:1"]);
    let said = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2));
    assert!(
        said.contains("--at") && said.contains("127.0.0.1:1"),
        "{said}"
    );
    let output = run(&["store", "status"]);
    assert!(text(&output.stderr).contains("--at HOST:PORT"));
}
