//! Redis comes back with nothing, with less, with everything, or not at all.

use std::time::Duration;

use indexer_store::conformance::OutageRecoveryBatches;
use indexer_store::{AppendError, IndexWriter, WatchError, WatchItem};
use proto_model::{SequenceGap, Trust};

use crate::make::{append, batch, one, publisher};
use crate::reader::reader_of;
use crate::support::{Server, connect};

const ALWAYS: [&str; 4] = ["--appendonly", "yes", "--appendfsync", "always"];

/// A Redis that lost everything is an empty index. Readers get it at a revision above all earlier
/// ones, and writers find their publishers unknown.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_restart_without_persistence_empties_the_index() {
    let mut server = Server::start().await;
    let (store, engine) = (server.store().await, publisher(1, 0));
    let mut reader = reader_of(&store);
    let mut last = append(&store, &one(&engine, 0)).await.revision;
    for sequence in 1..10 {
        last = append(&store, &one(&engine, sequence)).await.revision;
    }
    reader.follow(&*store, last).await;
    assert_eq!(reader.replica.key_count_of(&engine), 10);

    server.start_again().await;
    let lost = append(&store, &one(&engine, 10)).await;

    assert_eq!(
        lost.outcomes[0].gap,
        Some(SequenceGap {
            expected: 0,
            found: 10
        })
    );
    assert!(lost.revision > last);

    reader.follow(&*store, lost.revision).await;
    assert_eq!(reader.replica.key_count_of(&engine), 0);
    assert_eq!(reader.replica.cursor(&engine), None);
    assert_eq!(reader.complete_snapshots, 2);
}

/// The same without a restart: somebody deletes all keys.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flushall_empties_the_index() {
    let server = Server::start().await;
    let (store, engine) = (server.store().await, publisher(1, 0));
    let mut reader = reader_of(&store);
    let last = append(&store, &one(&engine, 0)).await.revision;
    reader.follow(&*store, last).await;

    server.ask::<()>(&["FLUSHALL"]).await;
    let next = append(&store, &one(&engine, 1)).await;

    assert!(next.outcomes[0].gap.is_some());
    reader.follow(&*store, next.revision).await;
    assert_eq!(reader.replica.key_count_of(&engine), 0);
}

/// A Redis that lost its latest data has lost cursors and blocks together. A writer that does not
/// have the lost batches sees the gap and sends the messages again, and readers never continue from lost data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_rollback_reports_a_gap_that_a_replay_fills() {
    let mut server = Server::start().await;
    let (store, engine) = (server.store().await, publisher(1, 0));
    let mut reader = reader_of(&store);
    for sequence in 0..5 {
        append(&store, &one(&engine, sequence)).await;
    }

    server.ask::<()>(&["SAVE"]).await;
    let mut last = None;
    let ended = server.store().await;
    for sequence in 5..10 {
        last = Some(append(&ended, &one(&engine, sequence)).await.revision);
    }
    drop(ended);
    let last = last.expect("appended");
    reader.follow(&*store, last).await;

    server.start_again().await;
    let gap = append(&store, &one(&engine, 10)).await;
    assert_eq!(
        gap.outcomes[0].gap,
        Some(SequenceGap {
            expected: 5,
            found: 10
        })
    );
    assert!(gap.revision > last);
    reader.follow(&*store, gap.revision).await;
    assert_eq!(reader.replica.key_count_of(&engine), 5);

    for sequence in 5..11 {
        let again = append(&store, &one(&engine, sequence)).await;
        assert_eq!(again.outcomes[0].applied, 1);
        reader.follow(&*store, again.revision).await;
    }
    assert_eq!(reader.replica.key_count_of(&engine), 11);
    let trust = reader.replica.cursor(&engine).map(|cursor| cursor.trust);
    assert_eq!(trust, Some(Trust::Exact), "nothing was lost in the end");
}

/// Two writers take turns, and Redis loses the end of both. Each brings back its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_resend_exactly_the_batches_lost_in_a_redis_rollback() {
    let mut server = Server::start().await;
    let writers = [server.store().await, server.store().await];
    for sequence in 0..100 {
        if sequence == 20 {
            server.ask::<()>(&["SAVE"]).await;
        }
        for (number, writer) in (1..).zip(&writers) {
            append(writer, &one(&publisher(number, 0), sequence)).await;
        }
    }

    server.start_again().await;
    for (number, writer) in (1..).zip(&writers) {
        let next = append(writer, &one(&publisher(number, 0), 100)).await;
        assert_eq!((next.outcomes[0].applied, next.outcomes[0].gap), (1, None));
    }

    let entries: u64 = server.ask(&["XLEN", "{test}:stream"]).await;
    assert_eq!(
        entries,
        2 * 101 + 2,
        "each batch once, the configuration and the epoch"
    );
}

/// The writer appends the gap and the events again. The answer is left to the scorers, which see its
/// question open again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revalidation_lost_by_redis_is_repeated() {
    let mut server = Server::start().await;
    let store = server.store().await;
    let mut reader = reader_of(&store);
    let outage = OutageRecoveryBatches::default();

    server.ask::<()>(&["SAVE"]).await;
    append(&store, &outage.gap).await;
    let answered = append(&store, &outage.answers[0]).await;
    reader.follow(&*store, answered.revision).await;
    assert_eq!(reader.replica.asked(), [22]);

    server.start_again().await;
    let resumed = append(&store, &batch(Vec::new())).await;
    reader.follow(&*store, resumed.revision).await;
    assert_eq!(reader.replica.asked(), [3, 22]);

    for batch in outage.answers.iter().chain([&outage.turnover]) {
        let revision = append(&store, batch).await.revision;
        reader.follow(&*store, revision).await;
    }
    let cursor = reader
        .replica
        .cursor(&outage.publisher)
        .expect("it is known");
    assert_eq!(cursor.trust, Trust::Partial);
    assert_eq!(reader.replica.key_count_of(&outage.publisher), 7);
}

/// What was on the disk is there after a crash, in a new epoch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_restart_with_aof_keeps_the_index() {
    let mut server = Server::with(&ALWAYS).await;
    let (store, engine) = (server.store().await, publisher(1, 0));
    let mut reader = reader_of(&store);
    for sequence in 0..10 {
        append(&store, &one(&engine, sequence)).await;
    }

    server.start_again().await;
    let next = append(&store, &one(&engine, 10)).await;
    assert_eq!((next.outcomes[0].applied, next.outcomes[0].gap), (1, None));
    reader.follow(&*store, next.revision).await;
    assert_eq!(reader.replica.key_count_of(&engine), 11);

    // And so for a process that comes only now.
    let late = server.store().await;
    let mut fresh = reader_of(&late);
    fresh.follow(&*late, next.revision).await;
    assert_eq!(fresh.replica, reader.replica);
    assert_eq!(fresh.replica.holders(), reader.replica.holders());
    assert_eq!(fresh.at, Some(next.revision));
}

/// While Redis is down, watches fail instead of sending heartbeats. Afterwards they work again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_outage_fails_appends_and_watches_until_it_ends() {
    let mut server = Server::with(&ALWAYS).await;
    let mut options = server.options();
    options.append_timeout = Duration::from_secs(1);
    options.silence_max = Duration::from_millis(500);
    let (store, engine) = (connect(options).await, publisher(1, 0));
    let mut reader = reader_of(&store);
    let first = append(&store, &one(&engine, 0)).await;
    reader.follow(&*store, first.revision).await;

    server.kill();
    let error = store.append(&one(&engine, 1)).await.expect_err("no Redis");
    assert!(matches!(error, AppendError::Unavailable { .. }), "{error}");

    let ended = loop {
        match reader.step().await {
            Ok(WatchItem::Heartbeat { .. }) => {}
            Ok(other) => panic!("nothing can have happened: {other:?}"),
            Err(error) => break error,
        }
    };
    assert!(matches!(ended, WatchError::Unavailable { .. }), "{ended}");

    server.start_again().await;
    let second = append(&store, &one(&engine, 1)).await;
    reader.resume(&*store);
    reader.follow(&*store, second.revision).await;
    assert_eq!(reader.replica.key_count_of(&engine), 2);
}
