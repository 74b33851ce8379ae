//! Delays appends briefly while many engines send, so that the store gets fewer and larger batches.
//!
//! A log entry costs a replicated store as much CPU time as some 80 messages, and an fsync. Waiting
//! saves entries only while many engines send, so these messages do not wait:
//!
//! - those of a few engines, however fast they are;
//! - the first one of an engine that was quiet, up to a rate that costs little;
//! - all, while so many have collected that a connection could soon stop reading its socket.

use std::time::Duration;

use tokio::time::Instant;

/// The time from one batch of a busy fleet to the next.
pub(super) const BUSY_BATCH_INTERVAL: Duration = Duration::from_millis(25);

/// A fleet is busy if this many publishers have sent within one [`WINDOW`].
const BUSY_PUBLISHERS: usize = 16;

/// Quiet engines get one early batch in each window.
const WINDOW: Duration = Duration::from_millis(100);

/// An engine is quiet after this time without a message.
const QUIET_AFTER: Duration = Duration::from_secs(1);

pub(super) struct Pacer {
    window_began_at: Instant,
    /// The publishers that have sent in this window.
    senders: usize,
    was_last_window_busy: bool,
    has_window_had_quiet_engine: bool,
    is_quiet_engine_waiting: bool,
    /// What waiting messages hold of all connections' shares.
    reserved_bytes: usize,
    reserved_bytes_max: usize,
}

impl Pacer {
    /// `share_bytes` is the share of one connection.
    pub(super) fn new(share_bytes: usize, now: Instant) -> Self {
        Self {
            window_began_at: now,
            senders: 0,
            was_last_window_busy: false,
            has_window_had_quiet_engine: false,
            is_quiet_engine_waiting: false,
            reserved_bytes: 0,
            reserved_bytes_max: share_bytes / 4 * 3,
        }
    }

    /// Notes live messages of a publisher whose previous message came at `previous_at`.
    pub(super) fn note_sender(&mut self, previous_at: Option<Instant>, now: Instant) {
        let window_age = now - self.window_began_at;
        if window_age >= WINDOW {
            self.was_last_window_busy = self.senders >= BUSY_PUBLISHERS && window_age < WINDOW * 2;
            self.window_began_at = now;
            self.senders = 0;
            self.has_window_had_quiet_engine = false;
        }

        if previous_at.is_none_or(|previous_at| previous_at < self.window_began_at) {
            self.senders += 1;
        }

        let was_quiet = previous_at.is_none_or(|previous_at| now - previous_at >= QUIET_AFTER);
        if was_quiet && !self.has_window_had_quiet_engine {
            self.has_window_had_quiet_engine = true;
            self.is_quiet_engine_waiting = true;
        }
    }

    pub(super) fn reserve(&mut self, bytes: usize) {
        self.reserved_bytes += bytes;
    }

    pub(super) fn release(&mut self, bytes: usize) {
        self.reserved_bytes -= bytes;
    }

    pub(super) fn note_batch(&mut self) {
        self.is_quiet_engine_waiting = false;
    }

    /// Whether live messages wait until [`BUSY_BATCH_INTERVAL`] after the last batch.
    pub(super) fn applies(&self) -> bool {
        self.was_last_window_busy
            && !self.is_quiet_engine_waiting
            && self.reserved_bytes < self.reserved_bytes_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARE_BYTES: usize = 1 << 20;

    /// The pacer and the time after each engine has sent a message every 10 ms for a while.
    fn after_traffic_of(engines: usize) -> (Pacer, Instant) {
        let mut now = Instant::now();
        let mut pacer = Pacer::new(SHARE_BYTES, now);

        for _ in 0..35 {
            let previous_at = now;
            now += Duration::from_millis(10);
            for _ in 0..engines {
                pacer.note_sender(Some(previous_at), now);
            }
        }
        (pacer, now)
    }

    #[test]
    fn batches_are_spaced_only_while_many_engines_send() {
        let (few, _) = after_traffic_of(BUSY_PUBLISHERS - 1);
        assert!(!few.applies());

        let (mut many, now) = after_traffic_of(BUSY_PUBLISHERS);
        assert!(many.applies());

        many.note_sender(Some(now), now + WINDOW * 2);
        assert!(!many.applies(), "the fleet has paused");
    }

    #[test]
    fn quiet_engines_in_a_busy_fleet_get_one_early_batch_in_each_window() {
        let (mut pacer, now) = after_traffic_of(100);

        for (later, is_early) in [(Duration::ZERO, true), (WINDOW / 4, false), (WINDOW, true)] {
            pacer.note_sender(Some(now - QUIET_AFTER), now + later);
            assert_eq!(pacer.applies(), !is_early, "after {later:?}");

            pacer.note_batch();
            assert!(pacer.applies());
        }
    }

    #[test]
    fn spacing_ends_before_a_connection_has_used_its_share() {
        let (mut pacer, _) = after_traffic_of(100);

        pacer.reserve(SHARE_BYTES - 1);
        assert!(!pacer.applies());

        pacer.release(SHARE_BYTES / 2);
        assert!(pacer.applies());
    }
}
