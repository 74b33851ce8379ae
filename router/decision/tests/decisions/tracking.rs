//! Precise routing: by what engines announced.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use pool_discovery::{DeclaredBlockHashing, Strategy};
use proto_api::v1;
use router_decision::{
    DecisionMode, End, PickerSettings, RequestEvent, RouteRequest, Subset, SubsetEntry,
};
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::Code;

use crate::eventually;
use crate::in_process::completion;
use crate::pool::{
    Picker, chat, endpoint_score, fallbacks, new_chat, patient, pool, post, score_response,
};
use crate::scorer_double::{Does, ScorerDouble};

const A: &str = "10.0.0.1:8000";
const B: &str = "10.0.0.2:8000";

fn tracking() -> Strategy {
    Strategy::Tracking(DeclaredBlockHashing::default())
}

pub(crate) fn precise(scorer: &ScorerDouble, addresses: &[&str]) -> Picker {
    let view = pool(tracking(), addresses);
    Picker::with(view, &[scorer], patient())
}

pub(crate) async fn answering(answer: v1::ScoreResponse) -> ScorerDouble {
    ScorerDouble::start(Does::Answer(Box::new(answer))).await
}

#[tokio::test]
async fn the_endpoint_with_the_prefix_is_picked_and_recorded_under_its_own_name() {
    let scorer = answering(score_response(vec![
        endpoint_score("10.0.0.2", 0, 40),
        endpoint_score("10.0.0.1", 0, 0),
    ]))
    .await;
    let picker = precise(&scorer, &[A, B]);

    let routed = picker.route(chat()).await.ok().unwrap();
    assert_eq!(routed.endpoints, [picker.engine(B)]);
    assert!(routed.body.is_none() && routed.set_headers.is_empty());

    let asked = &scorer.asked()[0];
    assert_eq!(asked.candidates, [A, B]);
    assert_eq!(asked.model, "m");
    assert!(asked.include_route_keys && asked.estimation.is_none());
    let Some(v1::score_request::Input::Chat(body)) = &asked.input else {
        panic!("no chat");
    };
    assert_eq!(&body[..], br#"{"model":"m","messages":[]}"#);

    eventually("a record", || scorer.recorded().len() == 1).await;
    let record = &scorer.recorded()[0];
    assert_eq!(
        (record.cluster.as_str(), record.address.as_str()),
        ("default", "10.0.0.2")
    );
    assert_eq!(record.kind, i32::from(v1::RouteKind::Speculative));
    assert_eq!((record.keys.len(), record.lifetime_ms), (62, 5000));
    assert_eq!(
        picker.decider.stats().modes[DecisionMode::Tracking as usize].get(),
        1
    );
}

#[tokio::test]
async fn an_endpoint_that_the_index_does_not_know_is_recorded_by_its_address() {
    let scorer = answering(score_response(Vec::new())).await;
    let picker = precise(&scorer, &[A]);
    assert_eq!(picker.first(chat()).await, A);
    eventually("a record", || scorer.recorded().len() == 1).await;
    assert_eq!(scorer.recorded()[0].address, A);
    assert_eq!(scorer.recorded()[0].cluster, "");
}

#[tokio::test]
async fn prefix_confirmed_by_kv_events_gets_no_speculative_route() {
    // The second one of 62 blocks but for a few, as in the next turn of a conversation.
    let scorer = answering(score_response(vec![endpoint_score(A, 0, 62)])).await;
    let picker = precise(&scorer, &[A]);
    picker.first(chat()).await;

    scorer.does(Does::Answer(Box::new(score_response(vec![
        endpoint_score(A, 0, 55),
    ]))));
    picker.first(chat()).await;

    let mut speculative = endpoint_score(A, 0, 62);
    speculative.speculative_tokens = 16;
    scorer.does(Does::Answer(Box::new(score_response(vec![speculative]))));
    picker.first(chat()).await;

    eventually("a record", || scorer.recorded().len() == 1).await;
    assert_eq!((scorer.asked().len(), scorer.record_calls()), (3, 1));
}

#[tokio::test]
async fn rank_header_names_the_rank_with_the_longest_match() {
    let scorer = answering(score_response(vec![
        endpoint_score(A, 0, 2),
        endpoint_score(A, 3, 40),
        endpoint_score(B, 0, 1),
    ]))
    .await;
    let picker = precise(&scorer, &[A, B]);

    let routed = picker.route(chat()).await.ok().unwrap();

    assert_eq!(routed.endpoints[0].to_string(), A);
    assert_eq!(
        routed.set_headers,
        [("x-data-parallel-rank", "3".to_owned())]
    );
    eventually("a record", || scorer.recorded().len() == 1).await;
    assert_eq!(scorer.recorded()[0].rank, 3);
}

#[tokio::test]
async fn an_engine_without_the_prefix_chooses_its_rank_itself() {
    let scorer = answering(score_response(vec![
        endpoint_score(A, 0, 0),
        endpoint_score(A, 1, 0),
    ]))
    .await;
    let picker = precise(&scorer, &[A]);
    let routed = picker.route(chat()).await.ok().unwrap();
    assert!(routed.set_headers.is_empty());
    assert_eq!(picker.decider.stats().not_recorded.get(), 1);
    assert_eq!(scorer.record_calls(), 0);
}

#[tokio::test]
async fn fallbacks_follow_in_order() {
    let scorer = answering(score_response(vec![
        endpoint_score(A, 0, 10),
        endpoint_score(B, 0, 50),
    ]))
    .await;
    let options = PickerSettings {
        choices: 2,
        ..patient()
    };
    let view = pool(tracking(), &[A, B]);
    let picker = Picker::with(view, &[&scorer], options);

    let routed = picker.route(chat()).await.ok().unwrap();

    let expected = [B, A].map(|address| picker.engine(address));
    assert_eq!(routed.endpoints, expected);
}

#[tokio::test]
async fn subset_hint_overrides_a_prefix_match_outside_it() {
    let scorer = answering(score_response(vec![endpoint_score(B, 0, 60)])).await;
    let picker = precise(&scorer, &[A, B]);
    let mut asked = chat();
    let entry = SubsetEntry {
        ip: "10.0.0.1".parse().unwrap(),
        port: None,
    };
    asked.subset = Subset::Only(vec![entry]);

    assert_eq!(picker.first(asked).await, A);
    assert_eq!(scorer.asked()[0].candidates, [A]);
}

#[tokio::test]
async fn scorer_failure_falls_back_to_load_and_counts_the_reason() {
    let cases = [
        (Does::Fail(Code::NotFound), "unknown_model"),
        (Does::Fail(Code::InvalidArgument), "refused"),
        (Does::Fail(Code::FailedPrecondition), "not_configured"),
        (Does::Fail(Code::Unavailable), "unavailable"),
        (Does::Silent, "late"),
    ];
    for (does, reason) in cases {
        let options = match does {
            Does::Silent => PickerSettings::default(),
            _ => patient(),
        };
        let scorer = ScorerDouble::start(does).await;
        let view = pool(tracking(), &[A]);
        let picker = Picker::with(view, &[&scorer], options);

        assert_eq!(picker.first(chat()).await, A);
        assert_eq!(fallbacks(&picker, reason), 1, "{reason}");
        let stats = picker.decider.stats();
        assert_eq!(stats.modes[DecisionMode::Fallback as usize].get(), 1);
        assert_eq!(scorer.asked().len(), 1, "{reason}");
    }
}

/// Adds the estimate that B has up to so many of the prompt's keys, as a scorer would.
pub(crate) fn seen_by_b(keys: u32, mut answer: v1::ScoreResponse) -> v1::ScoreResponse {
    answer.estimated_prompt_tokens = answer.prompt_tokens.max(1);
    let is_whole = answer.prompt_extent() != v1::PromptExtent::UntilMedia;

    // Of several ranks, the last has the text.
    match answer
        .endpoints
        .iter_mut()
        .rfind(|score| score.address == B)
    {
        Some(score) if is_whole && score.is_proven_complete() => {}
        Some(score) => score.estimated_blocks = keys,
        None => answer.endpoints.push(v1::EndpointScore {
            address: B.to_owned(),
            estimated_blocks: keys,
            profile: v1::Profile::Text.into(),
            ..Default::default()
        }),
    }
    answer
}

#[tokio::test]
async fn prompt_that_cannot_be_tokenized_is_routed_by_text_match() {
    let mut answer = seen_by_b(1, v1::ScoreResponse::default());
    answer.no_tokens = Some(v1::ScoreError {
        code: Code::InvalidArgument.into(),
        ..Default::default()
    });
    let scorer = answering(answer).await;
    let picker = precise(&scorer, &[A, B]);

    for _ in 0..20 {
        assert_eq!(picker.first(new_chat()).await, B, "any match counts");
    }

    let stats = picker.decider.stats();
    assert_eq!(stats.modes[DecisionMode::Estimated as usize].get(), 20);
    assert_eq!(fallbacks(&picker, "refused"), 20);

    eventually("records", || scorer.recorded().len() == 20).await;
    let record = &scorer.recorded()[0];
    assert_eq!(record.kind, i32::from(v1::RouteKind::Estimated));
    assert_eq!((record.keys.len(), record.capacity), (8, 31_250));
}

#[tokio::test]
async fn text_match_fallback_needs_no_second_scorer_query() {
    let no_tokens = v1::ScoreError {
        code: Code::FailedPrecondition.into(),
        ..Default::default()
    };
    let by_text = v1::ScoreResponse {
        no_tokens: Some(no_tokens),
        ..seen_by_b(1, v1::ScoreResponse::default())
    };
    let until_media = v1::ScoreResponse {
        prompt_tokens: 200,
        prompt_extent: v1::PromptExtent::UntilMedia.into(),
        ..score_response(vec![endpoint_score(A, 0, 12), endpoint_score(B, 0, 12)])
    };
    let until_media = seen_by_b(90, until_media);

    for (answer, reason) in [(by_text, "not_configured"), (until_media, "media")] {
        let scorer = ScorerDouble::start(Does::Answer(Box::new(answer))).await;
        let picker = precise(&scorer, &[A, B]);
        for _ in 0..10 {
            assert_eq!(picker.first(long_chat()).await, B);
        }

        assert_eq!((fallbacks(&picker, reason), scorer.asked().len()), (10, 10));
        assert!(scorer.asked()[0].text_keys.is_some());
    }
}

/// Two hundred tokens are before a picture, of which the endpoints hold as much as their scores
/// say. B has seen the whole text.
async fn picked_with_picture(scores_before: Vec<v1::EndpointScore>) -> (ScorerDouble, Picker) {
    let until_media = v1::ScoreResponse {
        prompt_tokens: 200,
        prompt_extent: v1::PromptExtent::UntilMedia.into(),
        ..score_response(scores_before)
    };
    let until_media = seen_by_b(90, until_media);
    let scorer = answering(until_media).await;
    let picker = precise(&scorer, &[A, B]);
    (scorer, picker)
}

fn long_chat() -> RouteRequest {
    let long = format!(r#"{{"model":"m","messages":["{}"]}}"#, "x ".repeat(2_000));
    post("/v1/chat/completions", &long)
}

#[tokio::test]
async fn prompt_after_an_image_is_matched_by_text() {
    let (scorer, picker) =
        picked_with_picture(vec![endpoint_score(A, 0, 12), endpoint_score(B, 0, 12)]).await;
    for _ in 0..10 {
        assert_eq!(picker.first(long_chat()).await, B);
    }
    let stats = picker.decider.stats();
    assert_eq!(stats.modes[DecisionMode::Tracking as usize].get(), 10);
    assert_eq!(fallbacks(&picker, "media"), 10);
    // One of each kind: the next question may find either.
    eventually("records", || scorer.recorded().len() == 20).await;
}

/// Both engines have the 4,000 tokens before a picture. B has seen the whole text.
async fn scorer_with_text_before_picture() -> ScorerDouble {
    let holder = |address| v1::EndpointScore {
        score: 1.0,
        ..endpoint_score(address, 0, 250)
    };
    let until_media = v1::ScoreResponse {
        prompt_tokens: 4_000,
        prompt_extent: v1::PromptExtent::UntilMedia.into(),
        ..score_response(vec![holder(A), holder(B)])
    };
    let until_media = seen_by_b(90, until_media);
    answering(until_media).await
}

/// A chat that begins with 4,000 tokens of only two bytes each.
fn chat_of_short_tokens(conversation: usize, before: &Value, after: &[Value]) -> RouteRequest {
    let text = json!({"type": "text", "text": format!("{conversation}{}", " x".repeat(4_000))});
    let content = Vec::from_iter([before, &text].into_iter().chain(after));
    let body = json!({"model": "m", "messages": [{"role": "user", "content": content}]});
    post("/v1/chat/completions", &body.to_string())
}

#[tokio::test]
async fn multimodal_match_counts_after_text_with_few_bytes_per_token() {
    let scorer = scorer_with_text_before_picture().await;
    let greeting = json!({"type": "text", "text": "Hi"});
    let data = format!("data:image/png;base64,{}", "A".repeat(30_000));

    for part in [
        json!({"type": "image_url", "image_url": {"url": data}}),
        json!({"type": "image_url", "image_url": {"url": "https://example.com/cat.png"}}),
        json!({"type": "video", "video": "https://example.com/cat.mp4"}),
    ] {
        for conversation in 0..20 {
            let picker = precise(&scorer, &[A, B]);
            let request = chat_of_short_tokens(conversation, &greeting, slice::from_ref(&part));
            assert_eq!(picker.first(request).await, B, "{:.60}", part.to_string());
        }
    }
}

#[tokio::test]
async fn only_the_text_behind_a_picture_is_added_to_the_counted_tokens() {
    let scorer = scorer_with_text_before_picture().await;
    let picker = precise(&scorer, &[A, B]);
    let no_picture = json!({"type": "tool_use", "input": {"image": "nginx", "kind": "image"}});
    let data = format!("data:image/png;base64,{}", "A".repeat(30_000));
    let after = [
        json!({"type": "image_url", "image_url": {"url": data}}),
        json!({"type": "text", "text": "why ".repeat(2_000)}),
    ];

    let request = chat_of_short_tokens(0, &no_picture, &after);
    let routed = picker.route(request).await.unwrap();

    // The picture has 1,024 tokens, the text 2,000, and their JSON a few.
    let tokens = routed.observer.explanation().prompt_tokens;
    assert!((7_024..7_064).contains(&tokens), "{tokens}");
}

#[tokio::test]
async fn scorer_is_skipped_near_the_deadline_or_for_an_oversized_body() {
    let scorer = answering(score_response(Vec::new())).await;
    let picker = precise(&scorer, &[A]);

    let mut late = chat();
    late.deadline = Instant::now() + Duration::from_millis(1);
    assert_eq!(picker.first(late).await, A);

    let long = format!(r#"{{"model":"m","messages":"{}"}}"#, "x ".repeat(3 << 20));
    assert_eq!(picker.first(post("/v1/chat/completions", &long)).await, A);

    assert!(scorer.asked().is_empty());
    assert_eq!(
        picker.decider.stats().modes[DecisionMode::Fallback as usize].get(),
        2
    );
}

#[tokio::test]
async fn images_in_a_long_body_are_truncated_for_the_scorer() {
    let scorer = answering(score_response(Vec::new())).await;
    let picker = precise(&scorer, &[A]);
    let picture = "iVBORw0K".repeat(1 << 20);
    let long = format!(r#"{{"model":"m","messages":["{picture}"]}}"#);

    picker.first(post("/v1/chat/completions", &long)).await;

    let asked = scorer.asked().remove(0);
    let Some(v1::score_request::Input::Chat(body)) = asked.input else {
        panic!("no chat");
    };
    assert_eq!(body.len(), long.len() - picture.len() + 64);
}

#[tokio::test]
async fn endpoint_that_leaves_during_scoring_is_not_picked() {
    let told = Arc::new(tokio::sync::Notify::new());
    let answer = Box::new(score_response(vec![endpoint_score(A, 0, 60)]));
    let scorer = ScorerDouble::start(Does::Wait(Arc::clone(&told), answer)).await;
    let picker = Arc::new(precise(&scorer, &[A, B]));

    let asking = Arc::clone(&picker);
    let decision = tokio::spawn(async move { asking.first(chat()).await });
    eventually("a question", || !scorer.asked().is_empty()).await;
    picker.view.send_replace(Arc::new(pool(tracking(), &[B])));
    told.notify_one();

    assert_eq!(decision.await.unwrap(), B);
}

#[tokio::test]
async fn block_size_mismatch_with_the_policy_is_counted() {
    let scorer = answering(score_response(vec![endpoint_score(A, 0, 1)])).await;
    let mut view = pool(tracking(), &[A]);
    view.strategy = Strategy::Tracking(DeclaredBlockHashing {
        block_size: Some(64),
        ..Default::default()
    });
    let picker = Picker::with(view, &[&scorer], patient());
    picker.first(chat()).await;
    assert_eq!(picker.decider.stats().block_size_differs.get(), 1);
}

#[tokio::test]
async fn implausible_token_counts_from_a_scorer_are_capped() {
    let mut answer = score_response(vec![v1::EndpointScore {
        reusable_tokens: u32::MAX,
        score: f64::NAN,
        ..endpoint_score(A, 0, 1)
    }]);
    answer.prompt_tokens = u32::MAX;
    let scorer = answering(answer).await;
    let picker = precise(&scorer, &[A]);
    let asked = chat();
    let bytes = asked.body.as_ref().unwrap().len() as u64;

    let mut observer = picker.route(asked).await.ok().unwrap().observer;
    observer.on(RequestEvent::Responded(200));
    let usage = common_openai::Usage {
        cached_tokens: Some(0),
        ..Default::default()
    };
    observer.finished(End::Complete, Some(usage));

    let predicted = picker.decider.stats().predictions.predicted_tokens.get();
    assert_eq!(predicted, 65_536 + 4 * bytes);
}

#[tokio::test]
async fn speculative_route_gives_way_once_events_have_removed_its_blocks() {
    for (past_tokens, expected) in [(0, A), (960, B)] {
        let mut answer = score_response(vec![endpoint_score(A, 0, 60), endpoint_score(B, 0, 10)]);
        answer.endpoints[0].speculative_tokens = 960;
        answer.endpoints[0].set_trust(v1::Trust::Exact);
        answer.trace = Some(v1::PrefixTrace {
            held_tokens: 160,
            past_tokens,
            ..Default::default()
        });
        let scorer = answering(answer).await;

        assert_eq!(precise(&scorer, &[A, B]).first(new_chat()).await, expected);
    }
}

#[tokio::test]
async fn speculative_route_outlasts_an_eviction_that_the_index_may_have_from_before_its_request() {
    for (age_ms, expected_tokens) in [(0, 0), (3_000, 960)] {
        let mut answer = score_response(vec![endpoint_score(A, 0, 60)]);
        answer.endpoints[0].speculative_tokens = 960;
        answer.endpoints[0].set_trust(v1::Trust::Exact);
        answer.age_ms = age_ms;
        answer.trace = Some(v1::PrefixTrace {
            past_tokens: 960,
            ..Default::default()
        });
        let scorer = answering(answer).await;
        let picker = precise(&scorer, &[A]);
        let request = || completion(&"word ".repeat(1000));

        let mut first = picker.route(request()).await.unwrap();
        first.observer.on(RequestEvent::Progressed);
        tokio::time::pause();
        tokio::time::advance(Duration::from_millis(300)).await;
        tokio::time::resume();
        let second = picker.route(request()).await.unwrap();

        let reusable_tokens = second.observer.explanation().reusable_tokens[0];
        assert_eq!(reusable_tokens.min(960), expected_tokens, "{age_ms} ms");
    }
}
