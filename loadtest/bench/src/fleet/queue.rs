//! The simulation's event queue, the state of its requests, and the clients' latency.

use std::collections::BTreeMap;
use std::f64::consts::TAU;
use std::time::Duration;

use rand::Rng as _;
use rand::rngs::SmallRng;
use simulator::engine::CacheEvent;

#[derive(Debug)]
pub(crate) enum Event {
    /// A request reaches the router.
    Arrives { request: usize },
    /// A request reaches an engine that was chosen for it.
    Admitted { request: usize, engine: usize },
    /// An engine's step is over.
    StepEnds { engine: usize },
    /// An engine's events reach the index.
    Published {
        engine: usize,
        events: Vec<CacheEvent>,
    },
    /// Engines are asked for their loads.
    Scrape,
    /// An engine leaves the pool.
    Leaves { engine: usize },
    /// An engine returns to the pool once it has answered all its requests.
    Returns { engine: usize },
}

/// Events by time; simultaneous events in the order in which they were scheduled.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    events: BTreeMap<(Duration, u64), Event>,
    scheduled: u64,
}

impl Queue {
    pub(crate) fn at(&mut self, time: Duration, event: Event) {
        self.scheduled += 1;
        self.events.insert((time, self.scheduled), event);
    }

    pub(crate) fn next(&mut self) -> Option<(Duration, Event)> {
        let ((time, _), event) = self.events.pop_first()?;
        Some((time, event))
    }
}

/// The progress of one request of the running stage.
#[derive(Debug, Clone, Default)]
pub(crate) struct Request {
    pub(crate) user: u32,
    /// When the client sent it.
    pub(crate) sent: Duration,
    /// The engine that answers.
    pub(crate) engine: usize,
    pub(crate) prompt_tokens: u32,
    /// Prompt tokens that the router expected in the engine's cache, and those that were.
    pub(crate) predicted: u32,
    pub(crate) cached: u32,
    /// From its first step at its current engine to the first token there.
    pub(crate) prefill: Duration,
    /// When the first token came, and the last so far.
    pub(crate) first: Option<Duration>,
    pub(crate) last: Duration,
    pub(crate) generated: u32,
    pub(crate) refused: bool,
}

/// The P90 of the standard normal distribution.
const Z90: f64 = 1.281_551_565_5;

/// Time between a client and the router: log-normal, drawn per request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientLatency {
    mu: f64,
    sigma: f64,
}

impl ClientLatency {
    /// With `mean = exp(mu + sigma²/2)` and `p90 = exp(mu + z sigma)`, the smaller solution
    /// for sigma: up to `p90 = 2.27 mean` there is one.
    pub(crate) fn new((mean, p90): (f64, f64)) -> Self {
        let ratio = (p90 / mean).ln();
        let sigma = Z90 - (Z90 * Z90 - 2.0 * ratio).max(0.0).sqrt();
        Self {
            mu: mean.ln() - sigma * sigma / 2.0,
            sigma,
        }
    }

    pub(crate) fn draw(&self, random: &mut SmallRng) -> Duration {
        let radius = (-2.0 * (1.0 - random.random::<f64>()).ln()).sqrt();
        let normal = radius * (TAU * random.random::<f64>()).cos();
        Duration::from_secs_f64((self.mu + self.sigma * normal).exp())
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn what_is_drawn_has_the_mean_and_the_ninth_decile() {
        let (latency, mut random) = (ClientLatency::new((0.25, 0.45)), SmallRng::seed_from_u64(7));
        let draw = |_| latency.draw(&mut random).as_secs_f64();
        let mut drawn: Vec<f64> = (0..100_000).map(draw).collect();
        drawn.sort_by(f64::total_cmp);
        let mean = drawn.iter().sum::<f64>() / 1e5;
        assert!((mean - 0.25).abs() < 0.005, "{mean}");
        assert!((drawn[90_000] - 0.45).abs() < 0.01, "{}", drawn[90_000]);
    }
}
