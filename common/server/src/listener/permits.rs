//! Connection permits, and which connection loses its permit when there are none left.
//!
//! A connection is idle while the server waits for its client to send a request or read a response.
//! The connection that has been idle longest is closed in favour of a new one. So clients that hold
//! unused connections cannot lock out a probe, and no request in progress is aborted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

/// The permits of one listener.
pub(super) struct ConnectionPermits {
    free: Arc<Semaphore>,
    /// Idle connections by the number of their idle period, longest first.
    idle: Mutex<BTreeMap<u64, CancellationToken>>,
    became_idle: Notify,
    idle_periods: AtomicU64,
}

/// The permit of one connection, until it is dropped.
pub(crate) struct ConnectionPermit {
    permits: Arc<ConnectionPermits>,
    evicted: CancellationToken,
    activity: Mutex<ConnectionActivity>,
    _permit: OwnedSemaphorePermit,
}

#[derive(Default)]
struct ConnectionActivity {
    /// Requests that the server works on.
    busy_requests: usize,
    idle_period: Option<u64>,
}

impl ConnectionPermits {
    pub(super) fn new(count: usize) -> Arc<Self> {
        let count = count.clamp(1, Semaphore::MAX_PERMITS);
        Arc::new(Self {
            free: Arc::new(Semaphore::new(count)),
            idle: Mutex::default(),
            became_idle: Notify::new(),
            idle_periods: AtomicU64::new(0),
        })
    }

    /// A free permit, or else that of the connection that has been idle for longest. `None` if all
    /// are busy.
    pub(super) async fn take_free_or_idle(self: &Arc<Self>) -> Option<ConnectionPermit> {
        let permit = match Arc::clone(&self.free).try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) if self.evict_longest_idle() => {
                Arc::clone(&self.free).acquire_owned().await.ok()?
            }
            Err(_) => return None,
        };
        Some(ConnectionPermit::new(self, permit))
    }

    /// As [`take_free_or_idle`](Self::take_free_or_idle), but waits while all are busy.
    pub(super) async fn take(self: &Arc<Self>) -> ConnectionPermit {
        loop {
            if let Some(permit) = self.take_free_or_idle().await {
                return permit;
            }
            tokio::select! {
                Ok(permit) = Arc::clone(&self.free).acquire_owned() => {
                    return ConnectionPermit::new(self, permit);
                }
                () = self.became_idle.notified() => {}
            }
        }
    }

    /// Returns `false` if no connection is idle.
    pub(super) fn evict_longest_idle(&self) -> bool {
        let Some((_, evicted)) = self.idle.lock().pop_first() else {
            return false;
        };

        tracing::debug!("an idle connection is closed in favour of a new one");
        evicted.cancel();
        true
    }
}

impl ConnectionPermit {
    fn new(permits: &Arc<ConnectionPermits>, permit: OwnedSemaphorePermit) -> Self {
        let new = Self {
            permits: Arc::clone(permits),
            evicted: CancellationToken::new(),
            activity: Mutex::default(),
            _permit: permit,
        };

        // A new connection is idle until its first request.
        new.request_changed(false, false);
        new
    }

    /// Records that a request became busy or idle, or that the client made progress. If no request
    /// is busy afterwards, a new idle period begins.
    pub(crate) fn request_changed(&self, was_busy: bool, is_busy: bool) {
        let mut activity = self.activity.lock();
        if is_busy {
            activity.busy_requests += 1;
        }
        if was_busy {
            activity.busy_requests -= 1;
        }

        let mut idle = self.permits.idle.lock();
        if let Some(before) = activity.idle_period.take() {
            idle.remove(&before);
        }

        if activity.busy_requests == 0 {
            let period = self.permits.idle_periods.fetch_add(1, Ordering::Relaxed);
            activity.idle_period = Some(period);
            idle.insert(period, self.evicted.clone());
            drop(idle);
            self.permits.became_idle.notify_one();
        }
    }

    /// The number of the current idle period; `None` while a request is busy.
    pub(crate) fn idle_period(&self) -> Option<u64> {
        self.activity.lock().idle_period
    }

    /// Cancelled when the connection has to close.
    pub(crate) fn evicted(&self) -> &CancellationToken {
        &self.evicted
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        if let Some(period) = self.idle_period() {
            self.permits.idle.lock().remove(&period);
        }
    }
}
