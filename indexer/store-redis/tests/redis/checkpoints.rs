//! Checkpoints, and the stream between them.

use std::time::Duration;

use indexer_store::IndexWriter;
use indexer_store_redis::{RedisSettings, Topology};
use proto_model::Change;

use crate::make::{append, batch, events, message, one, publisher};
use crate::proxy::Proxy;
use crate::reader::reader_of;
use crate::support::{PATIENCE, Server, connect, options};

fn small(server: &Server) -> RedisSettings {
    let mut options = server.options();
    options.checkpoint.stream_bytes_min = 5_000;
    options.checkpoint.piece_bytes = 1024;
    options.checkpoint.lease = Duration::from_secs(1);
    options
}

pub(crate) async fn meta(server: &Server, field: &str) -> u64 {
    server.ask(&["HGET", "{test}:meta", field]).await
}

/// Waits until the condition on a number in the meta key holds.
pub(crate) async fn until(server: &Server, field: &str, holds: impl Fn(u64) -> bool) {
    let begun = tokio::time::Instant::now();
    while !holds(meta(server, field).await) {
        assert!(begun.elapsed() < PATIENCE, "{field} does not come there");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// While batches come, checkpoints are written, the stream is trimmed and old pieces are removed. A
/// late reader loads a checkpoint and the rest, and knows the same as an early one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoints_under_load_lose_no_blocks_and_leak_no_keys() {
    let server = Server::start().await;
    let store = connect(small(&server)).await;
    let mut early = reader_of(&store);
    early.step().await.expect("the follower begins");

    let begun = tokio::time::Instant::now();
    let mut sequence = 0;
    let last = loop {
        // Caches are cleared now and then, so that checkpoints stay small and many.
        let mut message = message(sequence, 4);
        if sequence % 20 == 19 {
            message.changes = vec![Change::Cleared { medium: None }];
        }
        let commands = (0..4).map(|n| events(&publisher(n, 0), vec![message.clone()]));
        let revision = append(&store, &batch(commands.collect())).await.revision;

        if sequence % 200 == 50 {
            let late = connect(small(&server)).await;
            let mut reader = reader_of(&late);
            reader.follow(&*late, revision).await;
            assert_eq!(reader.complete_snapshots, 1, "one is enough");
        }

        // Ends where each publisher has ten messages since its cache was cleared.
        if sequence % 20 == 9 && meta(&server, "cp").await >= 3 {
            break revision;
        }
        assert!(begun.elapsed() < PATIENCE, "no three checkpoints");
        sequence += 1;
    };

    early.follow(&*store, last).await;
    let late = connect(small(&server)).await;
    let mut reader = reader_of(&late);
    reader.follow(&*late, last).await;
    assert_eq!(reader.replica, early.replica);
    assert_eq!(reader.replica.holders(), early.replica.holders());
    assert_eq!(reader.replica.key_count_of(&publisher(3, 0)), 40);

    let entries: u64 = server.ask(&["XLEN", "{test}:stream"]).await;
    assert!(entries < sequence, "{entries} of {sequence} are left");

    drop((store, late));
    // A last checkpoint may still be activated. One that was interrupted is left to the next writer.
    let (number, pieces, mut all) = loop {
        let (number, pieces) = (meta(&server, "cp").await, meta(&server, "cp_pieces").await);
        let all: Vec<String> = server.ask(&["KEYS", "*checkpoint*"]).await;
        if meta(&server, "cp").await == number {
            break (number, pieces, all);
        }
    };
    let number_of = |key: &str| key.split(':').nth(2)?.parse::<u64>().ok();
    all.retain(|key| number_of(key) <= Some(number));

    let mut expected: Vec<String> = (0..pieces)
        .map(|index| format!("{{test}}:checkpoint:{number}:{index}"))
        .collect();
    expected.sort();
    all.sort();
    assert_eq!(all, expected, "no earlier checkpoint has left a piece");
}

/// A process that is cut off, or has just loaded a checkpoint, needs the stream beyond the next one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoint_keeps_preceding_stream_unless_checkpoint_is_much_smaller() {
    let server = Server::start().await;
    let (store, engine) = (connect(small(&server)).await, publisher(1, 0));
    let mut sequence = 0;
    reader_of(&store).step().await.expect("the follower begins");
    // Returns the number of entries that the next checkpoint leaves.
    let mut checkpoint = async |blocks, is_cleared| {
        let before = meta(&server, "cp").await;
        let mut message = message(sequence, blocks);
        if is_cleared {
            message.changes.push(Change::Cleared { medium: None });
        }
        let large = batch(vec![events(&engine, vec![message])]);
        sequence += 1;
        append(&store, &large).await;
        until(&server, "cp", |number| number > before).await;
        server.ask::<u64>(&["XLEN", "{test}:stream"]).await
    };

    assert!(checkpoint(2_000, false).await > 0);
    assert_eq!(
        checkpoint(20_000, false).await,
        1,
        "only one checkpoint back"
    );
    assert_eq!(checkpoint(200_000, true).await, 0);
}

/// No later entry shows the gap to a process that was cut off meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_catches_up_with_an_idle_store_whose_stream_a_checkpoint_emptied() {
    let server = Server::start().await;
    let (store, engine) = (connect(small(&server)).await, publisher(1, 0));
    let first = append(&store, &one(&engine, 0)).await;
    reader_of(&store).follow(&*store, first.revision).await;
    let proxy = Proxy::to(server.address()).await;
    let address = proxy.address();
    let cut_off = connect(options(Topology::Standalone { address })).await;
    let mut reader = reader_of(&cut_off);
    reader.follow(&*cut_off, first.revision).await;

    proxy.swallow_answers();
    let large = batch(vec![events(&engine, vec![message(1, 2_000)])]);
    let last = append(&store, &large).await.revision;
    until(&server, "cp", |number| number > 0).await;
    // As a small checkpoint does itself.
    let trim = ["XTRIM", "{test}:stream", "MAXLEN", "0"];
    server.ask::<u64>(&trim).await;
    proxy.pass_answers();
    server
        .ask::<u64>(&["CLIENT", "KILL", "TYPE", "normal"])
        .await;

    reader.follow(&*cut_off, last).await;
    assert_eq!(reader.replica.key_count_of(&engine), 2_001);
}

/// Without checkpoints the stream's growth is bounded. Nothing is trimmed; appends are refused,
/// with the reason, until a checkpoint is written.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_stream_refuses_appends_until_a_checkpoint() {
    let server = Server::start().await;
    let mut options = small(&server);
    options.batch_bytes_max = 50_000;
    options.checkpoint.stream_bytes_max = 70_000;
    options.checkpoint.lease = Duration::from_secs(600);
    let store = connect(options).await;

    // Another process has the lease and hangs.
    let (seconds, _): (u64, u64) = server.ask(&["TIME"]).await;
    let end_ms = ((seconds + 600) * 1000).to_string();
    let hold = [
        "HSET",
        "{test}:meta",
        "lease",
        "another",
        "lease_end",
        &end_ms,
    ];
    server.ask::<()>(&hold).await;

    let engine = publisher(1, 0);
    let mut sequence = 0;
    let refused = loop {
        let next = batch(vec![events(&engine, vec![message(sequence, 100)])]);
        match store.append(&next).await {
            Ok(_) => sequence += 1,
            Err(error) => break error,
        }
        assert!(sequence < 10_000, "it has no end");
    };

    assert!(refused.retryable());
    let said = refused.to_string();
    assert!(said.contains("stream_bytes_max"), "{said}");
    assert_eq!(meta(&server, "cp").await, 0);

    server
        .ask::<()>(&["HDEL", "{test}:meta", "lease_end"])
        .await;
    // There is no watch: the writer itself has started the follower.
    let next = append(
        &store,
        &batch(vec![events(&engine, vec![message(sequence, 100)])]),
    )
    .await;
    assert_eq!(next.outcomes[0].applied, 1);

    let mut reader = reader_of(&store);
    reader.follow(&*store, next.revision).await;
    let blocks = usize::try_from(100 * (sequence + 1)).expect("few");
    assert_eq!(reader.replica.key_count_of(&engine), blocks);
}

/// A checkpoint of an ended epoch, or of a process that lost the lease, is not activated. The
/// checkpoint that is active afterwards shows this.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoints_after_redis_rollback_match_the_restored_data() {
    let mut server = Server::start().await;
    let store = connect(small(&server)).await;
    let (engine, mut reader) = (publisher(1, 0), reader_of(&store));
    let first = append(&store, &one(&engine, 0)).await;
    reader.follow(&*store, first.revision).await;

    server.ask::<()>(&["SAVE"]).await;
    let ended = server.store().await;
    for sequence in 1..100 {
        let next = batch(vec![events(&engine, vec![message(sequence, 50)])]);
        append(&ended, &next).await;
    }
    drop(ended);
    until(&server, "cp", |number| number > 0).await;

    server.start_again().await;
    let gap = append(&store, &one(&engine, 100)).await;
    assert_eq!(gap.outcomes[0].gap.map(|gap| gap.expected), Some(1));

    let mut last = gap.revision;
    for sequence in 1..100 {
        let again = batch(vec![events(&engine, vec![message(sequence, 50)])]);
        last = append(&store, &again).await.revision;
    }
    until(&server, "cp", |number| number > 0).await;

    reader.follow(&*store, last).await;
    let late = connect(small(&server)).await;
    let mut fresh = reader_of(&late);
    fresh.follow(&*late, last).await;
    assert_eq!(fresh.replica, reader.replica);
    assert_eq!(fresh.replica.holders(), reader.replica.holders());
    assert_eq!(fresh.replica.key_count_of(&engine), 1 + 99 * 50);
}

/// A checkpoint with a missing piece is not loaded, and the error says why.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_checkpoint_piece_fails_the_load() {
    let server = Server::start().await;
    let store = connect(small(&server)).await;
    let engine = publisher(1, 0);
    let mut reader = reader_of(&store);
    for sequence in 0..60 {
        let next = batch(vec![events(&engine, vec![message(sequence, 50)])]);
        let revision = append(&store, &next).await.revision;
        reader.follow(&*store, revision).await;
    }
    until(&server, "cp", |number| number > 0).await;
    drop((reader, store));

    let number = meta(&server, "cp").await;
    let piece = format!("{{test}}:checkpoint:{number}:1");
    let deleted: u64 = server.ask(&["DEL", &piece]).await;
    assert_eq!(deleted, 1);

    let mut options = small(&server);
    options.load_timeout = Duration::from_secs(2);
    let late = connect(options).await;
    let error = reader_of(&late).step().await.expect_err("it is not whole");
    assert!(error.to_string().contains("piece 1"), "{error}");
}
