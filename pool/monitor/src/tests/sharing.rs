//! Pickers that exchange readings by hand.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use common_engine::EngineIdentity;
use futures::FutureExt;
use loadtest_scripted_engine::{Answer, TestEngine};
use pool_load::Load;
use tokio::sync::watch;
use tokio::time::Instant;

use super::engine::{until, vllm};
use super::polls::{Pool, quick, view};
use crate::{
    Cause, EngineMetricsSample, Engines, EnginesByHashKey, MonitorSettings, SampleExchange,
};

/// Asks no engine, and its readings are never late.
struct Picker {
    number: u64,
    engines: Arc<Engines>,
    exchange: SampleExchange,
}

impl Picker {
    fn new(number: u64, host: &str, addresses: &[SocketAddr]) -> Self {
        let settings = MonitorSettings {
            interval: Duration::from_secs(3_600),
            stale_after: Duration::from_secs(86_400),
            ..MonitorSettings::default()
        };
        let pool = watch::channel(Arc::new(view(addresses))).1;
        let engines = Arc::new(Engines::new(settings, pool).unwrap());
        for engine in engines.current().all() {
            engine.observe(|health, now| health.reachability.heard(now));
        }
        Self {
            number,
            exchange: SampleExchange::new(
                EnginesByHashKey::new(Arc::clone(&engines), host.to_owned()),
                number,
            ),
            engines,
        }
    }

    fn first(&self) -> Arc<crate::Engine> {
        Arc::clone(&self.engines.current().engines[0])
    }

    /// Reads the engines that no other picker reads, and returns their number.
    fn read(&self, running: u32) -> usize {
        let (snapshot, mut read) = (self.engines.current(), 0);
        for engine in snapshot.all() {
            if engine.uncovered().now_or_never().is_some() {
                engine.sampled(EngineMetricsSample::of(Load {
                    running,
                    ..Load::default()
                }));
                read += 1;
            }
        }
        read
    }
}

fn exchange(pickers: &mut [Picker]) {
    let batch = |it: &mut Picker| (it.number, Instant::now(), it.exchange.outgoing());
    let batches: Vec<_> = pickers.iter_mut().map(batch).collect();
    for picker in pickers {
        for (from, at, batch) in batches.iter().filter(|it| it.0 != picker.number) {
            picker.exchange.incoming(*from, batch, *at);
        }
    }
}

fn addresses(count: u8) -> Vec<SocketAddr> {
    (0..count).map(|n| ([10, 0, 0, n], 80).into()).collect()
}

#[tokio::test]
async fn sample_exchange_assigns_one_scraper_per_engine_and_shares_its_load() {
    let addresses = addresses(100);
    let mut pickers: Vec<_> = (0..5).map(|n| Picker::new(n, "", &addresses)).collect();
    assert!(pickers.iter().all(|picker| picker.read(1) == 100));

    exchange(&mut pickers);
    let read: Vec<_> = pickers.iter().map(|picker| picker.read(2)).collect();
    assert_eq!(read.iter().sum::<usize>(), 100);
    assert!(read.iter().all(|n| (8..=35).contains(n)), "{read:?}");

    exchange(&mut pickers);
    for picker in &pickers {
        let snapshot = picker.engines.current();
        assert!(
            snapshot
                .all()
                .all(|it| it.load().unwrap().load.running == 2)
        );
    }
}

#[tokio::test]
async fn shared_sample_does_not_make_an_engine_reachable() {
    let mut pickers = [0, 1].map(|n| Picker::new(n, "", &addresses(1)));
    pickers[1]
        .first()
        .observe(|health, _| health.reachability.unreachable());
    pickers[0].read(1);
    exchange(&mut pickers);
    assert_eq!(pickers[1].first().cause(), Some(Cause::Unreachable));
    assert_eq!(pickers[1].read(1), 1);
}

#[tokio::test]
async fn shared_sample_that_lacks_ranks_is_ignored() {
    for (ranks, is_taken) in [(0..2, false), (0..4, true)] {
        let mut pickers = [0, 1].map(|n| Picker::new(n, "", &addresses(1)));
        pickers[1].first().identified(EngineIdentity {
            ranks: 0..4,
            ..EngineIdentity::default()
        });

        let mut sample = EngineMetricsSample::of(Load::default());
        sample.ranks = ranks.map(|rank| (rank, Load::default())).collect();
        pickers[0].first().sampled(sample);
        exchange(&mut pickers);

        assert_eq!(pickers[1].first().load().is_some(), is_taken);
    }
}

#[tokio::test]
async fn shared_sample_of_a_sleeping_engine_triggers_a_local_scrape() {
    let mut pickers = [0, 1].map(|n| Picker::new(n, "", &addresses(1)));
    assert!(pickers.iter().all(|picker| picker.read(1) == 1));
    exchange(&mut pickers);
    let reader = usize::from(pickers[0].read(1) == 0);

    let mut asleep = EngineMetricsSample::of(Load::default());
    asleep.sleeps = true;
    pickers[reader].first().sampled(asleep);
    exchange(&mut pickers);

    assert_eq!(pickers[1 - reader].first().cause(), None);
    assert_eq!(pickers[1 - reader].read(1), 1);
}

#[tokio::test]
async fn loopback_addresses_of_other_hosts_are_other_engines() {
    let own = ["127.0.0.1:80".parse().unwrap()];
    let mut pickers = [(0, "a"), (1, "a"), (2, "b")].map(|(n, host)| Picker::new(n, host, &own));
    pickers[0].read(1);
    exchange(&mut pickers);
    let known = pickers.map(|picker| picker.first().load().is_some());
    assert_eq!(known, [true, true, false]);
}

#[tokio::test]
async fn health_checks_are_left_to_the_scraping_picker_while_results_agree() {
    let mut pickers = [0, 1].map(|n| Picker::new(n, "", &addresses(1)));
    let round = |pickers: &mut [Picker; 2]| {
        for picker in pickers.iter() {
            picker.read(1);
            picker.first().note_check();
        }
        exchange(pickers);
        pickers.each_ref().map(|picker| {
            picker.first().process.lock().identified_at = Some(Instant::now());
            picker.first().is_checked_elsewhere(Instant::now())
        })
    };

    let is_spared = round(&mut pickers);
    assert_ne!(is_spared[0], is_spared[1]);

    let reader = pickers[usize::from(is_spared[0])].first();
    reader.observe(|health, _| health.is_paused = true);
    assert_eq!(round(&mut pickers), [false; 2]);
}

#[tokio::test]
async fn picker_resumes_scraping_when_shared_samples_stop() {
    let engine = TestEngine::with_metrics(Answer::Text(vllm(1, 0, 0.0))).await;
    let pools = [(); 2].map(|()| Pool::of(&[engine.address], quick()));
    let keys =
        |n: u64| EnginesByHashKey::new(Arc::clone(&pools[n as usize].engines), String::new());
    let end = |n: u64| SampleExchange::new(keys(n), n);
    let [mut one, mut other] = [0, 1].map(end);
    let is_covered = |pool: &Pool| {
        let snapshot = pool.engines.current();
        snapshot.engines[0].uncovered().now_or_never().is_none()
    };

    until("one reader", || {
        other.incoming(0, &one.outgoing(), Instant::now());
        one.incoming(1, &other.outgoing(), Instant::now());
        pools.iter().any(is_covered)
    })
    .await;

    engine.set_metrics(Answer::Text(vllm(7, 0, 0.0)));
    let knows = |pool: &Pool| {
        pool.load(&engine.address)
            .is_some_and(|it| it.load.waiting == 7)
    };
    until("the load at both", || pools.iter().all(knows)).await;
}

#[test]
fn shared_sample_size_is_pinned_to_its_format_version() {
    let mut sample = EngineMetricsSample::of(Load::default());
    sample.ranks.push((1, sample.load));
    let bytes = postcard::to_vec(&sample).unwrap().len();
    assert_eq!((SampleExchange::FORMAT, bytes), (5, 145));
}
