//! Whether an engine should get requests.
//!
//! ```text
//!  works ──refuses, ends without an answer──▶ left out for 1 s ──▶ one request tries it
//!    ▲                                            ▲ twice as long, up to 8 s │ fails
//!    └───────────────── answers ──────────────────┴──────────────────────────┘
//! ```
//! A response of any status counts as success: a bad request must not take the engine away from
//! other clients.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use services_edge::backoff::Backoff;

const PAUSES: Backoff = Backoff {
    min: Duration::from_secs(1),
    max: Duration::from_secs(8),
};

#[derive(Default)]
pub(crate) struct Availability {
    /// Lets requests to a working engine pass without the lock.
    failing: AtomicBool,
    pause: Mutex<Option<Pause>>,
    /// The engine keeps connections open but does not answer.
    hangs: AtomicBool,
}

#[derive(Clone, Copy)]
struct Pause {
    until: Instant,
    /// Pauses in a row, this one included.
    number: u32,
}

impl Availability {
    pub(crate) fn is_left_out(&self) -> bool {
        if self.hangs.load(Ordering::Relaxed) {
            return true;
        }
        let failing = self.failing.load(Ordering::Relaxed);
        failing && matches!(*self.pause.lock(), Some(pause) if Instant::now() < pause.until)
    }

    /// Whether the engine has answered since it last failed.
    pub(crate) fn works(&self) -> bool {
        !self.hangs.load(Ordering::Relaxed) && !self.failing.load(Ordering::Relaxed)
    }

    /// Whether one more request may be sent. After a pause only the first one may, until
    /// it is answered or twice the time has passed.
    pub(crate) fn admits(&self) -> bool {
        if !self.failing.load(Ordering::Relaxed) {
            return true;
        }
        let mut pause = self.pause.lock();
        let Some(pause) = pause.as_mut() else {
            return true;
        };
        let now = Instant::now();
        let admitted = now >= pause.until;
        if admitted {
            pause.number = pause.number.saturating_add(1);
            pause.until = now + PAUSES.longest(pause.number);
        }
        admitted
    }

    /// The engine refused a connection, or ended one without a response.
    pub(crate) fn failed(&self) {
        let mut pause = self.pause.lock();
        let now = Instant::now();
        let number = pause.map_or(1, |pause| pause.number);
        // Concurrent requests fail together, and start only one pause.
        if pause.is_none_or(|pause| now >= pause.until) {
            let until = now + PAUSES.longest(number);
            *pause = Some(Pause { until, number });
        }
        self.failing.store(true, Ordering::Relaxed);
    }

    pub(crate) fn answered(&self) {
        if self.failing.load(Ordering::Relaxed) {
            *self.pause.lock() = None;
            self.failing.store(false, Ordering::Relaxed);
        }
    }

    /// `hangs`: the engine did not list its models in time.
    pub(crate) fn set_hangs(&self, hangs: bool) {
        self.hangs.store(hangs, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_pause_one_request_tries_a_failed_engine() {
        let engine = Availability::default();
        assert!(engine.admits() && !engine.is_left_out());
        engine.failed();
        assert!(engine.is_left_out() && !engine.admits());
        engine.pause.lock().as_mut().unwrap().until = Instant::now();
        assert!(!engine.is_left_out());
        assert_eq!([engine.admits(), engine.admits()], [true, false]);
        engine.answered();
        assert_eq!([engine.admits(), engine.admits()], [true, true]);
    }
}
