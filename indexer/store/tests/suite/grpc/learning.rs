//! Learning on the wire: which stores take answers, and which readers see questions.

use futures::StreamExt;
use indexer_store::IndexWriter;
use indexer_store::conformance::OutageRecoveryBatches;
use proto_api::v1::WatchRequest;
use proto_api::v1::watch_response::Item;
use proto_model::{Delta, Rules};

use super::drains::{raw, remote, serve_store};

#[tokio::test]
async fn older_reader_gets_linked_blocks_but_no_learning_deltas() {
    for rules in [Rules::THIRD, Rules::FOURTH] {
        let outage = OutageRecoveryBatches::default();
        let address = serve_store();
        let store = remote(&address);
        store.append(&outage.gap).await.expect("appended");

        let request = WatchRequest {
            rules: rules.0,
            ..WatchRequest::default()
        };
        let watch = raw(&address).await.watch(request).await;
        let mut items = watch.expect("opened").into_inner();

        let mut snapshot = Vec::new();
        let changes = loop {
            match items.next().await.expect("an item").expect("no error").item {
                Some(Item::Snapshot(piece)) => snapshot.extend(piece.deltas),
                Some(Item::SnapshotEnd(_)) => {
                    store.append(&outage.answers[0]).await.expect("appended");
                }
                Some(Item::Changes(changes)) => break changes.deltas,
                _ => {}
            }
        };

        for wire in [snapshot, changes] {
            let read = wire.into_iter().map(Delta::try_from);
            let deltas: Vec<_> = read.collect::<Result<_, _>>().expect("valid");

            let has_newer = deltas
                .iter()
                .any(|delta| delta.rules_needed() > Rules::THIRD);
            assert_eq!(has_newer, rules == Rules::FOURTH);
            assert!(
                deltas
                    .iter()
                    .any(|delta| matches!(delta, Delta::Stored { .. }))
            );
        }
    }
}
