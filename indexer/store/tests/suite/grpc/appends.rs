//! Appends that do not succeed at once.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use common_server::metrics::Registry;
use indexer_store::grpc::{RemoteSettings, RemoteStore, StoreServiceSettings};
use indexer_store::{AppendError, IndexWriter};

use super::batch::stored;
use super::node::{Node, dead, embedded, metric, remote};
use super::proxy::{Mode, Proxy};
use super::writers::{Closed, Follower, Forgetful};

#[tokio::test]
async fn leader_redirect_to_unlisted_node_is_followed_and_cached() {
    let store = embedded();
    let leader = Node::of(&store).await;
    let (follower, asked) = Follower::of(Some(leader.address()));
    let follower = Node::start(&follower, &store, StoreServiceSettings::default()).await;
    let client = remote(&[follower.address()]);
    let mut registry = Registry::default();
    client.register(&mut registry);

    for sequence in 0..5 {
        let appended = client.append(&stored(1, sequence, 3)).await.expect("taken");
        assert_eq!(appended.revision, store.revision());
        assert_eq!(appended.outcomes[0].applied, 1);
    }

    assert_eq!(asked.load(Ordering::Relaxed), 1, "asked once, then known");
    assert_eq!(
        metric(&registry, "kvatlas_store_client_append_redirects_total"),
        1.0
    );
    let ok = "kvatlas_store_client_appends_total{result=\"ok\"}";
    assert_eq!(metric(&registry, ok), 5.0);
    let refused = "kvatlas_store_server_appends_total{result=\"not_leader\"}";
    assert_eq!(follower.metric(refused), 1.0);
}

#[tokio::test]
async fn redirect_to_unreachable_leader_backs_off_and_ends_unavailable() {
    let store = embedded();
    let first = Proxy::to(([127, 0, 0, 1], 1).into(), Mode::Cut).await;
    let (second, asked) = Follower::of(Some(first.address.clone()));
    let second = Node::start(&second, &store, StoreServiceSettings::default()).await;
    let mut options = RemoteSettings::new(vec![second.address()]);
    options.append_deadline = Duration::from_millis(300);
    let client = RemoteStore::connect(options).expect("valid");

    let error = client
        .append(&stored(1, 0, 1))
        .await
        .expect_err("no leader");

    assert!(matches!(error, AppendError::Unavailable { .. }), "{error}");
    assert!(error.retryable());
    let (asked, connections) = (asked.load(Ordering::Relaxed), first.connections());
    assert!(asked >= 1 && connections >= 1, "both were tried");
    assert!(
        asked < 100 && connections < 100,
        "with pauses: {asked}, {connections}"
    );
    assert_eq!(store.stats().batches, 0);
}

#[tokio::test]
async fn leader_that_only_the_client_cannot_reach_is_a_finding() {
    let store = embedded();
    let leader = Node::of(&store).await;
    let silent = Proxy::to(leader.address, Mode::Silent).await;
    let (follower, _) = Follower::of(Some(silent.address.clone()));
    let follower = Node::start(&follower, &store, StoreServiceSettings::default()).await;
    let mut options = RemoteSettings::new(vec![follower.address()]);
    options.append_attempt = Duration::from_millis(300);
    options.append_deadline = Duration::from_secs(4);
    let client = RemoteStore::connect(options).expect("valid");

    client
        .append(&stored(1, 0, 1))
        .await
        .expect_err("no leader");

    let findings = common_server::finding::current();
    let subject = format!("store leader {}", silent.address);
    assert!(
        findings.iter().any(|found| found.subject == subject),
        "{findings:?}"
    );
}

#[tokio::test]
async fn append_skips_dead_and_silent_nodes() {
    let store = embedded();
    let node = Node::of(&store).await;
    let silent = Proxy::to(node.address, Mode::Silent).await;
    let (_held, nobody) = dead();
    let addresses = vec![nobody, silent.address.clone(), node.address()];

    // Clients begin at different nodes; some of these begin at each.
    for sequence in 0..12 {
        let mut options = RemoteSettings::new(addresses.clone());
        options.append_attempt = Duration::from_millis(300);
        options.append_deadline = Duration::from_secs(60);
        let client = RemoteStore::connect(options).expect("valid");
        let appended = client.append(&stored(1, sequence, 1)).await.expect("taken");
        assert_eq!(appended.outcomes.len(), 1);
    }

    assert_eq!(store.stats().batches, 12);
}

#[tokio::test]
async fn large_batch_passes_a_link_that_is_too_slow_for_the_usual_timeouts() {
    let store = embedded();
    let node = Node::of(&store).await;
    let link = Proxy::to(node.address, Mode::Slow).await;
    let mut options = RemoteSettings::new(vec![link.address.clone()]);
    options.keepalive = Duration::from_millis(100);
    options.append_attempt = Duration::from_millis(250);
    let client = RemoteStore::connect(options).expect("valid");

    let appended = client.append(&stored(1, 0, 50_000)).await;

    assert_eq!(appended.expect("taken").outcomes.len(), 1);
}

#[tokio::test]
async fn append_with_unknown_outcome_is_retried_as_a_duplicate() {
    let store = embedded();
    let writer = Arc::new(Forgetful {
        store: Arc::clone(&store),
        asked: AtomicUsize::new(0),
    });
    let node = Node::start(&writer, &store, StoreServiceSettings::default()).await;
    let client = remote(&[node.address()]);

    let appended = client.append(&stored(1, 0, 4)).await.expect("taken");

    let outcome = appended.outcomes[0];
    assert_eq!(
        (outcome.applied, outcome.duplicates),
        (0, 1),
        "the second time"
    );
    assert_eq!(store.stats().batches, 2);
}

#[tokio::test]
async fn append_fails_over_from_a_node_with_a_failed_disk() {
    let store = embedded();
    let closed = Node::start(&Arc::new(Closed), &store, StoreServiceSettings::default()).await;
    let node = Node::of(&store).await;

    for sequence in 0..6 {
        let client = remote(&[closed.address(), node.address()]);
        client.append(&stored(1, sequence, 1)).await.expect("taken");
    }

    // The error has the node's reason only if a busy machine can connect within the deadline.
    let mut options = RemoteSettings::new(vec![closed.address()]);
    options.append_deadline = Duration::from_secs(3);
    let client = RemoteStore::connect(options).expect("valid");
    let error = client.append(&stored(1, 9, 1)).await.expect_err("closed");
    assert!(
        matches!(&error, AppendError::Unavailable { reason } if reason.contains("disk")),
        "{error}"
    );
}

#[tokio::test]
async fn oversized_batch_fails_as_too_large_at_client_server_and_store() {
    let store = embedded();
    let limits = StoreServiceSettings {
        batch_bytes_max: 10_000,
        ..StoreServiceSettings::default()
    };
    let node = Node::start(&store, &store, limits).await;
    let too_large = |error: AppendError| match error {
        AppendError::TooLarge { bytes, limit } => assert!(bytes > limit, "{bytes} > {limit}"),
        error => panic!("expected too large: {error}"),
    };

    // By the server, which reads no more than it may; by the client; by the store.
    let client = remote(&[node.address()]);
    too_large(
        client
            .append(&stored(1, 0, 1_000))
            .await
            .expect_err("large"),
    );

    let mut options = RemoteSettings::new(vec![node.address()]);
    options.batch_bytes_max = 5_000;
    let client = RemoteStore::connect(options).expect("valid");
    too_large(client.append(&stored(1, 0, 500)).await.expect_err("large"));

    let roomy = Node::start(
        &store,
        &store,
        StoreServiceSettings {
            batch_bytes_max: 64 << 20,
            ..StoreServiceSettings::default()
        },
    )
    .await;
    let mut options = RemoteSettings::new(vec![roomy.address()]);
    options.batch_bytes_max = 64 << 20;
    let client = RemoteStore::connect(options).expect("valid");
    too_large(
        client
            .append(&stored(1, 0, 500_000))
            .await
            .expect_err("large"),
    );

    assert_eq!(store.stats().batches, 0);
}

#[test]
fn invalid_client_settings_are_named_in_the_error() {
    let with = |change: fn(&mut RemoteSettings)| {
        let mut options = RemoteSettings::new(vec!["node-1.store.svc:7400".to_owned()]);
        change(&mut options);
        let result = RemoteStore::connect(options);
        result.map_or_else(|error| error.to_string(), |_| String::new())
    };

    assert_eq!(with(|_| ()), "");
    let error = with(|options| options.addresses.clear());
    assert!(error.starts_with("addresses is empty"), "{error}");

    for address in [
        "",
        "node",
        ":7400",
        "node:0",
        "node:x",
        "node:70000",
        "no de:1",
    ] {
        let options = RemoteSettings::new(vec![address.to_owned()]);
        let error = RemoteStore::connect(options).expect_err(address);
        let expected = format!("addresses: {address:?}: ");
        assert!(error.to_string().starts_with(&expected), "{error}");
    }

    let error = with(|options| options.append_attempt = Duration::ZERO);
    assert!(error.starts_with("append_attempt is 0"), "{error}");
    let error = with(|options| options.backoff.max = Duration::from_millis(1));
    assert!(error.starts_with("backoff.min"), "{error}");
}
