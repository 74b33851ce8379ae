//! A scorer in the picker's own process behaves like one behind gRPC.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use common_live::LiveViewHub;
use pool_discovery::Strategy;
use pool_monitor::EngineMetricsSample;
use proto_api::v1::score_request::Input;
use proto_api::{Failure, FailureKind, v1};
use router_decision::{
    DecisionMode, PickerSettings, RequestEvent, RouteRequest, ScorerApi, ScorerRequest, Scorers,
};
use serde_json::Value;
use tokio::time::Instant;

use crate::live_view::joined;
use crate::pool::{Picker, patient, pool, post};
use crate::scorer_double::Does;
use crate::tracking::seen_by_b;
use crate::{LIMIT, eventually, within};

pub(crate) struct OwnScorer {
    does: Mutex<Does>,
    asked: Mutex<Vec<(v1::ScoreRequest, Option<Value>)>>,
    has_events: AtomicBool,
    recorded: Mutex<Vec<v1::RecordRouteRequest>>,
    hub: Arc<LiveViewHub>,
}

impl OwnScorer {
    /// A scorer of engines with KV events. It has no socket, so it works in virtual time.
    pub(crate) fn with_events() -> Arc<Self> {
        let scorer = Self::new(Does::Answer(Box::default()));
        scorer.has_events.store(true, Relaxed);
        scorer
    }

    pub(crate) fn answers(&self, answer: v1::ScoreResponse) {
        *self.does.lock().unwrap() = Does::Answer(Box::new(answer));
    }

    pub(crate) fn stays_silent(&self) {
        *self.does.lock().unwrap() = Does::Silent;
    }

    pub(crate) fn last_query(&self) -> v1::ScoreRequest {
        let asked = self.asked.lock().unwrap();
        asked.last().expect("a query").0.clone()
    }

    fn new(does: Does) -> Arc<Self> {
        Arc::new(Self {
            does: Mutex::new(does),
            asked: Mutex::default(),
            has_events: AtomicBool::new(false),
            recorded: Mutex::default(),
            hub: LiveViewHub::new(drop),
        })
    }
}

#[async_trait]
impl ScorerApi for OwnScorer {
    async fn score(
        &self,
        question: &ScorerRequest,
        _: Duration,
    ) -> Result<v1::ScoreResponse, Failure> {
        let names = question.candidates.iter().map(ToString::to_string);
        let request = v1::ScoreRequest {
            candidates: names.collect(),
            ..question.request.clone()
        };
        self.asked
            .lock()
            .unwrap()
            .push((request, question.document.take().map(Value::Object)));
        let does = self.does.lock().unwrap().clone();
        match does {
            Does::Answer(answer) => Ok(*answer),
            Does::Silent => std::future::pending().await,
            Does::Fail(_) => Err(Failure::new(FailureKind::Unavailable, "as told")),
            _ => panic!("as told"),
        }
    }

    async fn record(&self, request: v1::RecordRouteRequest, _: Duration) -> Result<(), Failure> {
        self.recorded.lock().unwrap().push(request);
        Ok(())
    }

    async fn remove_endpoint(
        &self,
        _: v1::RemoveEndpointRequest,
        _: Duration,
    ) -> Result<(), Failure> {
        Ok(())
    }

    fn hub(&self) -> Option<Arc<LiveViewHub>> {
        Some(Arc::clone(&self.hub))
    }

    fn knows_only_own_routes(&self, _: &str) -> bool {
        !self.has_events.load(Relaxed)
    }

    async fn is_serving(&self) -> bool {
        matches!(*self.does.lock().unwrap(), Does::Answer(_))
    }
}

async fn reason(scorers: &Scorers, patience: Duration) -> &'static str {
    let deadline = Instant::now() + patience;
    let question = ScorerRequest::default();
    let scored = scorers.score(&question, 10, deadline);
    let scored = within("an answer", scored).await;
    scored.map_or_else(|error| error.reason().as_str(), |_| "ok")
}

const ENGINES: [&str; 2] = ["10.0.0.1:8000", "[fd00::2]:8000"];

fn picker() -> (Arc<OwnScorer>, Picker) {
    let own = OwnScorer::new(Does::Answer(Box::default()));
    let scorers = Scorers::in_process(Arc::clone(&own) as _, &PickerSettings::default());
    let view = pool(Strategy::Tracking(Default::default()), &ENGINES);
    (own, Picker::asking(view, scorers, patient()))
}

pub(crate) fn completion(prompt: &str) -> RouteRequest {
    let body = format!(r#"{{"model":"m","prompt":"{prompt}"}}"#);
    post("/v1/completions", &body)
}

#[tokio::test]
async fn in_process_scorer_gets_the_body_uncopied_and_parsed() {
    let (own, picker) = picker();
    let request = completion("hi");
    let body = request.body.clone().unwrap();

    picker.first(request).await;

    let (request, document) = own.asked.lock().unwrap().remove(0);
    let Some(Input::Completion(seen)) = &request.input else {
        panic!("no completion")
    };
    assert_eq!(seen.as_ptr(), body.as_ptr());
    assert_eq!(document, Some(serde_json::from_slice(&body).unwrap()));
    assert_eq!(request.candidates, ENGINES);
}

#[tokio::test]
async fn without_events_conversations_stay_by_the_pickers_own_memory() {
    let (own, picker) = picker();
    let asked = || own.asked.lock().unwrap().len();
    for engine in ENGINES {
        picker.lists(engine, r#"{"id": "m"}"#);
    }
    picker.engines.publish();

    for _ in 0..100 {
        picker.first(completion("hi")).await;
    }
    assert_eq!(asked(), 100);

    for number in 0..10 {
        let prompt = format!("{number} ").repeat(1000);
        let mut routed = picker.route(completion(&prompt)).await.ok().unwrap();
        routed.observer.on(RequestEvent::Progressed);
        let engine = routed.endpoints[0].to_string();
        drop(routed);
        assert_eq!(picker.first(completion(&(prompt + "more"))).await, engine);
    }

    let stats = picker.decider.stats();
    assert_eq!(
        (asked(), stats.modes[DecisionMode::Estimated as usize].get()),
        (100, 20)
    );

    own.has_events.store(true, Relaxed);
    picker.first(completion("hi")).await;
    assert_eq!(asked(), 101, "the first event ends that");
}

#[tokio::test]
async fn single_picker_without_kv_events_or_a_common_model_sends_no_text_keys() {
    let (own, picker) = picker();
    *own.does.lock().unwrap() = Does::Answer(Box::new(v1::ScoreResponse {
        prompt_tokens: 1000,
        unknown_candidates: ENGINES.map(str::to_owned).into(),
        ..Default::default()
    }));
    for _ in 0..100 {
        picker.first(completion("hi")).await;
    }
    own.asked.lock().unwrap().clear();

    for number in 0..10 {
        let prompt = format!("{number} ").repeat(1000);
        let mut routed = picker.route(completion(&prompt)).await.ok().unwrap();
        routed.observer.on(RequestEvent::Progressed);
        let engine = routed.endpoints[0].to_string();
        drop(routed);
        assert_eq!(picker.first(completion(&(prompt + "more"))).await, engine);
    }

    let asked = own.asked.lock().unwrap();
    assert_eq!(asked.len(), 20);
    assert!(asked.iter().all(|(query, _)| query.text_keys.is_none()));
}

#[tokio::test]
async fn without_events_a_prompt_is_forgotten_once_its_engine_has_filled_its_cache_anew() {
    let offloading = "vllm:kv_offload_store_bytes_total 0";
    let external_hits = "vllm:external_prefix_cache_hits_total 64";

    for (more_metrics, is_kept) in [("", false), (offloading, true), (external_hits, true)] {
        let (own, picker) = picker();
        *own.does.lock().unwrap() = Does::Answer(Box::new(v1::ScoreResponse {
            prompt_tokens: 1000,
            ..Default::default()
        }));
        let prompt = "word ".repeat(1000);
        let mut routed = picker.route(completion(&prompt)).await.ok().unwrap();
        routed.observer.on(RequestEvent::Progressed);
        let mut route = seen_by_b(u32::MAX, v1::ScoreResponse::default());
        route.endpoints[0].address = routed.endpoints[0].to_string();
        drop(routed);

        // The estimated route lasts longer, and must give way.
        *own.does.lock().unwrap() = Does::Answer(Box::new(v1::ScoreResponse {
            prompt_tokens: 1000,
            ..route
        }));

        let expected_tokens = async || {
            let routed = picker.route(completion(&prompt)).await.ok().unwrap();
            routed.observer.explanation().reusable_tokens[0]
        };
        let computed = |tokens: u32, sampled_at| {
            let text = format!(
                "vllm:num_requests_waiting 0\n\
                 vllm:num_requests_running 0\n\
                 vllm:kv_cache_usage_perc 0\n\
                 vllm:cache_config_info{{kv_cache_size_tokens=\"10000\"}} 1\n\
                 vllm:request_prefill_kv_computed_tokens_sum {tokens}\n\
                 {more_metrics}\n"
            );
            let mut sample = EngineMetricsSample::parse(&text).unwrap();
            sample.sampled_at = sampled_at;
            picker.sampled(&sample);
        };

        tokio::time::sleep(Duration::from_millis(10)).await;
        let later = Instant::now();
        computed(0, later);
        computed(9_000, later + Duration::from_millis(1));
        assert!(expected_tokens().await > 0, "{more_metrics}");

        computed(12_000, later + Duration::from_millis(2));
        assert_eq!(expected_tokens().await > 0, is_kept, "{more_metrics}");
    }
}

#[tokio::test]
async fn picker_without_kv_events_keeps_querying_estimates_while_another_picker_runs() {
    let (own, picker) = picker();
    for engine in ENGINES {
        picker.lists(engine, r#"{"id": "m"}"#);
    }
    picker.engines.publish();

    let view = pool(Strategy::Tracking(Default::default()), &ENGINES);
    let _other = joined(&own.hub, view, patient());
    eventually("two pickers", || own.hub.traffic().pickers == 2).await;

    for _ in 0..110 {
        picker.first(completion("hi")).await;
    }
    let asked = own.asked.lock().unwrap();
    assert_eq!(asked.len(), 110);
    assert!(asked.iter().all(|(query, _)| query.text_keys.is_some()));
}

#[tokio::test]
async fn in_process_scorer_failures_are_handled_like_remote_ones() {
    let own = OwnScorer::new(Does::Silent);
    let scorers = Scorers::in_process(Arc::clone(&own) as _, &PickerSettings::default());
    assert_eq!(reason(&scorers, Duration::from_millis(20)).await, "late");

    *own.does.lock().unwrap() = Does::Wait(Arc::default(), Box::default());
    assert_eq!(reason(&scorers, LIMIT).await, "internal", "a panic");

    *own.does.lock().unwrap() = Does::Fail(tonic::Code::Unavailable);
    assert_eq!(reason(&scorers, LIMIT).await, "unavailable");
    assert_eq!(reason(&scorers, LIMIT).await, "left_out");

    *own.does.lock().unwrap() = Does::Answer(Box::default());
    eventually("the scorer back", || scorers.known_and_asked() == (1, 1)).await;
    assert_eq!(reason(&scorers, LIMIT).await, "ok");
}

#[tokio::test]
async fn in_process_scorer_receives_route_records() {
    let own = OwnScorer::new(Does::Silent);
    let scorers = Scorers::in_process(Arc::clone(&own) as _, &PickerSettings::default());
    scorers.record(v1::RecordRouteRequest::default());
    eventually("a record", || scorers.stats().recorded.get() == 1).await;
    assert_eq!(own.recorded.lock().unwrap().len(), 1);
}
