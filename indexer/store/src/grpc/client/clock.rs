//! Translates timestamps from a node's clock to this process's clock.

use proto_api::v1;
use proto_api::v1::watch_response::Item;

use crate::seam::WatchItem;

/// The smallest offset is taken over the current window and the previous one. Older offsets are
/// dropped, because clocks drift.
const WINDOW_MS: u64 = 5 * 60_000;

/// An item that is older than this when it is sent belongs to a backlog.
const BACKLOG_MS: u64 = 2_000;

/// Estimates one node's clock from the messages of one watch.
///
/// A message's offset is the local time of its arrival minus the time at which the node sent it: the
/// clock skew plus the transit time. The message with the smallest offset is assumed to have taken no
/// time, so ages leave out the link's latency.
#[derive(Debug)]
pub(super) struct NodeClock {
    window_began_ms: u64,
    offset: i64,
    previous_offset: i64,
}

impl NodeClock {
    pub(super) fn new(first: &v1::WatchResponse, now_ms: u64) -> Self {
        let mut clock = Self {
            window_began_ms: now_ms,
            offset: i64::MAX,
            previous_offset: i64::MAX,
        };
        clock.observe(first, now_ms);
        clock
    }

    /// Learns from a message that has arrived at `now_ms`.
    pub(super) fn observe(&mut self, message: &v1::WatchResponse, now_ms: u64) {
        let item_ms = match &message.item {
            Some(Item::Changes(changes)) => changes.applied_at_ms,
            Some(Item::Heartbeat(heartbeat)) => heartbeat.at_ms,
            _ => 0,
        };
        // Nodes up to 0.2.0 give only the item's time.
        let sent_at_ms = message.sent_at_ms.max(item_ms);
        if sent_at_ms == 0 {
            return;
        }

        // A backlog fills the connection's buffers. Its messages wait there, which must not be
        // taken for drift, however long it lasts.
        if sent_at_ms - item_ms > BACKLOG_MS {
            self.window_began_ms = now_ms;
        } else if now_ms >= self.window_began_ms + WINDOW_MS {
            self.previous_offset = std::mem::replace(&mut self.offset, i64::MAX);
            self.window_began_ms = now_ms;
        }

        let offset = now_ms.wrapping_sub(sent_at_ms).cast_signed();
        self.offset = self.offset.min(offset);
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
        at_ms.saturating_add_signed(self.offset.min(self.previous_offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The node's clock is an hour ahead.
    const LOCAL_MS: u64 = 1_700_000_000_000;
    const NODE_MS: u64 = LOCAL_MS + 3_600_000;

    /// The ages of items, from the seconds at which each was current, was sent, and arrived.
    fn ages<const N: usize>(items: [(u64, Option<u64>, u64); N]) -> [u64; N] {
        let mut clock = NodeClock::new(&v1::WatchResponse::default(), LOCAL_MS);
        items.map(|(current, sent, arrived)| {
            let at_ms = NODE_MS + current * 1000;
            let message = v1::WatchResponse {
                item: Some(Item::Heartbeat(v1::Heartbeat {
                    at_ms,
                    ..Default::default()
                })),
                sent_at_ms: sent.map_or(0, |sent| NODE_MS + sent * 1000),
            };

            let now_ms = LOCAL_MS + arrived * 1000;
            clock.observe(&message, now_ms);
            (now_ms - clock.local_ms(at_ms)) / 1000
        })
    }

    #[test]
    fn age_includes_a_backlog_from_the_first_message_on() {
        assert_eq!(ages([(5, Some(30), 30), (7, Some(31), 31)]), [25, 24]);
    }

    #[test]
    fn age_includes_the_time_in_buffers_however_long_a_backlog_lasts() {
        let late = |second| (second - 20, Some(second - 8), second);

        let ages = ages([(0, Some(0), 0), late(400), late(800), late(1200)]);

        assert_eq!(ages, [0, 20, 20, 20]);
    }

    #[test]
    fn age_at_an_older_node_is_the_delay_beyond_its_fastest_item() {
        assert_eq!(ages([(0, None, 0), (2, None, 5), (6, None, 6)]), [0, 3, 0]);
    }

    #[test]
    fn clock_drift_is_forgotten_after_two_windows() {
        let drifted = |second| (second - 2, Some(second - 2), second);

        let ages = ages([(0, Some(0), 0), drifted(299), drifted(302), drifted(603)]);

        assert_eq!(ages, [0, 2, 2, 0]);
    }

    #[test]
    fn unknown_time_stays_unknown() {
        let first = v1::WatchResponse {
            item: None,
            sent_at_ms: 5,
        };
        assert_eq!(NodeClock::new(&first, LOCAL_MS).local_ms(0), 0);
    }
}
