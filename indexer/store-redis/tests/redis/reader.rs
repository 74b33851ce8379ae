//! The conformance suite's reader, with the limits of these tests, and a check of failovers.

use indexer_store::conformance::{Reader, ReaderSettings};
use indexer_store_redis::{RedisSettings, RedisStore};

use crate::make::{append, one, publisher};
use crate::support::{PATIENCE, Server, connect};

pub(crate) fn reader_of(store: &RedisStore) -> Reader {
    let settings = ReaderSettings {
        timeout: PATIENCE,
        follow_timeout: PATIENCE,
        // Any number of watches may fail while Redis is down.
        watches_max: usize::MAX,
        resumes_with_fingerprint: false,
    };
    Reader::with_settings(store, settings)
}

/// A writer and a reader go on at the replica after `fail_over` has made it the master.
pub(crate) async fn expect_failover(
    mut options: RedisSettings,
    replica: &Server,
    fail_over: impl AsyncFnOnce(),
) {
    options.append_timeout = RedisSettings::default().append_timeout;
    let (store, engine) = (connect(options).await, publisher(1, 0));
    let mut reader = reader_of(&store);
    append(&store, &one(&engine, 0)).await;
    replica.until(&["INFO"], "keys=4").await;
    reader.until_held(&*store, &engine, 1).await;
    fail_over().await;
    let next = append(&store, &one(&engine, 1)).await;
    assert_eq!(next.outcomes[0].gap, None);
    reader.until_held(&*store, &engine, 2).await;
    let revision: u64 = replica.ask(&["HGET", "{test}:meta", "revision"]).await;
    assert_eq!(revision, next.revision.0);
}
