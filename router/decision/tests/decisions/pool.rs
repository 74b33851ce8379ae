//! A pool, a decider, and requests to it.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use common_engine::ModelList;
use common_openai::{Headers, Refused};
use pool_discovery::{PoolEndpoint, PoolView, Strategy};
use pool_monitor::{Engine, EngineMetricsSample, Engines, MonitorSettings, Outcome};
use proto_api::{FallbackReason, v1};
use router_decision::{
    Decide, Decider, PickerSettings, RequestEvent, RouteRequest, Routed, Scorers, Subset,
};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::scorer_double::ScorerDouble;
use crate::within;

/// A decider and what surrounds it.
pub(crate) struct Picker {
    pub(crate) decider: Decider,
    pub(crate) engines: Arc<Engines>,
    pub(crate) scorers: Arc<Scorers>,
    pub(crate) view: watch::Sender<Arc<PoolView>>,
}

/// Endpoints at these addresses.
pub(crate) fn pool(strategy: Strategy, addresses: &[&str]) -> PoolView {
    let endpoint = |address: &&str| {
        let at = address.parse().expect("an address");
        Arc::new(PoolEndpoint::new(format!("default/{address}"), at))
    };
    PoolView {
        pool: "default/pool".to_owned(),
        synced: true,
        endpoints: addresses.iter().map(endpoint).collect(),
        strategy,
        ..PoolView::default()
    }
}

impl Picker {
    pub(crate) fn new(view: PoolView, scorers: &[&ScorerDouble]) -> Self {
        Self::with(view, scorers, PickerSettings::default())
    }

    pub(crate) fn with(view: PoolView, scorers: &[&ScorerDouble], options: PickerSettings) -> Self {
        let scorers = Scorers::start(PickerSettings {
            scorers: scorers
                .iter()
                .map(|double| double.address.to_string())
                .collect(),
            ..Default::default()
        });
        Self::asking(view, scorers, options)
    }

    pub(crate) fn asking(view: PoolView, scorers: Scorers, options: PickerSettings) -> Self {
        let (sender, views) = watch::channel(Arc::new(view));
        let settings = MonitorSettings {
            stale_after: STALE_AFTER,
            ..MonitorSettings::default()
        };
        let engines = Arc::new(Engines::new(settings, views).expect("valid settings"));
        let scorers = Arc::new(scorers);
        Self {
            decider: Decider::new(Arc::clone(&engines), Arc::clone(&scorers), options),
            scorers,
            engines,
            view: sender,
        }
    }

    pub(crate) fn engine(&self, address: &str) -> Arc<Engine> {
        let snapshot = self.engines.current();
        let engine = snapshot.all().find(|engine| engine.to_string() == address);
        Arc::clone(engine.expect("an engine of the pool"))
    }

    /// The engine lists these entries.
    pub(crate) fn lists(&self, address: &str, entries: &str) {
        let list = ModelList::read(format!(r#"{{"data": [{entries}]}}"#).as_bytes());
        self.engine(address).listed(list.expect("a list"));
    }

    /// Every engine reports this sample.
    pub(crate) fn sampled(&self, sample: &EngineMetricsSample) {
        for engine in self.engines.current().all() {
            engine.sampled(sample.clone());
        }
    }

    pub(crate) async fn route(&self, asked: RouteRequest) -> Result<Routed, Refused> {
        within("a decision", self.decider.decide(asked)).await
    }

    /// The first choice.
    pub(crate) async fn first(&self, asked: RouteRequest) -> String {
        match self.route(asked).await {
            Ok(mut routed) => {
                // The request ends as it does behind an Envoy that shows no response.
                if routed.observer.has_never_seen_response() {
                    routed.observer.on(RequestEvent::PrefixAssumed);
                }
                routed
                    .observer
                    .on(RequestEvent::Unobserved(Outcome::Abandoned));
                routed.endpoints[0].to_string()
            }
            Err(refused) => panic!("refused: {refused}"),
        }
    }
}

/// Scorers have time enough on any machine.
pub(crate) fn patient() -> PickerSettings {
    PickerSettings {
        scorer_timeout: crate::LIMIT,
        ..Default::default()
    }
}

/// Longer than any test.
pub(crate) const STALE_AFTER: Duration = Duration::from_secs(365 * 24 * 3600);

/// A request with a body.
pub(crate) fn post(path: &str, body: &str) -> RouteRequest {
    RouteRequest {
        request_id: "request-1".to_owned(),
        path: path.to_owned(),
        headers: Headers::default(),
        body: Some(body.to_owned().into()),
        tokens: None,
        subset: Subset::Whole,
        client: None,
        arrived: Instant::now(),
        deadline: Instant::now() + crate::LIMIT + Duration::from_secs(10),
    }
}

/// A chat request.
pub(crate) fn chat() -> RouteRequest {
    post("/v1/chat/completions", r#"{"model":"m","messages":[]}"#)
}

/// A chat that no picker remembers. Its eight text keys cover an eighth of it each.
pub(crate) fn new_chat() -> RouteRequest {
    static CHATS: AtomicU32 = AtomicU32::new(0);
    let text = format!("{:<2044}", CHATS.fetch_add(1, Relaxed));
    post(
        "/v1/chat/completions",
        &format!(r#"{{"model":"m","messages":["{text}"]}}"#),
    )
}

/// An endpoint's score, with blocks of 16 tokens.
pub(crate) fn endpoint_score(address: &str, rank: u32, blocks: u32) -> v1::EndpointScore {
    v1::EndpointScore {
        cluster: "default".to_owned(),
        address: address.to_owned(),
        rank,
        matched_blocks: blocks,
        reusable_tokens: blocks * 16,
        score: f64::from(blocks * 16) / 1000.0,
        block_size: 16,
        profile: v1::Profile::Content.into(),
        ..Default::default()
    }
}

/// The score of a hybrid model's engine, whose attention blocks reach beyond its hit.
pub(crate) fn hybrid_score(
    address: &str,
    rank: u32,
    hit_blocks: u32,
    attention_blocks: u32,
) -> v1::EndpointScore {
    v1::EndpointScore {
        matched_tokens: attention_blocks * 16,
        trust: v1::Trust::Exact.into(),
        ..endpoint_score(address, rank, hit_blocks)
    }
}

/// An answer for a prompt of 1000 tokens.
pub(crate) fn score_response(endpoints: Vec<v1::EndpointScore>) -> v1::ScoreResponse {
    v1::ScoreResponse {
        prompt_tokens: 1000,
        endpoints,
        route_keys: vec![v1::RouteKeys {
            profile: v1::Profile::Content.into(),
            block_size: 16,
            keys: (0..62).collect(),
        }],
        ..Default::default()
    }
}

/// Decisions that were made without the scorers' tokens for this reason.
pub(crate) fn fallbacks(picker: &Picker, reason: &str) -> u64 {
    let reasons = FallbackReason::ALL.map(FallbackReason::as_str);
    let reasons = reasons.iter();
    let at = reasons.clone().position(|known| *known == reason);
    picker.decider.stats().fallbacks[at.unwrap()].get()
}
