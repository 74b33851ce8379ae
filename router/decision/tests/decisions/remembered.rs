//! Conversations stay where they went, whatever the index knows.

use std::sync::Arc;
use std::time::Duration;

use common_openai::Headers;
use pool_discovery::{DeclaredBlockHashing, EstimatedRoutingParameters, Strategy};
use pool_load::Load;
use pool_monitor::EngineMetricsSample;
use proto_api::v1;
use router_decision::{End, PickerSettings, RequestEvent};
use tonic::Code;

use crate::pool::{Picker, endpoint_score, patient, pool, post, score_response};
use crate::scorer_double::{Does, ScorerDouble};
use crate::tracking::{answering, precise};

const A: &str = "10.0.0.1:8000";
const B: &str = "10.0.0.2:8000";

/// By chance alone, all of them stay once in a million runs.
const CONVERSATIONS: usize = 20;

fn tracking() -> Strategy {
    Strategy::Tracking(DeclaredBlockHashing::default())
}

/// Where a turn went. The engine has answered it.
async fn turn(picker: &Picker, conversation: usize, turn: usize) -> String {
    let text = format!("{conversation}{}", " and so on".repeat(100 + 10 * turn));
    let body = format!(r#"{{"model":"m","prompt":"{text}"}}"#);
    let routed = picker.route(post("/v1/completions", &body)).await;
    let mut routed = routed.ok().unwrap();
    routed.observer.on(RequestEvent::Responded(200));
    routed.observer.finished(End::Complete, None);
    routed.endpoints[0].to_string()
}

/// How many conversations stay after `change`.
async fn staying(picker: &Picker, change: impl FnOnce()) -> usize {
    let mut before = Vec::new();
    for conversation in 0..CONVERSATIONS {
        before.push(turn(picker, conversation, 0).await);
    }
    change();
    let mut staying = 0;
    for (conversation, before) in before.iter().enumerate() {
        staying += usize::from(turn(picker, conversation, 1).await == *before);
    }
    staying
}

#[tokio::test]
async fn affinity_survives_a_scorer_outage() {
    for strategy in [
        tracking(),
        Strategy::Estimated(EstimatedRoutingParameters::default()),
    ] {
        let scorer = ScorerDouble::start(Does::Answer(Box::new(score_response(Vec::new())))).await;
        let view = pool(strategy, &[A, B]);
        let picker = Picker::with(view, &[&scorer], patient());
        let change = || scorer.does(Does::Fail(Code::Unavailable));
        assert_eq!(staying(&picker, change).await, CONVERSATIONS);
    }
}

#[tokio::test]
async fn affinity_yields_only_to_an_exact_and_fresh_index() {
    let cases = [
        (v1::Trust::Exact, 0, false),
        (v1::Trust::Exact, 5_000, true),
        (v1::Trust::Partial, 0, true),
    ];
    for (trust, age_ms, stays) in cases {
        let scorer = ScorerDouble::start(Does::Answer(Box::new(score_response(Vec::new())))).await;
        let settings = PickerSettings {
            speculation: Duration::from_millis(1),
            ..patient()
        };
        let view = pool(tracking(), &[A, B]);
        let picker = Picker::with(view, &[&scorer], settings);
        let first = turn(&picker, 0, 0).await;

        let other = if first == A { B } else { A };
        let with_trust = |address: &str, blocks| v1::EndpointScore {
            trust: trust.into(),
            ..endpoint_score(address, 0, blocks)
        };
        let held = score_response(vec![with_trust(other, 10), with_trust(&first, 0)]);
        scorer.does(Does::Answer(Box::new(v1::ScoreResponse { age_ms, ..held })));
        tokio::time::sleep(Duration::from_millis(5)).await;

        assert_eq!(turn(&picker, 0, 1).await == first, stays, "{trust:?}");
    }
}

#[tokio::test]
async fn affinity_survives_relisting_but_not_an_engine_restart() {
    for restarted in [false, true] {
        let picker = Picker::with(pool(tracking(), &[A, B]), &[], patient());
        let started = |at| {
            let mut sample = EngineMetricsSample::of(Load::default());
            sample.process_start_ms = Some(at);
            picker.sampled(&sample);
        };
        started(1);

        let change = || {
            picker.view.send_replace(Arc::new(pool(tracking(), &[])));
            picker.engines.current();
            picker
                .view
                .send_replace(Arc::new(pool(tracking(), &[A, B])));
            started(1 + u64::from(restarted));
        };

        let all_stay = staying(&picker, change).await == CONVERSATIONS;
        assert_eq!(all_stay, !restarted);
    }
}

#[tokio::test]
async fn a_picker_without_memory_sends_a_conversation_where_another_one_did() {
    let chat = |conversation: usize, more: &str| {
        let question = format!(r#"{{"role":"user","content":"{conversation}?"}}"#);
        let body = format!(r#"{{"model":"m","messages":[{question}{more}]}}"#);
        post("/v1/chat/completions", &body)
    };
    let next = r#",{"role":"assistant","content":"Yes."},{"role":"user","content":"Why?"}"#;
    let picker = || Picker::new(pool(tracking(), &[A, B]), &[]);
    let (old, new) = (picker(), picker());

    let mut used = std::collections::BTreeSet::new();
    for conversation in 0..CONVERSATIONS {
        let first = old.first(chat(conversation, "")).await;
        assert_eq!(new.first(chat(conversation, next)).await, first);
        used.insert(first);
    }

    assert_eq!(used.len(), 2);
}

#[tokio::test]
async fn a_long_new_prompt_that_comes_twice_at_once_is_computed_once() {
    let beginning = v1::ScoreResponse {
        prompt_tokens: 32_000,
        prompt_tokens_estimated: true,
        ..Default::default()
    };
    let scorer = answering(beginning).await;
    let picker = precise(&scorer, &[A, B]);
    let long = |text: &str, question: &str| {
        let text = text.repeat(16_000);
        let body = format!(r#"{{"model":"m","messages":["{text}","{question}"]}}"#);
        post("/v1/chat/completions", &body)
    };

    let first = picker.route(long("one text", "Who?")).await.ok().unwrap();
    let again = picker.route(long("one text", "When?")).await.ok().unwrap();
    let other = picker
        .route(long("another text", "Who?"))
        .await
        .ok()
        .unwrap();

    assert_eq!(first.endpoints, again.endpoints);
    assert_ne!(first.endpoints, other.endpoints);

    // For finished requests, only the engine's events count.
    drop((first, again));
    let next = picker.route(long("one text", "Where?")).await.ok().unwrap();
    assert_ne!(next.endpoints, other.endpoints);
}

#[tokio::test]
async fn affinity_holds_before_kv_events_arrive() {
    let scorer = answering(score_response(Vec::new())).await;
    let picker = precise(&scorer, &[A, B]);
    let turn = |messages: &str| {
        let body = format!(r#"{{"n":{},"messages":[{messages}]}}"#, messages.len());
        post("/v1/chat/completions", &body)
    };

    // By chance alone they would all meet once in a million runs.
    for conversation in 0..20 {
        let first = format!(r#""{conversation}{}""#, " and so on".repeat(50));
        let mut routed = picker.route(turn(&first)).await.ok().unwrap();
        routed.observer.on(RequestEvent::Responded(200));
        routed.observer.on(RequestEvent::Progressed);
        routed.observer.finished(End::Complete, None);

        let next = turn(&format!(r#"{first},"an answer","a question""#));
        assert_eq!(picker.first(next).await, routed.endpoints[0].to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn burst_spreads_to_an_endpoint_that_is_still_prefilling_the_shared_prefix() {
    // On a slow machine this would be no burst. A paused clock stands still while a task blocks.
    let (_until_the_end, blocked) = std::sync::mpsc::sync_channel::<()>(0);
    tokio::task::spawn_blocking(move || blocked.recv());

    // Contexts that end at different distances from a hash.
    for tokens in [6_000, 6_240, 6_480] {
        let prompt_tokens = tokens + 100;
        let mut held = endpoint_score(A, 0, tokens / 16);
        held.score = f64::from(tokens) / f64::from(prompt_tokens);
        let scorer = answering(v1::ScoreResponse {
            prompt_tokens,
            ..score_response(vec![held])
        })
        .await;
        let picker = precise(&scorer, &[A, B]);
        let context = "the ".repeat(tokens as usize);
        let mut open = Vec::new();
        for number in 0..100 {
            let question = format!("{number:03} ").repeat(100);
            let body = format!(r#"{{"model":"m","messages":["{context}","{question}"]}}"#);
            let routed = picker.route(post("/v1/chat/completions", &body)).await;
            open.push(routed.ok().unwrap());
        }
        let at_b = open.iter().filter(|to| to.endpoints[0].to_string() == B);
        let at_b = at_b.count();
        assert!(at_b >= 35, "{tokens} shared tokens: {at_b} of 100");
    }
}

#[tokio::test]
async fn session_id_keeps_affinity_across_different_prompts() {
    let picker = Picker::new(pool(tracking(), &[A]), &[]);
    let turn = |conversation: usize, turn: usize| {
        let text = format!("{turn} {conversation} ").repeat(2_000);
        let mut request = post("/v1/completions", &format!(r#"{{"prompt":"{text}"}}"#));
        request.headers = Headers::new([("x-session-id".to_owned(), conversation.to_string())]);
        request
    };

    for conversation in 0..CONVERSATIONS {
        picker.first(turn(conversation, 0)).await;
    }

    picker
        .view
        .send_replace(Arc::new(pool(tracking(), &[A, B])));
    for conversation in 0..CONVERSATIONS {
        assert_eq!(picker.first(turn(conversation, 1)).await, A);
    }

    // Many prompts at once with one id are no conversation.
    let mut open = Vec::new();
    for number in 2..12 {
        open.push(picker.route(turn(0, number)).await.ok().unwrap());
    }
    assert!(open.iter().any(|to| to.endpoints[0].to_string() == B));
}

#[tokio::test]
async fn after_a_retry_the_engine_that_answered_holds_the_prompt() {
    let mut speculative = endpoint_score(A, 0, 62);
    speculative.speculative_tokens = speculative.reusable_tokens;
    let scorer = answering(score_response(vec![speculative])).await;
    let picker = precise(&scorer, &[A, B]);
    let body = format!(
        r#"{{"model":"m","prompt":"0{}"}}"#,
        " and so on".repeat(100)
    );

    let mut routed = picker
        .route(post("/v1/completions", &body))
        .await
        .ok()
        .unwrap();
    assert_eq!(routed.endpoints[0].to_string(), A);

    routed.observer.on(RequestEvent::Sending {
        engine: &picker.engine(A),
        names_rank: false,
    });
    routed.observer.on(RequestEvent::Sending {
        engine: &picker.engine(B),
        names_rank: false,
    });
    routed.observer.on(RequestEvent::Responded(200));
    routed.observer.finished(End::Complete, None);

    assert_eq!(turn(&picker, 0, 1).await, B);
}
