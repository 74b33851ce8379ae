//! The questions to each engine: its metrics several times a second, and a check every 2 s.
//!
//! Each engine has tasks and connections of its own, so that silent engines delay no others.

mod p2p_ports;
mod relist;
mod sharing;

use std::error::Error;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use common_engine::{Answer, CallError, EngineClient, EngineKind, Identity, ModelList};
use common_server::backoff::Backoff;
use hashbrown::HashMap;
use http::StatusCode;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::p2p_ports::SourcePorts;
pub(crate) use self::relist::RelistQueue;
pub use self::sharing::ReadingExchange;
pub(crate) use self::sharing::Sharing;
use crate::health::Health;
use crate::{Engine, EngineLoad, Engines, LoadMistake, metrics};

/// How often an idle engine of a large pool is read. Its load stays younger than 1 s even when its
/// reader is lost.
const IDLE_INTERVAL: Duration = Duration::from_millis(600);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The shortest time between two checks that requests cause.
const CHECK_GAP: Duration = Duration::from_millis(200);
/// How often version and event sources are asked for without a sign of a restart.
const IDENTITY_INTERVAL: Duration = Duration::from_secs(30);
/// How often engines are judged without a new observation.
const JUDGE_INTERVAL: Duration = Duration::from_millis(250);
/// Changes within this time are published together.
const PUBLISH_GAP: Duration = Duration::from_millis(20);
/// Unreadable metrics are logged after this many failures in a row.
const LOGGED_AFTER: u32 = 3;
/// The longest backoff for metrics that cannot be read.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

impl Engines {
    /// Asks the engines until the future is dropped. Continues with the last view if the pool's
    /// source stops.
    pub async fn run(self: Arc<Self>) {
        let mut pool = self.pool.clone();
        let follow = async {
            let mut polls = HashMap::<_, (Arc<Engine>, _)>::new();
            loop {
                let roster = self.current();
                polls.retain(|_, (engine, _)| !engine.is_removed.load(Relaxed));
                for engine in roster.all() {
                    polls.entry(engine.id).or_insert_with(|| {
                        let poll = tokio::spawn(Arc::clone(engine).poll());
                        (Arc::clone(engine), AbortOnDropHandle::new(poll))
                    });
                }
                if pool.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let judge = async {
            loop {
                sleep(JUDGE_INTERVAL).await;
                for engine in self.current().all() {
                    engine.observe(|_, _| ());
                }
            }
        };
        let publish = async {
            loop {
                self.shared.described.notified().await;
                self.publish();
                sleep(PUBLISH_GAP).await;
            }
        };
        tokio::join!(follow, judge, publish, self.serve_relists());
    }
}

impl Engine {
    async fn poll(self: Arc<Self>) {
        if let Some(peer) = self.peer() {
            return Box::pin(self.poll_peer(peer)).await;
        }
        let settings = &self.shared.settings;
        let client = self.client.with_key(settings.metrics_key.clone());
        let mut is_logged = false;
        // The metrics tell the kind, and so which routes are checked.
        self.note(self.scrape(&client).await, &mut is_logged);
        let scrapes = async {
            loop {
                sleep(pause(settings.interval, self.scrape_failures.load(Relaxed))).await;
                self.rest().await;
                self.uncovered().await;
                if self.kind() != Some(EngineKind::Ollama) {
                    self.note(self.scrape(&client).await, &mut is_logged);
                }
            }
        };
        let checks = async {
            let mut routes = Routes::default();
            loop {
                self.check(&mut routes).await;
                self.identify().await;
                self.note_check();
                let checked_at = Instant::now();
                sleep(CHECK_GAP).await;
                let pause = (CHECK_INTERVAL - CHECK_GAP).mul_f64(rand::random_range(0.8..1.0));
                while timeout(pause, self.check_now.notified()).await.is_err()
                    && self.is_checked_elsewhere(checked_at)
                {}
            }
        };
        tokio::join!(scrapes, checks, self.watch_source_ports());
    }

    /// How much longer than the interval the next reading may wait. In a small pool readings cost
    /// little, and an engine that was put to sleep would get many requests meanwhile.
    pub(crate) fn idle_delay(&self) -> Duration {
        if !self.shared.is_large.load(Relaxed) || !self.observe(|health, _| health.is_idle()) {
            return Duration::ZERO;
        }
        let settings = &self.shared.settings;
        let longest = IDLE_INTERVAL.min(settings.stale_after.saturating_sub(settings.timeout) / 2);
        longest.saturating_sub(settings.interval)
    }

    /// Waits for the idle delay. A request ends it, and so does a process that closes its connections.
    pub(crate) async fn rest(&self) {
        let began = Instant::now();
        while let Some(left) = self.idle_delay().checked_sub(began.elapsed())
            && !left.is_zero()
            && self.client.is_connected()
        {
            sleep(left.min(self.shared.settings.interval)).await;
        }
    }

    /// A `GET` whose outcome counts for whether the engine answers. A URL cannot have a zone.
    pub(crate) async fn ask(
        &self,
        client: &EngineClient,
        path: &str,
        timeout: Duration,
    ) -> Result<Answer, CallError> {
        if matches!(self.id.address, SocketAddr::V6(address) if address.scope_id() != 0) {
            return Err(CallError::Address);
        }
        let (asked_at, delay) = (Instant::now(), self.idle_delay());
        let answer = client.get(path, timeout).await;
        match &answer {
            Err(CallError::Connect(error)) => {
                let mut facts = self.facts.lock();
                facts.was_refused |= error.kind() == ErrorKind::ConnectionRefused;
                facts.identified_at = None;
                drop(facts);
                self.observe(|health, _| health.unreachable());
            }
            Err(CallError::TimedOut { .. } | CallError::Head(_)) => {
                self.observe(|health, _| health.unanswered(asked_at, delay));
            }
            _ => {}
        }
        answer
    }

    async fn scrape(&self, client: &EngineClient) -> Result<EngineLoad, LoadMistake> {
        // Without a kind, the paths that kinds have are tried in turn.
        let guesses = [EngineKind::Vllm, EngineKind::TensorrtLlm];
        let guess = guesses[self.scrape_failures.load(Relaxed) as usize % guesses.len()];
        let names = self.kind().unwrap_or(guess).traits().metrics.as_ref();
        let path = names.map_or("/metrics", |names| names.path);
        let asked_at = Instant::now();
        let answer = self.ask(client, path, self.shared.settings.timeout).await?;
        match answer.status {
            StatusCode::OK => metrics::read(&answer.body, asked_at),
            status => Err(LoadMistake::Status {
                status: status.as_u16(),
            }),
        }
    }

    /// Keeps a scrape's outcome. Metrics that cannot be read are logged once.
    fn note(&self, outcome: Result<EngineLoad, LoadMistake>, is_logged: &mut bool) {
        let (endpoint, address) = (self.endpoint.name.as_str(), self.id.address);
        let mistake = match outcome {
            Ok(sample) => {
                self.shared.scrapes.fetch_add(1, Relaxed);
                if self.facts.lock().was_refused {
                    self.check_soon();
                }
                if std::mem::take(is_logged) {
                    tracing::info!(endpoint, %address, "The engine's load is known again");
                }
                return self.sampled(sample);
            }
            Err(mistake) => mistake,
        };
        self.shared.scrapes_failed[mistake.number()].fetch_add(1, Relaxed);
        let failures = self.scrape_failures.fetch_add(1, Relaxed).saturating_add(1);
        let is_unknown = failures >= LOGGED_AFTER && self.load().is_none();
        if is_unknown && self.cause().is_none() && !std::mem::replace(is_logged, true) {
            let error = &mistake as &dyn Error;
            tracing::warn!(endpoint, %address, failures, error, "The engine's metrics cannot be read");
        }
    }

    /// Asks for the engine's models and health.
    async fn check(&self, routes: &mut Routes) {
        let run = self.facts.lock().run;
        if std::mem::replace(&mut routes.run, run) != run {
            routes.lacks_paused = false;
        }
        let kind = self.kind();
        let listed = self.list_models(&self.client);
        // Without a kind the list comes first, because SGLang's `/health` generates a token.
        let (listed, health) = match kind {
            Some(kind) => tokio::join!(listed, self.ask_health(kind)),
            None => match listed.await {
                None => (None, None),
                listed => (
                    listed,
                    self.ask_health(self.kind().unwrap_or_default()).await,
                ),
            },
        };
        let Some(status) = health
            .filter(|status| *status != StatusCode::NOT_FOUND)
            .or(listed)
        else {
            return;
        };
        let traits = self.kind().unwrap_or_default().traits();
        let is_paused =
            traits.unhealthy_is_paused && health == Some(StatusCode::SERVICE_UNAVAILABLE);
        let said = |health: &mut Health, now| {
            health.is_unhealthy = status.is_server_error() && !is_paused;
            health.is_paused = is_paused || (health.is_paused && traits.paused.is_some());
            health.heard(now);
        };
        self.observe(said);
        let has_no_metrics =
            self.last_load().is_none() || (routes.was_refused && self.load().is_none());
        let mut was_refused = self.facts.lock().was_refused;
        // Metrics get the time until the next check.
        if was_refused && has_no_metrics {
            (self.facts.lock().was_refused, was_refused) = (false, false);
            self.replaced();
        }
        routes.was_refused = was_refused;
        if let (Some(path), false) = (traits.paused, routes.lacks_paused)
            // A call to the engine's core, which waits for the end of a step.
            && let Ok(answer) = self.client.get(path, self.shared.settings.timeout).await
            && !answer.status.is_server_error()
        {
            let said = serde_json::from_slice::<serde_json::Value>(&answer.body).ok();
            let is_paused = said.and_then(|said| said["is_paused"].as_bool());
            routes.lacks_paused = is_paused.is_none();
            self.observe(|health, _| health.is_paused = is_paused == Some(true));
        }
    }

    async fn ask_health(&self, kind: EngineKind) -> Option<StatusCode> {
        let answer = self.ask(&self.client, kind.traits().health?, CHECK_TIMEOUT);
        Some(answer.await.ok()?.status)
    }

    /// Keeps the engine's list of models, and returns the answer's status.
    async fn list_models(&self, client: &EngineClient) -> Option<StatusCode> {
        let answer = self.ask(client, "/v1/models", CHECK_TIMEOUT).await.ok()?;
        if answer.status == StatusCode::UNAUTHORIZED
            && !std::mem::replace(&mut self.facts.lock().wants_key, true)
        {
            self.shared.key_was_wanted.store(true, Relaxed);
            tracing::warn!(
                engine = %self.id.address,
                "GET /v1/models got 401: put the engine's API key into the file of \
                 gateway.engine_key or epp.scrape.key_file"
            );
        }
        let models = Some(&answer).filter(|answer| answer.status == StatusCode::OK);
        if let Some(models) = models.and_then(|answer| ModelList::read(&answer.body)) {
            self.listed(models);
        }
        Some(answer.status)
    }

    /// Asks for version and event sources if they may have changed.
    async fn identify(&self) {
        let kind = self.kind();
        let (is_due, run) = {
            let facts = self.facts.lock();
            let known = facts.identity.as_ref().map(|identity| identity.kind);
            let is_old = facts
                .identified_at
                .is_none_or(|at| at.elapsed() >= IDENTITY_INTERVAL);
            (is_old || (kind.is_some() && kind != known), facts.run)
        };
        if !is_due {
            return;
        }
        let identity = match self.answers() {
            true => self.client.identify(kind).await.ok(),
            false => None,
        };
        let mut facts = self.facts.lock();
        facts.identified_at = (identity.is_some() && facts.run == run).then(Instant::now);
        let unknown = || Identity {
            kind: kind.unwrap_or_default(),
            ..Identity::default()
        };
        let identity = identity.or_else(|| facts.identity.clone());
        let identity = Some(identity.unwrap_or_else(unknown));
        if facts.identity != identity {
            facts.identity = identity;
            self.shared.describe();
        }
    }

    /// Whether the engine's server is there and has started, whatever its core does.
    pub fn answers(&self) -> bool {
        use super::EngineState::{Silent, Starting};
        let state = self.cause().map(|cause| cause.explain().state);
        !matches!(state, Some(Starting | Silent))
    }
}

/// What checks have learnt about the routes of one run of an engine.
#[derive(Default)]
struct Routes {
    run: u64,
    lacks_paused: bool,
    /// The last check found the port open again.
    was_refused: bool,
}

/// The interval, doubled for every failure up to a limit, with 20% jitter.
fn pause(interval: Duration, failures: u32) -> Duration {
    let (min, max) = (interval, BACKOFF_MAX.max(interval));
    let pause = Backoff { min, max }.longest(failures.saturating_add(1));
    pause.mul_f64(rand::random_range(0.8..1.2))
}
