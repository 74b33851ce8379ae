//! Scrapes one engine's metrics, unless another picker scrapes it.
//!
//! An engine whose metrics are slow is scraped less often.

use std::error::Error;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use common_engine::{EngineApiKey, EngineClient, EngineKind, EngineLocation, MetricsLayout};
use common_server::backoff::Backoff;
use http::StatusCode;
use pool_load::Load;
use tokio::time::{Instant, sleep};

use crate::metrics::{self, RankLoads, ScrapeError};
use crate::{Engine, EngineMetricsSample, MonitorSettings, UnusableMetricsReason};

/// Unreadable metrics are logged after this many failures in a row.
const LOGGED_AFTER: u32 = 3;
/// The longest backoff for metrics that cannot be read.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// The pause lasts at least so many times as long as a scrape. Some engines render their metrics in
/// their event loop, and serve no request meanwhile.
pub(super) const PAUSE_PER_SCRAPE_TIME: u32 = 4;
/// An engine that answers other queries has slow metrics after this many timeouts in a row. One that
/// hangs is known to be silent by then.
const SLOW_AFTER_TIMEOUTS: u32 = 4;
/// The pause for such an engine, in timeouts. It goes on rendering after a timeout.
const PAUSE_PER_TIMEOUT: u32 = 10;
/// One kind for each path at which engines serve metrics. An engine of unknown kind is tried as
/// each of them in turn.
const GUESSED_KINDS: [EngineKind; 2] = [EngineKind::Vllm, EngineKind::TensorrtLlm];

pub(super) struct Scraper<'e> {
    engine: &'e Engine,
    /// Sends the key for metrics.
    client: EngineClient,
    /// For an engine that serves its metrics at another port, which has neither TLS nor a key.
    metrics_server: Option<EngineClient>,
    /// The current series of failures has been logged.
    has_warned: bool,
    /// How long the last two scrapes took.
    scrape_times: [Duration; 2],
    timeouts_in_row: u32,
    /// Scrapes in a row after which the engine was [steady](super::pace).
    steady_samples: u32,
}

impl<'e> Scraper<'e> {
    pub(super) fn new(engine: &'e Engine) -> Self {
        let key = engine.shared.settings.metrics_key.clone();
        Self {
            engine,
            client: engine
                .client
                .with_key(key)
                .with_shortening(metrics::without_old_adapter_series),
            metrics_server: None,
            has_warned: false,
            scrape_times: [Duration::ZERO; 2],
            timeouts_in_row: 0,
            steady_samples: 0,
        }
    }

    pub(super) async fn run(&mut self) {
        let engine = self.engine;
        loop {
            let next_pause = self.next_pause();
            let steady_samples = self.steady_samples;
            let due = async {
                sleep(next_pause).await;
                engine.rest(steady_samples).await;
                engine.uncovered().await;
            };
            let _early_scrape = engine.early_scrape.requested_or(due).await;

            // Ollama has no metrics, and a worker's load counts at its leader.
            if engine.kind() != Some(EngineKind::Ollama) && !engine.is_worker() {
                self.scrape().await;
            }
        }
    }

    fn next_pause(&self) -> Duration {
        let settings = &self.engine.shared.settings;
        let usual = pause(settings.interval, self.engine.scrape_failures.load(Relaxed));
        if self.has_slow_metrics() && self.engine.last_load().is_some() {
            return usual.max(settings.timeout.saturating_mul(PAUSE_PER_TIMEOUT));
        }

        // A single slow scrape may have waited behind a long prompt.
        let [last, before_last] = self.scrape_times;
        usual.max(pause_for_slow_metrics(last.min(before_last), settings))
    }

    fn has_slow_metrics(&self) -> bool {
        self.timeouts_in_row >= SLOW_AFTER_TIMEOUTS && self.engine.answers()
    }

    /// Only its metrics tell a vLLM's ranks. So until slow metrics have given one sample, the time of
    /// their pause goes to the scrape.
    fn next_timeout(&self) -> Duration {
        let usual = self.engine.shared.settings.timeout;
        if self.has_slow_metrics() && self.engine.last_load().is_none() {
            usual.saturating_mul(PAUSE_PER_TIMEOUT)
        } else {
            usual
        }
    }

    pub(super) async fn scrape(&mut self) {
        let began = Instant::now();
        self.follow_metrics_port();
        let result = self.fetch_sample().await;

        let fault = result.as_ref().err().and_then(ScrapeError::fault);
        self.engine.process.lock().scrape_fault = fault;
        if fault == Some(UnusableMetricsReason::TimedOut) {
            self.timeouts_in_row = self.timeouts_in_row.saturating_add(1);
        } else {
            self.timeouts_in_row = 0;
            self.scrape_times = [began.elapsed(), self.scrape_times[0]];
        }

        match result {
            Ok(sample) => self.succeeded(sample),
            Err(error) => self.failed(&error),
        }
        self.count_steady_sample();
    }

    fn follow_metrics_port(&mut self) {
        let Some(port) = self.engine.metrics_layout().port else {
            self.metrics_server = None;
            return;
        };

        let mut address = self.engine.id.address;
        address.set_port(port);
        self.metrics_server
            .take_if(|client| client.location().address != address);
        self.metrics_server.get_or_insert_with(|| {
            EngineClient::new(EngineLocation::of(address), EngineApiKey::None)
        });
    }

    fn count_steady_sample(&mut self) {
        self.steady_samples = if self.engine.is_steady() {
            self.steady_samples.saturating_add(1)
        } else {
            0
        };
    }

    async fn fetch_sample(&self) -> Result<EngineMetricsSample, ScrapeError> {
        let mut sample = Box::pin(self.fetch_gauges()).await?;

        let layout = self.engine.metrics_layout();
        sample.scale_to(&layout);
        if layout.has_sharded_cache {
            let loads = Box::pin(self.fetch_rank_loads()).await;
            sample.set_rank_kv_tokens(loads.unwrap_or_default().rank_kv_tokens());
        }
        Ok(sample)
    }

    /// The load of the ranks behind the engine's address, as the engine reports it.
    async fn fetch_gauges(&self) -> Result<EngineMetricsSample, ScrapeError> {
        let began = Instant::now();
        let from_metrics = self.fetch_metrics().await;
        if let Ok(sample) = &from_metrics {
            self.engine.note_scraped_ranks(sample);
        }

        match self.engine.reported_ranks() {
            None => from_metrics.map(|mut sample| {
                // SGLang's metrics do not tell which of their ranks this address serves.
                if sample.kind == Some(EngineKind::Sglang) {
                    sample.ranks.clear();
                }
                sample
            }),
            Some(ranks) if ranks.is_empty() => from_metrics,
            // The box keeps two samples from enlarging the task of every engine.
            Some(ranks) => Box::pin(self.sample_of_ranks(ranks, from_metrics, began)).await,
        }
    }

    /// Asks the engine for those of `ranks` that its metrics lack.
    async fn sample_of_ranks(
        &self,
        ranks: Range<u32>,
        from_metrics: Result<EngineMetricsSample, ScrapeError>,
        began: Instant,
    ) -> Result<EngineMetricsSample, ScrapeError> {
        let without_metrics = EngineMetricsSample {
            sampled_at: began,
            ..EngineMetricsSample::of(Load::default())
        };
        let sample = match &from_metrics {
            Ok(sample) => sample,
            Err(ScrapeError::Status { status: 404 } | ScrapeError::Missing { .. }) => {
                &without_metrics
            }
            Err(_) => return from_metrics,
        };

        let others = if sample.has_all(ranks.clone()) {
            RankLoads::default()
        } else {
            self.fetch_rank_loads().await.unwrap_or_default()
        };
        sample.for_ranks(ranks, &others).map_or(from_metrics, Ok)
    }

    /// Older releases ask their schedulers for this, so a timeout does not count against the engine.
    async fn fetch_rank_loads(&self) -> Option<RankLoads> {
        let timeout = self.engine.shared.settings.timeout;
        let answer = self.engine.client.get(RankLoads::PATH, timeout).await;
        serde_json::from_slice(&answer.ok()?.body).ok()
    }

    async fn fetch_metrics(&self) -> Result<EngineMetricsSample, ScrapeError> {
        let engine = self.engine;
        let failures = engine.scrape_failures.load(Relaxed) as usize;
        let guess = GUESSED_KINDS[failures % GUESSED_KINDS.len()];
        let names = engine.kind().unwrap_or(guess).traits().metrics.as_ref();
        let path = names.map_or("/metrics", |names| names.path);

        let sent_at = Instant::now();
        let timeout = self.next_timeout();
        let answer = match &self.metrics_server {
            // Its failures say nothing about the engine's own port.
            Some(client) => client.get(path, timeout).await?,
            None => engine.query(&self.client, path, timeout).await?,
        };
        if answer.status != StatusCode::OK {
            let status = answer.status.as_u16();
            return Err(ScrapeError::Status { status });
        }
        metrics::read(&answer.body, sent_at)
    }

    fn succeeded(&mut self, sample: EngineMetricsSample) {
        let engine = self.engine;
        engine.shared.scrapes.fetch_add(1, Relaxed);

        // The port is open again, and a new process may have other models.
        if engine.process.lock().was_refused {
            engine.check_soon();
        }
        if self.has_warned {
            self.has_warned = false;
            let endpoint = engine.endpoint.name.as_str();
            let address = engine.id.address;
            tracing::info!(endpoint, %address, "The engine's load is known again");
        }

        engine.sampled(sample);
    }

    fn failed(&mut self, error: &ScrapeError) {
        let engine = self.engine;
        engine.process.lock().shared_address.scrape_failed();
        engine.shared.scrapes_failed[error.kind_index()].fetch_add(1, Relaxed);
        let failures = engine
            .scrape_failures
            .fetch_add(1, Relaxed)
            .saturating_add(1);
        engine.shared.changes.notify_waiters();

        // An engine that is not up has its own line in the log.
        let is_load_unknown = failures >= LOGGED_AFTER && engine.load().is_none();
        if is_load_unknown && engine.cause().is_none() && !self.has_warned {
            self.has_warned = true;
            let endpoint = engine.endpoint.name.as_str();
            let address = engine.id.address;
            let error = error as &dyn Error;
            tracing::warn!(endpoint, %address, failures, error, "The engine's metrics cannot be read");
        }
    }
}

impl Engine {
    /// Why this picker's last scrape has failed, unless the metrics may simply be switched off.
    pub fn scrape_fault(&self) -> Option<UnusableMetricsReason> {
        self.process.lock().scrape_fault
    }

    fn metrics_layout(&self) -> MetricsLayout {
        let process = self.process.lock();
        let identity = process.identity.as_ref();
        identity.map_or_default(|identity| identity.metrics)
    }
}

/// The interval, doubled for every failure up to a limit, with 20% jitter.
fn pause(interval: Duration, failures: u32) -> Duration {
    let backoff = Backoff {
        min: interval,
        max: BACKOFF_MAX.max(interval),
    };
    let pause = backoff.longest(failures.saturating_add(1));
    pause.mul_f64(rand::random_range(0.8..1.2))
}

/// Grows with the time of a scrape, as far as the next sample comes before other pickers miss it.
fn pause_for_slow_metrics(scrape_time: Duration, settings: &MonitorSettings) -> Duration {
    let missed_after = settings.stale_after.saturating_sub(settings.timeout);
    let longest = missed_after
        .saturating_sub(2 * scrape_time)
        .saturating_sub(settings.interval);
    (PAUSE_PER_SCRAPE_TIME * scrape_time).min(longest)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use pool_load::{InFlightLoad, Load, Policy};

    use super::*;
    use crate::poll::ScrapePace;
    use crate::{EngineId, InFlightLoadSource};

    impl InFlightLoadSource for Mutex<InFlightLoad> {
        fn at_engine(&self, _: EngineId, _: Instant) -> InFlightLoad {
            *self.lock()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn scraping_slows_after_three_steady_samples_until_a_request_arrives() {
        let engine = Engine::at(([10, 0, 0, 1], 80).into());
        let known = Arc::new(Mutex::new(InFlightLoad::default()));
        let pace = ScrapePace::new(Arc::clone(&known) as _, &Policy::default());
        engine.shared.pace.get_or_init(|| pace);
        engine.shared.is_large.store(true, Relaxed);

        let mut scraper = Scraper::new(&engine);
        let delays_ms = [0, 0, 0, 1, 0, 0, 0].map(|running| {
            scraper.succeeded(EngineMetricsSample::of(Load {
                running,
                ..Load::default()
            }));
            scraper.count_steady_sample();
            engine.scrape_delay(scraper.steady_samples).as_millis()
        });
        assert_eq!(delays_ms, [0, 0, 800, 0, 0, 0, 800]);

        known.lock().requests = 1;
        assert!(engine.scrape_delay(scraper.steady_samples).is_zero());
    }

    #[test]
    fn slow_scrape_gets_a_long_timeout_only_until_the_first_sample() {
        let engine = Engine::at(([10, 0, 0, 1], 80).into());
        engine.observe(|health, now| health.reachability.heard(now));
        let mut scraper = Scraper::new(&engine);
        let seconds = |scraper: &Scraper<'_>| {
            [scraper.next_pause(), scraper.next_timeout()].map(|time| time.as_secs())
        };
        assert_eq!(seconds(&scraper), [0, 1]);

        scraper.timeouts_in_row = SLOW_AFTER_TIMEOUTS;
        assert_eq!(seconds(&scraper), [0, 10]);

        engine.sampled(EngineMetricsSample::of(Load::default()));
        assert_eq!(seconds(&scraper), [10, 1]);
    }

    #[test]
    fn scrape_interval_grows_with_scrape_duration_up_to_a_cap() {
        let engine = Engine::at(([10, 0, 0, 1], 80).into());
        let mut scraper = Scraper::new(&engine);

        for (times_ms, expected_ms) in [
            ([5, 5], 160..=240),
            ([900, 5], 160..=240),
            ([300, 300], 1200..=1200),
            ([900, 900], 2000..=2000),
        ] {
            scraper.scrape_times = times_ms.map(Duration::from_millis);
            let pause_ms = scraper.next_pause().as_millis();
            assert!(expected_ms.contains(&pause_ms), "{times_ms:?}: {pause_ms}");
        }
    }
}
