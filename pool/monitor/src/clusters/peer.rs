//! Another cluster as one more engine. Its gateway is asked for the mean load of its engines, and
//! the time that the answer takes is the delay of the link.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use common_engine::{EngineApiKey, EngineCallError, EngineResponse, ModelList};
use common_server::finding::{Finding, FindingKind, FindingReporter, Level, with_causes};
use http::{HeaderValue, StatusCode};
use parking_lot::Mutex;
use pool_discovery::{LOAD_PATH, PeerSettings};
use tokio::time::{Instant, sleep};

use crate::health::{Health, SILENT_AFTER};
use crate::{ClusterLoad, Engine, EngineId, EngineMetricsSample, MeanLoad};

/// The pause between two queries. The mean of many engines changes slowly.
const INTERVAL: Duration = Duration::from_millis(500);
/// A peer whose last load is older gets no new requests while others can serve them.
const FRESH_FOR: Duration = INTERVAL.saturating_mul(3);
/// The delay is the least of this many, because the others include handshakes and queues.
const ROUND_TRIPS: usize = 8;

const SELF_ADVICE: &str =
    "set `cluster` to exactly this peer's name, so that it is skipped, or correct the peer's URL";

/// What is known about a peer beside its [`Engine`].
pub struct Peer {
    pub settings: Arc<PeerSettings>,
    pub(crate) key: EngineApiKey,
    /// See [`Engine::candidate_id`].
    pub(super) candidate_id: Mutex<Option<EngineId>>,
    sample: ArcSwapOption<PeerLoadSample>,
    is_lost: AtomicBool,
    refuses_connections: AtomicBool,
    pub(crate) requests: AtomicU64,
    findings: FindingReporter,
}

struct PeerLoadSample {
    load: ClusterLoad,
    round_trip: Duration,
    received_at: Instant,
}

/// Why a peer's load is unknown or useless.
struct PeerLoadPollFailure {
    seen: String,
    advice: &'static str,
}

impl Peer {
    pub(crate) fn new(settings: &Arc<PeerSettings>) -> Box<Self> {
        Box::new(Self {
            settings: Arc::clone(settings),
            key: settings.key(),
            candidate_id: Mutex::default(),
            sample: ArcSwapOption::empty(),
            is_lost: AtomicBool::new(false),
            refuses_connections: AtomicBool::new(false),
            requests: AtomicU64::new(0),
            findings: FindingReporter::default(),
        })
    }

    /// The value of `Authorization` for its gateway.
    #[must_use]
    pub fn key(&self) -> Option<HeaderValue> {
        self.key.header()
    }

    /// The region that its gateway has reported.
    #[must_use]
    pub fn reported_region(&self) -> Option<String> {
        self.sample.load().as_ref()?.load.region.clone()
    }

    /// `None` also if the settings and the peer disagree.
    #[must_use]
    pub fn region(&self) -> Option<String> {
        match (&self.settings.region, self.reported_region()) {
            (Some(set), Some(reported)) => set.eq_ignore_ascii_case(&reported).then_some(reported),
            (set, reported) => reported.or_else(|| set.clone()),
        }
    }

    /// `None` before its first answer.
    #[must_use]
    pub fn round_trip(&self) -> Option<Duration> {
        Some(self.sample.load().as_ref()?.round_trip)
    }

    /// Whether the last query has found its port closed.
    #[must_use]
    pub fn refuses_connections(&self) -> bool {
        self.refuses_connections.load(Relaxed)
    }

    /// Requests for its models that this process has sent there.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.requests.load(Relaxed)
    }

    /// The process that has answered.
    pub(super) fn gateway_id(&self) -> Option<u64> {
        self.sample.load().as_ref()?.load.gateway
    }

    fn diagnose(&self, failure: Option<PeerLoadPollFailure>) {
        let name = &self.settings.name;
        let mut findings = Vec::new();
        if let Some(failure) = failure {
            findings.push(Finding {
                level: Level::Warning,
                kind: FindingKind::PeerNoLoad,
                subject: format!("load of peer {name}"),
                seen: failure.seen,
                expected: format!("its load at {}{LOAD_PATH}", self.settings.url),
                fix: failure.advice.to_owned(),
            });
        }
        if let Some(reported) = self.reported_region()
            && self.region().is_none()
        {
            findings.push(Finding {
                level: Level::Error,
                kind: FindingKind::PeerRegionMismatch,
                subject: format!("region of peer {name}"),
                seen: format!(
                    "it reports {reported:.63}, so it gets no region-restricted requests"
                ),
                expected: self.settings.region.clone().unwrap_or_default(),
                fix: "correct its URL or region in epp.peers, or its own epp.region".to_owned(),
            });
        }

        if findings.is_empty() {
            self.findings.clear();
        } else {
            self.findings.set(findings);
        }
    }
}

impl Engine {
    /// `None` for an engine of this cluster.
    #[must_use]
    pub fn peer(&self) -> Option<&Peer> {
        self.peer.as_deref()
    }

    pub(crate) fn own_region(&self) -> Option<&str> {
        self.shared.settings.region.as_deref()
    }

    /// Whether this is a peer that cannot be reached, so that no answer will come from it.
    #[must_use]
    pub fn is_lost_peer(&self) -> bool {
        self.peer().is_some_and(|peer| peer.is_lost.load(Relaxed))
    }

    /// A peer's load for a model, or of all its engines if it does not list the model. `None` if its
    /// last answer is too old.
    #[must_use]
    pub fn mean_load(&self, model: &str) -> Option<MeanLoad> {
        let sample = self.peer()?.sample.load_full()?;
        let is_fresh = sample.received_at.elapsed() < FRESH_FOR + sample.round_trip;
        is_fresh.then(|| sample.load.of_model(self, model))
    }

    /// Takes a load that a peer has just answered, for a caller that polls the peer itself.
    pub fn peer_sampled(&self, load: ClusterLoad, round_trip: Duration) {
        let received_at = Instant::now();
        let sample = Arc::new(PeerLoadSample {
            load,
            round_trip,
            received_at,
        });
        if let Some(peer) = self.peer() {
            self.take_peer_sample(peer, &sample, received_at - round_trip);
        }
    }

    fn take_peer_sample(&self, peer: &Peer, sample: &Arc<PeerLoadSample>, sent_at: Instant) {
        let mut mean = EngineMetricsSample::of(sample.load.all.load());
        mean.sampled_at = sent_at;
        self.sampled(mean);
        peer.sample.store(Some(Arc::clone(sample)));
        self.shared.changes.notify_waiters();
        if explains_waits(&sample.load) {
            self.observe(Health::progressed);
        }
    }

    pub(crate) async fn poll_peer(&self, peer: &Peer) {
        let mut poller = PeerPoller {
            engine: self,
            peer,
            round_trips: VecDeque::new(),
            listed_hash: None,
            heard_at: Instant::now(),
        };
        loop {
            let failure = poller.poll().await.err();
            peer.diagnose(failure);
            sleep(INTERVAL.mul_f64(rand::random_range(0.8..1.2))).await;
        }
    }
}

struct PeerPoller<'e> {
    engine: &'e Engine,
    peer: &'e Peer,
    /// The newest comes first.
    round_trips: VecDeque<Duration>,
    /// [`ClusterLoad::models_hash`] when the peer last listed its models.
    listed_hash: Option<u64>,
    heard_at: Instant,
}

impl PeerPoller<'_> {
    async fn poll(&mut self) -> Result<(), PeerLoadPollFailure> {
        let sent_at = Instant::now();
        let sample = Arc::new(self.fetch_sample().await?);
        self.engine.take_peer_sample(self.peer, &sample, sent_at);

        self.follow_models(sample.load.models_hash).await;

        if sample.load.gateway == Some(self.engine.shared.id) {
            return Err(PeerLoadPollFailure {
                seen: "this gateway's own load".to_owned(),
                advice: SELF_ADVICE,
            });
        }
        Ok(())
    }

    async fn fetch_sample(&mut self) -> Result<PeerLoadSample, PeerLoadPollFailure> {
        // A peer answers in the short form if the names of its models are still those of `last`.
        let sent_at = Instant::now();
        let last = self.peer.sample.load_full();
        let path = match &last {
            Some(last) => format!("{LOAD_PATH}?names={}", last.load.names_hash()),
            None => LOAD_PATH.to_owned(),
        };
        let answer = self
            .engine
            .query(&self.engine.client, &path, SILENT_AFTER)
            .await;
        let round_trip = sent_at.elapsed();
        self.note_whether_lost(&answer);

        let is_answered = answer.is_ok();
        let load = read_load(answer);
        if is_answered {
            self.engine.observe(|health, now| {
                health.is_unhealthy = load.is_err();
                health.reachability.heard(now);
            });
        }

        let mut load = load?;
        if let Some(last) = &last {
            load.take_names_of(&last.load);
        }
        Ok(PeerLoadSample {
            load,
            round_trip: self.shortest_round_trip(round_trip),
            received_at: Instant::now(),
        })
    }

    fn note_whether_lost(&mut self, answer: &Result<EngineResponse, EngineCallError>) {
        let is_refused = matches!(answer, Err(EngineCallError::Connect(error)) if error.kind() == ErrorKind::ConnectionRefused);
        self.peer.refuses_connections.store(is_refused, Relaxed);

        // A gateway that has closed its port may still finish its answers.
        if answer.is_ok() || is_refused {
            self.heard_at = Instant::now();
        }

        let is_lost = self.heard_at.elapsed() >= SILENT_AFTER;
        self.peer.is_lost.store(is_lost, Relaxed);
    }

    fn shortest_round_trip(&mut self, newest: Duration) -> Duration {
        self.round_trips.truncate(ROUND_TRIPS - 1);
        self.round_trips.push_front(newest);
        self.round_trips.iter().copied().min().unwrap_or(newest)
    }

    /// Queries the peer's list of models if it has changed.
    async fn follow_models(&mut self, models_hash: u64) {
        if self.listed_hash == Some(models_hash) {
            return;
        }

        let engine = self.engine;
        if let Ok(answer) = engine
            .query(&engine.client, "/v1/models", SILENT_AFTER)
            .await
            && let Some(models) = ModelList::read(&answer.body)
        {
            engine.listed(models);
            self.listed_hash = Some(models_hash);
        }
    }
}

/// A peer judges its engines itself. Requests that wait for working engines, or for the engines of one
/// broken model, do not make the whole peer stalled.
fn explains_waits(load: &ClusterLoad) -> bool {
    let has_broken_model = load.models.values().any(|model| model.ranks == 0);
    let is_busy = load.all.waiting > 0.0 || load.all.notes.deferred > 0.0;
    load.all.ranks > 0 && (is_busy || has_broken_model)
}

fn read_load(
    answer: Result<EngineResponse, EngineCallError>,
) -> Result<ClusterLoad, PeerLoadPollFailure> {
    const NETWORK: &str =
        "check its gateway, the link, the URL's scheme, and that SSL_CERT_FILE has its authority";
    const OTHER: &str = "give the URL of the clients' port of `kvatlas gateway`, or upgrade it";

    let answer = answer.map_err(|error| PeerLoadPollFailure {
        seen: with_causes(&error),
        advice: NETWORK,
    })?;
    if answer.status == StatusCode::OK {
        return serde_json::from_slice(&answer.body).map_err(|_| PeerLoadPollFailure {
            seen: "a response that is not a load report".to_owned(),
            advice: OTHER,
        });
    }

    let advice = match answer.status {
        StatusCode::UNAUTHORIZED => "put a key of its gateway.keys into the peer's key_file",
        status if status.is_server_error() => "wait until its gateway has started, or read its log",
        _ => OTHER,
    };
    let seen = format!("status {}", answer.status.as_u16());
    Err(PeerLoadPollFailure { seen, advice })
}
