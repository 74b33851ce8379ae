//! Lets a picker wait until the engines' replays have filled its index.
//!
//! An in-memory index is empty after a restart, so conversations would move to other engines.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::monitor::IngestorMonitor;
use crate::publishers::PublisherStatusSnapshot;

/// How long the engines may take to name their sockets.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the replays may take after that.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits a few seconds at most, and returns whether the store has all replays. `pooled` is the number
/// of engines in the pool, and `configured` the number in `ingest.connect` that have a replay socket.
pub async fn wait_for_replays(monitor: &IngestorMonitor, pooled: usize, configured: usize) -> bool {
    let all_described = async {
        while monitor.pool().engines.len() < pooled {
            sleep(POLL_INTERVAL).await;
        }
    };
    // An engine that does not answer must not hold up the others.
    timeout(DESCRIPTION_TIMEOUT, all_described).await.ok();

    let all_replayed = async {
        while !has_all_replays(monitor, configured).await {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(REPLAY_TIMEOUT, all_replayed).await.is_ok()
}

async fn has_all_replays(monitor: &IngestorMonitor, configured: usize) -> bool {
    let expected = configured + monitor.pool().replayed.len();
    let publishers = monitor.publishers().await;
    let replayable = publishers.iter().filter(|view| view.replayable).count();
    let is_under_way = |view| is_fetching(view) || is_storing(view);
    replayable >= expected && !publishers.iter().any(is_under_way)
}

/// A replay ends when its last message has arrived, which may be several batches before the store has it.
fn is_storing(view: &PublisherStatusSnapshot) -> bool {
    let next = view.cursor.map_or(0, |cursor| cursor.next);
    view.replayed.is_some_and(|last| last >= next)
}

/// A publisher that the store has at message 0 was found empty, so it has nothing to fetch.
fn is_fetching(view: &PublisherStatusSnapshot) -> bool {
    view.replaying && view.cursor.is_none_or(|cursor| cursor.next > 0)
}
