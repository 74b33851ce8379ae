//! Limits on one host's share of the resources for replays.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::ReplayError;
use crate::zmtp::{ReceivedFrames, ZmtpConnection};

/// A semaphore per host. Keyed by IP address, so that all names of a host share it.
#[derive(Debug, Clone)]
pub(super) struct PerHostLimit {
    permits: usize,
    hosts: Arc<Mutex<HashMap<IpAddr, Weak<Semaphore>>>>,
}

impl PerHostLimit {
    pub(super) fn new(permits: usize) -> Self {
        Self {
            permits,
            hosts: Arc::default(),
        }
    }

    /// Waits for one of the host's permits.
    pub(super) async fn acquire(&self, host: IpAddr) -> Option<OwnedSemaphorePermit> {
        let permits = self.permits_of(host.to_canonical());
        permits.acquire_owned().await.ok()
    }

    fn permits_of(&self, host: IpAddr) -> Arc<Semaphore> {
        let mut hosts = self.hosts.lock();
        if let Some(permits) = hosts.get(&host).and_then(Weak::upgrade) {
            return permits;
        }

        // Hosts without a replay are dropped before the map would grow.
        if hosts.len() == hosts.capacity() {
            hosts.retain(|_, permits| permits.strong_count() > 0);
        }
        let permits = Arc::new(Semaphore::new(self.permits));
        hosts.insert(host, Arc::downgrade(&permits));
        permits
    }
}

/// Bytes per second below which a replay is too slow to hold a slot.
const BYTES_PER_SECOND: u64 = 1 << 20;

/// Bytes credited per message on top of its size, so that 100 small messages a second are fast
/// enough.
const MESSAGE_BYTES: u64 = BYTES_PER_SECOND / 100;

/// A replay's time budget for waiting on the engine. Time spent waiting for the ingestor does not
/// count.
#[derive(Debug)]
pub(super) struct ReplayWaitBudget {
    silence: Duration,
    waited: Duration,
    bytes: u64,
}

impl ReplayWaitBudget {
    /// Allows at most `silence` for one message, and ten times that in total.
    pub(super) fn new(silence: Duration) -> Self {
        Self {
            silence,
            waited: Duration::ZERO,
            bytes: 0,
        }
    }

    /// The next message, if it comes in time.
    pub(super) async fn receive<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        connection: &mut ZmtpConnection<S>,
    ) -> Result<ReceivedFrames, ReplayError> {
        let since = Instant::now();
        let received = timeout(self.next_timeout(), connection.receive())
            .await
            .map_err(|_| ReplayError::Silence(self.silence))??;

        let bytes = received.frames.iter().map(|frame| frame.len()).sum();
        self.record(since.elapsed(), bytes);
        Ok(received)
    }

    /// The longest wait for the next message. Earlier messages earn more time.
    fn next_timeout(&self) -> Duration {
        let earned = Duration::from_secs_f64(self.bytes as f64 / BYTES_PER_SECOND as f64);
        let allowed = self
            .silence
            .saturating_add(earned)
            .min(self.silence.saturating_mul(10));
        allowed.saturating_sub(self.waited).min(self.silence)
    }

    /// Records a message of `bytes` that arrived after a wait of `after`.
    fn record(&mut self, after: Duration, bytes: usize) {
        self.waited = self.waited.saturating_add(after);
        let bytes = (bytes as u64).saturating_add(MESSAGE_BYTES);
        self.bytes = self.bytes.saturating_add(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SILENCE: Duration = Duration::from_secs(5);

    /// How many messages arrive before the replay times out, at most `most`.
    fn messages(every: Duration, bytes: usize, most: usize) -> usize {
        let mut pace = ReplayWaitBudget::new(SILENCE);
        for count in 0..most {
            if pace.next_timeout() < every {
                return count;
            }
            pace.record(every, bytes);
        }
        most
    }

    #[test]
    fn replay_deadline_ends_a_trickle_but_not_a_slow_engine() {
        let ms = Duration::from_millis;
        assert_eq!(messages(ms(1000), 100, 1000), 5);
        assert_eq!(messages(ms(5001), 100, 1000), 0);
        assert_eq!(messages(ms(8), 100, 5000), 5000, "small but many");
        assert_eq!(messages(ms(900), 1 << 20, 50), 50, "few but large");
    }

    #[test]
    fn replay_duration_is_bounded_at_any_throughput() {
        let every = Duration::from_millis(500);
        assert_eq!(messages(every, 1 << 24, 1_000_000), 100);
    }

    #[tokio::test]
    async fn per_host_limit_is_shared_with_ipv4_mapped_address() {
        let limit = PerHostLimit::new(1);
        let host: IpAddr = "10.0.0.1".parse().unwrap();
        let mapped: IpAddr = "::ffff:10.0.0.1".parse().unwrap();
        let first = limit.acquire(host).await.unwrap();
        let mut second = Box::pin(limit.acquire(mapped));
        assert!(futures::poll!(second.as_mut()).is_pending());
        assert!(limit.acquire("10.0.0.2".parse().unwrap()).await.is_some());
        drop(first);
        assert!(second.await.is_some());
    }

    #[tokio::test]
    async fn hosts_without_a_replay_are_forgotten() {
        let limit = PerHostLimit::new(1);
        for number in 0..10_000_u32 {
            drop(limit.acquire(IpAddr::V4(number.into())).await.unwrap());
        }
        assert!(limit.hosts.lock().capacity() < 100);
    }
}
