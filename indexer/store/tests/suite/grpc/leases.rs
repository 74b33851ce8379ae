//! Leases on the wire, also of writers that renew none.

use std::time::Duration;

use indexer_store::IndexWriter;
use indexer_store::conformance::lease;
use proto_api::AppendRequest;
use proto_model::{Batch, Command, Endpoint, EventsCommand, IngestorId, Lease, Publisher, Rank};
use tonic::Code;

use crate::grpc::batch::stored;
use crate::grpc::drains::{raw, remote, serve_store};

fn publisher(address: &str) -> Publisher {
    Publisher {
        endpoint: Endpoint::new("c", address).expect("a valid address"),
        rank: Rank(0),
    }
}

fn events_of(address: &str) -> Batch {
    let commands = vec![Command::Events(EventsCommand {
        publisher: publisher(address),
        model: "m".to_owned(),
        spaces: Vec::new(),
        messages: Vec::new(),
    })];
    Batch { commands }
}

#[tokio::test]
async fn lease_with_too_many_publishers_is_refused() {
    let request = AppendRequest::of(&lease(1, 1, Some(40_000), &[]));
    let refused = raw(&serve_store()).await.append(request).await;
    assert_eq!(refused.expect_err("refused").code(), Code::InvalidArgument);
}

#[tokio::test]
async fn node_holds_a_lease_only_for_the_publishers_that_a_program_writes() {
    let address = serve_store();
    let ingestor = remote(&address);
    let mut program = raw(&address).await;
    ingestor.append(&stored(1, 0, 1)).await.expect("appended");
    let written = program.append(AppendRequest::of(&events_of("old:1"))).await;
    written.expect("appended");

    for number in 1..3000 {
        let renewed = ingestor.append(&lease(1, number, Some(0), &[])).await;
        let table = renewed.expect("appended").leases.expect("all leases");
        let is_older = |lease: &&Lease| lease.term.ingestor == IngestorId::STORE_API;
        if let Some(lease) = table.leases.iter().find(is_older) {
            assert!(lease.hears(&publisher("old:1")));
            assert_eq!(lease.publishers.len(), 1);
            assert_eq!(lease.term.heard_at, lease.term.renewed_at);
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the node holds no lease");
}
