//! Another cluster as one more engine. Its gateway is asked for the mean load of its engines, and
//! the time that the answer takes is the delay of the link.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use common_engine::{Answer, CallError, EngineKey, ModelList};
use common_server::diagnosis::{Diagnoses, Diagnosis, Level, with_causes};
use http::{HeaderValue, StatusCode};
use tokio::time::sleep;

use crate::{ClusterLoad, Engine, EngineLoad, MeanLoad};
use router_discovery::{LOAD_PATH, PeerSettings};

/// The pause between two questions. The mean of many engines changes slowly.
const INTERVAL: Duration = Duration::from_millis(500);
/// A peer that has not answered for this long is lost.
const LOST_AFTER: Duration = Duration::from_secs(3);
/// A peer whose last load is older gets no new requests while others can serve them.
const FRESH_FOR: Duration = Duration::from_millis(1500);
/// The delay is the least of this many, because the others include handshakes and queues.
const ROUND_TRIPS: usize = 8;

const NOT_SKIPPED: &str =
    "set `cluster` to exactly this peer's name, so that it is skipped, or correct the peer's URL";

/// What is known about a peer beside its [`Engine`].
pub struct Peer {
    pub settings: Arc<PeerSettings>,
    pub(crate) key: EngineKey,
    reading: ArcSwapOption<Reading>,
    is_lost: AtomicBool,
    pub(crate) requests: AtomicU64,
    findings: Diagnoses,
}

struct Reading {
    load: ClusterLoad,
    round_trip: Duration,
    at: Instant,
}

impl Peer {
    pub(crate) fn new(settings: &Arc<PeerSettings>) -> Box<Self> {
        Box::new(Self {
            settings: Arc::clone(settings),
            key: settings.key(),
            reading: ArcSwapOption::empty(),
            is_lost: AtomicBool::new(false),
            requests: AtomicU64::new(0),
            findings: Diagnoses::default(),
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
        self.reading.load().as_ref()?.load.region.clone()
    }

    /// `None` also if the settings and the peer disagree.
    #[must_use]
    pub fn region(&self) -> Option<String> {
        match (&self.settings.region, self.reported_region()) {
            (Some(set), Some(reported)) => (*set == reported).then_some(reported),
            (set, reported) => reported.or_else(|| set.clone()),
        }
    }

    /// `None` before its first answer.
    #[must_use]
    pub fn round_trip(&self) -> Option<Duration> {
        Some(self.reading.load().as_ref()?.round_trip)
    }

    /// Requests for its models that this process has sent there.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.requests.load(Relaxed)
    }

    /// `seen` is why the peer's load is unknown, with what to do.
    fn diagnose(&self, failure: Option<(String, &str)>) {
        let name = &self.settings.name;
        let failure = failure.map(|(seen, advice)| Diagnosis {
            level: Level::Warning,
            subject: format!("load of peer {name}"),
            seen,
            expected: format!("its load at {}{LOAD_PATH}", self.settings.url),
            advice: advice.to_owned(),
        });
        let differs = self.reported_region().filter(|_| self.region().is_none());
        let differs = differs.map(|reported| Diagnosis {
            level: Level::Error,
            subject: format!("region of peer {name}"),
            seen: format!("it reports {reported:.63}, so it gets no confined requests"),
            expected: self.settings.region.clone().unwrap_or_default(),
            advice: "correct its URL or region in epp.peers, or its own epp.region".to_owned(),
        });
        match (failure, differs) {
            (None, None) => self.findings.clear(),
            (a, b) => self.findings.set(a.into_iter().chain(b).collect()),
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
    pub fn is_lost(&self) -> bool {
        self.peer().is_some_and(|peer| peer.is_lost.load(Relaxed))
    }

    /// A peer's load for a model, or of all its engines if it does not list the model. `None` if its
    /// last answer is too old.
    #[must_use]
    pub fn mean_load(&self, model: &str) -> Option<MeanLoad> {
        let reading = self.peer()?.reading.load_full()?;
        let is_fresh = reading.at.elapsed() < FRESH_FOR + reading.round_trip;
        is_fresh.then(|| reading.load.of_model(self, model))
    }

    pub(crate) async fn poll_peer(&self, peer: &Peer) {
        let (mut round_trips, mut listed) = (VecDeque::new(), None);
        let mut heard_at = Instant::now();
        loop {
            let asked_at = Instant::now();
            let last = peer.reading.load_full();
            let last = last.as_ref().map(|reading| &reading.load);
            let names = last.map(|last| format!("?names={}", last.names_hash()));
            let path = format!("{LOAD_PATH}{}", names.unwrap_or_default());
            let answer = self.ask(&self.client, &path, LOST_AFTER).await;
            let took = asked_at.elapsed();
            // A gateway that has closed its port may still finish its answers.
            let is_refused = |error: &CallError| matches!(error, CallError::Connect(it) if it.kind() == ErrorKind::ConnectionRefused);
            if answer.as_ref().err().is_none_or(is_refused) {
                heard_at = Instant::now();
            }
            let is_lost = heard_at.elapsed() >= LOST_AFTER;
            peer.is_lost.store(is_lost, Relaxed);
            let is_answered = answer.is_ok();
            let load = read(answer);
            if is_answered {
                self.observe(|health, now| {
                    health.is_unhealthy = load.is_err();
                    health.heard(now);
                });
            }
            let failure = load.map(|mut load| {
                if let Some(last) = last {
                    load.take_names_of(last);
                }
                round_trips.truncate(ROUND_TRIPS - 1);
                round_trips.push_front(took);
                let hash = load.models_hash;
                let mut sample = EngineLoad::of(load.all.load());
                sample.sampled_at = asked_at;
                self.sampled(sample);
                peer.reading.store(Some(Arc::new(Reading {
                    load,
                    round_trip: round_trips.iter().copied().min().unwrap_or(took),
                    at: Instant::now(),
                })));
                hash
            });
            if let Ok(hash) = failure
                && listed != Some(hash)
                && let Ok(answer) = self.ask(&self.client, "/v1/models", LOST_AFTER).await
                && let Some(models) = ModelList::read(&answer.body)
            {
                self.listed(models);
                listed = Some(hash);
            }
            let answerer = peer.reading.load().as_ref().and_then(|it| it.load.gateway);
            let is_self = answerer == Some(self.shared.id);
            let own = || ("this gateway's own load".to_owned(), NOT_SKIPPED);
            peer.diagnose(failure.err().or_else(|| is_self.then(own)));
            sleep(INTERVAL.mul_f64(rand::random_range(0.8..1.2))).await;
        }
    }
}

/// The error is what was seen, and what to do.
fn read(answer: Result<Answer, CallError>) -> Result<ClusterLoad, (String, &'static str)> {
    const NETWORK: &str =
        "check its gateway, the link, the URL's scheme, and that SSL_CERT_FILE has its authority";
    const OTHER: &str = "give the URL of the clients' port of `kvatlas gateway`, or upgrade it";
    let answer = answer.map_err(|error| (with_causes(&error), NETWORK))?;
    let advice = match answer.status {
        StatusCode::OK => {
            let load = serde_json::from_slice(&answer.body);
            return load.map_err(|_| ("an answer that is no load".to_owned(), OTHER));
        }
        StatusCode::UNAUTHORIZED => "put a key of its gateway.keys into the peer's key_file",
        status if status.is_server_error() => "wait until its gateway has started, or read its log",
        _ => OTHER,
    };
    Err((format!("status {}", answer.status.as_u16()), advice))
}
