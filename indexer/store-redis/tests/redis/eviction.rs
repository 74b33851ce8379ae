//! A server that evicts keys with a TTL, and the checkpoint's lease and pieces, which must do without one.

use std::sync::Arc;
use std::time::Duration;

use common_server::finding;
use indexer_store_redis::RedisStore;

use crate::checkpoints::{meta, until};
use crate::make::{append, batch, events, message, one, publisher};
use crate::reader::reader_of;
use crate::support::{PATIENCE, Server, connect};

const PIECE: &str = include_str!("../../src/scripts/piece.lua");
const DISCARD: &str = include_str!("../../src/scripts/discard.lua");

/// A process that has the index, and whose checkpoints have many pieces.
async fn scorer(server: &Server, lease: Duration) -> Arc<RedisStore> {
    let mut settings = server.options();
    settings.checkpoint.piece_bytes = 1024;
    settings.checkpoint.lease = lease;
    let store = connect(settings).await;
    reader_of(&store).step().await.expect("it follows");
    store
}

async fn request_checkpoint(server: &Server) {
    let request = ["HSET", "{test}:meta", "cp_due", "1"];
    server.ask::<()>(&request).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_redis_with_a_volatile_policy_gets_the_first_checkpoint_that_two_scorers_try() {
    for policy in ["lru", "lfu", "random", "ttl"].map(|name| format!("volatile-{name}")) {
        let server = Server::with(&["--maxmemory-policy", &policy]).await;
        let (writer, engine) = (server.store().await, publisher(1, 0));
        for sequence in 0..100 {
            let next = batch(vec![events(&engine, vec![message(sequence, 1_000)])]);
            append(&writer, &next).await;
        }
        let _scorers = tokio::join!(scorer(&server, PATIENCE), scorer(&server, PATIENCE));

        // Before each command, Redis now evicts every key that has a TTL.
        server.ask::<()>(&["CONFIG", "SET", "maxmemory", "1"]).await;
        until(&server, "cp", |number| number > 0).await;

        assert_eq!(meta(&server, "cp_last").await, 1, "{policy}");
        server.ask::<()>(&["CONFIG", "SET", "maxmemory", "0"]).await;
        let last = append(&writer, &one(&publisher(2, 0), 0)).await.revision;
        let late = server.store().await;
        let mut reader = reader_of(&late);
        reader.follow(&*late, last).await;
        assert_eq!(reader.replica.key_count_of(&engine), 100_000, "{policy}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_of_a_dead_writer_lasts_until_its_end_unless_the_clock_was_set_back() {
    for (left_ms, is_awaited) in [(1_500, true), (24 * 3_600_000, false)] {
        let server = Server::start().await;
        let store = scorer(&server, Duration::from_secs(2)).await;
        append(&store, &one(&publisher(1, 0), 0)).await;
        let server_ms = async || {
            let (seconds, micros): (u64, u64) = server.ask(&["TIME"]).await;
            seconds * 1000 + micros / 1000
        };
        let end_ms = server_ms().await + left_ms;
        let end = end_ms.to_string();
        let lease = ["HSET", "{test}:meta", "lease", "dead", "lease_end", &end];
        server.ask::<()>(&lease).await;

        request_checkpoint(&server).await;
        until(&server, "cp", |number| number > 0).await;

        assert_eq!(server_ms().await >= end_ms, is_awaited);
    }
}

/// Either would leave a piece without its predecessors, which no later writer looks for.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_piece_and_discard_of_an_ended_epoch_change_nothing() {
    let server = Server::start().await;
    let state = ["HSET", "meta", "epoch", "7", "cp_last", "3", "cp", "2"];
    server.ask::<()>(&state).await;
    let write = async |keys: &[&str]| {
        let count = (1 + keys.len()).to_string();
        let call = ["EVAL", PIECE, &count, "meta"];
        let arguments = ["token", "1000", "1000", "7", "3", "bytes"];
        let words = [&call[..], keys, &arguments].concat();
        server.ask::<String>(&words).await
    };
    let discard = async |epoch: &str| {
        let words = ["EVAL", DISCARD, "3", "meta", "p0", "p1", "3", epoch];
        server.ask::<()>(&words).await;
    };
    assert_eq!(write(&["p0"]).await, "done");

    discard("6").await;
    assert_eq!(write(&["p1", "p0"]).await, "done");
    discard("7").await;
    assert_eq!(write(&["p2", "p1"]).await, "lost");

    assert_eq!(server.ask::<u64>(&["EXISTS", "p0", "p1", "p2"]).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_that_can_evict_is_accepted_with_a_finding() {
    let server = Server::start().await;

    for (policy, limit, is_named) in [
        ("noeviction", "100mb", false),
        ("volatile-lru", "100mb", true),
        ("allkeys-lru", "0", false),
    ] {
        let set = [
            "CONFIG",
            "SET",
            "maxmemory-policy",
            policy,
            "maxmemory",
            limit,
        ];
        server.ask::<()>(&set).await;
        let mut settings = server.options();
        settings.prefix = format!("with-{policy}");
        let _store = connect(settings).await;

        let seen = format!("prefix with-{policy} has maxmemory-policy {policy}");
        let findings = finding::current();
        let is_found = findings.iter().any(|found| found.seen.contains(&seen));
        assert_eq!(is_found, is_named, "{policy}: {findings:?}");
    }
}
