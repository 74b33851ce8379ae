//! The pool is followed, and every endpoint in it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use common_engine::{EngineApiKey, EngineKind, ModelList};
use futures::FutureExt;
use loadtest_scripted_engine::{Answer, TestEngine};
use pool_discovery::{PoolEndpoint, PoolView};
use pool_load::{InFlightLoad, Load, Policy};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::engine::{until, vllm};
use crate::{Cause, EngineMetricsSample, Engines, MonitorSettings, ScrapeSettingsError};

/// A pool whose endpoints are asked every 10 ms.
pub(super) struct Pool {
    view: watch::Sender<Arc<PoolView>>,
    pub(super) engines: Arc<Engines>,
    running: AbortOnDropHandle<()>,
}

impl Pool {
    pub(super) fn of(addresses: &[SocketAddr], settings: MonitorSettings) -> Self {
        let (view, pool) = watch::channel(Arc::new(view(addresses)));
        let engines = Arc::new(Engines::new(settings, pool).unwrap());
        Self {
            view,
            running: AbortOnDropHandle::new(tokio::spawn(Arc::clone(&engines).run())),
            engines,
        }
    }

    pub(super) fn engine(&self, address: &SocketAddr) -> Option<Arc<crate::Engine>> {
        let snapshot = self.engines.current();
        snapshot.all().find(|it| it.id.address == *address).cloned()
    }

    pub(super) fn load(&self, address: &SocketAddr) -> Option<Arc<EngineMetricsSample>> {
        self.engine(address)?.load()
    }

    pub(super) fn failures(&self, address: &SocketAddr) -> u32 {
        let failures = &self.engine(address).unwrap().scrape_failures;
        failures.load(std::sync::atomic::Ordering::Relaxed)
    }

    fn becomes(&self, addresses: &[SocketAddr]) {
        self.view.send_replace(Arc::new(view(addresses)));
    }
}

pub(super) fn view(addresses: &[SocketAddr]) -> PoolView {
    let endpoints = addresses
        .iter()
        .map(|at| Arc::new(PoolEndpoint::new(format!("default/{at}"), *at)));
    PoolView {
        synced: true,
        endpoints: endpoints.collect(),
        ..PoolView::default()
    }
}

/// Quick, and never stale or too late by accident on a busy machine.
pub(super) fn quick() -> MonitorSettings {
    MonitorSettings {
        interval: Duration::from_millis(10),
        timeout: Duration::from_secs(60),
        stale_after: Duration::from_secs(300),
        ..MonitorSettings::default()
    }
}

#[tokio::test]
async fn scrapes_follow_the_load_over_reused_connections() {
    let engine = TestEngine::with_metrics(Answer::Text(vllm(3, 17, 0.25))).await;
    let pool = Pool::of(&[engine.address], quick());
    until("a load", || pool.load(&engine.address).is_some()).await;
    let load = pool.load(&engine.address).unwrap().load;
    assert_eq!((load.waiting, load.running, load.kv_usage), (3, 17, 0.25));

    engine.set_metrics(Answer::Text(vllm(0, 1, 0.5)));
    let waiting = || pool.load(&engine.address).unwrap().load.waiting;
    until("the next load", || waiting() == 0).await;
    until("many scrapes", || engine.scrapes() > 20).await;
    assert!(engine.connections() <= 4);
    let counters = pool.engines.counters();
    assert_eq!((counters.endpoints, counters.fresh), (1, 1));
    assert!(counters.answered >= 2 && counters.failed.iter().all(|(_, n)| *n == 0));
}

#[tokio::test]
async fn scrapes_use_the_current_key_of_a_rotated_file() {
    let engine = TestEngine::with_metrics(Answer::Text(vllm(0, 0, 0.0))).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "first\n").unwrap();
    let metrics_key = EngineApiKey::from_file("key", Some(file.path().to_owned()));
    let _pool = Pool::of(
        &[engine.address],
        MonitorSettings {
            metrics_key,
            ..quick()
        },
    );
    let has = |key: &str| {
        let header = format!("authorization: Bearer {key}");
        engine.last_scrape().lines().any(|line| line == header)
    };

    until("the key", || has("first")).await;

    std::fs::write(file.path(), "second\n").unwrap();
    until("the new key", || has("second")).await;
}

#[tokio::test]
async fn endpoints_come_and_go_with_the_pool() {
    let first = TestEngine::with_metrics(Answer::Text(vllm(1, 0, 0.0))).await;
    let second = TestEngine::with_metrics(Answer::Text(vllm(2, 0, 0.0))).await;
    let pool = Pool::of(&[first.address], quick());
    until("the first", || pool.load(&first.address).is_some()).await;
    assert!(pool.load(&second.address).is_none());

    pool.becomes(&[second.address, second.address]);
    until("the second", || pool.load(&second.address).is_some()).await;
    assert!(pool.load(&first.address).is_none());
    assert_eq!(pool.engines.counters().endpoints, 1);
    // One scrape may have been on its way; none follows it.
    let seen = first.scrapes();
    let target = second.scrapes() + 50;
    until("more of the second", || second.scrapes() > target).await;
    assert!(first.scrapes() <= seen + 1);
}

#[tokio::test]
async fn an_endpoint_that_stays_keeps_its_sample_when_the_pool_changes() {
    let engine = TestEngine::with_metrics(Answer::Text(vllm(7, 0, 0.0))).await;
    let other = TestEngine::with_metrics(Answer::Silence).await;
    let pool = Pool::of(&[engine.address], quick());
    until("a load", || pool.load(&engine.address).is_some()).await;
    engine.set_metrics(Answer::Silence);
    pool.becomes(&[engine.address, other.address]);
    until("both", || pool.engines.counters().endpoints == 2).await;
    assert_eq!(pool.load(&engine.address).unwrap().load.waiting, 7);
    assert_eq!(pool.engines.counters().silent, 1);
}

#[tokio::test]
async fn scrape_failures_keep_the_last_sample_and_reset_on_recovery() {
    let engine = TestEngine::with_metrics(Answer::Text(vllm(7, 0, 0.0))).await;
    let pool = Pool::of(&[engine.address], quick());
    let address = engine.address;
    until("a load", || pool.load(&address).is_some()).await;
    engine.set_metrics(Answer::Raw(
        b"HTTP/1.1 503 busy\r\ncontent-length: 0\r\n\r\n".to_vec(),
    ));
    until("three failures", || pool.failures(&address) >= 3).await;

    // Until it is too old the last sample counts.
    let sample = pool.load(&address).unwrap();
    assert_eq!(sample.load.waiting, 7);

    engine.set_metrics(Answer::Text(vllm(1, 0, 0.0)));
    until("it is back", || pool.failures(&address) == 0).await;
    assert_eq!(pool.load(&address).unwrap().load.waiting, 1);
}

#[tokio::test]
async fn stale_sample_gives_no_load() {
    let engine = TestEngine::with_metrics(Answer::Text(vllm(7, 0, 0.0))).await;
    let settings = MonitorSettings {
        timeout: Duration::from_millis(50),
        stale_after: Duration::from_millis(100),
        ..quick()
    };
    let pool = Pool::of(&[engine.address], settings);
    until("answered", || pool.engines.counters().answered > 0).await;

    engine.set_metrics(Answer::Silence);

    until("stale", || pool.engines.counters().stale == 1).await;
    assert!(pool.load(&engine.address).is_none());
    until("told", || pool.failures(&engine.address) > 0).await;
}

#[tokio::test]
async fn engines_that_hang_do_not_hold_up_the_others() {
    let engine = TestEngine::with_metrics(Answer::Text(vllm(0, 0, 0.0))).await;
    let hanging = TestEngine::with_metrics(Answer::Silence).await;
    let settings = MonitorSettings {
        timeout: Duration::from_secs(1),
        ..quick()
    };
    let pool = Pool::of(&[engine.address, hanging.address], settings);
    let hangs = || pool.failures(&hanging.address);
    until("it hangs", || hangs() > 0).await;

    let (before, seen) = (hangs(), engine.scrapes());
    until("three more", || hangs() >= before + 3).await;

    assert!(engine.scrapes() - seen > 10, "{}", engine.scrapes() - seen);
}

#[tokio::test]
async fn dropping_the_monitor_closes_its_scrapes() {
    let engine = TestEngine::with_metrics(Answer::Silence).await;
    let pool = Pool::of(&[engine.address], quick());
    until("asked", || engine.scrapes() == 1).await;
    drop(pool);
    until("closed", || engine.open() == 0).await;
    assert_eq!(engine.scrapes(), 1);
}

#[tokio::test]
async fn polling_continues_after_the_pool_sender_is_dropped() {
    let engine = TestEngine::with_metrics(Answer::Text(vllm(0, 0, 0.0))).await;
    let Pool { view, running, .. } = Pool::of(&[engine.address], quick());
    drop(view);
    until("still asked", || engine.scrapes() > 3).await;
    assert!(!running.is_finished());
}

#[tokio::test]
async fn settings_that_cannot_work_are_refused() {
    let (_view, pool) = watch::channel(Arc::default());
    let refused = |settings| Engines::new(settings, pool.clone()).err().unwrap();
    let usual = MonitorSettings::default();
    assert_eq!(usual.validate(), Ok(()));

    let interval = Duration::ZERO;
    assert_eq!(
        refused(MonitorSettings {
            interval,
            ..usual.clone()
        }),
        ScrapeSettingsError::Interval(interval)
    );

    let stale_after = Duration::from_millis(1_200);
    let error = refused(MonitorSettings {
        stale_after,
        ..usual
    });
    assert_eq!(
        error.to_string(),
        "stale_after (1.2s) is not above interval + timeout (200ms + 1s): every slow response \
         would make its endpoint's load unknown"
    );
}

#[tokio::test]
async fn engine_description_and_state_follow_pause_failure_restart_and_removal() {
    let started = |at: u32| {
        Answer::Text(format!(
            "process_start_time_seconds {at}\n{}",
            vllm(0, 0, 0.0)
        ))
    };
    let engine = TestEngine::with_metrics(started(1)).await;
    engine.route("/v1/models", 200, r#"{"data": [{"id": "q"}]}"#);
    engine.route("/version", 200, r#"{"version": "0.32.0"}"#);
    engine.route(
        "/kv_event_sources",
        200,
        r#"{"0": {"endpoint": "tcp://*:5557"}}"#,
    );
    engine.route("/is_paused", 200, r#"{"is_paused": true}"#);

    let pool = Pool::of(&[engine.address], quick());
    pool.engines.asked().await;
    let (record, described) = (
        pool.engine(&engine.address).unwrap(),
        pool.engines.descriptions(),
    );

    let first = Arc::clone(&described.borrow()[0]);
    assert_eq!(
        (first.revision.kind, first.revision.version.as_deref()),
        (EngineKind::Vllm, Some("0.32.0"))
    );
    assert_eq!(first.event_sources.as_ref().unwrap()[0].port, 5557);

    until("paused", || record.cause() == Some(Cause::Paused)).await;
    engine.route("/is_paused", 200, r#"{"is_paused": false}"#);
    until("up", || record.cause().is_none()).await;

    engine.route("/health", 503, "");
    until("unhealthy", || record.cause() == Some(Cause::Unhealthy)).await;

    engine.route("/health", 200, "");
    engine.route(
        "/kv_event_sources",
        200,
        r#"{"0": {"endpoint": "tcp://*:6000"}}"#,
    );
    let sampled_before = record.last_load().unwrap().sampled_at;
    engine.set_metrics(started(2));
    until("the new run", || {
        let now = Arc::clone(&described.borrow()[0]);
        (now.run, now.event_sources.as_ref().unwrap()[0].port) == (first.run + 1, 6000)
    })
    .await;
    let sampled_after = record.last_load().unwrap().sampled_at;
    assert!((sampled_before..sampled_after).contains(&record.earlier_run_seen_at().unwrap()));

    assert_eq!(pool.engines.away("q"), None);
    pool.becomes(&[]);
    pool.engines.current();
    assert!(!record.takes_requests());
    assert_eq!(
        [pool.engines.away("q"), pool.engines.away("z")],
        [Some(true), None]
    );
}

#[tokio::test]
async fn adapters_that_have_left_do_not_hide_a_base_model_that_leaves() {
    let (pool, engines) = unasked(&["10.0.0.1:80".parse().unwrap()]);
    let adapter = |number| format!(r#"{{"id": "step-{number}", "parent": "q"}}"#);
    let adapters = Vec::from_iter((0..10_000).map(adapter)).join(",");
    let list = format!(r#"{{"data": [{adapters}, {{"id": "q"}}]}}"#);
    engines.current().engines[0].listed(ModelList::read(list.as_bytes()).unwrap());

    pool.send_replace(Arc::new(view(&[])));
    engines.current();
    assert_eq!(engines.away("q"), Some(true));
}

/// Nobody asks these engines.
pub(super) fn unasked(addresses: &[SocketAddr]) -> (watch::Sender<Arc<PoolView>>, Engines) {
    let (view, pool) = watch::channel(Arc::new(view(addresses)));
    (view, Engines::new(quick(), pool).unwrap())
}

#[tokio::test]
async fn idle_engine_of_a_large_pool_is_scraped_less_until_it_works_or_dies() {
    let server = TestEngine::with_metrics(Answer::Text(String::new())).await;
    let others = (0..64).map(|n| SocketAddr::from(([10, 0, 0, n], 80)));
    let addresses = Vec::from_iter([server.address].into_iter().chain(others));
    let (pool, engines) = unasked(&addresses[..64]);
    let engine = Arc::clone(&engines.current().engines[0]);
    engines.pace_scrapes(Arc::new(InFlightLoad::default()), &Policy::default());
    let delay_after = |samples, running| {
        engine.sampled(EngineMetricsSample::of(Load {
            running,
            ..Load::default()
        }));
        engine.scrape_delay(samples).as_millis()
    };
    assert_eq!(delay_after(3, 0), 0);
    pool.send_replace(Arc::new(view(&addresses)));
    engines.current();
    assert_eq!([delay_after(3, 0), delay_after(3, 1)], [990, 0]);
    assert_eq!([delay_after(2, 0), delay_after(3, 0)], [0, 990]);

    let answer = engine.client().get("/metrics", quick().timeout).await;
    answer.unwrap();
    until("it rests", || engine.rest(3).now_or_never().is_none()).await;
    server.kill();
    until("the end", || engine.rest(3).now_or_never().is_some()).await;
}

#[test]
fn engines_of_a_model_follow_model_lists_and_pool_changes() {
    let addresses = [1, 2].map(|n| SocketAddr::from(([10, 0, 0, n], 80)));
    let (pool, engines) = unasked(&addresses);
    let listing = || Vec::from_iter(engines.listing("q").iter().map(|it| it.address));

    for (at, engine) in engines.current().engines.iter().enumerate() {
        assert_eq!(listing(), addresses[..at]);
        engine.listed(ModelList::read(br#"{"data": [{"id": "q"}]}"#).unwrap());
    }
    assert_eq!(listing(), addresses);

    pool.send_replace(Arc::new(view(&addresses[1..])));
    assert_eq!(listing(), addresses[1..]);
}
