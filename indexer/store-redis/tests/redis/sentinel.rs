//! Sentinel: a replica takes over.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use indexer_store_redis::{RedisSettings, Topology};
use proto_model::Trust;
use simulator::process::free_port;
use tempfile::TempDir;

use crate::make::{append, one, publisher};
use crate::reader::{expect_failover, reader_of};
use crate::support::{PATIENCE, Process, Server, ask, binary, connect, options};

/// A sentinel that watches one master.
struct Sentinel {
    port: u16,
    process: Process,
    _directory: TempDir,
}

impl Sentinel {
    async fn of(master: &Server) -> Self {
        Self::with(master, "sentinel down-after-milliseconds main 500").await
    }

    /// `lines` are added to its configuration.
    async fn with(master: &Server, lines: &str) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("sentinel.conf");
        let (port, watched) = (free_port().await.expect("a port"), master.port());
        let text = format!(
            "port {port}\nbind 127.0.0.1\nsentinel monitor main 127.0.0.1 {watched} 1\nsentinel failover-timeout main 5000\n{lines}\n"
        );
        std::fs::write(&file, text).expect("written");
        let mut command = Command::new(binary());
        command
            .arg(&file)
            .arg("--sentinel")
            .current_dir(directory.path());
        let process = Process::spawn(&mut command);
        let sentinel = Self {
            port,
            process,
            _directory: directory,
        };
        // A failover needs a replica that the sentinel has heard of.
        sentinel.until("num-slaves", "1").await;
        sentinel
    }

    async fn until(&self, field: &str, value: &str) {
        let begun = tokio::time::Instant::now();
        loop {
            let told = ask::<Vec<String>>(self.port, &["SENTINEL", "MASTER", "main"]).await;
            let told = told.unwrap_or_default();
            let found = told.chunks(2).find(|pair| pair[0] == field);
            if found.is_some_and(|pair| pair[1] == value) {
                return;
            }
            assert!(
                begun.elapsed() < PATIENCE,
                "{field} is not {value}: {told:?}"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Orders failovers until one has succeeded: a Sentinel abandons one that takes too long.
    async fn fail_over_to(&self, replica: &Server) {
        let (begun, mut ordered) = (tokio::time::Instant::now(), None);
        loop {
            let told = ask::<BTreeMap<String, String>>(self.port, &["SENTINEL", "MASTER", "main"]);
            if let Ok(told) = told.await {
                if told["port"] == replica.port().to_string() {
                    return;
                }
                if !told["flags"].contains("failover_in_progress") {
                    ordered = Some(ask::<()>(self.port, &["SENTINEL", "FAILOVER", "main"]).await);
                }
            }
            assert!(begun.elapsed() < PATIENCE, "no failover: {ordered:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    fn options(&self) -> RedisSettings {
        options(Topology::Sentinel {
            addresses: vec!["127.0.0.1:1".to_owned(), self.address()],
            master: "main".to_owned(),
        })
    }
}

async fn replica_of(master: &Server) -> Server {
    let port = master.port().to_string();
    let server = Server::with(&["--replicaof", "127.0.0.1", &port]).await;
    server.until(&["INFO"], "master_link_status:up").await;
    server
}

/// A replica that has everything takes over: nothing is lost, nothing is doubled,
/// and readers load again under a later revision.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_to_up_to_date_replica_loses_nothing() {
    let mut master = Server::start().await;
    let _replica = replica_of(&master).await;
    let sentinel = Sentinel::of(&master).await;
    let mut options = sentinel.options();
    options.replicas_min = 1;
    let (store, engine) = (connect(options).await, publisher(1, 0));

    let mut reader = reader_of(&store);
    let mut last = append(&store, &one(&engine, 0)).await.revision;
    for sequence in 1..10 {
        last = append(&store, &one(&engine, sequence)).await.revision;
    }
    reader.follow(&*store, last).await;

    master.kill();
    // No replica is left to acknowledge commits.
    let mut options = sentinel.options();
    options.replicas_min = 0;
    let after = until_connected(options).await;

    let next = append(&after, &one(&engine, 10)).await;
    assert_eq!((next.outcomes[0].applied, next.outcomes[0].gap), (1, None));
    assert!(next.revision.0 > last.0 + 1, "a new epoch began");
    reader.follow(&*store, next.revision).await;
    assert_eq!(reader.replica.key_count_of(&engine), 11);
}

/// A replica that lacks the tail takes over: the tail is asked for again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_to_lagging_replica_is_repaired_by_replay() {
    let mut master = Server::start().await;
    let replica = replica_of(&master).await;
    let sentinel = Sentinel::of(&master).await;
    let (store, engine) = (connect(sentinel.options()).await, publisher(1, 0));
    let mut reader = reader_of(&store);
    for sequence in 0..5 {
        append(&store, &one(&engine, sequence)).await;
    }

    // What the master has up to here reaches the replica.
    let have: u64 = master.ask(&["WAIT", "1", "0"]).await;
    assert_eq!(have, 1);
    let begun = tokio::time::Instant::now();
    while replica.ask::<u64>(&["XLEN", "{test}:stream"]).await < 6 {
        assert!(begun.elapsed() < PATIENCE, "the replica does not get it");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    // Later writes do not, because the replica's process is stopped.
    replica.signal("STOP");
    let mut last = None;
    for sequence in 5..10 {
        last = Some(append(&store, &one(&engine, sequence)).await.revision);
    }
    let last = last.expect("appended");
    reader.follow(&*store, last).await;
    assert_eq!(reader.replica.key_count_of(&engine), 10);

    master.kill();
    replica.signal("CONT");
    // Another writer does not have the lost batches.
    store.close();
    let store = until_connected(sentinel.options()).await;
    reader.resume(&*store);

    let gap = append(&store, &one(&engine, 10)).await;
    let expected = gap.outcomes[0].gap.map(|gap| gap.expected);
    // Bytes in flight still arrive, so the replica may have more than five.
    let expected = expected.unwrap_or(10);
    assert!((5..=10).contains(&expected), "{expected}");
    assert!(gap.revision > last);

    let mut end = gap.revision;
    for sequence in expected..11 {
        end = append(&store, &one(&engine, sequence)).await.revision;
    }
    reader.follow(&*store, end).await;
    assert_eq!(reader.replica.key_count_of(&engine), 11);
}

async fn until_connected(
    options: RedisSettings,
) -> std::sync::Arc<indexer_store_redis::RedisStore> {
    let begun = tokio::time::Instant::now();
    loop {
        match indexer_store_redis::RedisStore::connect(options.clone()).await {
            Ok(store) => return store,
            Err(error) => {
                assert!(error.retryable(), "{error}");
                assert!(begun.elapsed() < PATIENCE, "no failover: {error}");
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Sentinels that fail over only when they are told to.
const PATIENT: &str = "sentinel down-after-milliseconds main 600000";

/// The only configured Sentinel goes silent together with the master. Its peer was learnt from it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_is_followed_while_master_and_configured_sentinel_hang() {
    let master = Server::start().await;
    let replica = replica_of(&master).await;
    let given = Sentinel::with(&master, PATIENT).await;
    let other = Sentinel::with(&master, PATIENT).await;
    given.until("num-other-sentinels", "1").await;

    expect_failover(given.options(), &replica, async || {
        master.signal("STOP");
        given.process.signal("STOP");
        other.fail_over_to(&replica).await;
    })
    .await;
}

/// The old master takes writes that the replica never gets, and gives no error afterwards. The
/// Sentinel's user may ask for nothing but the address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_writer_resends_unreplicated_batches_after_failover() {
    let master = Server::start().await;
    let replica = replica_of(&master).await;
    let user = "user narrow on >secret +sentinel|get-master-addr-by-name";
    let sentinel = Sentinel::with(&master, &format!("{PATIENT}\n{user}")).await;
    let password = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&password, "secret").expect("written");

    let mut options = sentinel.options();
    options.sentinel_login.username = Some("narrow".to_owned());
    options.sentinel_login.password_file = Some(password.path().to_owned());
    let (store, engine) = (connect(options).await, publisher(1, 0));
    append(&store, &one(&engine, 0)).await;
    replica.until(&["INFO"], "keys=4").await;

    master
        .ask::<()>(&[
            "ACL",
            "SETUSER",
            "default",
            "-psync",
            "-sync",
            "-replicaof",
            "-slaveof",
        ])
        .await;
    master
        .ask::<()>(&["CLIENT", "KILL", "TYPE", "replica"])
        .await;
    for sequence in 1..10 {
        append(&store, &one(&engine, sequence)).await;
    }
    assert_eq!(replica.ask::<u64>(&["XLEN", "{test}:stream"]).await, 2);

    sentinel.fail_over_to(&replica).await;
    let direct = replica.store().await;
    reader_of(&direct).until_held(&*direct, &engine, 10).await;

    let next = append(&store, &one(&engine, 10)).await;
    let mut reader = reader_of(&store);
    reader.follow(&*store, next.revision).await;
    let trust = reader.replica.cursor(&engine).map(|cursor| cursor.trust);
    assert_eq!(
        (reader.replica.key_count_of(&engine), trust),
        (11, Some(Trust::Exact))
    );
}

/// A reader on the old master's side of a partition sees just this.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn master_is_trusted_without_sentinels_until_it_loses_a_replica() {
    let master = Server::start().await;
    let replica = replica_of(&master).await;
    let sentinel = Sentinel::with(&master, PATIENT).await;
    let mut options = sentinel.options();
    options.topology = Topology::Sentinel {
        addresses: vec![sentinel.address()],
        master: "main".to_owned(),
    };
    let (store, engine) = (connect(options).await, publisher(1, 0));
    let mut reader = reader_of(&store);

    sentinel.process.signal("STOP");
    append(&store, &one(&engine, 0)).await;
    reader.until_held(&*store, &engine, 1).await;
    // Heartbeats, for longer than a Sentinel's answer counts.
    for _ in 0..60 {
        reader.step().await.expect("a heartbeat");
    }

    replica.ask::<()>(&["REPLICAOF", "NO", "ONE"]).await;
    let reason = reader.until_ended().await;
    assert!(reason.contains("no majority of the Sentinels"), "{reason}");
}
