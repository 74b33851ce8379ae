//! Pools idle HTTP connections to an engine. A request is retried if the engine closes the reused
//! connection at that moment.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The unused connections to one engine.
#[derive(Debug)]
pub struct IdleConnections<C> {
    /// Each connection, and since when it is idle. The newest is last.
    kept: Mutex<Vec<(Instant, C)>>,
    ttl: Duration,
    capacity: usize,
}

impl<C> IdleConnections<C> {
    /// Engines close unused connections after 5 s, so `ttl` should be shorter.
    #[must_use]
    pub fn new(ttl: Duration, capacity: usize) -> Self {
        Self {
            kept: Mutex::default(),
            ttl,
            capacity,
        }
    }

    /// Closes the connection if the list is full.
    pub fn keep(&self, connection: C) {
        let mut kept = self.kept.lock();
        if kept.len() < self.capacity {
            kept.push((Instant::now(), connection));
        }
    }

    /// The newest connection that is usable. Newer ones are closed. `is_usable` runs without the lock.
    pub fn take(&self, is_usable: impl Fn(&mut C) -> bool) -> Option<C> {
        loop {
            let (idle_since, mut connection) = self.kept.lock().pop()?;
            if idle_since.elapsed() < self.ttl && is_usable(&mut connection) {
                return Some(connection);
            }
        }
    }

    pub fn any(&self, is_wanted: impl Fn(&C) -> bool) -> bool {
        let kept = self.kept.lock();
        kept.iter().any(|(_, connection)| is_wanted(connection))
    }

    pub fn close_expired(&self) {
        let mut kept = self.kept.lock();
        let expired = kept.partition_point(|(idle_since, _)| idle_since.elapsed() >= self.ttl);
        let closed: Vec<_> = kept.drain(..expired).collect();

        // Closing takes system calls, which must not hold the lock.
        drop(kept);
        drop(closed);
    }
}

/// Sends a request on the `idle` connection, or on a new one. The engine may be closing the idle
/// connection at that moment, so the request is repeated once if `was_closing` says so of its error.
/// `connect` then gets that error.
pub async fn send_or_reconnect<C, T, E, Sent, Connected>(
    idle: Option<C>,
    send: impl Fn(C) -> Sent,
    was_closing: impl FnOnce(&E) -> bool,
    connect: impl FnOnce(Option<E>) -> Connected,
) -> Result<T, E>
where
    Sent: Future<Output = Result<T, E>>,
    Connected: Future<Output = Result<C, E>>,
{
    let mut first_error = None;
    if let Some(connection) = idle {
        let error = match send(connection).await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        if !was_closing(&error) {
            return Err(error);
        }
        first_error = Some(error);
    }

    let connection = connect(first_error).await?;
    send(connection).await
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[test]
    fn idle_pool_is_bounded_and_returns_newest_usable_connection() {
        let idle = IdleConnections::new(Duration::from_secs(60), 3);
        for connection in 1..=4 {
            idle.keep(connection);
        }

        assert_eq!(idle.take(|connection| *connection != 3), Some(2));
        assert_eq!(idle.take(|_| true), Some(1));
        assert_eq!(idle.take(|_| true), None);
    }

    #[test]
    fn expired_connections_are_closed() {
        let idle = IdleConnections::new(Duration::ZERO, 3);
        idle.keep(1);
        assert_eq!(idle.take(|_| true), None);

        idle.keep(2);
        idle.close_expired();
        assert!(!idle.any(|_| true));
    }

    #[tokio::test]
    async fn only_a_request_on_a_closing_idle_connection_is_repeated() {
        // Each connection is the result of a request on it.
        for (idle, new, expected) in [
            (Some(Ok("idle")), Ok("new"), Ok("idle")),
            (Some(Err("closing")), Ok("new"), Ok("new")),
            (Some(Err("other")), Ok("new"), Err("other")),
            (None, Err("closing"), Err("closing")),
        ] {
            let was_closing = |error: &&str| *error == "closing";
            let result = send_or_reconnect(idle, ready, was_closing, |_| ready(Ok(new))).await;
            assert_eq!(result, expected);
        }
    }
}
