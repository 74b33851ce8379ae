//! The priorities of the requests at one endpoint.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// For so long after a request, more of its priority are expected.
const EXPECTED_FOR: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct InFlightPriorities {
    in_flight: BTreeMap<i32, u32>,
    /// The highest recent priority, and when it was last sent.
    highest: Option<(i32, Instant)>,
}

impl InFlightPriorities {
    pub(super) fn begin(&mut self, priority: Option<i32>, now: Instant) {
        let Some(priority) = priority else {
            return;
        };
        *self.in_flight.entry(priority).or_default() += 1;
        self.expect(priority, now);
    }

    pub(super) fn expect(&mut self, priority: i32, now: Instant) {
        if !self.expects_above(priority, now) {
            self.highest = Some((priority, now));
        }
    }

    pub(super) fn end(&mut self, priority: Option<i32>) {
        let Some(priority) = priority else {
            return;
        };
        match self.in_flight.get_mut(&priority) {
            Some(requests) if *requests > 1 => *requests -= 1,
            _ => _ = self.in_flight.remove(&priority),
        }
    }

    pub(super) fn requests_below(&self, priority: i32) -> u32 {
        self.in_flight
            .range(..priority)
            .map(|(_, requests)| requests)
            .sum()
    }

    pub(super) fn has_only_highest(&self) -> bool {
        self.highest
            .is_none_or(|(highest, _)| self.requests_below(highest) == 0)
    }

    pub(super) fn expects_above(&self, priority: i32, now: Instant) -> bool {
        self.highest.is_some_and(|(highest, sent_at)| {
            highest > priority && now.duration_since(sent_at) < EXPECTED_FOR
        })
    }
}
