//! Prefixes that one engine fetches from another. No monitor runs, so no address here is ever asked.

use std::sync::Arc;
use std::time::Duration;

use common_engine::{EngineIdentity, EngineKind};
use common_openai::{Headers, Usage};
use pool_discovery::{Discovery, PoolControl, PoolView, Strategy, SystemResolver};
use pool_load::Load;
use pool_monitor::EngineMetricsSample;
use proto_api::v1;
use router_decision::{End, PickerSettings, RequestEvent, RouteRequest, Routed, SOURCE_HEADER};
use router_pick_api::{PickHandler, PickRights};
use serde_json::Value;

use crate::eventually;
use crate::pool::{Picker, chat, endpoint_score, patient, pool, post, score_response};
use crate::renderings::rendering;
use crate::revisions::{HERE, NEW, OLD, THERE, endpoints, list_roots};
use crate::scorer_double::{Does, ScorerDouble};

const HOLDER: &str = "10.0.0.1:8000";
const IDLE: &str = "10.0.0.2:8000";

fn view(engines: &[&str], drained: &[&str]) -> PoolView {
    PoolView {
        drained: pool(Strategy::LoadOnly, drained).endpoints,
        ..pool(Strategy::Tracking(Default::default()), engines)
    }
}

/// The rank holds 60 blocks of the prompt's 62, and can serve 50.
fn holding(address: &str, rank: u32) -> v1::EndpointScore {
    v1::EndpointScore {
        servable_tokens: 800,
        ..endpoint_score(address, rank, 60)
    }
}

async fn fetching(
    view: PoolView,
    held: Vec<v1::EndpointScore>,
    change: impl FnOnce(&mut PickerSettings),
) -> (Picker, ScorerDouble) {
    let mut answer = score_response(held);
    answer.unlisted_blocks = Some(0);
    let scorer = ScorerDouble::start(Does::Answer(Box::new(answer))).await;
    let mut settings = patient();
    settings.fetch.enabled = true;
    // So slow that computing 800 tokens clearly takes longer than fetching them.
    settings.policy.prefill_rate = 2_000;
    change(&mut settings);
    let picker = Picker::with(view, &[&scorer], settings);
    picker.sampled(&EngineMetricsSample::of(Load::default()));
    (picker, scorer)
}

fn queue(picker: &Picker, address: &str, waiting: u32) {
    let load = Load {
        waiting,
        ..Load::default()
    };
    picker
        .engine(address)
        .sampled(EngineMetricsSample::of(load));
}

/// The first choice, and the address at which it is to fetch.
async fn way(picker: &Picker, asked: RouteRequest) -> (String, Option<String>) {
    let routed = picker.route(asked).await.expect("an endpoint");
    let source = routed.transfers.as_ref().and_then(|it| it.source.as_ref());
    let source = source.map(|it| format!("{}:{}", it.host, it.port));
    (routed.endpoints[0].to_string(), source)
}

fn header(routed: &Routed) -> Option<&str> {
    let mut set = routed.set_headers.iter();
    Some(&set.find(|(name, _)| *name == SOURCE_HEADER)?.1)
}

#[tokio::test]
async fn kv_fetch_names_its_source_and_reports_predicted_and_fetched_tokens() {
    let held = vec![holding(HOLDER, 3), endpoint_score(IDLE, 0, 5)];
    let (picker, scorer) = fetching(view(&[HOLDER, IDLE], &[]), held, |it| it.choices = 2).await;
    queue(&picker, HOLDER, 9);
    let mut asked = chat();
    asked.headers = Headers::new([(SOURCE_HEADER.to_owned(), "192.0.2.1:1")]);

    let mut routed = picker.route(asked).await.expect("an endpoint");
    assert_eq!(header(&routed), Some(HOLDER));
    assert_eq!(routed.endpoints.len(), 2);

    routed.fix_source().await;
    // Envoy would send the same body to a fallback.
    assert_eq!(routed.endpoints, [picker.engine(IDLE)]);
    let body: Value = serde_json::from_slice(&routed.body.expect("a body")).unwrap();
    let named = &body["kv_transfer_params"]["remote_kv_source"];
    assert_eq!(named["remote_host"], "10.0.0.1");
    assert_eq!(named["remote_port"], 5713);

    routed.observer.on(RequestEvent::Responded(200));
    let usage = Usage {
        cached_tokens: Some(784),
        ..Usage::default()
    };
    routed.observer.finished(End::Complete, Some(usage));

    let stats = picker.decider.stats();
    let counts = [
        &stats.fetches,
        &stats.predicted_fetched_tokens,
        &stats.fetched_tokens,
    ];
    assert_eq!(counts.map(|it| it.get()), [1, 720, 704]);

    let ended = || scorer.last_decision().filter(|it| it.result.is_some());
    eventually("a report", || ended().is_some()).await;
    let decision = ended().expect("a decision");
    assert_eq!(
        (decision.source.as_deref(), decision.fetched_tokens),
        (Some(HOLDER), 720)
    );
    assert_eq!(decision.prediction, None);
    let result = decision.result.expect("a result");
    assert_eq!(
        (result.predicted_tokens, result.fetched_tokens),
        (Some(800), Some(704))
    );
}

#[tokio::test]
async fn kv_fetch_uses_only_sources_with_the_best_matching_model_weights() {
    // The holder comes first.
    for (weights, is_named) in [
        (&[OLD, OLD][..], true),
        (&[OLD, NEW][..], false),
        (&[HERE, THERE][..], false),
        (&[("new", "/here"), NEW][..], true),
        (&[("new", "/here"), NEW, NEW][..], false),
    ] {
        let mut view = view(&[], &[]);
        view.endpoints = endpoints(0, "", weights);
        view.drained = vec![view.endpoints.remove(0)];
        let (picker, _scorer) = fetching(view, vec![holding(HOLDER, 0)], |_| {}).await;
        list_roots(&picker, EngineKind::Vllm);
        for engine in picker.engines.current().all() {
            engine.identified(EngineIdentity::default());
        }

        let (_, source) = way(&picker, chat()).await;
        assert_eq!(source.is_some(), is_named, "{weights:?}");
    }
}

#[tokio::test]
async fn an_engine_fetches_only_a_prefix_that_it_renders_alike() {
    for (shared_blocks, is_named) in [(50, true), (49, false)] {
        let (picker, scorer) = fetching(view(&[IDLE], &[HOLDER]), Vec::new(), |_| {}).await;
        scorer.does(Does::Answer(Box::new(v1::ScoreResponse {
            renderings: vec![rendering(IDLE, 1000, shared_blocks)],
            ..score_response(vec![holding(HOLDER, 0)])
        })));

        let (_, source) = way(&picker, chat()).await;
        assert_eq!(source.is_some(), is_named, "{shared_blocks}");
    }
}

#[tokio::test]
async fn kv_source_is_omitted_where_a_fetch_cannot_work() {
    let sized = |block_size| v1::EndpointScore {
        block_size,
        ..endpoint_score(IDLE, 0, 0)
    };
    let own = r#"{"model":"m","prompt":"a","kv_transfer_params":{"remote_host":"a"}}"#;
    let several = r#"{"model":"m","prompt":"a","n":2}"#;
    let batch = r#"{"model":"m","prompt":["a","b"]}"#;
    let echo = r#"{"model":"m","prompt":"a","echo":true}"#;
    let plain = r#"{"model":"m","prompt":"a","n":1}"#;

    for (enabled, held, body, is_named) in [
        (true, [holding(HOLDER, 0), sized(16)], plain, true),
        (false, [holding(HOLDER, 0), sized(16)], plain, false),
        (
            true,
            [endpoint_score(HOLDER, 0, 60), sized(16)],
            plain,
            false,
        ),
        (true, [holding(HOLDER, 0), sized(32)], plain, false),
        (true, [holding("10.0.0.9:8000", 0), sized(16)], plain, false),
        (true, [holding(HOLDER, 0), sized(16)], own, false),
        (true, [holding(HOLDER, 0), sized(16)], several, false),
        (true, [holding(HOLDER, 0), sized(16)], batch, false),
        (true, [holding(HOLDER, 0), sized(16)], echo, false),
    ] {
        let change = |it: &mut PickerSettings| {
            it.fetch.enabled = enabled;
            it.trust_clients = true;
        };
        let (picker, _scorer) = fetching(view(&[HOLDER, IDLE], &[]), held.to_vec(), change).await;
        queue(&picker, HOLDER, 50);

        let (engine, source) = way(&picker, post("/v1/completions", body)).await;
        assert_eq!(
            (&*engine, source.is_some()),
            (IDLE, is_named),
            "{held:?} {body}"
        );
    }
}

#[tokio::test]
async fn a_source_has_an_address_that_the_fetching_engine_can_use() {
    for (holder, idle, expected) in [
        ("127.0.0.1:8000", "127.0.0.2:8000", Some("127.0.0.1:5710")),
        ("127.0.0.1:8000", IDLE, None),
        ("[fd00::1]:8000", "[fd00::2]:8000", None),
    ] {
        let held = vec![holding(holder, 0)];
        let (picker, _scorer) = fetching(view(&[holder, idle], &[]), held, |_| ()).await;
        queue(&picker, holder, 50);
        let (engine, source) = way(&picker, chat()).await;
        assert_eq!((&*engine, source.as_deref()), (idle, expected));
    }
}

#[tokio::test]
async fn kv_fetch_prefers_an_active_source_to_a_drained_one() {
    const OTHER: &str = "10.0.0.3:8000";
    let held = vec![holding(HOLDER, 0), holding(OTHER, 0)];
    let (picker, _scorer) = fetching(view(&[OTHER, IDLE], &[HOLDER]), held, |_| ()).await;
    queue(&picker, OTHER, 50);
    assert_eq!(way(&picker, chat()).await.1.unwrap(), "10.0.0.3:5710");
}

#[tokio::test]
async fn pick_api_omits_a_kv_source_meant_for_the_prefill_engine() {
    for (prefill, source) in [(&[][..], Some("10.0.0.1")), (&[IDLE], None)] {
        let view = PoolView {
            prefill_endpoints: pool(Strategy::LoadOnly, prefill).endpoints,
            ..view(&[HOLDER, IDLE][..2 - prefill.len()], &[])
        };
        let (picker, _scorer) = fetching(view.clone(), vec![holding(HOLDER, 0)], |it| {
            (it.transfers_kv, it.always_prefill) = (true, true);
        })
        .await;
        queue(&picker, HOLDER, 50);

        let resolver = Arc::new(SystemResolver);
        let (_pool, control) = PoolControl::start(Discovery::fixed(view), vec![], resolver).await;
        let request = v1::PickRequest {
            model: "m".to_owned(),
            input: Some(v1::pick_request::Input::Text("a".to_owned())),
            ..Default::default()
        };
        let (writes, adds) = (false, false);
        let picks = PickHandler::new(Arc::new(picker.decider), control);

        let pick = picks.pick(request, PickRights { writes, adds }).await;
        let named = pick.unwrap().source.map(|it| it.remote_host);
        assert_eq!(named.as_deref(), source);
    }
}

#[tokio::test]
async fn kv_source_is_named_only_once_it_is_up() {
    let (picker, _scorer) = fetching(view(&[IDLE], &[]), vec![holding(HOLDER, 0)], |_| ()).await;
    let view = PoolView {
        prefill_endpoints: pool(Strategy::LoadOnly, &[HOLDER]).endpoints,
        ..view(&[IDLE], &[])
    };
    picker.view.send_replace(Arc::new(view));

    // Each prompt is another, so that the picker remembers none of it.
    let prompt = |text| {
        post(
            "/v1/completions",
            &format!(r#"{{"model":"m","prompt":"{text}"}}"#),
        )
    };

    assert_eq!(way(&picker, prompt("a")).await.1, None);

    queue(&picker, HOLDER, 0);
    assert!(way(&picker, prompt("b")).await.1.is_some());
}

#[tokio::test]
async fn kv_source_is_never_the_fetching_engines_own_port() {
    let near = "10.0.0.1:8001";
    for (ports, expected) in [(vec![], None), (vec![(8000, 5720)], Some("10.0.0.1:5720"))] {
        let held = vec![holding(HOLDER, 0)];
        let (picker, _scorer) = fetching(view(&[HOLDER, near], &[]), held, |it| {
            it.fetch.ports = ports
        })
        .await;
        queue(&picker, HOLDER, 50);
        let (engine, source) = way(&picker, chat()).await;
        assert_eq!((&*engine, source.as_deref()), (near, expected));
    }

    let held = vec![holding(HOLDER, 0), endpoint_score(HOLDER, 1, 0)];
    let (picker, _scorer) = fetching(view(&[HOLDER], &[]), held, |_| ()).await;
    let mut sample = EngineMetricsSample::of(Load::default());
    let busy = Load {
        waiting: 50,
        ..Load::default()
    };
    sample.ranks = vec![(0, busy), (1, Load::default())];
    picker.sampled(&sample);

    assert_eq!(way(&picker, chat()).await.1, None);
}

#[tokio::test]
async fn the_prefill_engine_fetches_what_the_decode_engine_holds() {
    let view = PoolView {
        prefill_endpoints: pool(Strategy::LoadOnly, &[IDLE]).endpoints,
        ..view(&[HOLDER], &[])
    };
    let (picker, _scorer) = fetching(view, vec![holding(HOLDER, 0)], |it| {
        it.prefill_threshold = 1
    })
    .await;

    let (engine, source) = way(&picker, chat()).await;

    assert_eq!(
        (&*engine, source.as_deref()),
        (HOLDER, Some("10.0.0.1:5710"))
    );
}

#[tokio::test]
async fn drained_engine_is_a_kv_source_for_its_conversations_in_any_pool_size() {
    let turn = || {
        post(
            "/v1/chat/completions",
            r#"{"model":"m","prompt_cache_key":"c","messages":[]}"#,
        )
    };

    for (size, seconds, is_source) in [(1, 3_600, true), (200, 3_600, true), (1, 0, false)] {
        let others = Vec::from_iter((0..size).map(|at| format!("10.0.1.{at}:8000")));
        let others = Vec::from_iter(others.iter().map(String::as_str));
        let change = |it: &mut PickerSettings| it.fetch.drain_time = Duration::from_secs(seconds);
        let all = view(&[&others[..], &[HOLDER]].concat(), &[]);
        let (picker, scorer) = fetching(all, vec![holding(HOLDER, 0)], change).await;

        let mut routed = picker.route(turn()).await.expect("an endpoint");
        assert_eq!(
            (routed.endpoints[0].to_string().as_str(), header(&routed)),
            (HOLDER, None)
        );
        routed.observer.on(RequestEvent::Responded(200));
        routed.observer.finished(End::Complete, None);

        picker.view.send_replace(Arc::new(view(&others, &[HOLDER])));
        let used = picker.decider.use_of(&picker.engine(HOLDER));
        assert_eq!((used.conversations, used.is_source), (1, is_source));

        assert_eq!(way(&picker, turn()).await.1.is_some(), is_source, "{size}");
        let named = scorer.asked().pop().expect("a question").candidates;
        assert_eq!(named.iter().any(|it| it == HOLDER), is_source, "{size}");
        let left = picker.decider.use_of(&picker.engine(HOLDER)).conversations;
        assert_eq!(left, u32::from(!is_source));
    }
}
