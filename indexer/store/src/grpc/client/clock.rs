//! Translates timestamps from a node's clock to this process's clock.

use proto_api::v1;

use crate::seam::WatchItem;

/// Two clocks may drift apart by one millisecond in this many. That is NTP's limit.
const DRIFT_PERIOD_MS: u64 = 2_000;

/// The estimate is unreliable when all messages have taken longer than the first of these, for as
/// long as the second.
const SLOW_MS: i64 = 2_000;
const UNRELIABLE_AFTER_MS: u64 = 5 * 60_000;

/// Estimates one node's clock from the messages of one watch.
///
/// A message's offset is the local time of its arrival minus the time at which the node sent it: the
/// clock skew plus the transit time. The message with the smallest offset is assumed to have taken no
/// time, so ages leave out the link's latency.
#[derive(Debug)]
pub(super) struct NodeClockEstimator {
    offset: i64,
    /// Up to when `offset` allows for drift.
    drifted_ms: u64,
    /// When the last message arrived that was not slow.
    fast_ms: u64,
}

impl NodeClockEstimator {
    pub(super) fn new(first: &v1::WatchResponse, now_ms: u64) -> Self {
        let mut clock = Self {
            offset: i64::MAX,
            drifted_ms: now_ms,
            fast_ms: now_ms,
        };
        clock.observe(first, now_ms);
        clock
    }

    /// Learns from a message that has arrived at `now_ms`.
    pub(super) fn observe(&mut self, message: &v1::WatchResponse, now_ms: u64) {
        let sent_at_ms = message.sent_at_ms;
        let drift = (now_ms - self.drifted_ms) / DRIFT_PERIOD_MS;
        self.drifted_ms += drift * DRIFT_PERIOD_MS;

        let offset = now_ms.wrapping_sub(sent_at_ms).cast_signed();
        self.offset = self.offset.saturating_add_unsigned(drift).min(offset);
        if offset.saturating_sub(self.offset) < SLOW_MS {
            self.fast_ms = now_ms;
        }
    }

    /// Either the connection's buffers are full, or a clock was corrected faster than by drift. Only a
    /// new connection tells which.
    pub(super) fn is_unreliable(&self, now_ms: u64) -> bool {
        now_ms - self.fast_ms > UNRELIABLE_AFTER_MS
    }

    /// Rewrites the time of an item whose messages were observed.
    pub(super) fn translate(&self, mut item: WatchItem) -> WatchItem {
        if let WatchItem::Deltas {
            applied_at_ms: at_ms,
            ..
        }
        | WatchItem::Heartbeat { at_ms, .. }
        | WatchItem::SnapshotEnd { at_ms, .. } = &mut item
        {
            *at_ms = self.local_ms(*at_ms);
        }
        item
    }

    fn local_ms(&self, at_ms: u64) -> u64 {
        // Zero means unknown.
        if at_ms == 0 {
            return 0;
        }
        at_ms.saturating_add_signed(self.offset)
    }
}

#[cfg(test)]
mod tests {
    use proto_api::v1::watch_response::Item;

    use super::*;

    /// The node's clock is an hour ahead.
    const LOCAL_MS: u64 = 1_700_000_000_000;
    const NODE_MS: u64 = LOCAL_MS + 3_600_000;

    /// The ages of items, from the seconds at which each was current, was sent, and arrived.
    fn ages<const N: usize>(items: [(u64, u64, u64); N]) -> [u64; N] {
        let mut clock = NodeClockEstimator::new(&v1::WatchResponse::default(), LOCAL_MS);
        items.map(|(current, sent, arrived)| {
            let at_ms = NODE_MS + current * 1000;
            let message = v1::WatchResponse {
                item: Some(Item::Heartbeat(v1::Heartbeat {
                    at_ms,
                    ..Default::default()
                })),
                sent_at_ms: NODE_MS + sent * 1000,
            };

            let now_ms = LOCAL_MS + arrived * 1000;
            clock.observe(&message, now_ms);
            (now_ms - clock.local_ms(at_ms)).div_ceil(1000)
        })
    }

    #[test]
    fn age_includes_a_backlog_from_the_first_message_on() {
        assert_eq!(ages([(5, 30, 30), (7, 31, 31)]), [25, 24]);
    }

    #[test]
    fn age_includes_buffering_delay_that_lasts_twenty_minutes() {
        let late = |second| (second - 20, second - 20, second);

        let ages = ages([(0, 0, 0), late(400), late(800), late(1200)]);

        assert_eq!(ages, [0, 20, 20, 20]);
    }

    #[test]
    fn age_leaves_out_the_drift_of_a_clock() {
        assert_eq!(ages([(0, 0, 0), (4_998, 4_998, 5_000)]), [0, 0]);
    }

    #[test]
    fn clock_offset_is_unreliable_after_minutes_without_a_fast_message() {
        let sent_at = |sent_at_ms| v1::WatchResponse {
            item: None,
            sent_at_ms,
        };

        for (transit_ms, is_unreliable) in [(500, false), (9_000, true)] {
            let mut clock = NodeClockEstimator::new(&sent_at(NODE_MS), LOCAL_MS);
            let now_ms = LOCAL_MS + 400_000 + transit_ms;

            clock.observe(&sent_at(NODE_MS + 400_000), now_ms);

            assert_eq!(clock.is_unreliable(now_ms), is_unreliable);
        }
    }

    #[test]
    fn clock_conversion_leaves_an_unset_timestamp_at_zero() {
        let first = v1::WatchResponse {
            item: None,
            sent_at_ms: 5,
        };
        assert_eq!(NodeClockEstimator::new(&first, LOCAL_MS).local_ms(0), 0);
    }
}
