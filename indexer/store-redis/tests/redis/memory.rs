//! A server with `maxmemory`.

use std::ops::Range;
use std::time::Duration;

use common_server::metrics::Metrics;
use indexer_store_redis::{RedisSettings, RedisStore};
use proto_model::{Change, EngineHash, Medium, Revision};

use crate::checkpoints::{meta, until};
use crate::make::{append, batch, events, message, one, publisher};
use crate::reader::reader_of;
use crate::support::{PATIENCE, Server, connect};

const BLOCKS_PER_MESSAGE: u64 = 2_000;

fn default_limit(server: &Server) -> RedisSettings {
    let mut settings = server.options();
    settings.state.has_default_blocks = true;
    settings.registration = Duration::from_secs(1);
    settings
}

/// The engine's cache is cleared every `period` messages. A message takes about 40 kB.
async fn publish(store: &RedisStore, sequences: Range<u64>, period: u64) -> Revision {
    let mut last = Revision(0);
    for sequence in sequences {
        let mut message = message(sequence, BLOCKS_PER_MESSAGE);
        if let Change::Stored { blocks, .. } = &mut message.changes[0] {
            for block in blocks {
                block.hash.0 |= 1 << 63;
                block.local.0 |= 1 << 63;
            }
        }
        if sequence % period == 0 {
            message.changes.insert(0, Change::Cleared { medium: None });
        }

        let next = batch(vec![events(&publisher(1, 0), vec![message])]);
        last = append(store, &next).await.revision;
    }
    last
}

async fn blocks_at(server: &Server, revision: Revision) -> u64 {
    let store = connect(default_limit(server)).await;
    let mut reader = reader_of(&store);
    reader.follow(&*store, revision).await;
    reader.replica.key_count_of(&publisher(1, 0)) as u64
}

/// Waits until the limit on blocks is in `range`, and returns it.
async fn limit_within(server: &Server, range: Range<u64>) -> u64 {
    let begun = tokio::time::Instant::now();
    loop {
        let text: String = server.ask(&["HGET", "{test}:meta", "configuration"]).await;
        let (_, limit) = text.split_once(' ').expect("rules and blocks");
        let limit = limit.parse().expect("a number");
        if range.contains(&limit) {
            return limit;
        }

        assert!(begun.elapsed() < PATIENCE, "the limit stays at {limit}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn set_maxmemory(server: &Server, size: &str) {
    server
        .ask::<()>(&["CONFIG", "SET", "maxmemory", size])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_never_runs_out_of_memory_while_engines_cache_too_much_and_no_scorer_runs() {
    let server = Server::with(&["--maxmemory", "10mb"]).await;
    let store = connect(default_limit(&server)).await;

    let last = publish(&store, 0..300, 100).await;

    let errors: String = server.ask(&["INFO", "errorstats"]).await;
    assert!(!errors.contains("OOM"), "{errors}");
    let limit = limit_within(&server, 50_000..150_000).await;
    assert_eq!(blocks_at(&server, last).await, limit);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_that_restarts_full_recovers_without_a_scorer_and_loses_nothing() {
    let mut server = Server::with(&["--maxmemory", "5mb"]).await;
    set_maxmemory(&server, "0").await;
    publish(&*server.store().await, 0..155, 10).await;
    server.ask::<()>(&["SAVE"]).await;
    server.start_again().await;

    let last = publish(&*server.store().await, 155..156, 10).await;

    assert_eq!(blocks_at(&server, last).await, 6 * BLOCKS_PER_MESSAGE);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_that_other_data_fills_gets_a_checkpoint_before_one_is_due() {
    let server = Server::with(&["--maxmemory", "32mb"]).await;
    let store = connect(default_limit(&server)).await;
    reader_of(&store).step().await.expect("it follows");
    // jemalloc rounds this up to 28 MiB.
    server
        .ask::<u64>(&["SETRANGE", "other", "29300000", "x"])
        .await;

    let last = publish(&store, 0..120, 5).await;

    assert!(meta(&server, "cp").await > 0);
    set_maxmemory(&server, "0").await;
    assert_eq!(blocks_at(&server, last).await, 5 * BLOCKS_PER_MESSAGE);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_block_limit_follows_maxmemory_but_leaves_room_above_the_index() {
    let server = Server::start().await;
    let store = connect(default_limit(&server)).await;
    let last = publish(&store, 0..40, 100).await;
    reader_of(&store).follow(&*store, last).await;

    for (maxmemory, expected) in [
        ("10mb", 100_000..100_001),
        ("100mb", 1_100_000..1_200_000),
        ("0", 128 << 20..(128 << 20) + 1),
    ] {
        set_maxmemory(&server, maxmemory).await;
        limit_within(&server, expected).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_block_limit_falls_at_once_when_redis_restarts_with_less_memory() {
    let mut server = Server::with(&["--maxmemory", "10mb"]).await;
    set_maxmemory(&server, "0").await;
    let mut settings = default_limit(&server);
    // The wait for other processes outlasts the test.
    settings.registration = 2 * PATIENCE;
    let store = connect(settings).await;
    let last = publish(&store, 0..1, 100).await;
    reader_of(&store).follow(&*store, last).await;
    limit_within(&server, 1_000_000..u64::MAX).await;

    server.ask::<()>(&["SAVE"]).await;
    server.start_again().await;

    limit_within(&server, 50_000..150_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoint_deletes_the_pieces_that_earlier_writers_left_behind() {
    let server = Server::start().await;
    let store = server.store().await;
    append(&store, &one(&publisher(1, 0), 0)).await;
    let leave = "for i = 0, 599 do redis.call('SET', '{test}:checkpoint:2:' .. i, 'x') end";
    server.ask::<()>(&["EVAL", leave, "0"]).await;
    server
        .ask::<()>(&["HSET", "{test}:meta", "cp_last", "3", "cp_due", "1"])
        .await;

    reader_of(&store).step().await.expect("it follows");
    until(&server, "cp", |number| number > 0).await;

    let pieces: Vec<String> = server.ask(&["KEYS", "*checkpoint*"]).await;
    assert_eq!(pieces, ["{test}:checkpoint:4:0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_checkpoint_deletes_its_own_pieces_and_keeps_the_active_ones() {
    let server = Server::start().await;
    let mut settings = server.options();
    settings.checkpoint.stream_bytes_min = 10_000;
    // No further checkpoint is tried within the test.
    settings.checkpoint.lease = 4 * PATIENCE;
    let store = connect(settings).await;
    reader_of(&store).step().await.expect("it follows");
    publish(&store, 0..1, 1).await;
    until(&server, "cp", |number| number > 0).await;

    server
        .ask::<()>(&["ACL", "SETUSER", "default", "-hdel"])
        .await;
    publish(&store, 1..3, 1).await;
    server
        .until(&["INFO", "commandstats"], "rejected_calls=1")
        .await;

    let list = "return '[' .. table.concat(redis.call('KEYS', '*checkpoint*')) .. ']'";
    server
        .until(&["EVAL", list, "0"], "[{test}:checkpoint:1:0]")
        .await;
}

/// Redis drops a client whose reply exceeds the buffer, which the follower counts as an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn starting_reader_takes_large_entries_after_small_ones_in_bounded_reads() {
    let server = Server::start().await;
    let (writer, engine) = (server.store().await, publisher(1, 0));
    let mut last = Revision(0);
    for sequence in 0..560 {
        let mut message = message(sequence, 1);
        if sequence >= 520 {
            // These hashes take 500 kB.
            message.changes.push(Change::Removed {
                medium: Medium::Gpu,
                group: 0,
                hashes: (0..50_000).map(|n| EngineHash(u64::MAX - n)).collect(),
            });
        }
        let next = batch(vec![events(&engine, vec![message])]);
        last = append(&writer, &next).await.revision;
    }
    let buffer = "client-output-buffer-limit";
    server
        .ask::<()>(&["CONFIG", "SET", buffer, "normal 12mb 0 0"])
        .await;

    let store = server.store().await;
    let mut reader = reader_of(&store);
    reader.follow(&*store, last).await;

    assert_eq!(reader.replica.key_count_of(&engine), 560);
    let metrics = Metrics::default();
    metrics.register(|registry| store.register(registry));
    let text = metrics.encode().expect("metrics");
    assert!(text.contains("follow_errors_total 0\n"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writer_that_cannot_hold_the_index_asks_the_scorers_for_a_checkpoint() {
    let server = Server::start().await;
    let mut settings = server.options();
    settings.checkpoint.stream_bytes_min = 100_000;
    settings.checkpoint.stream_bytes_max = 400_000;
    settings.checkpoint.writer_blocks_max = 1;
    let writer = connect(settings).await;
    server.ask::<()>(&["CONFIG", "RESETSTAT"]).await;

    let start_scorer = async {
        // The writer has begun to load the index.
        server
            .until(&["INFO", "commandstats"], "cmdstat_xread")
            .await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert_eq!(meta(&server, "cp").await, 0);

        // By its own settings no checkpoint is due.
        let scorer = server.store().await;
        reader_of(&scorer).step().await.expect("it follows");
        scorer
    };
    let (last, _scorer) = tokio::join!(publish(&writer, 0..15, 100), start_scorer);

    assert_eq!(blocks_at(&server, last).await, 15 * BLOCKS_PER_MESSAGE);
}
