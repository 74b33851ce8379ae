//! Scrapes one engine's metrics, unless the engine is idle or another picker scrapes it.

use std::error::Error;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use common_engine::{EngineClient, EngineKind};
use common_server::backoff::Backoff;
use http::StatusCode;
use tokio::time::sleep;

use crate::metrics::{self, ScrapeError};
use crate::{Engine, EngineLoad};

/// How often an idle engine of a large pool is scraped. Its load stays younger than 1 s even when
/// the picker that scrapes it is lost.
const IDLE_INTERVAL: Duration = Duration::from_millis(600);
/// Unreadable metrics are logged after this many failures in a row.
const LOGGED_AFTER: u32 = 3;
/// The longest backoff for metrics that cannot be read.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// One kind for each path at which engines serve metrics. An engine of unknown kind is tried as
/// each of them in turn.
const GUESSED_KINDS: [EngineKind; 2] = [EngineKind::Vllm, EngineKind::TensorrtLlm];

pub(super) struct Scraper<'e> {
    engine: &'e Engine,
    /// Sends the key for metrics.
    client: EngineClient,
    /// The current series of failures has been logged.
    has_warned: bool,
}

impl<'e> Scraper<'e> {
    pub(super) fn new(engine: &'e Engine) -> Self {
        let key = engine.shared.settings.metrics_key.clone();
        Self {
            engine,
            client: engine.client.with_key(key),
            has_warned: false,
        }
    }

    pub(super) async fn run(&mut self) {
        let engine = self.engine;
        loop {
            let failures = engine.scrape_failures.load(Relaxed);
            let due = async {
                sleep(pause(engine.shared.settings.interval, failures)).await;
                engine.rest().await;
                engine.uncovered().await;
            };
            let _early_scrape = engine.early_scrape.requested_or(due).await;

            // Ollama has no metrics.
            if engine.kind() != Some(EngineKind::Ollama) {
                self.scrape().await;
            }
        }
    }

    pub(super) async fn scrape(&mut self) {
        match self.fetch_sample().await {
            Ok(sample) => self.succeeded(sample),
            Err(error) => self.failed(&error),
        }
    }

    async fn fetch_sample(&self) -> Result<EngineLoad, ScrapeError> {
        let engine = self.engine;
        let failures = engine.scrape_failures.load(Relaxed) as usize;
        let guess = GUESSED_KINDS[failures % GUESSED_KINDS.len()];
        let names = engine.kind().unwrap_or(guess).traits().metrics.as_ref();
        let path = names.map_or("/metrics", |names| names.path);

        let sent_at = Instant::now();
        let timeout = engine.shared.settings.timeout;
        let answer = engine.query(&self.client, path, timeout).await?;
        if answer.status != StatusCode::OK {
            let status = answer.status.as_u16();
            return Err(ScrapeError::Status { status });
        }
        metrics::read(&answer.body, sent_at)
    }

    fn succeeded(&mut self, sample: EngineLoad) {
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
        engine.shared.scrapes_failed[error.kind_index()].fetch_add(1, Relaxed);
        let failures = engine
            .scrape_failures
            .fetch_add(1, Relaxed)
            .saturating_add(1);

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
    /// How much longer than the interval the next scrape may wait. A small pool has no such delay:
    /// its scrapes cost little, and an engine that was put to sleep would get many requests
    /// meanwhile.
    pub(crate) fn idle_delay(&self) -> Duration {
        if !self.shared.is_large.load(Relaxed) || !self.observe(|health, _| health.is_idle()) {
            return Duration::ZERO;
        }

        let settings = &self.shared.settings;
        let fresh_for = settings.stale_after.saturating_sub(settings.timeout);
        let idle_interval = IDLE_INTERVAL.min(fresh_for / 2);
        idle_interval.saturating_sub(settings.interval)
    }

    /// Waits for the idle delay. A request ends the wait, and so does a process that closes its
    /// connections.
    pub(crate) async fn rest(&self) {
        let began = Instant::now();
        loop {
            let left = self.idle_delay().saturating_sub(began.elapsed());
            if left.is_zero() || !self.client.is_connected() {
                return;
            }
            sleep(left.min(self.shared.settings.interval)).await;
        }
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
