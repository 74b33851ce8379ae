//! The clocks of a store's process. Time synchronization may step the system clock either way, and
//! no age or lifetime may change by that.
//!
//! | clock | for | after a step of the system clock |
//! |---|---|---|
//! | [`steady_ms`] | the items of a watch | ignores it, because a reader takes any lag for delay |
//! | [`clock`] | leases, routes and drains | slews, so that it comes to agree with the next leader's |
//! | [`system_clock`] | the first revision of a history | steps |
//!
//! If Redis's clock is stepped, or a new leader or master has another time, recorded routes expire
//! early or late, and engines can be `suspect` for about a second.

use std::sync::LazyLock;
use std::time::{Duration, Instant, UNIX_EPOCH};

use parking_lot::Mutex;
use proto_model::Timestamp;

/// [`clock`] gains or loses at most one second in this many. Between two renewals, that is far less
/// than the error that a lease tolerates.
const SLEW_DIVISOR: u64 = 20;

/// The system clock at this process's first reading, and the moment of that reading.
static START: LazyLock<(Timestamp, Instant)> = LazyLock::new(|| (system_clock(), Instant::now()));

/// Milliseconds since the Unix epoch, without any step since the start of this process.
#[must_use]
pub fn steady_ms() -> u64 {
    steady_us() / 1000
}

/// The time that a store in this process gives to commands. It never goes back and never jumps.
#[must_use]
pub fn clock() -> Timestamp {
    static CLOCK: LazyLock<Mutex<SlewedClock>> =
        LazyLock::new(|| Mutex::new(SlewedClock::at(steady_us())));

    let mut clock = CLOCK.lock();
    clock.advance(steady_us(), system_clock())
}

pub(crate) fn system_clock() -> Timestamp {
    Timestamp(micros(UNIX_EPOCH.elapsed().unwrap_or_default()))
}

fn steady_us() -> u64 {
    let (time, read_at) = *START;
    time.0.saturating_add(micros(read_at.elapsed()))
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Follows the system clock at a bounded rate.
struct SlewedClock {
    time_us: u64,
    /// The steady clock at the last reading.
    steady_us: u64,
}

impl SlewedClock {
    fn at(steady_us: u64) -> Self {
        Self {
            time_us: steady_us,
            steady_us,
        }
    }

    fn advance(&mut self, steady_us: u64, system: Timestamp) -> Timestamp {
        let elapsed = steady_us.saturating_sub(self.steady_us);
        let expected = self.time_us.saturating_add(elapsed);
        let slew = elapsed / SLEW_DIVISOR;

        self.steady_us = steady_us;
        self.time_us = system
            .0
            .clamp(expected - slew, expected.saturating_add(slew));
        Timestamp(self.time_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;
    const NOON: u64 = 1_700_000_000 * SECOND;

    #[test]
    fn clock_step_of_a_minute_is_slewed_over_twenty_minutes() {
        for stepped in [NOON - 60 * SECOND, NOON, NOON + 60 * SECOND] {
            let mut clock = SlewedClock::at(NOON);
            let mut before = NOON;

            for second in 1..=1200 {
                let elapsed = second * SECOND;
                let now = clock
                    .advance(NOON + elapsed, Timestamp(stepped + elapsed))
                    .0;
                assert!((950_000..=1_050_000).contains(&(now - before)));
                before = now;
            }
            assert_eq!(before, stepped + 1200 * SECOND);
        }
    }
}
