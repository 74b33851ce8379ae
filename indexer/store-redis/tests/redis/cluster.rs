//! A cluster of three nodes, and the suite on it.

use indexer_store::conformance::RequiredStoreSetup;
use indexer_store_redis::Topology;
use simulator::process::free_port;

use crate::conformance::{On, set_up};
use crate::make::{append, one, publisher};
use crate::reader::{expect_failover, reader_of};
use crate::support::{Server, connect, options};

/// Slots per node.
const SHARE: u32 = 16_384 / 3;

/// A node, and the port of its bus.
async fn node() -> (Server, String) {
    let bus = free_port().await.expect("a port").to_string();
    let arguments = ["--cluster-enabled", "yes", "--cluster-port", &bus];
    (Server::with(&arguments).await, bus)
}

async fn cluster() -> Vec<Server> {
    let mut nodes = Vec::new();
    for _ in 0..3 {
        nodes.push(node().await);
    }
    for (number, (node, bus)) in (0..).zip(&nodes) {
        let first = number * SHARE;
        let last = if number == 2 {
            16_383
        } else {
            first + SHARE - 1
        };
        let (first, last) = (first.to_string(), last.to_string());
        node.ask::<()>(&["CLUSTER", "ADDSLOTSRANGE", &first, &last])
            .await;
        let port = node.port().to_string();
        let meet = ["CLUSTER", "MEET", "127.0.0.1", &port, bus];
        nodes[0].0.ask::<()>(&meet).await;
    }
    for (node, _) in &nodes {
        node.until(&["CLUSTER", "INFO"], "cluster_known_nodes:3")
            .await;
        node.until(&["CLUSTER", "INFO"], "cluster_state:ok").await;
    }
    nodes.into_iter().map(|(node, _)| node).collect()
}

fn topology(nodes: &[Server]) -> Topology {
    Topology::Cluster {
        addresses: nodes.iter().map(Server::address).collect(),
    }
}

async fn make(setup: RequiredStoreSetup) -> On<Vec<Server>> {
    let nodes = cluster().await;
    let mut options = options(topology(&nodes));
    set_up(&mut options, setup);
    On {
        store: connect(options).await,
        _servers: nodes,
    }
}

indexer_store::conformance_suite!(make);

/// Each prefix lives on one node, whichever is asked first, and nowhere else.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_keeps_all_keys_of_a_prefix_on_one_node() {
    let nodes = cluster().await;
    let engine = publisher(1, 0);

    for prefix in ["a", "b", "c", "d"] {
        for seed in &nodes {
            let mut options = options(topology(std::slice::from_ref(seed)));
            options.prefix = prefix.to_owned();
            let store = connect(options).await;
            let appended = append(&store, &one(&engine, 0)).await;
            let mut reader = reader_of(&store);
            reader.follow(&*store, appended.revision).await;
            assert_eq!(reader.replica.key_count_of(&engine), 1);
        }
    }

    let mut keys = 0;
    for node in &nodes {
        let here: u64 = node.ask(&["DBSIZE"]).await;
        assert_eq!(
            here % 4,
            0,
            "meta, readers, stream and headers are together"
        );
        keys += here;
    }
    assert_eq!(keys, 4 * 4);
}

/// The only configured node owns the prefix and goes silent. The others were learnt from it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_failover_is_followed_while_the_seed_node_hangs() {
    let nodes = cluster().await;
    let slot: u32 = nodes[0].ask(&["CLUSTER", "KEYSLOT", "{test}"]).await;
    let owner = &nodes[(slot / SHARE).min(2) as usize];

    let (replica, bus) = node().await;
    let id: String = owner.ask(&["CLUSTER", "MYID"]).await;
    let port = replica.port().to_string();
    for node in &nodes {
        node.ask::<()>(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus])
            .await;
    }

    // It takes over only the slots that it knows its master to have.
    replica
        .until(&["CLUSTER", "INFO"], "cluster_state:ok")
        .await;
    replica.ask::<()>(&["CLUSTER", "REPLICATE", &id]).await;
    replica.until(&["INFO"], "master_link_status:up").await;

    let options = options(topology(std::slice::from_ref(owner)));
    expect_failover(options, &replica, async || {
        owner.signal("STOP");
        let takeover = ["CLUSTER", "FAILOVER", "TAKEOVER"];
        replica.ask::<()>(&takeover).await;
    })
    .await;
}
