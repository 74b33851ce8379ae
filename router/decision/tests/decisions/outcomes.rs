//! What becomes of a routed request.

use std::net::SocketAddr;
use std::sync::Arc;

use common_openai::{RefusedKind, Usage};
use pool_discovery::{DeclaredBlockHashing, PeerSettings, PoolEndpoint, Strategy};
use pool_monitor::Engine;
use router_decision::{End, RequestEvent};

use crate::eventually;
use crate::pool::{Picker, chat, endpoint_score, patient, pool, score_response};
use crate::scorer_double::{Does, ScorerDouble};

const A: &str = "10.0.0.1:8000";
const B: &str = "10.0.0.2:8000";

fn usage(cached: u64) -> Option<Usage> {
    Some(Usage {
        prompt_tokens: 1000,
        cached_tokens: Some(cached),
        completion_tokens: 1,
    })
}

async fn picker() -> (Picker, ScorerDouble) {
    let answer = score_response(vec![endpoint_score(A, 0, 50), endpoint_score(B, 0, 10)]);
    let scorer = ScorerDouble::start(Does::Answer(Box::new(answer))).await;
    let view = pool(Strategy::Tracking(DeclaredBlockHashing::default()), &[A, B]);
    let options = router_decision::PickerSettings {
        choices: 2,
        ..patient()
    };
    let picker = Picker::with(view, &[&scorer], options);
    (picker, scorer)
}

#[tokio::test]
async fn predictions_are_compared_with_the_serving_engines_usage() {
    let (picker, _scorer) = picker().await;
    let stats = picker.decider.stats();
    let b: SocketAddr = B.parse().unwrap();

    // Exact, from the first choice; 16 off, from the fallback.
    for (served, cached) in [(None, 800), (Some(b), 176)] {
        let mut observer = picker.route(chat()).await.ok().unwrap().observer;
        if let Some(address) = served {
            observer.on(RequestEvent::Forwarded(&Engine::at(address)));
        }
        observer.on(RequestEvent::Responded(200));
        observer.on(RequestEvent::Progressed);
        observer.finished(End::Complete, usage(cached));
    }

    assert_eq!(
        (
            stats.predictions.compared.get(),
            stats.predictions.compared_exact.get()
        ),
        (2, 1)
    );
    assert_eq!(
        (
            stats.predictions.predicted_tokens.get(),
            stats.predictions.cached_tokens.get()
        ),
        (960, 976)
    );
    assert_eq!(stats.predictions.error_tokens.get(), 16);

    let tokens = stats.by_model.of("m");
    let tokens = [
        &tokens.prompt_tokens,
        &tokens.cached_tokens,
        &tokens.completion_tokens,
    ];
    assert_eq!(tokens.map(|count| count.get()), [2000, 976, 2]);
}

#[tokio::test]
async fn predictions_are_not_compared_after_errors_or_without_usage_or_known_engine() {
    let (picker, _scorer) = picker().await;
    let stats = picker.decider.stats();
    let elsewhere: SocketAddr = "10.9.9.9:1".parse().unwrap();

    for (status, served, usage) in [
        (500, None, usage(0)),
        (200, None, None),
        (200, Some(elsewhere), usage(0)),
    ] {
        let mut observer = picker.route(chat()).await.ok().unwrap().observer;
        if let Some(address) = served {
            observer.on(RequestEvent::Forwarded(&Engine::at(address)));
        }
        observer.on(RequestEvent::Responded(status));
        observer.finished(End::Complete, usage);
    }

    // The outcome of this request is unknown.
    let in_flight = picker.decider.in_flight();
    let last = picker.route(chat()).await.ok().unwrap();
    assert_eq!(in_flight(&picker.engine(A)), 1);
    assert_eq!(stats.in_flight.get(), 1);

    drop(last);
    assert_eq!(in_flight(&picker.engine(A)), 0);
    assert_eq!(stats.predictions.compared.get(), 0);
    assert_eq!(stats.in_flight.get(), 0);
}

#[tokio::test]
async fn every_scorer_can_explain_a_decision_before_and_after_its_end() {
    let answer = score_response(vec![endpoint_score(A, 0, 50), endpoint_score(B, 0, 10)]);
    let answer = Does::Answer(Box::new(answer));
    let scorers = [
        ScorerDouble::start(answer.clone()).await,
        ScorerDouble::start(answer).await,
    ];
    let view = pool(Strategy::Tracking(DeclaredBlockHashing::default()), &[A, B]);
    let picker = Picker::with(view, &scorers.each_ref(), patient());

    let mut observer = picker.route(chat()).await.ok().unwrap().observer;
    let told = |ended: bool| {
        let told = |scorer: &ScorerDouble| {
            let decision = scorer.last_decision();
            decision.is_some_and(|decision| decision.result.is_some() == ended)
        };
        scorers.iter().all(told)
    };
    eventually("a decision", || told(false)).await;

    observer.on(RequestEvent::Responded(200));
    observer.finished(End::Complete, usage(784));
    eventually("its end", || told(true)).await;

    let decision = scorers[1].last_decision().unwrap();
    assert_eq!(
        (&*decision.request_id, &*decision.model, &*decision.reason),
        ("request-1", "m", "prefix")
    );
    assert_eq!((decision.prompt_tokens, decision.eligible), (1000, 2));
    let endpoints = decision.endpoints.iter();
    let endpoints: Vec<_> = endpoints
        .map(|endpoint| (&*endpoint.address, endpoint.cached_tokens))
        .collect();
    assert_eq!(endpoints, [(A, 800), (B, 160)]);
    let result = decision.result.unwrap();
    assert_eq!(
        (result.predicted_tokens, result.cached_tokens),
        (Some(800), Some(784))
    );
}

#[tokio::test]
async fn failed_request_updates_its_reported_decision_with_status_and_reason() {
    let (picker, scorer) = picker().await;
    let mut routed = picker.route(chat()).await.ok().unwrap();
    eventually("a decision", || scorer.last_decision().is_some()).await;
    assert!(!scorer.last_decision().unwrap().reported_before);

    routed.observer.on(RequestEvent::Sending {
        engine: &routed.endpoints[0],
        names_rank: false,
    });
    routed
        .observer
        .on(RequestEvent::Failed(RefusedKind::EngineSilent));
    drop(routed);

    let result = || scorer.last_decision()?.result;
    eventually("its result", || result().is_some()).await;
    assert!(scorer.last_decision().unwrap().reported_before);
    let found = result().map(|it| (it.status, it.refusal));
    assert_eq!(found, Some((Some(504), Some("engine_silent".to_owned()))));
}

#[tokio::test]
async fn the_answer_of_a_peer_is_compared_with_no_prediction() {
    let scorer = ScorerDouble::start(Does::Answer(Box::new(score_response(Vec::new())))).await;
    let mut view = pool(Strategy::Tracking(DeclaredBlockHashing::default()), &[]);
    let peer = PeerSettings {
        name: "far".to_owned(),
        url: A.to_owned(),
        region: None,
        key_file: None,
    };
    view.peers.push(Arc::new(PoolEndpoint {
        peer: Some(Arc::new(peer)),
        ..PoolEndpoint::new("far", A.parse().unwrap())
    }));
    let picker = Picker::with(view, &[&scorer], patient());

    let mut observer = picker.route(chat()).await.ok().unwrap().observer;
    observer.on(RequestEvent::Responded(200));
    observer.finished(End::Complete, usage(800));

    let stats = picker.decider.stats();
    assert_eq!(stats.by_model.of("m").cached_tokens.get(), 800);
    assert_eq!(stats.predictions.compared.get(), 0);
}
