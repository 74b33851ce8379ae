//! Unsuitable servers, and passwords.

use std::path::Path;
use std::time::Duration;

use indexer_store::IndexWriter;
use indexer_store_redis::{ConnectError, Login, RedisSettings, RedisStore};
use proto_model::{BlockKey, Command, RouteKind, RouteRecorded, Timestamp};

use crate::make::{append, batch, events, message, one, publisher};
use crate::reader::reader_of;
use crate::support::{PATIENCE, Server, connect};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_with_an_eviction_policy_is_refused() {
    let policy = ["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"];
    let server = Server::with(&policy).await;
    let error = RedisStore::connect(server.options()).await;
    let error = error.expect_err("it may evict");
    assert!(matches!(error, ConnectError::Unfit { .. }), "{error}");
    assert!(!error.retryable());
    let set = ["CONFIG", "SET", "maxmemory-policy", "noeviction"];
    server.ask::<()>(&set).await;
    connect(server.options()).await;
}

/// A server without memory left refuses the batch whole, and takes it later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_during_redis_oom_fails_atomically() {
    let server = Server::start().await;
    let store = server.store().await;
    append(&store, &one(&publisher(1, 0), 0)).await;

    server.ask::<()>(&["CONFIG", "SET", "maxmemory", "1"]).await;
    let error = store.append(&one(&publisher(1, 0), 1)).await;
    let error = error.expect_err("there is no memory");
    assert!(
        error.retryable() && error.to_string().contains("OOM"),
        "{error}"
    );

    server.ask::<()>(&["CONFIG", "SET", "maxmemory", "0"]).await;
    let next = append(&store, &one(&publisher(1, 0), 1)).await;
    assert_eq!(
        (next.outcomes[0].applied, next.outcomes[0].duplicates),
        (1, 0)
    );
}

/// A server that answers readers but takes no events gives no heartbeats. It still gives its index.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_end_with_the_reason_while_events_cannot_be_written() {
    let server = Server::start().await;
    let (store, engine) = (server.store().await, publisher(1, 0));
    append(&store, &one(&engine, 0)).await;

    for (setting, refusal) in [
        ("maxmemory", "OOM"),
        ("min-replicas-to-write", "NOREPLICAS"),
    ] {
        server.ask::<()>(&["CONFIG", "SET", setting, "1"]).await;
        let mut reader = reader_of(&store);
        let reason = reader.until_ended().await;
        assert!(reason.contains(refusal), "{reason}");
        assert_eq!(reader.replica.key_count_of(&engine), 1);

        server.ask::<()>(&["CONFIG", "SET", setting, "0"]).await;
        reader.resume(&*store);
        while reader.step().await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
            reader.resume(&*store);
        }
    }

    let mut options = server.options();
    options.replicas_min = 1;
    let store = connect(options).await;
    let reason = reader_of(&store).until_ended().await;
    assert!(reason.contains("0 of the 1 replicas"), "{reason}");
}

/// The user that `docs/guides/deploy/redis.md` creates, under the prefix of the tests.
async fn documented_user(server: &Server, file: &Path, password: &str) -> RedisSettings {
    let page = include_str!("../../../../docs/guides/deploy/redis.md");
    let rule = page
        .lines()
        .find(|line| line.starts_with("ACL SETUSER kvatlas"));
    let rule = rule
        .expect("the page has a rule")
        .replace("PASSWORD", password);
    let rule = rule.replace("~{kvatlas}:", "~{test}:");
    server.ask::<()>(&rule.split(' ').collect::<Vec<_>>()).await;
    std::fs::write(file, format!("{password}\n")).expect("written");
    let mut options = server.options();
    options.login = Login {
        username: Some("kvatlas".to_owned()),
        password_file: Some(file.to_owned()),
    };
    options
}

/// Events, routes, watches and checkpoints need no other rights than the page gives, and no
/// `INFO` within scripts, which managed services lack.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_acl_is_sufficient() {
    let server = Server::start().await;
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("password");
    let mut options = documented_user(&server, &file, "opensesame").await;
    options.checkpoint.stream_bytes_min = 1_000;
    options.checkpoint.piece_bytes = 100;
    let store = connect(options).await;
    let (engine, mut reader) = (publisher(1, 0), reader_of(&store));

    let route = Command::RouteRecorded(RouteRecorded {
        publisher: engine.clone(),
        kind: RouteKind::Speculative,
        recorded_at: RouteRecorded::BY_STORE,
        expires_at: Some(Timestamp(1_000_000)),
        capacity: 100,
        keys: vec![BlockKey(1)],
    });
    append(&store, &batch(vec![route])).await;

    let written = async |number: u64| {
        let begun = tokio::time::Instant::now();
        while server.ask::<u64>(&["HGET", "{test}:meta", "cp"]).await < number {
            assert!(begun.elapsed() < PATIENCE, "no checkpoint {number}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };

    // The second checkpoint removes the first.
    for sequence in 0..200 {
        let next = batch(vec![events(&engine, vec![message(sequence, 4)])]);
        let revision = append(&store, &next).await.revision;
        reader.follow(&*store, revision).await;
        if sequence == 99 {
            written(1).await;
        }
    }
    written(2).await;

    assert_eq!(
        reader.replica.key_count_of(&engine),
        801,
        "blocks and the route's key"
    );

    let calls: String = server.ask(&["INFO", "commandstats"]).await;
    let calls = |command: &str| -> u64 {
        let line = calls.lines().find_map(|line| {
            line.strip_prefix(&format!("cmdstat_{command}:calls="))?
                .split(',')
                .next()
        });
        line.map_or(0, |count| count.parse().expect("a number"))
    };
    assert!(calls("evalsha") > 200, "{}", calls("evalsha"));
    assert!(
        calls("info") * 2 < calls("evalsha"),
        "{} times INFO",
        calls("info")
    );
}

/// What is missing is named at the start, where trying again does not help.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_denied_by_acl_are_named_at_startup() {
    let server = Server::start().await;
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("password");
    let options = documented_user(&server, &file, "opensesame").await;

    for (missing, right) in [("XTRIM", "-xtrim"), ("info", "-info")] {
        server
            .ask::<()>(&["ACL", "SETUSER", "kvatlas", right])
            .await;
        let error = RedisStore::connect(options.clone()).await;
        let error = error.expect_err("a command is missing");
        assert!(matches!(error, ConnectError::Unfit { .. }), "{error}");
        assert!(error.to_string().contains(missing), "{error}");
    }
}

/// The password is read again for each connection, and no error shows it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_password_is_used() {
    let server = Server::start().await;
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("password");
    let options = documented_user(&server, &file, "opensesame").await;
    let store = connect(options.clone()).await;
    append(&store, &one(&publisher(1, 0), 0)).await;

    server
        .ask::<()>(&["ACL", "SETUSER", "kvatlas", "resetpass", ">openrye"])
        .await;
    server
        .ask::<()>(&["CLIENT", "KILL", "USER", "kvatlas"])
        .await;

    let error = RedisStore::connect(options).await;
    let error = error.expect_err("the password is another one");
    assert!(error.retryable(), "a new one may come: {error}");
    assert!(!error.to_string().contains("opensesame"), "{error}");

    std::fs::write(&file, "openrye").expect("written");
    append(&store, &one(&publisher(1, 0), 1)).await;
}

/// A history without its `meta` key is refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_without_its_meta_key_is_damage() {
    let server = Server::start().await;
    let store = server.store().await;
    append(&store, &one(&publisher(1, 0), 0)).await;
    server.ask::<()>(&["DEL", "{test}:meta"]).await;
    let error = RedisStore::connect(server.options()).await;
    let error = error.expect_err("the head is gone");
    assert!(matches!(error, ConnectError::Damaged { .. }), "{error}");
}
