//! Drains on the wire: which call takes them, and which readers see them.

use std::sync::Arc;

use futures::StreamExt;
use indexer_store::conformance::drains;
use indexer_store::grpc::{RemoteSettings, RemoteStore, StoreService, StoreServiceSettings};
use indexer_store::{EmbeddedSettings, EmbeddedStore, IndexWriter};
use proto_api::AppendRequest;
use proto_api::v1::WatchRequest;
use proto_api::v1::store_client::StoreClient;
use proto_api::v1::watch_response::Item;
use proto_model::{Batch, Rules};
use tonic::Code;
use tonic::service::Routes;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};

/// Returns the address. The server ends with the test's runtime.
fn serve(routes: Routes) -> String {
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let address = incoming.local_addr().expect("bound").to_string();
    tokio::spawn(
        Server::builder()
            .add_routes(routes)
            .serve_with_incoming(incoming),
    );
    address
}

pub(crate) fn serve_store() -> String {
    let store = Arc::new(EmbeddedStore::in_memory(EmbeddedSettings::default()));

    let limits = StoreServiceSettings::default();
    let service = StoreService::new(Arc::clone(&store) as _, store, limits);
    serve(Routes::new(service))
}

pub(crate) fn remote(address: &str) -> RemoteStore {
    RemoteStore::connect(RemoteSettings::new(vec![address.to_owned()])).expect("valid")
}

pub(crate) async fn raw(address: &str) -> StoreClient<Channel> {
    let connected = StoreClient::connect(format!("http://{address}")).await;
    connected.expect("connects")
}

fn begin(id: u64) -> Batch {
    drains(&[], &[id])
}

/// `Append` needs only the right to write.
#[tokio::test]
async fn a_drain_cannot_be_sent_as_an_append() {
    let address = serve_store();
    let request = AppendRequest::of(&begin(1));
    let refused = raw(&address).await.append(request).await;
    assert_eq!(refused.expect_err("refused").code(), Code::InvalidArgument);
}

#[tokio::test]
async fn watch_sends_drains_only_to_readers_that_declare_support() {
    for (rules, expected) in [(0, 0), (Rules::SECOND.0, 0), (Rules::THIRD.0, 2)] {
        let address = serve_store();
        let store = remote(&address);
        store.append(&begin(1)).await.expect("appended");

        let request = WatchRequest {
            rules,
            ..WatchRequest::default()
        };
        let watch = raw(&address).await.watch(request).await;
        let mut items = watch.expect("opened").into_inner();

        let mut deltas = 0;
        loop {
            match items.next().await.expect("an item").expect("no error").item {
                Some(Item::Snapshot(piece)) => deltas += piece.deltas.len(),
                Some(Item::SnapshotEnd(_)) => {
                    store.append(&begin(2)).await.expect("appended");
                }
                Some(Item::Changes(changes)) => {
                    deltas += changes.deltas.len();
                    break;
                }
                _ => {}
            }
        }
        assert_eq!(deltas, expected, "rules {rules}");
    }
}
