//! Decides when to end a drain automatically, because the drained engine has left the pool.
//!
//! A picker *holds* a drain while its pool still lists the engine. A picker that sees the engine leave
//! ends the drain in the store, but only if no other picker holds it. So one picker with a stale or
//! empty view cannot end a drain. Once all pickers have seen the engine leave, an engine at the same
//! address counts as a new one.
//!
//! The drain of one address of a host name ends when DNS drops the address, as DNS does for an
//! unready pod.

use std::collections::BTreeMap;
use std::time::Duration;

use pool_discovery::DrainedEnginePresence;
use tokio::time::Instant;

/// How long a picker that has never listed the engine waits before it takes the engine for gone. The
/// longer time is for an engine that other pickers may have from their own flags.
const LEFT_OUT_FOR: Duration = Duration::from_secs(3);
const UNLISTED_FOR: Duration = Duration::from_secs(3_600);

/// How long a picker still counts that held the drain when it stopped. It may be restarting.
const HOLDER_TTL: Duration = Duration::from_secs(600);

/// Pickers see an engine leave within this time of each other. If the engine is back here and another
/// picker goes on holding its drain, only this picker's view had failed.
const SEEN_BY_ALL_WITHIN: Duration = Duration::from_secs(10);

/// What the other pickers of the pool say of one drain.
#[derive(Debug, Default)]
pub(super) struct OtherPickerReports {
    /// For each picker that is heard and has applied the drain, whether it holds the drain.
    pub(super) holds: BTreeMap<u64, bool>,
    /// Some picker may list the engine without being in `holds`.
    pub(super) are_uncertain: bool,
}

/// What one picker has seen of a drained engine.
#[derive(Debug, Default)]
pub(super) struct DrainEnding {
    was_present: bool,
    has_left: bool,
    /// The last sighting, and since when it has been that.
    sighted: Option<(DrainedEnginePresence, Instant)>,
    /// When each other picker was last heard to hold the drain, while this one did not list the engine.
    holders: BTreeMap<u64, Instant>,
    is_due: bool,
}

impl DrainEnding {
    pub(super) fn observe(
        &mut self,
        sighting: DrainedEnginePresence,
        others: &OtherPickerReports,
        now: Instant,
    ) {
        // The engine's successor may have requests by now, so the drain must not come back.
        if self.is_due {
            return;
        }

        let since = match self.sighted {
            Some((last, since)) if last == sighting => since,
            _ => now,
        };
        self.sighted = Some((sighting, since));
        let lasted = now - since;

        let is_held_by_other = others.holds.values().any(|holds| *holds);
        self.has_left = match sighting {
            DrainedEnginePresence::Present => {
                self.was_present = true;
                self.has_left && !(is_held_by_other && lasted >= SEEN_BY_ALL_WITHIN)
            }
            DrainedEnginePresence::LeftOut => {
                self.has_left || self.was_present || lasted >= LEFT_OUT_FOR
            }
            DrainedEnginePresence::Unlisted => {
                self.has_left || self.was_present || lasted >= UNLISTED_FOR
            }
            DrainedEnginePresence::EmptyPool => self.has_left || self.was_present,
            DrainedEnginePresence::Unknown => self.has_left,
        };

        self.note_holders(others, now);
        self.is_due = self.has_left && self.holders.is_empty() && !others.are_uncertain;
    }

    fn note_holders(&mut self, others: &OtherPickerReports, now: Instant) {
        if self.was_present && !self.has_left {
            self.holders.clear();
            return;
        }

        for (&picker, &holds) in &others.holds {
            if holds {
                self.holders.insert(picker, now);
            } else {
                self.holders.remove(&picker);
            }
        }
        self.holders
            .retain(|_, heard_at| now - *heard_at < HOLDER_TTL);
    }

    /// A picker that has not read its pool may list the engine, so it holds the drain too.
    pub(super) fn is_held(&self) -> bool {
        let is_unknown = matches!(self.sighted, Some((DrainedEnginePresence::Unknown, _)));
        (self.was_present || is_unknown) && !self.has_left
    }

    /// Whether this picker is to end the drain. It obeys the drain until then.
    pub(super) fn is_due(&self) -> bool {
        self.is_due
    }
}

#[cfg(test)]
mod tests {
    use DrainedEnginePresence::{EmptyPool, LeftOut, Present, Unknown, Unlisted};

    use super::*;

    #[derive(Clone, Copy)]
    enum Other {
        Holds,
        Lacks,
        Stopped,
        Unheard,
    }
    use Other::{Holds, Lacks, Stopped, Unheard};

    /// The second of the first step after which the drain is due. A step has its second, this picker's
    /// sighting, and what the one other picker says.
    fn due_at(steps: &[(u64, DrainedEnginePresence, Other)]) -> Option<u64> {
        let start = Instant::now();
        let mut ending = DrainEnding::default();

        for &(second, sighting, other) in steps {
            let mut others = OtherPickerReports::default();
            match other {
                Holds | Lacks => others.holds = [(1, matches!(other, Holds))].into(),
                Unheard => others.are_uncertain = true,
                Stopped => {}
            }

            ending.observe(sighting, &others, start + Duration::from_secs(second));
            if ending.is_due() {
                return Some(second);
            }
        }
        None
    }

    #[test]
    fn a_drain_ends_when_the_last_picker_has_seen_its_engine_leave() {
        for gone in [LeftOut, Unlisted, EmptyPool] {
            let steps = [(0, Present, Holds), (1, gone, Holds), (2, gone, Lacks)];
            assert_eq!(due_at(&steps), Some(2), "{gone:?}");
        }
    }

    #[test]
    fn drain_ends_even_if_a_new_engine_reuses_the_address() {
        let steps = [
            (0, Present, Holds),
            (1, LeftOut, Holds),
            (2, Present, Holds),
            (5, Present, Lacks),
        ];
        assert_eq!(due_at(&steps), Some(5));
    }

    #[test]
    fn drain_outlasts_one_pickers_empty_pool_while_the_other_restarts() {
        let steps = [
            (0, Present, Holds),
            (1, EmptyPool, Holds),
            (100, EmptyPool, Stopped),
            (600, EmptyPool, Stopped),
            (601, EmptyPool, Stopped),
        ];
        assert_eq!(due_at(&steps), Some(601));
    }

    #[test]
    fn drain_does_not_end_after_a_pickers_pool_was_briefly_empty() {
        let steps = [
            (0, Present, Holds),
            (1, EmptyPool, Holds),
            (2, Present, Holds),
            (12, Present, Holds),
            (9_000, Present, Stopped),
        ];
        assert_eq!(due_at(&steps), None);
    }

    #[test]
    fn drain_end_does_not_wait_for_a_picker_that_stopped_earlier() {
        let steps = [
            (0, Present, Holds),
            (1, Present, Stopped),
            (2, LeftOut, Stopped),
        ];
        assert_eq!(due_at(&steps), Some(2));
    }

    #[test]
    fn ended_drain_does_not_apply_to_a_successor_engine() {
        let start = Instant::now();
        let mut ending = DrainEnding::default();
        ending.observe(Present, &OtherPickerReports::default(), start);
        ending.observe(LeftOut, &OtherPickerReports::default(), start);

        let new_pickers = OtherPickerReports {
            holds: [(1, true)].into(),
            are_uncertain: true,
        };
        for second in [1, 60] {
            ending.observe(Present, &new_pickers, start + Duration::from_secs(second));
            assert!(ending.is_due() && !ending.is_held(), "{second}");
        }
    }

    #[test]
    fn drain_is_kept_until_the_picker_has_read_its_pool() {
        let mut ending = DrainEnding::default();
        let held = [Unknown, LeftOut].map(|sighting| {
            ending.observe(sighting, &OtherPickerReports::default(), Instant::now());
            ending.is_held()
        });
        assert_eq!(held, [true, false]);
    }

    #[test]
    fn drain_does_not_end_without_updates_from_the_other_pickers() {
        let steps = [
            (0, Present, Lacks),
            (1, LeftOut, Unheard),
            (9_000, LeftOut, Unheard),
        ];
        assert_eq!(due_at(&steps), None);
    }

    #[test]
    fn drain_of_a_never_listed_engine_ends_only_if_discovery_could_list_it() {
        for (sighting, expected) in [
            (LeftOut, Some(3)),
            (Unlisted, Some(3_600)),
            (EmptyPool, None),
            (Unknown, None),
        ] {
            let steps = [0, 3, 3_599, 3_600].map(|second| (second, sighting, Stopped));
            assert_eq!(due_at(&steps), expected, "{sighting:?}");
        }
    }
}
