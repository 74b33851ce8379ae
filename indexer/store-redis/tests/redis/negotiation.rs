//! Processes with other limits, and histories that have no configuration.

use std::time::Duration;

use indexer_store::WatchItem;
use indexer_store::conformance::drains;
use indexer_store_redis::{RedisSettings, RedisStore};
use proto_model::{Fingerprint, Revision};
use tokio::time::{Instant, sleep};

use crate::make::{append, batch, events, message, one, publisher};
use crate::reader::reader_of;
use crate::support::{PATIENCE, Server, connect};

/// The script with which Redis format 2 opens the history.
const OLDER_OPEN: &str = include_str!("../../../../testdata/store/redis/open-of-format-2.lua");

fn settings(server: &Server, blocks: usize) -> RedisSettings {
    let mut settings = server.options();
    settings.registration = Duration::from_millis(1500);
    settings.state.limits.blocks = blocks;
    settings
}

async fn meta(server: &Server, field: &str) -> Option<String> {
    server.ask(&["HGET", "{test}:meta", field]).await
}

async fn until(server: &Server, field: &str, holds: impl Fn(Option<&str>) -> bool) {
    let begun = Instant::now();
    while !holds(meta(server, field).await.as_deref()) {
        assert!(begun.elapsed() < PATIENCE, "{field} does not come there");
        sleep(Duration::from_millis(10)).await;
    }
}

async fn store_blocks(store: &RedisStore, engine: u32, blocks: u64) -> Revision {
    let command = events(&publisher(engine, 0), vec![message(0, blocks)]);
    append(store, &batch(vec![command])).await.revision
}

/// What a new reader of this process finds of engine 1, and under which fingerprint.
pub(crate) async fn found(store: &RedisStore, at: Revision) -> (usize, Option<Fingerprint>) {
    let mut reader = reader_of(store);
    reader.follow(store, at).await;
    loop {
        match reader.step().await {
            Ok(WatchItem::Heartbeat { fingerprint, .. }) => {
                return (reader.replica.key_count_of(&publisher(1, 0)), fingerprint);
            }
            Ok(_) => {}
            Err(_) => reader.resume(store),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_processes_apply_the_highest_block_limit() {
    let server = Server::start().await;
    let lasting = |blocks| RedisSettings {
        registration: PATIENCE,
        ..settings(&server, blocks)
    };
    let (low, high) = (connect(lasting(4)).await, connect(lasting(10)).await);

    let last = store_blocks(&low, 1, 20).await;
    let seen = found(&low, last).await;
    assert_eq!((seen.0, seen.1.is_some()), (10, true));
    assert_eq!(found(&high, last).await, seen);

    let late = connect(lasting(1000)).await;
    let last = append(&late, &batch(Vec::new())).await.revision;
    assert_eq!(found(&late, last).await.0, 10, "the past stays as it was");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn block_limit_falls_when_the_process_with_the_highest_limit_exits() {
    let server = Server::start().await;
    let high = connect(settings(&server, 10)).await;
    let _low = connect(settings(&server, 4)).await;
    assert_eq!(
        meta(&server, "configuration").await.as_deref(),
        Some("5 10")
    );
    drop(high);
    until(&server, "configuration", |it| it == Some("5 4")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writer_begins_and_configures_a_new_history_after_redis_has_lost_its_data() {
    let mut server = Server::start().await;
    let store = connect(settings(&server, 10)).await;
    let first = append(&store, &one(&publisher(1, 0), 0)).await;
    server.start_again().await;
    let second = append(&store, &batch(Vec::new())).await;
    assert_ne!(first.history, second.history);
    until(&server, "configuration", |it| it == Some("5 10")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_without_a_configuration_switches_when_a_process_connects() {
    let server = Server::start().await;
    let keys = ["EVAL", OLDER_OPEN, "2", "{test}:meta", "{test}:stream"];
    let open = [&keys[..], &["1024", "0", "an earlier server"]].concat();
    server.ask::<redis::Value>(&open).await;

    let store = connect(settings(&server, 10)).await;

    assert_eq!(
        meta(&server, "configuration").await.as_deref(),
        Some("5 10")
    );
    append(&store, &drains(&[], &[1])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offer_still_counts_after_a_step_of_the_servers_clock() {
    let server = Server::start().await;
    let (seconds, _): (u64, u64) = server.ask(&["TIME"]).await;
    let offer = format!("5 99 {} 60000 set", (seconds - 3600) * 1000);
    let register = ["HSET", "{test}:readers", "another", &offer];
    server.ask::<()>(&register).await;

    let mut lasting = settings(&server, 10);
    lasting.registration = PATIENCE;
    let _store = connect(lasting).await;

    assert_eq!(
        meta(&server, "configuration").await.as_deref(),
        Some("5 99")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emptied_redis_is_configured_again_without_an_append_or_a_reader() {
    let server = Server::start().await;
    let _store = connect(settings(&server, 10)).await;

    server.ask::<()>(&["FLUSHALL"]).await;

    until(&server, "configuration", |text| text == Some("5 10")).await;
}
