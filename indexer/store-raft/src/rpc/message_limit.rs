//! The limit on the bytes of entries in one message to a follower.
//!
//! A heartbeat cannot overtake a message. So on a slow link, messages shrink until one travels
//! within a heartbeat interval beyond the link's round trip, down to 64 KiB. No size shortens the
//! round trip, and a far follower needs large messages, because it gets one at a time.

use std::time::Duration;

use crate::rpc::wire::APPEND_BYTES;

/// The first and lowest limit.
const BYTES_MIN: usize = 64 << 10;

/// The most of a round trip that is allowed for. An election timeout has at least three heartbeat
/// intervals, and a message must travel within it, also if its link gets slower.
const ROUND_TRIP_INTERVALS_MAX: f64 = 1.25;

pub(super) struct MessageLimit {
    bytes: usize,
    /// The shortest travel since the latest message of the lowest size. A minimum over all time would
    /// miss a route that gets longer, and one over large messages would grow with their size.
    round_trip: Duration,
}

impl Default for MessageLimit {
    fn default() -> Self {
        Self {
            bytes: BYTES_MIN,
            round_trip: Duration::ZERO,
        }
    }
}

impl MessageLimit {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adapts to a message that has taken `travel`, there and back. `interval` is the heartbeats'.
    pub(super) fn record(&mut self, sent_bytes: usize, travel: Duration, interval: Duration) {
        // A single entry may exceed the limit.
        let has_lowest_size = sent_bytes <= BYTES_MIN || self.bytes == BYTES_MIN;
        if has_lowest_size || travel < self.round_trip {
            self.round_trip = travel.min(interval.mul_f64(ROUND_TRIP_INTERVALS_MAX));
        }
        if sent_bytes == 0 {
            return;
        }

        let travel_max = self.round_trip + interval;
        let in_time = (sent_bytes as f64 * travel_max.div_duration_f64(travel)) as usize;
        let next = if travel > travel_max {
            in_time
        } else {
            // A small message says little about the link's bandwidth.
            in_time.min(sent_bytes * 4).max(self.bytes)
        };
        self.bytes = next.clamp(BYTES_MIN, APPEND_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(180);

    /// Sends 50 full messages over a link. Returns the longest travel.
    fn send_backlog(limit: &mut MessageLimit, round_trip_ms: u64, kib_per_second: u32) -> Duration {
        let mut longest = Duration::ZERO;
        for _ in 0..50 {
            let transfer = Duration::from_secs(limit.bytes() as u64) / (kib_per_second << 10);
            let travel = Duration::from_millis(round_trip_ms) + transfer;
            limit.record(limit.bytes(), travel, INTERVAL);
            longest = longest.max(travel);
        }
        longest
    }

    #[test]
    fn message_limit_follows_the_links_bandwidth_in_one_step() {
        for (limit_kib, sent_kib, travel_ms, expected_kib) in [
            (4096, 4096, 2000, 512),
            (4096, 100, 2000, 64),
            (512, 512, 125, 1024),
            (512, 1, 1, 512),
            (512, 0, 2000, 512),
            (64, 64, 0, 256),
            (2048, 2048, 1, 4096),
        ] {
            let travel = Duration::from_millis(travel_ms);
            let mut limit = MessageLimit {
                bytes: limit_kib << 10,
                ..MessageLimit::default()
            };

            limit.record(sent_kib << 10, travel, Duration::from_millis(250));

            assert_eq!(
                limit.bytes() >> 10,
                expected_kib,
                "{sent_kib} KiB in {travel:?}"
            );
        }
    }

    #[test]
    fn far_follower_gets_large_messages_also_if_it_was_near_before() {
        for (before_ms, round_trip_ms) in [(200, 200), (1, 200), (1, 300)] {
            let mut limit = MessageLimit::default();
            send_backlog(&mut limit, before_ms, 10_000);

            send_backlog(&mut limit, round_trip_ms, 10_000);

            assert!(limit.bytes() > 1 << 20, "{before_ms}, {round_trip_ms} ms");
        }
    }

    #[test]
    fn messages_on_a_slow_link_travel_within_three_heartbeat_intervals() {
        for kib_per_second in [128, 256, 1_024] {
            let longest = send_backlog(&mut MessageLimit::default(), 1, kib_per_second);

            assert!(
                longest <= 3 * INTERVAL,
                "{longest:?} at {kib_per_second} KiB/s"
            );
        }
    }

    #[test]
    fn late_heartbeat_adds_at_most_one_interval_to_messages_on_a_slow_link() {
        let mut limit = MessageLimit::default();
        let usual = send_backlog(&mut limit, 1, 1_024);

        limit.record(0, Duration::from_secs(2), INTERVAL);
        let longest = send_backlog(&mut limit, 1, 1_024);

        assert!(longest <= usual + INTERVAL, "{longest:?} after {usual:?}");
    }
}
