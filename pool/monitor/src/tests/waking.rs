//! Sleeping engines are polled together, and no more often than the limits allow.

use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use loadtest_scripted_engine::{Answer, TestEngine};
use tokio::time::{Instant, sleep};

use super::engine::{until, vllm};
use super::polls::{Pool, quick};
use crate::{AsleepAwakeEngineCounts, MonitorSettings};

const PAUSED: &str = "/is_paused";
const LIMIT: Duration = Duration::from_secs(60);

/// How an engine says that it sleeps.
#[derive(Debug, Clone, Copy)]
enum Signal {
    VllmGauge,
    VllmPause,
    SglangReady,
}

impl Signal {
    fn set(self, engine: &TestEngine, is_asleep: bool) {
        let metrics = match self {
            Self::VllmGauge => {
                let awake = u8::from(!is_asleep);
                let gauge = format!("vllm:engine_sleep_state{{sleep_state=\"awake\"}} {awake}\n");
                vllm(0, 0, 0.0) + &gauge
            }
            Self::VllmPause => vllm(0, 0, 0.0),
            Self::SglangReady => {
                "sglang:num_running_reqs 0\nsglang:num_queue_reqs 0\nsglang:token_usage 0\n"
                    .to_owned()
            }
        };
        engine.set_metrics(Answer::Text(metrics));

        // vLLM also calls its sleep a pause.
        let (paused, ready) = if is_asleep {
            (r#"{"is_paused": true}"#, 503)
        } else {
            (r#"{"is_paused": false}"#, 200)
        };
        engine.route(PAUSED, 200, paused);
        engine.route("/ready", ready, "");
        engine.route("/health", 200, "");
    }
}

/// Its own scrapes are so rare that only a round can find an engine awake.
async fn sleeping_pool(signal: Signal, size: usize) -> (Vec<TestEngine>, Pool) {
    let mut engines = Vec::new();
    for _ in 0..size {
        let engine = TestEngine::with_metrics(Answer::Silence).await;
        signal.set(&engine, true);
        engines.push(engine);
    }

    let addresses = Vec::from_iter(engines.iter().map(|engine| engine.address));
    let settings = MonitorSettings {
        interval: Duration::from_secs(200),
        ..quick()
    };
    let pool = Pool::of(&addresses, settings);
    pool.engines.asked().await;
    until("sleep", || asleep(&pool) == size).await;
    (engines, pool)
}

fn asleep(pool: &Pool) -> usize {
    let snapshot = pool.engines.current();
    snapshot.all().filter(|engine| engine.is_asleep()).count()
}

fn counts(asleep: usize, awake: usize) -> AsleepAwakeEngineCounts {
    AsleepAwakeEngineCounts { asleep, awake }
}

#[tokio::test]
async fn wake_up_polling_finds_all_woken_engines_for_a_request_or_a_batch() {
    for signal in [Signal::VllmGauge, Signal::VllmPause, Signal::SglangReady] {
        for is_batch in [false, true] {
            let (engines, pool) = sleeping_pool(signal, 4).await;
            for engine in &engines {
                signal.set(engine, false);
            }

            if is_batch {
                pool.engines.poll_sleeping().await;
            } else {
                pool.engines.find_woken(counts(4, 0), LIMIT).await;
            }
            assert_eq!(asleep(&pool), 0, "{signal:?}, batch: {is_batch}");
        }
    }
}

#[tokio::test]
async fn one_engine_that_is_found_awake_has_the_others_polled() {
    let (engines, pool) = sleeping_pool(Signal::VllmGauge, 4).await;
    for engine in &engines {
        Signal::VllmGauge.set(engine, false);
    }

    let first = &pool.engines.current().engines[0];
    let mut sample = (*first.last_load().unwrap()).clone();
    sample.sleeps = false;
    first.sampled(sample);

    until("all engines awake", || asleep(&pool) == 0).await;
}

#[tokio::test]
async fn engines_that_wake_later_than_the_first_are_found_by_a_request() {
    let (engines, pool) = sleeping_pool(Signal::VllmGauge, 4).await;
    Signal::VllmGauge.set(&engines[0], false);
    pool.engines.poll_sleeping().await;
    assert_eq!(asleep(&pool), 3);

    for engine in &engines {
        Signal::VllmGauge.set(engine, false);
    }
    // No pause between rounds is longer.
    sleep(Duration::from_millis(1_600)).await;
    pool.engines.find_woken(counts(3, 1), LIMIT).await;
    assert_eq!(asleep(&pool), 0);
}

#[tokio::test]
async fn spare_engines_that_sleep_delay_no_request_and_are_not_polled_for_it() {
    let (engines, pool) = sleeping_pool(Signal::VllmGauge, 3).await;
    let scrapes = engines[0].scrapes();

    let finding = pool.engines.find_woken(counts(3, 1), LIMIT);
    assert_eq!(finding.now_or_never(), Some(()));
    sleep(Duration::from_millis(100)).await;
    assert_eq!(engines[0].scrapes(), scrapes);
}

#[tokio::test]
async fn wake_up_polling_is_limited_to_five_rounds_a_second() {
    let (engines, pool) = sleeping_pool(Signal::VllmGauge, 2).await;
    let began = Instant::now();
    let before = engines[0].scrapes();

    let caller = async |is_batch: bool| {
        while began.elapsed() < Duration::from_secs(1) {
            if is_batch {
                pool.engines.poll_sleeping().await;
            } else {
                pool.engines.find_woken(counts(2, 0), LIMIT).await;
            }
            sleep(Duration::from_millis(2)).await;
        }
    };
    join_all([true, false].repeat(10).into_iter().map(caller)).await;

    let rounds = engines[0].scrapes() - before;
    let allowed = began.elapsed().as_millis() as usize / 200 + 1;
    assert!((1..=allowed).contains(&rounds), "{rounds} of {allowed}");
}
