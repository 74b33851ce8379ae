//! Notices an address behind which several engines take turns, such as a Kubernetes Service.
//!
//! The start time of one engine never decreases, and its counters decrease only with a restart. So
//! scrapes that step back again and again, without a failure in between, come from several engines.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::{Engine, EngineMetricsSample};

/// So many steps back within [`WINDOW`] are no restarts.
const STEPS_BACK_MIN: usize = 3;
const WINDOW: Duration = Duration::from_secs(5 * 60);

#[derive(Debug, Default)]
pub(crate) struct SharedAddressDetector {
    /// The start time and the work of this picker's last scrape, if that has succeeded. Other pickers'
    /// samples may arrive out of order, so they do not count.
    last: Option<(Option<u64>, f64)>,
    /// The latest steps back, oldest first.
    steps_back: VecDeque<Instant>,
}

impl SharedAddressDetector {
    pub(crate) fn scraped(&mut self, sample: &EngineMetricsSample) {
        let start = sample.process_start_ms;
        let Some((start_before, work_before)) = self.last.replace((start, sample.work)) else {
            return;
        };

        let is_step_back = match start.zip(start_before) {
            Some((start, start_before)) => start < start_before,
            None => sample.work < work_before,
        };
        if is_step_back {
            if self.steps_back.len() == STEPS_BACK_MIN {
                self.steps_back.pop_front();
            }
            self.steps_back.push_back(sample.sampled_at);
        }
    }

    /// The engine may be restarting.
    pub(crate) fn scrape_failed(&mut self) {
        self.last = None;
    }

    fn has_several_engines(&self, now: Instant) -> bool {
        self.steps_back.len() == STEPS_BACK_MIN && now - self.steps_back[0] < WINDOW
    }
}

impl Engine {
    /// Whether the metrics at this address come from several engines in turn.
    pub fn is_several_engines(&self) -> bool {
        let process = self.process.lock();
        process.shared_address.has_several_engines(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use pool_load::Load;

    use super::*;

    /// Each scrape has a start time, where 0 is none, and its work. Negative work is a failure.
    fn after(scrapes: &[(u64, i32)]) -> SharedAddressDetector {
        let mut shared_address = SharedAddressDetector::default();
        for &(start, work) in scrapes {
            let mut sample = EngineMetricsSample::of(Load::default());
            sample.process_start_ms = (start > 0).then_some(start);
            sample.work = work.into();
            if work < 0 {
                shared_address.scrape_failed();
            } else {
                shared_address.scraped(&sample);
            }
        }
        shared_address
    }

    #[test]
    fn several_engines_behind_one_address_are_distinguished_from_restarts() {
        for (scrapes, expected) in [
            ([(2, 0), (1, 0)].repeat(3), true),
            ([(0, 90), (0, 7)].repeat(3), true),
            ([(0, 90), (0, 7)].repeat(2), false),
            ([(0, 90), (0, -1), (0, 0)].repeat(9), false),
            (
                Vec::from_iter((1..9).map(|start| (start, 9 - start as i32))),
                false,
            ),
        ] {
            let shared_address = after(&scrapes);
            let now = Instant::now();

            assert_eq!(
                shared_address.has_several_engines(now),
                expected,
                "{scrapes:?}"
            );
            assert!(!shared_address.has_several_engines(now + WINDOW));
        }
    }
}
