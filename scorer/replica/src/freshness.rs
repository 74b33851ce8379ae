//! The replica's age, and whether it is connected to its store.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use proto_model::Revision;
use tokio::sync::watch;

/// Written by the follower and read by queries, which never wait for it.
#[derive(Debug)]
pub(crate) struct Freshness {
    start: Instant,
    /// When the replica was last up to date, in milliseconds after `start`; [`NEVER`] before the
    /// store's first message.
    as_of_ms: AtomicI64,
    /// Whether `as_of_ms` is guessed from a snapshot, which carries no timestamp.
    guessed: AtomicBool,
    /// Why the last watch ended.
    last_error: Mutex<Option<String>>,
    connected: AtomicBool,
    pub(crate) resets: AtomicU64,
    pub(crate) reconnects: AtomicU64,
    pub(crate) refusals: AtomicU64,
    pub(crate) refusals_in_a_row: AtomicU64,
    reached: watch::Sender<Option<Revision>>,
}

const NEVER: i64 = i64::MIN;

impl Freshness {
    pub(crate) fn new() -> Self {
        Self {
            start: Instant::now(),
            as_of_ms: AtomicI64::new(NEVER),
            guessed: AtomicBool::new(false),
            last_error: Mutex::new(None),
            connected: AtomicBool::new(false),
            resets: AtomicU64::new(0),
            reconnects: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
            refusals_in_a_row: AtomicU64::new(0),
            reached: watch::Sender::new(None),
        }
    }

    /// The replica was up to date `delay` ago.
    pub(crate) fn up_to_date(&self, delay: Duration) {
        self.up_to_date_at(self.now_ms(), delay);
        self.mark_connected();
    }

    /// A snapshot that began to arrive `since` ago was installed. The next item corrects the age.
    pub(crate) fn snapshot_received(&self, since: Duration) {
        self.up_to_date_at(self.now_ms(), since);
        self.guessed.store(true, Ordering::Relaxed);
        self.mark_connected();
    }

    fn mark_connected(&self) {
        self.connected.store(true, Ordering::Relaxed);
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

    /// Why the last watch ended; `None` while connected.
    pub(crate) fn last_error(&self) -> Option<String> {
        if self.connected() {
            return None;
        }
        self.last_error.lock().clone()
    }

    /// Milliseconds since the replica was last up to date, or else since the start.
    pub(crate) fn age_ms(&self) -> u64 {
        self.age_at(self.now_ms())
    }

    /// A delayed item does not move `as_of_ms` back, unless that was a guess.
    fn up_to_date_at(&self, now_ms: i64, delay: Duration) {
        let as_of = now_ms.saturating_sub(milliseconds(delay));
        // Only the follower writes, so these two steps do not race.
        if self.guessed.swap(false, Ordering::Relaxed) {
            self.as_of_ms.store(as_of, Ordering::Relaxed);
        } else {
            self.as_of_ms.fetch_max(as_of, Ordering::Relaxed);
        }
    }

    fn age_at(&self, now_ms: i64) -> u64 {
        let as_of = match self.as_of_ms.load(Ordering::Relaxed) {
            NEVER => 0,
            as_of => as_of,
        };
        u64::try_from(now_ms.saturating_sub(as_of)).unwrap_or(0)
    }

    fn now_ms(&self) -> i64 {
        milliseconds(self.start.elapsed())
    }
}

fn milliseconds(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_is_the_time_since_receipt_and_the_delay_before_it() {
        let freshness = Freshness::new();
        assert_eq!(freshness.age_at(700), 700, "since the start");
        freshness.up_to_date_at(1000, Duration::from_secs(3));
        assert_eq!(freshness.age_at(1000), 3000, "older than this process");
        assert_eq!(freshness.age_at(1500), 3500);
        freshness.up_to_date_at(2000, Duration::from_millis(20));
        assert_eq!(freshness.age_at(2001), 21);
        freshness.up_to_date_at(2500, Duration::from_secs(9));
        assert_eq!(freshness.age_at(2501), 521, "a later moment is known");
    }

    #[test]
    fn what_follows_a_snapshot_says_how_old_it_is() {
        let freshness = Freshness::new();
        freshness.snapshot_received(Duration::from_secs(2));
        let now = freshness.now_ms();
        assert!(freshness.age_at(now) >= 2000);
        freshness.up_to_date_at(now, Duration::from_secs(9));
        assert_eq!(freshness.age_at(now), 9000);
    }
}
