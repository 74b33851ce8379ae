//! Hedged requests: their budget, and the latency after which they are sent.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The most hedges that the budget can save up.
const BURST: f64 = 10.0;

/// The weight of one outcome in the moving average of wins.
const WEIGHT: f64 = 1.0 / 16.0;

/// A token bucket that refills more slowly while hedges lose.
#[derive(Debug)]
pub(super) struct Hedging {
    /// The most hedges per request.
    share: f64,
    state: Mutex<HedgeBudget>,
}

#[derive(Debug)]
struct HedgeBudget {
    saved: f64,
    /// The recent share of hedges that answered first, 0 to 1.
    wins: f64,
}

impl Hedging {
    pub(super) fn new(share: f64) -> Self {
        let state = HedgeBudget {
            saved: 1.0,
            wins: 0.5,
        };
        Self {
            share,
            state: Mutex::new(state),
        }
    }

    /// Refills the budget for one request. If most hedges lose, a tenth of the share remains, to
    /// detect when that changes.
    pub(super) fn sent(&self) {
        let mut state = self.state();
        let refill_factor = (2.0 * state.wins).clamp(0.1, 1.0);
        state.saved = (state.saved + self.share * refill_factor).min(BURST);
    }

    /// Takes one hedge from the budget, if there is one.
    pub(super) fn take(&self) -> bool {
        let mut state = self.state();
        let is_available = self.share > 0.0 && state.saved >= 1.0;
        if is_available {
            state.saved -= 1.0;
        }
        is_available
    }

    /// `won`: the hedge answered first.
    pub(super) fn ended(&self, won: bool) {
        let outcome = if won { 1.0 } else { 0.0 };
        let mut state = self.state();
        state.wins += WEIGHT * (outcome - state.wins);
    }

    fn state(&self) -> MutexGuard<'_, HedgeBudget> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Answers that are remembered per class.
const WINDOW: usize = 64;

const SAMPLES_MIN: usize = 16;

/// Upper bounds of the size classes, in bytes. One more class takes the larger prompts.
const CLASSES: [usize; 3] = [8 << 10, 64 << 10, 512 << 10];

/// Recent latencies by prompt size. Long prompts take longer to tokenise, which must not make a
/// scorer look slow.
#[derive(Debug, Default)]
pub(super) struct LatencyByPromptSize {
    classes: [Mutex<LatencyWindow>; CLASSES.len() + 1],
}

#[derive(Debug, Clone)]
struct LatencyWindow {
    micros: [u32; WINDOW],
    seen: usize,
}

impl Default for LatencyWindow {
    fn default() -> Self {
        Self {
            micros: [0; WINDOW],
            seen: 0,
        }
    }
}

impl LatencyByPromptSize {
    pub(super) fn note(&self, bytes: usize, took: Duration) {
        let mut window = self.window(bytes);
        let slot = window.seen % WINDOW;
        window.micros[slot] = u32::try_from(took.as_micros()).unwrap_or(u32::MAX);
        window.seen = window.seen.saturating_add(1);
    }

    /// `None` if there are too few samples.
    pub(super) fn p95(&self, bytes: usize) -> Option<Duration> {
        // The window is copied, so that the lock is not held during the selection.
        let mut window = self.window(bytes).clone();
        let seen = window.seen.min(WINDOW);
        if seen < SAMPLES_MIN {
            return None;
        }

        let known = &mut window.micros[..seen];
        let (_, p95, _) = known.select_nth_unstable(seen * 19 / 20);
        Some(Duration::from_micros(u64::from(*p95)))
    }

    fn window(&self, bytes: usize) -> MutexGuard<'_, LatencyWindow> {
        let class = CLASSES.iter().position(|bound| bytes <= *bound);
        self.classes[class.unwrap_or(CLASSES.len())]
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn taken(hedging: &Hedging, requests: usize, won: bool) -> usize {
        let asked = (0..requests).filter(|_| {
            hedging.sent();
            let taken = hedging.take();
            if taken {
                hedging.ended(won);
            }
            taken
        });
        asked.count()
    }

    #[test]
    fn hedged_requests_stay_within_their_budget() {
        let share = taken(&Hedging::new(0.1), 1000, true);
        assert!((90..=101).contains(&share), "{share}");
        assert_eq!(taken(&Hedging::new(0.0), 1000, true), 0);
    }

    #[test]
    fn hedging_backs_off_if_hedges_never_win() {
        let hedging = Hedging::new(0.1);
        taken(&hedging, 2000, false);
        let share = taken(&hedging, 2000, false);
        assert!((1..=40).contains(&share), "{share}");
    }

    #[test]
    fn p95_latency_is_tracked_per_request_size_class() {
        let latency = LatencyByPromptSize::default();
        for millis in 1..=20 {
            latency.note(100, Duration::from_millis(millis));
        }
        latency.note(1 << 20, Duration::from_secs(3));

        assert_eq!(latency.p95(200), Some(Duration::from_millis(20)));
        assert_eq!(latency.p95(1 << 20), None, "one answer says nothing");

        for _ in 0..WINDOW {
            latency.note(100, Duration::from_millis(2));
        }
        assert_eq!(latency.p95(0), Some(Duration::from_millis(2)));
    }
}
