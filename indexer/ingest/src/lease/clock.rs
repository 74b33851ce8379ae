//! Estimates the store's clock from the times in its responses, so that the machines' clocks need
//! not agree.

use proto_model::Timestamp;
use tokio::time::Instant;

/// The store's time at `origin` was between `low` and `high`, in microseconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct StoreClockEstimate {
    origin: Instant,
    low: u64,
    high: u64,
}

impl StoreClockEstimate {
    /// The store read `time` from its clock between `asked_at` and `answered_at`. Earlier answers
    /// narrow that down, unless they contradict it: then a clock was set, or another node leads.
    pub(super) fn after_answer(
        before: Option<Self>,
        asked_at: Instant,
        time: Timestamp,
        answered_at: Instant,
    ) -> Self {
        let answered = Self {
            origin: answered_at,
            low: time.0,
            high: time.0.saturating_add(micros_between(asked_at, answered_at)),
        };

        let narrowed = before.map(|before| Self {
            low: answered.low.max(before.at_least(answered_at).0),
            high: answered.high.min(before.at_most(answered_at).0),
            ..answered
        });
        narrowed
            .filter(|clock| clock.low <= clock.high)
            .unwrap_or(answered)
    }

    pub(super) fn at_least(self, moment: Instant) -> Timestamp {
        self.shifted(self.low, moment)
    }

    pub(super) fn at_most(self, moment: Instant) -> Timestamp {
        self.shifted(self.high, moment)
    }

    fn shifted(self, at_origin: u64, moment: Instant) -> Timestamp {
        let later = at_origin.saturating_add(micros_between(self.origin, moment));
        Timestamp(later.saturating_sub(micros_between(moment, self.origin)))
    }
}

/// 0 if `to` is the earlier one.
fn micros_between(from: Instant, to: Instant) -> u64 {
    to.saturating_duration_since(from).as_micros() as u64
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn store_clock_keeps_tightest_bounds_and_resets_on_a_jump() {
        let start = Instant::now();
        let at = |micros| start + Duration::from_micros(micros);
        let bounds =
            |clock: StoreClockEstimate| (clock.at_least(at(900)).0, clock.at_most(at(900)).0);

        let quick = StoreClockEstimate::after_answer(None, at(0), Timestamp(5_005), at(10));
        assert_eq!(bounds(quick), (5_895, 5_905));

        let slow =
            StoreClockEstimate::after_answer(Some(quick), at(100), Timestamp(5_105), at(800));
        assert_eq!(bounds(slow), (5_895, 5_905));

        let set_back =
            StoreClockEstimate::after_answer(Some(slow), at(990), Timestamp(1_000), at(1_000));
        assert_eq!(bounds(set_back), (900, 910));
    }
}
