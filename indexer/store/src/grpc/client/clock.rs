//! Translates timestamps from a node's clock to this process's clock.

use std::time::Duration;

use tokio::time::Instant;

use crate::clocks::steady_ms;
use crate::seam::WatchItem;

/// The smallest offset is taken over the current window and the previous one. Older offsets are
/// dropped, because clocks drift, and because those of 110cea05 and before can step.
const WINDOW: Duration = Duration::from_secs(5 * 60);

/// Estimates one node's clock from the items of one watch.
///
/// An item's offset is the local time of its arrival minus its timestamp: the clock skew plus the
/// transit time. The item with the smallest offset is assumed to have no delay, so any larger
/// offset is delay. A delay common to all items is indistinguishable from skew.
#[derive(Debug)]
pub(super) struct NodeClock {
    begin: Instant,
    /// The smallest offset of the previous window.
    previous: Option<i64>,
    current: Option<MinOffset>,
}

#[derive(Debug, Clone, Copy)]
struct MinOffset {
    offset: i64,
    since: Instant,
}

impl NodeClock {
    pub(super) fn new() -> Self {
        Self {
            begin: Instant::now(),
            previous: None,
            current: None,
        }
    }

    /// Rewrites the item's timestamp to the best estimate on this process's clock.
    pub(super) fn translate(&mut self, mut item: WatchItem) -> WatchItem {
        if let WatchItem::Deltas {
            applied_at_ms: at_ms,
            ..
        }
        | WatchItem::Heartbeat { at_ms, .. } = &mut item
        {
            *at_ms = self.local_ms(*at_ms);
        }
        item
    }

    fn local_ms(&mut self, at_ms: u64) -> u64 {
        // Zero means unknown.
        if at_ms == 0 {
            return 0;
        }
        let delay = self.delay(Instant::now(), at_ms);
        steady_ms().saturating_sub(delay).max(1)
    }

    /// The delay in milliseconds, relative to the fastest item, of an item that arrived at `now`
    /// with the node's timestamp `at_ms`.
    fn delay(&mut self, now: Instant, at_ms: u64) -> u64 {
        let local = milliseconds(now.saturating_duration_since(self.begin));
        let offset = local.saturating_sub(i64::try_from(at_ms).unwrap_or(i64::MAX));

        let fresh = MinOffset { offset, since: now };
        let current = match self.current {
            None => fresh,
            Some(smallest) => match now.saturating_duration_since(smallest.since) {
                age if age < WINDOW => MinOffset {
                    offset: smallest.offset.min(offset),
                    since: smallest.since,
                },
                age => {
                    self.previous = (age < 2 * WINDOW).then_some(smallest.offset);
                    fresh
                }
            },
        };
        self.current = Some(current);

        let smallest = self
            .previous
            .map_or(current.offset, |previous| previous.min(current.offset));
        offset.saturating_sub(smallest).unsigned_abs()
    }
}

fn milliseconds(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Items as (seconds here since the watch began, the node's milliseconds).
    fn delays<const N: usize>(items: [(f64, u64); N]) -> [u64; N] {
        let mut clock = NodeClock::new();
        let begin = clock.begin;
        items.map(|(seconds, at)| clock.delay(begin + Duration::from_secs_f64(seconds), at))
    }

    #[test]
    fn an_item_is_as_late_as_it_is_beyond_the_fastest() {
        let noon = 1_700_000_000_000;
        let items = [
            (0.005, noon),
            (1.002, noon + 1000),
            (5.0, noon + 2000),
            (5.0, noon + 4900),
            (6.002, noon + 6000),
        ];
        assert_eq!(delays(items), [0, 0, 2998, 98, 0]);
    }

    #[test]
    fn a_delay_that_was_there_from_the_beginning_cannot_be_seen() {
        assert_eq!(delays([(3.0, 10_000), (4.0, 11_000)]), [0, 0]);
        // Once that delay has ended, a new one is visible.
        let items = [(3.0, 10_000), (4.0, 14_000), (8.0, 15_000)];
        assert_eq!(delays(items), [0, 0, 3000]);
    }

    #[test]
    fn a_clock_that_was_set_back_is_forgiven_after_some_minutes() {
        let hour = 3_600_000;
        let at = |second: u64| second * 1000 + 2 * hour;
        let items = [
            (1.0, at(1)),
            (2.0, at(2) - hour),
            (299.0, at(299) - hour),
            (302.0, at(302) - hour),
            (603.0, at(603) - hour),
            (904.0, at(904) - hour),
        ];
        assert_eq!(delays(items), [0, hour, hour, hour, 0, 0]);
        // A clock that is set forward is followed at once.
        let items = [(1.0, at(1)), (2.0, at(2) + hour), (3.0, at(3) + hour)];
        assert_eq!(delays(items), [0, 0, 0]);
    }

    #[test]
    fn what_carries_no_time_gets_none() {
        let beat = |at_ms| WatchItem::Heartbeat {
            revision: proto_model::Revision(1),
            at_ms,
            fingerprint: None,
        };
        let mut clock = NodeClock::new();
        assert_eq!(clock.translate(beat(0)), beat(0));
        assert_ne!(clock.translate(beat(5)), beat(5));
    }
}
