//! Estimated routing: by where requests went before.

use pool_discovery::{EstimatedRoutingParameters, Strategy};
use proto_api::v1;
use router_decision::RequestEvent;

use crate::eventually;
use crate::pool::{Picker, new_chat, patient, pool, post};
use crate::scorer_double::{Does, ScorerDouble};

const A: &str = "10.0.0.1:8000";
const B: &str = "10.0.0.2:8000";

fn matched(address: &str, blocks: u32) -> v1::EndpointScore {
    v1::EndpointScore {
        address: address.to_owned(),
        estimated_blocks: blocks,
        profile: v1::Profile::Text.into(),
        trust: v1::Trust::Estimated.into(),
        ..Default::default()
    }
}

fn answer(endpoints: Vec<v1::EndpointScore>) -> Does {
    Does::Answer(Box::new(v1::ScoreResponse {
        endpoints,
        ..Default::default()
    }))
}

async fn picker(scorer: &ScorerDouble) -> Picker {
    let view = pool(
        Strategy::Estimated(EstimatedRoutingParameters::default()),
        &[A, B],
    );
    Picker::with(view, &[scorer], patient())
}

#[tokio::test]
async fn longest_prefix_match_above_the_threshold_is_picked_and_recorded() {
    let scorer = ScorerDouble::start(answer(vec![matched(B, 5), matched(A, 2)])).await;
    let picker = picker(&scorer).await;

    for _ in 0..20 {
        assert_eq!(picker.first(new_chat()).await, B);
    }

    assert_eq!(picker.decider.stats().prefix_routed.get(), 20);
    assert!(scorer.asked()[0].estimation.is_some());
    eventually("records", || scorer.recorded().len() == 20).await;
    let record = &scorer.recorded()[0];
    assert_eq!(record.address, B);
    let mut asked_keys = scorer
        .asked()
        .into_iter()
        .filter_map(|query| query.text_keys);
    assert!(asked_keys.any(|asked| asked.keys == record.keys));
    assert_eq!(record.kind, i32::from(v1::RouteKind::Estimated));
    assert_eq!(
        (record.keys.len(), record.lifetime_ms, record.capacity),
        (8, 0, 31_250)
    );
}

#[tokio::test]
async fn prefix_match_at_the_threshold_is_routed_by_load_and_still_recorded() {
    let scorer = ScorerDouble::start(answer(vec![matched(B, 4)])).await;
    let picker = picker(&scorer).await;
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..64 {
        seen.insert(picker.first(new_chat()).await);
    }
    assert_eq!(seen.len(), 2, "both are as good");
    assert_eq!(picker.decider.stats().prefix_routed.get(), 0);
    eventually("records", || scorer.recorded().len() == 64).await;
}

#[tokio::test]
async fn a_prompt_shorter_than_a_block_goes_by_load() {
    let short = Does::Answer(Box::default());
    let scorer = ScorerDouble::start(short).await;
    let picker = picker(&scorer).await;

    picker
        .first(post("/v1/completions", r#"{"model":"m","prompt":"x"}"#))
        .await;

    assert!(matches!(
        scorer.asked()[0].input,
        Some(v1::score_request::Input::Completion(_))
    ));
    let stats = picker.decider.stats();
    assert_eq!(
        (stats.prefix_routed.get(), stats.not_recorded.get()),
        (0, 0)
    );
    assert_eq!(scorer.record_calls(), 0);
}

#[tokio::test]
async fn a_route_is_recorded_once_and_for_the_engine_that_answers() {
    let scorer = ScorerDouble::start(answer(vec![matched(B, 7)])).await;
    let picker = picker(&scorer).await;
    let sent = async || {
        let mut observer = picker.route(new_chat()).await.ok().unwrap().observer;
        observer.on(RequestEvent::Sending {
            engine: &picker.engine(B),
            names_rank: false,
        });
        observer
    };

    // A client leaves the gateway, the engine refuses, and a client leaves Envoy.
    drop(sent().await);
    sent().await.on(RequestEvent::Responded(429));
    picker.first(new_chat()).await;
    let mut retried = sent().await;
    retried.on(RequestEvent::Sending {
        engine: &picker.engine(A),
        names_rank: false,
    });
    retried.on(RequestEvent::Responded(200));
    retried.on(RequestEvent::Progressed);
    retried.on(RequestEvent::Progressed);

    eventually("a record", || !scorer.recorded().is_empty()).await;
    let recorded = scorer.recorded().into_iter();
    let recorded: Vec<_> = recorded.map(|it| (it.address, it.keys.len())).collect();
    assert_eq!(recorded, [(A.to_owned(), 8)]);
}
