//! The replica's age, and whether it is connected to its store.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use indexer_store::steady_ms;
use parking_lot::Mutex;
use proto_model::Revision;
use tokio::sync::watch;

/// A store sends something every second. After this silence it counts as lost, however far behind
/// the replica is.
const SILENT_MS: u64 = 5_000;

/// Written by the follower and read by queries, which never wait for it. Times are by [`steady_ms`].
#[derive(Debug)]
pub(crate) struct Freshness {
    started_ms: u64,
    /// When the replica was last up to date; 0 until an item has said so.
    as_of_ms: AtomicU64,
    /// When the last item with news arrived.
    received_ms: AtomicU64,
    /// Why the last watch ended, until the next one delivers.
    last_error: Mutex<Option<String>>,
    connected: AtomicBool,
    pub(crate) resets: AtomicU64,
    pub(crate) reconnects: AtomicU64,
    pub(crate) refusals: AtomicU64,
    pub(crate) refusals_in_a_row: AtomicU64,
    reached: watch::Sender<Option<Revision>>,
}

impl Freshness {
    pub(crate) fn new() -> Self {
        Self {
            started_ms: steady_ms(),
            as_of_ms: AtomicU64::new(0),
            received_ms: AtomicU64::new(0),
            last_error: Mutex::new(None),
            connected: AtomicBool::new(false),
            resets: AtomicU64::new(0),
            reconnects: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
            refusals_in_a_row: AtomicU64::new(0),
            reached: watch::Sender::new(None),
        }
    }

    /// An item with news has arrived. A node that is cut off only repeats its last heartbeat.
    pub(crate) fn received(&self) {
        self.received_ms.store(steady_ms(), Ordering::Relaxed);
        *self.last_error.lock() = None;
    }

    /// The replica has applied an item of the time `at_ms`.
    pub(crate) fn up_to_date(&self, at_ms: u64) {
        let at_ms = at_ms.min(steady_ms());
        if self.as_of_ms.fetch_max(at_ms, Ordering::Release) < at_ms {
            self.received();
        }
        // Without a time, nothing shows that the replica is live.
        self.connected.fetch_or(at_ms > 0, Ordering::Relaxed);
        self.refusals_in_a_row.store(0, Ordering::Relaxed);
    }

    /// Counts an older snapshot, and returns how many have come in a row.
    pub(crate) fn refused(&self) -> u64 {
        self.refusals.fetch_add(1, Ordering::Relaxed);
        self.refusals_in_a_row.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn disconnected(&self, reason: String) {
        self.connected.store(false, Ordering::Relaxed);
        *self.last_error.lock() = Some(reason);
        self.reconnects.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn installed(&self) {
        self.resets.fetch_add(1, Ordering::Release);
    }

    /// `revision` is lower than the last one if the replica has followed its store back.
    pub(crate) fn reached(&self, revision: Revision) {
        self.reached.send_replace(Some(revision));
    }

    pub(crate) async fn wait_for(&self, revision: Revision) {
        let mut reached = self.reached.subscribe();
        // `self` owns the sender, so waiting cannot fail.
        let _ = reached.wait_for(|reached| *reached >= Some(revision)).await;
    }

    pub(crate) fn complete(&self) -> bool {
        self.resets.load(Ordering::Acquire) > 0
    }

    pub(crate) fn connected(&self) -> bool {
        self.connected.load(Ordering::Relaxed)
    }

    /// Why the store counts as lost; `None` while its items arrive, even if they are late.
    pub(crate) fn store_failure(&self, now_ms: u64) -> Option<String> {
        if let Some(error) = self.last_error.lock().clone() {
            return Some(error);
        }

        let silent_ms = match self.received_ms.load(Ordering::Relaxed) {
            0 => return Some("the store has not answered yet".to_owned()),
            received_ms => now_ms.saturating_sub(received_ms),
        };
        // A shorter silence counts if it explains most of the age.
        let age_ms = self.age(now_ms).as_millis() as u64;
        let is_silent = silent_ms > (age_ms / 2).clamp(SILENT_MS / 2, SILENT_MS);
        is_silent.then(|| format!("the store has sent nothing new for {} s", silent_ms / 1000))
    }

    /// The time since the replica was last up to date, or else since its start.
    pub(crate) fn age(&self, now_ms: u64) -> Duration {
        self.age_after(0, now_ms)
    }

    /// The replica's age once it has applied an item of the time `at_ms`, which is 0 if unknown.
    /// An item is never older than the replica that it advances.
    pub(crate) fn age_after(&self, at_ms: u64, now_ms: u64) -> Duration {
        let as_of_ms = match self.as_of_ms.load(Ordering::Acquire).max(at_ms) {
            0 => self.started_ms,
            known => known,
        };
        Duration::from_millis(now_ms.saturating_sub(as_of_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_age_counts_from_the_newest_known_timestamp() {
        let freshness = Freshness::new();
        let now_ms = freshness.started_ms;
        let age_after = |at_ms| {
            freshness.up_to_date(at_ms);
            freshness.age(now_ms + 700).as_millis()
        };

        assert_eq!(age_after(0), 700, "since the start");
        assert!(!freshness.connected());
        assert_eq!(age_after(now_ms - 3000), 3700, "older than this process");
        assert_eq!(age_after(0), 3700, "an unknown time proves nothing");
        assert_eq!(age_after(now_ms - 20), 720);
        assert_eq!(age_after(now_ms - 9000), 720, "a later time is known");
    }

    #[test]
    fn store_counts_as_lost_when_silent_but_not_when_lagging() {
        let is_lost = |late_ms: u64, silent_ms: u64| {
            let freshness = Freshness::new();
            freshness.disconnected("an earlier failure".to_owned());
            freshness.up_to_date(steady_ms() - late_ms);

            let received_ms = freshness.received_ms.load(Ordering::Relaxed);
            freshness.store_failure(received_ms + silent_ms).is_some()
        };

        assert!(!is_lost(0, 1_000));
        assert!(is_lost(1_000, 4_000));
        assert!(!is_lost(30_000, 4_000));
        assert!(is_lost(30_000, 6_000));
    }
}
