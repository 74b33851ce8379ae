//! Directories that nodes of 0.1.0 have written: formats 4 to 6 by the release that introduced each,
//! and format 3 by the release of format 4 with `store.keep_format`. Each has a snapshot with 10 blocks
//! of one engine, and a log with 5 more. From format 6 on, that engine is being swept.

use std::path::Path;

use futures::StreamExt;
use indexer_store::{IndexWatch, IndexWriter, WatchItem};
use indexer_store_raft::RaftSettings;
use proto_model::{Batch, Command, Delta, Medium, Sweep};
use tokio::net::TcpListener;

use crate::raft::batches::{message, publisher};
use crate::raft::directories::copy;
use crate::raft::support::{TestNode, wait_for};

const STORED_BLOCKS: u64 = 15;
const BLOCKS_PER_MESSAGE: u64 = 64;

fn short_log(settings: &mut RaftSettings) {
    settings.tuning.log_bytes.0 = 1 << 16;
    settings.log_share_percent = 0;
    settings.log_keep_entries = 4;
}

async fn start(data: &Path) -> TestNode {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let node = TestNode::start(1, data, listener, None, short_log).await;
    wait_for(|| async { node.store.unready().is_none().then_some(()) }).await;
    node
}

async fn append(node: &TestNode, batch: &Batch) {
    wait_for(|| async { node.store.append(batch).await.ok() }).await;
}

async fn is_sweeping(node: &TestNode) -> bool {
    let shows_sweep = |delta: &Delta| match delta {
        Delta::Learning { learning, .. } => learning.is_some_and(|it| !it.sweeping.is_empty()),
        _ => false,
    };

    let mut watch = node.store.watch(None);
    loop {
        match watch.next().await.expect("an item").expect("no error") {
            WatchItem::Snapshot(piece) if piece.iter().any(shows_sweep) => return true,
            WatchItem::SnapshotEnd { .. } => return false,
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_of_each_older_format_opens_whole_and_moves_its_snapshot_to_a_file() {
    for format in 3..=7 {
        let golden = format!("../../testdata/store/raft/format-{format}");
        let data = tempfile::tempdir().expect("a directory");
        copy(
            &Path::new(env!("CARGO_MANIFEST_DIR")).join(golden),
            data.path(),
        );

        let node = start(data.path()).await;
        assert_eq!(node.store.stats().state.memberships, STORED_BLOCKS);

        // The store takes a sweep, here of an unknown engine, once the newest format has begun.
        let commands = vec![Command::Sweep(Sweep {
            publisher: publisher(2),
            medium: Medium::Gpu,
            above: 0,
        })];
        append(&node, &Batch { commands }).await;
        assert_eq!(is_sweeping(&node).await, format >= 6, "format {format}");

        let upgraded_at = node.store.status().last_log;
        let mut messages = 0;
        while node.store.status().purged <= upgraded_at {
            assert!(messages < 10_000, "the log is never cut");
            append(&node, &message(1, messages, BLOCKS_PER_MESSAGE)).await;
            messages += 1;
        }
        assert!(data.path().join("snapshots").is_dir(), "format {format}");

        drop(node);
        let node = start(data.path()).await;
        let expected = STORED_BLOCKS + messages * BLOCKS_PER_MESSAGE;
        assert_eq!(node.store.stats().state.memberships, expected);
    }
}
