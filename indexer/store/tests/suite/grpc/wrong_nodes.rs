//! Addresses that lead to the wrong process for a while.

use std::net::SocketAddr;
use std::time::Duration;

use indexer_store::IndexWriter;
use indexer_store::grpc::StoreServiceSettings;
use tokio::time::{sleep, timeout};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use super::batch::stored;
use super::node::{Node, PATIENCE, dead, embedded, remote};
use super::proxy::{Mode, Proxy};
use super::reader::reader_of;
use super::writers::Follower;

async fn follower_of(leader: &str) -> Node {
    let (follower, _) = Follower::of(Some(leader.to_owned()));
    Node::start(&follower, &embedded(), StoreServiceSettings::default()).await
}

/// A gRPC server that knows no call of a store.
fn another_role() -> SocketAddr {
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let address = incoming.local_addr().expect("bound");
    let server = Server::builder().add_routes(Routes::default());
    tokio::spawn(server.serve_with_incoming(incoming));
    address
}

#[tokio::test]
async fn append_reconnects_if_wrong_process_is_at_the_leaders_address() {
    let leader = Node::of(&embedded()).await;
    let name = Proxy::to(leader.address, Mode::Pass).await;
    let follower = follower_of(&name.address).await;
    let in_a_cycle = follower_of(&follower.address()).await;

    for (case, wrong) in [
        ("a follower", follower.address),
        ("a cycle of hints", in_a_cycle.address),
        ("another role", another_role()),
    ] {
        name.lead_to(wrong);
        let client = remote(std::slice::from_ref(&name.address));
        let before = name.connections();
        let correct_the_name = async {
            while name.connections() == before {
                sleep(Duration::from_millis(1)).await;
            }
            name.lead_to(leader.address);
        };

        let batch = stored(1, 0, 1);
        let (appended, ()) = tokio::join!(client.append(&batch), correct_the_name);

        appended.expect(case);
    }
}

#[tokio::test]
async fn append_leaves_a_hinted_leader_that_is_no_member() {
    let store = embedded();
    let own = Node::of(&store).await;
    let foreign_leader = Node::of(&embedded()).await;
    let foreign_follower = follower_of(&foreign_leader.address()).await;
    let name = Proxy::to(foreign_follower.address, Mode::Pass).await;
    let client = remote(std::slice::from_ref(&name.address));
    client.append(&stored(1, 0, 1)).await.expect("taken");

    name.lead_to(own.address);
    client.learn_members(None, vec![name.address.clone()]);
    client.append(&stored(1, 1, 1)).await.expect("taken");

    assert_eq!(store.stats().batches, 1);
}

#[tokio::test]
async fn watch_leaves_a_node_that_is_no_member() {
    let node = Node::of(&embedded()).await;
    let member = Proxy::to(node.address, Mode::Pass).await;
    let (_held, configured) = dead();
    let client = remote(&[configured]);
    client.learn_members(None, vec![node.address()]);
    let mut reader = reader_of(&client);
    while reader.at.is_none() {
        reader.step().await.expect("a snapshot");
    }

    client.learn_members(None, vec![member.address.clone()]);

    let moved = async {
        while member.connections() == 0 {
            reader.step().await.expect("the watch goes on");
        }
    };
    timeout(PATIENCE, moved).await.expect("it is at the member");
}
