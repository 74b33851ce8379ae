//! Only a steady engine of a large pool is scraped less often.

use std::net::SocketAddr;
use std::sync::Arc;

use pool_load::{InFlightLoad, Load, Policy};
use tokio::time::Instant;

use super::polls::unasked;
use crate::{EngineId, EngineMetricsSample, InFlightLoadSource};

struct Situation {
    engines: u8,
    steady_samples: u32,
    sample: EngineMetricsSample,
    known: InFlightLoad,
    policy: Policy,
}

impl InFlightLoadSource for InFlightLoad {
    fn at_engine(&self, _: EngineId, _: Instant) -> InFlightLoad {
        *self
    }
}

/// The reader's delay and the one that other pickers grant it, for a changed steady engine.
fn delays_ms(change: impl FnOnce(&mut Situation)) -> [u128; 2] {
    let mut situation = Situation {
        engines: 65,
        steady_samples: 3,
        sample: EngineMetricsSample::of(Load {
            running: 10,
            kv_usage: 0.5,
            kv_tokens: 100_000,
            ..Load::default()
        }),
        known: InFlightLoad {
            requests: 12,
            at_scrape: 10,
            since_scrape: 2,
            ..InFlightLoad::default()
        },
        policy: Policy::default(),
    };
    change(&mut situation);

    let addresses = (0..situation.engines).map(|host| SocketAddr::from(([10, 0, 0, host], 80)));
    let (_pool, engines) = unasked(&Vec::from_iter(addresses));
    engines.pace_scrapes(Arc::new(situation.known), &situation.policy);
    let engine = Arc::clone(&engines.current().engines[0]);
    engine.sampled(situation.sample);

    [
        engine.scrape_delay(situation.steady_samples),
        engine.longest_delay(),
    ]
    .map(|delay| delay.as_millis())
}

#[test]
fn scrapes_of_a_steady_engine_slow_down_only_in_a_large_pool() {
    assert_eq!(delays_ms(|_| ()), [990, 990]);
    assert_eq!(delays_ms(|it| it.engines = 64), [0, 0]);
}

#[test]
fn scrapes_do_not_slow_down_near_saturation() {
    let full = Load {
        kv_usage: 0.75,
        ..Load::default()
    };
    assert_eq!(delays_ms(|it| it.sample.load.waiting = 1), [0, 0]);
    assert_eq!(delays_ms(|it| it.sample.ranks.push((1, full))), [0, 0]);
    assert_eq!(delays_ms(|it| it.policy.saturated_kv_usage = 0.55), [0, 0]);
    assert_eq!(delays_ms(|it| it.sample.sleeps = true), [0, 0]);
}

#[test]
fn load_change_ends_the_scrape_delay_only_at_the_scraping_picker() {
    assert_eq!(delays_ms(|it| it.sample.load.running = 13), [0, 990]);
    assert_eq!(delays_ms(|it| it.sample.load.running = 0), [0, 990]);
    assert_eq!(delays_ms(|it| it.known.since_scrape = 3), [0, 990]);
    assert_eq!(
        delays_ms(|it| it.known.prefill_context_tokens = 30_000),
        [0, 990]
    );
    assert_eq!(delays_ms(|it| it.policy.saturated_waiting = 1), [0, 990]);
    assert_eq!(delays_ms(|it| it.steady_samples = 2), [0, 990]);
}
