//! Processes with other limits, and processes of older releases.

use std::time::Duration;

use indexer_store::conformance::{OutageRecoveryBatches, drains, lease};
use indexer_store::{AppendError, IndexWriter, WatchItem};
use indexer_store_redis::{RedisSettings, RedisStore};
use proto_model::{Fingerprint, Revision};
use tokio::time::{Instant, sleep};

use crate::make::{append, batch, events, message, one, publisher};
use crate::reader::reader_of;
use crate::support::{PATIENCE, Server, ask, connect};

/// The script with which the last release opens the history. It runs it whenever `server` differs.
const OLDER_OPEN: &str = include_str!("../../../../testdata/store/redis/open-of-format-2.lua");

fn settings(server: &Server, blocks: usize, keep_format: bool) -> RedisSettings {
    let mut settings = server.options();
    settings.registration = Duration::from_millis(1500);
    settings.state.limits.blocks = blocks;
    settings.state.keep_format = keep_format;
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
        ..settings(&server, blocks, false)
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
    let high = connect(settings(&server, 10, false)).await;
    let _low = connect(settings(&server, 4, false)).await;
    assert_eq!(
        meta(&server, "configuration").await.as_deref(),
        Some("5 10")
    );
    drop(high);
    until(&server, "configuration", |it| it == Some("5 4")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_upgrade_waits_until_no_older_process_responds() {
    let server = Server::start().await;
    let info: String = server.ask(&["INFO", "server"]).await;
    let identity = info.lines().find_map(|line| line.strip_prefix("run_id:"));
    let (port, identity) = (server.port(), identity.expect("named").to_owned());
    let open = async move || {
        let keys = ["EVAL", OLDER_OPEN, "2", "{test}:meta", "{test}:stream"];
        let words = [&keys[..], &["1024", "0", &identity]].concat();
        ask::<redis::Value>(port, &words).await.expect("opened");
    };
    open().await;

    let mut patient = settings(&server, 100, false);
    patient.registration = Duration::from_secs(6);
    let store = connect(patient).await;
    append(&store, &one(&publisher(1, 0), 0)).await;
    until(&server, "server", |it| {
        it.is_some_and(|it| it.ends_with('?'))
    })
    .await;

    let epoch = meta(&server, "epoch").await;
    open().await;
    assert_ne!(meta(&server, "epoch").await, epoch);
    let challenged = meta(&server, "challenged").await;
    until(&server, "challenged", |it| it != challenged.as_deref()).await;
    assert_eq!(meta(&server, "configuration").await, None);

    // Nobody answers the second challenge.
    until(&server, "configuration", |it| it.is_some()).await;
    let last = append(&store, &one(&publisher(1, 0), 1)).await.revision;
    let (held, fingerprint) = found(&store, last).await;
    assert_eq!((held, fingerprint.is_some()), (2, true));
}

/// Before the first configuration each process applies its own limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_that_diverged_under_the_older_format_become_equal() {
    let server = Server::start().await;
    let keeping = connect(settings(&server, 50, true)).await;
    let lasting = |blocks| RedisSettings {
        registration: Duration::from_secs(6),
        ..settings(&server, blocks, false)
    };
    let stores = [connect(lasting(4)).await, connect(lasting(10)).await];

    let last = store_blocks(&keeping, 1, 20).await;
    assert_eq!(found(&stores[0], last).await, (4, None));
    assert_eq!(found(&stores[1], last).await, (10, None));

    drop(keeping);
    until(&server, "cp_hash", |it| it.is_some()).await;
    let begun = Instant::now();
    while found(&stores[0], last).await != found(&stores[1], last).await {
        assert!(begun.elapsed() < PATIENCE, "the copies still differ");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writer_begins_and_configures_a_new_history_after_redis_has_lost_its_data() {
    let mut server = Server::start().await;
    let store = connect(settings(&server, 10, false)).await;
    let first = append(&store, &one(&publisher(1, 0), 0)).await;
    server.start_again().await;
    let second = append(&store, &batch(Vec::new())).await;
    assert_ne!(first.history, second.history);
    until(&server, "configuration", |it| it == Some("5 10")).await;
}

/// Registers as a process of 0.1.0 (Redis 3) does.
async fn register_with_second_rules(server: &Server) {
    register(server, 2, 0).await;
}

async fn register(server: &Server, rules: u32, seconds_ago: u64) {
    let (seconds, _): (u64, u64) = server.ask(&["TIME"]).await;
    let offer = format!("{rules} 10 {} 60000", (seconds - seconds_ago) * 1000);
    let _: u64 = server
        .ask(&["HSET", "{test}:readers", "older", &offer])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_upgrade_waits_for_an_older_process_even_if_redis_loses_its_registration() {
    let mut server = Server::start().await;
    register_with_second_rules(&server).await;
    let mut lasting = settings(&server, 10, false);
    lasting.registration = Duration::from_secs(30);
    let store = connect(lasting).await;

    for is_restarted in [false, true] {
        if is_restarted {
            server.start_again().await;
        }
        append(&store, &batch(Vec::new())).await;
        until(&server, "configuration", |text| text.is_some()).await;

        let configuration = meta(&server, "configuration").await;
        assert_eq!(configuration.as_deref(), Some("2 10"));
        let refused = store.append(&drains(&[], &[1])).await;
        assert!(matches!(refused, Err(AppendError::Refused { .. })));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_is_upgraded_when_the_last_older_process_registration_expires() {
    let server = Server::start().await;
    register_with_second_rules(&server).await;
    let store = connect(settings(&server, 10, false)).await;

    until(&server, "configuration", |text| text == Some("5 10")).await;
    append(&store, &drains(&[], &[1])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_of_the_servers_clock_does_not_switch_the_format() {
    let server = Server::start().await;
    register(&server, 3, 3600).await;

    let mut lasting = settings(&server, 10, false);
    lasting.registration = PATIENCE;
    let _store = connect(lasting).await;
    assert_eq!(
        meta(&server, "configuration").await.as_deref(),
        Some("3 10")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keep_format_retains_support_for_drains_and_leases_after_redis_data_loss() {
    let mut server = Server::start().await;
    register(&server, 3, 0).await;
    drop(connect(settings(&server, 10, false)).await);
    let store = connect(settings(&server, 10, true)).await;

    for is_restarted in [false, true] {
        if is_restarted {
            server.start_again().await;
        }
        append(&store, &batch(Vec::new())).await;
        until(&server, "configuration", |text| text == Some("3 10")).await;

        append(&store, &drains(&[], &[1])).await;
        append(&store, &lease(1, 1, Some(1), &[])).await;
        let refused = store
            .append(&OutageRecoveryBatches::default().answers[0])
            .await;
        assert!(matches!(refused, Err(AppendError::Refused { .. })));
    }
}
