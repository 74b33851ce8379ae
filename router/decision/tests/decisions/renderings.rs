//! A decision goes by the tokens that each engine makes of the request.

use proto_api::v1;
use router_decision::{End, RequestEvent};

use crate::eventually;
use crate::pool::{chat, endpoint_score, post, score_response};
use crate::scorer_double::Does;
use crate::tracking::{answering, precise};

const A: &str = "10.0.0.1:8000";
const B: &str = "10.0.0.2:8000";

/// The first `count` keys of a prompt that has `shared` blocks in common with that of [`score_response`].
fn keys(shared: u64, count: u64) -> Vec<v1::RouteKeys> {
    let mut lists = score_response(Vec::new()).route_keys;
    lists[0].keys = (0..shared).chain(1000..).take(count as usize).collect();
    lists
}

pub(crate) fn rendering(
    address: &str,
    prompt_tokens: u32,
    shared_blocks: u64,
) -> v1::PromptRendering {
    v1::PromptRendering {
        addresses: vec![address.to_owned()],
        prompt_tokens,
        route_keys: keys(shared_blocks, (prompt_tokens / 16).into()),
        ..Default::default()
    }
}

#[tokio::test]
async fn prompt_length_and_route_keys_follow_the_chosen_engines_rendering() {
    for (chosen, length, shared_blocks) in [(A, 1000, 62), (B, 900, 5), (B, 1100, 5)] {
        let own = rendering(chosen, length, shared_blocks);
        let other = rendering(if chosen == A { B } else { A }, 1050, 9);
        let scorer = answering(v1::ScoreResponse {
            renderings: vec![other, own.clone()],
            ..score_response(vec![endpoint_score(chosen, 0, 40)])
        })
        .await;

        let picker = precise(&scorer, &[A, B]);
        let routed = picker.route(chat()).await.ok().unwrap();
        let explanation = routed.observer.explanation();
        assert_eq!(
            (explanation.prompt_tokens, explanation.reusable_tokens[0]),
            (length, 640)
        );
        drop(routed);

        eventually("a route", || !scorer.recorded().is_empty()).await;
        assert_eq!(scorer.recorded()[0].keys, own.route_keys[0].keys);

        eventually("a decision", || scorer.last_decision().is_some()).await;
        let decision = scorer.last_decision().unwrap();
        assert_eq!(decision.prompt_tokens, length);
        assert_eq!(
            decision.prediction.unwrap().next_key,
            Some(own.route_keys[0].keys[40])
        );
    }
}

#[tokio::test]
async fn block_keys_override_the_text_match_of_a_recent_request() {
    use v1::Trust::{Exact, Suspect};
    let body = format!(r#"{{"model":"m","prompt":"{}"}}"#, " and so on".repeat(400));

    // The same text twice. The scorer tells `known` keys of 62, of which `shared` are equal.
    for (trust, known, shared, expected) in [
        (Exact, 62, 0, 0),
        (Exact, 62, 10, 160),
        (Exact, 62, 62, 992),
        (Exact, 20, 10, 160),
        (Exact, 20, 20, 992),
        (Suspect, 62, 0, 992),
    ] {
        let answer = |shared| v1::ScoreResponse {
            route_keys: keys(shared, known),
            ..score_response(vec![v1::EndpointScore {
                trust: trust.into(),
                ..endpoint_score(A, 0, 0)
            }])
        };

        for is_answered in [false, true] {
            let scorer = answering(answer(known)).await;
            let picker = precise(&scorer, &[A]);
            let mut first = picker
                .route(post("/v1/completions", &body))
                .await
                .ok()
                .unwrap();
            if is_answered {
                first.observer.on(RequestEvent::Responded(200));
                first.observer.finished(End::Complete, None);
            }

            scorer.does(Does::Answer(Box::new(answer(shared))));
            let second = picker
                .route(post("/v1/completions", &body))
                .await
                .ok()
                .unwrap();
            let cached = second.observer.explanation().reusable_tokens[0];
            assert_eq!(
                cached, expected,
                "{trust:?}, {shared} of {known}, {is_answered}"
            );
        }
    }
}

#[tokio::test]
async fn a_prefix_that_still_waits_at_the_engine_is_predicted_as_an_estimate() {
    let body = format!(r#"{{"model":"m","prompt":"{}"}}"#, " and so on".repeat(400));
    let mut unmatched = endpoint_score(A, 0, 0);
    unmatched.set_trust(v1::Trust::Exact);
    let scorer = answering(score_response(vec![unmatched])).await;
    let picker = precise(&scorer, &[A]);
    let route = || picker.route(post("/v1/completions", &body));

    let _waiting = route().await.ok().unwrap();
    let mut second = route().await.ok().unwrap();
    second.observer.on(RequestEvent::Responded(200));
    second.observer.finished(End::Complete, None);

    let ended = || scorer.last_decision().filter(|last| last.result.is_some());
    eventually("its end", || ended().is_some()).await;
    let decision = ended().unwrap();
    assert!(!decision.exact);
    assert_eq!(decision.result.unwrap().predicted_tokens, Some(992));
}
