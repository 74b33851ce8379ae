//! An engine whose index may lack a prompt is routed by the estimates that all pickers share.

use pool_load::Load;
use pool_monitor::EngineMetricsSample;
use proto_api::v1::{self, LearningPhase, Trust};
use router_decision::{RequestEvent, TokenPrompt};

use crate::eventually;
use crate::pool::{endpoint_score, new_chat, post, score_response};
use crate::scorer_double::{Does, ScorerDouble};
use crate::tracking::{answering, precise, seen_by_b};

const A: &str = "10.0.0.1:8000";
const B: &str = "10.0.0.2:8000";

fn exact(address: &str, blocks: u32) -> v1::EndpointScore {
    v1::EndpointScore {
        trust: Trust::Exact.into(),
        ..endpoint_score(address, 0, blocks)
    }
}

fn of_b(trust: Trust, phase: LearningPhase, blocks: u32) -> v1::EndpointScore {
    v1::EndpointScore {
        trust: trust.into(),
        learning: phase.into(),
        ..endpoint_score(B, 0, blocks)
    }
}

fn linking(blocks: u32) -> v1::EndpointScore {
    of_b(Trust::Partial, LearningPhase::Linking, blocks)
}

/// Another picker has sent seven eighths of the text to B.
fn sent_to_b(mut by_tokens: v1::ScoreResponse) -> Does {
    by_tokens.unlisted_blocks = Some(0);
    Does::Answer(Box::new(seen_by_b(7, by_tokens)))
}

async fn estimated_route(scorer: &ScorerDouble) -> v1::RecordRouteRequest {
    let find = || {
        let mut routes = scorer.recorded().into_iter();
        routes.find(|route| route.kind() == v1::RouteKind::Estimated)
    };
    eventually("an estimated route", || find().is_some()).await;
    find().unwrap()
}

#[tokio::test]
async fn estimates_count_unless_the_index_is_complete() {
    for (trust, phase, is_complete) in [
        (Trust::Exact, LearningPhase::Unspecified, true),
        (Trust::Partial, LearningPhase::Done, true),
        (Trust::Exact, LearningPhase::Linking, false),
        (Trust::Partial, LearningPhase::Unspecified, false),
        (Trust::Partial, LearningPhase::Linking, false),
        (Trust::Suspect, LearningPhase::Checking, false),
        (Trust::Suspect, LearningPhase::Done, false),
        (Trust::Estimated, LearningPhase::Unspecified, false),
    ] {
        let answer = score_response(vec![exact(A, 10), of_b(trust, phase, 0)]);
        let scorer = ScorerDouble::start(sent_to_b(answer)).await;
        let chosen = precise(&scorer, &[A, B]).first(new_chat()).await;

        let expected = if is_complete { (A, 1) } else { (B, 1) };
        assert_eq!(
            (&*chosen, scorer.asked().len()),
            expected,
            "{trust:?}, {phase:?}"
        );
    }
}

#[tokio::test]
async fn exact_engine_is_routed_by_estimates_until_its_first_event() {
    for (last_event_us, expected) in [(0, B), (1, A)] {
        let of_b = v1::EndpointScore {
            incarnation: 2,
            last_event_us,
            ..exact(B, 0)
        };
        let scorer = ScorerDouble::start(sent_to_b(score_response(vec![exact(A, 10), of_b]))).await;
        let picker = precise(&scorer, &[A, B]);

        assert_eq!(picker.first(new_chat()).await, expected);
        if expected == B {
            assert_eq!(estimated_route(&scorer).await.address, B);
        }
    }
}

#[tokio::test]
async fn an_engine_that_has_published_nothing_gets_estimated_routes() {
    let mut answer = score_response(vec![exact(A, 10)]);
    answer.unknown_candidates.push(B.to_owned());
    let scorer = ScorerDouble::start(sent_to_b(answer)).await;
    let picker = precise(&scorer, &[A, B]);

    // The port serves one rank of a larger engine.
    let mut sample = EngineMetricsSample::of(Load::default());
    sample.ranks = vec![(3, Load::default())];
    picker.engine(B).sampled(sample);

    assert_eq!(picker.first(new_chat()).await, B);
    let route = estimated_route(&scorer).await;
    assert_eq!((&*route.address, route.rank), (B, 3));
}

#[tokio::test]
async fn prediction_is_omitted_for_requests_with_an_extra_key_or_image() {
    let picture = r#"[{"type":"image_url","image_url":{"url":"data:image/png;base64,AA"}}]"#;
    for (content, more, is_compared) in [
        (r#""hi""#, "", true),
        (r#""hi""#, r#","extra_key":"step-7""#, false),
        (picture, "", false),
    ] {
        let scorer = answering(score_response(vec![exact(A, 30)])).await;
        let picker = precise(&scorer, &[A]);
        let body =
            format!(r#"{{"model":"m","messages":[{{"role":"user","content":{content}}}]{more}}}"#);
        let _routed = picker
            .route(post("/v1/chat/completions", &body))
            .await
            .ok()
            .unwrap();

        eventually("a report", || scorer.last_decision().is_some()).await;
        let decision = scorer.last_decision().unwrap();
        assert_eq!(decision.prediction.is_some(), is_compared, "{body}");
    }
}

#[tokio::test]
async fn prediction_names_no_api_for_token_ids_or_a_lora_path() {
    for (members, api) in [
        (r#""prompt":"[1, 2]""#, "completion"),
        (r#""prompt":["1"],"lora_path":null"#, "completion"),
        (r#""prompt":[ 1, 2]"#, ""),
        (r#""prompt":[[1, 2]]"#, ""),
        (r#""prompt":"hi","lora_path":"sql""#, ""),
    ] {
        let scorer = answering(score_response(vec![exact(A, 30)])).await;
        let picker = precise(&scorer, &[A]);
        let body = format!(r#"{{"model":"m",{members}}}"#);

        let _routed = picker.route(post("/v1/completions", &body)).await;

        eventually("a report", || scorer.last_decision().is_some()).await;
        let prediction = scorer.last_decision().unwrap().prediction.unwrap();
        assert_eq!(prediction.api, api, "{body}");
    }
}

#[tokio::test]
async fn estimates_do_not_inflate_the_prediction_of_a_linked_prefix() {
    let answer = seen_by_b(7, score_response(vec![exact(A, 30), linking(20)]));
    let scorer = answering(answer).await;
    let picker = precise(&scorer, &[A, B]);

    let routed = picker.route(new_chat()).await.ok().unwrap();
    assert_eq!(routed.endpoints, [picker.engine(B)]);
    assert_eq!(routed.observer.explanation().reusable_tokens, [320]);
    assert_eq!(scorer.asked().len(), 1);

    eventually("a report", || scorer.last_decision().is_some()).await;
    let decision = scorer.last_decision().unwrap();
    assert_eq!(decision.endpoints[0].cached_tokens, 320);
    assert!(decision.learning && decision.is_by_tokens());
    assert!(!decision.prediction.unwrap().exact);
}

#[tokio::test]
async fn estimated_route_is_recorded_only_for_an_incompletely_indexed_engine() {
    let scorer =
        ScorerDouble::start(sent_to_b(score_response(vec![exact(A, 62), linking(0)]))).await;
    let picker = precise(&scorer, &[A, B]);

    for tried in [&[A][..], &[A, B][..]] {
        let mut observer = picker.route(new_chat()).await.ok().unwrap().observer;
        for address in tried {
            observer.on(RequestEvent::Sending {
                engine: &picker.engine(address),
                names_rank: false,
            });
        }
        observer.on(RequestEvent::Responded(200));
        observer.on(RequestEvent::Progressed);
    }
    assert_eq!(estimated_route(&scorer).await.address, B);
}

#[tokio::test]
async fn estimated_route_names_the_rank_that_matched_by_text() {
    let second_rank = v1::EndpointScore {
        rank: 1,
        ..linking(0)
    };
    let answer = seen_by_b(7, score_response(vec![linking(0), second_rank]));
    let scorer = answering(answer).await;
    let picker = precise(&scorer, &[A, B]);

    assert_eq!(picker.first(new_chat()).await, B);
    assert_eq!(estimated_route(&scorer).await.rank, 1);
}

#[tokio::test]
async fn token_ids_are_compared_with_events_and_estimates_in_one_query() {
    let scorer =
        ScorerDouble::start(sent_to_b(score_response(vec![exact(A, 10), linking(0)]))).await;
    let mut request = post("/v1/completions", r#"{"model":"m"}"#);
    request.tokens = Some(TokenPrompt {
        ids_le: [7, 0, 0, 0].repeat(512).into(),
        cache_salt: Some("s".to_owned()),
    });
    assert_eq!(precise(&scorer, &[A, B]).first(request).await, B);

    let [query] = &scorer.asked()[..] else {
        panic!("not one query");
    };
    assert_eq!(query.cache_salt(), "s");
    assert_eq!(query.text_keys.as_ref().unwrap().keys.len(), 8);
}

#[tokio::test]
async fn large_pool_finds_an_incompletely_indexed_engine_outside_the_shortlist() {
    let addresses = Vec::from_iter((1..=200).map(|host| format!("10.0.0.{host}:8000")));
    let addresses = Vec::from_iter(addresses.iter().map(String::as_str));
    let scorer =
        ScorerDouble::start(sent_to_b(score_response(vec![exact(A, 62), linking(0)]))).await;
    let picker = precise(&scorer, &addresses);
    picker.first(new_chat()).await;

    scorer.does(sent_to_b(score_response(vec![exact(A, 10)])));
    assert_eq!(picker.first(new_chat()).await, B);

    let last = scorer.asked().pop().unwrap();
    assert!(last.best_holders > 0, "the first query is enough");
}

#[tokio::test]
async fn exact_partial_match_beats_an_unconfirmed_suspect_full_match() {
    let stale = of_b(Trust::Suspect, LearningPhase::Checking, 62);
    for (sent_blocks, expected) in [(0, A), (99, B)] {
        let answer = score_response(vec![stale.clone(), exact(A, 46)]);
        let scorer = answering(seen_by_b(sent_blocks, answer)).await;
        assert_eq!(precise(&scorer, &[A, B]).first(new_chat()).await, expected);
    }
}

#[tokio::test]
async fn upper_bound_or_whole_block_match_counts_in_full_and_is_reported_as_inexact() {
    for (trust, reason) in [
        (Trust::Suspect, v1::TrustReason::UpperBound),
        (Trust::Partial, v1::TrustReason::WholeBlocks),
    ] {
        let mut bound = of_b(trust, LearningPhase::Unspecified, 60);
        bound.set_trust_reason(reason);
        let scorer =
            ScorerDouble::start(sent_to_b(score_response(vec![exact(A, 40), bound.clone()]))).await;
        let picker = precise(&scorer, &[A, B]);

        assert_eq!(picker.first(new_chat()).await, B);

        eventually("a report", || scorer.last_decision().is_some()).await;
        let decision = scorer.last_decision().unwrap();
        assert!(!decision.exact && !decision.learning);

        bound.set_learning(LearningPhase::Linking);
        assert!(!bound.is_proven_complete());
    }
}
