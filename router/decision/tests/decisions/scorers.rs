//! With several scorers, any failure still gives an answer or an error in time.

use std::time::Duration;

use proto_api::v1;
use router_decision::{PickerSettings, ScoreError, ScorerRequest, Scorers};
use tokio::time::Instant;
use tonic::Code;

use crate::scorer_double::{Does, ScorerDouble};
use crate::{LIMIT, eventually, within};

fn answer(prompt_tokens: u32) -> Does {
    Does::Answer(Box::new(v1::ScoreResponse {
        prompt_tokens,
        ..Default::default()
    }))
}

fn client(doubles: &[&ScorerDouble]) -> Scorers {
    Scorers::start(PickerSettings {
        scorers: doubles
            .iter()
            .map(|double| double.address.to_string())
            .collect(),
        ..Default::default()
    })
}

async fn ask(scorers: &Scorers, patience: Duration) -> Result<u32, ScoreError> {
    let deadline = Instant::now() + patience;
    let question = ScorerRequest::default();
    let scored = scorers.score(&question, 10, deadline);
    let scored = within("an answer", scored).await?;
    Ok(scored.prompt_tokens)
}

#[tokio::test]
async fn a_dead_scorer_is_passed_over_and_comes_back() {
    let (one, two) = (
        ScorerDouble::start(answer(1)).await,
        ScorerDouble::start(answer(2)).await,
    );
    let scorers = client(&[&one, &two]);

    let address = one.kill().await;
    for _ in 0..20 {
        assert_eq!(ask(&scorers, LIMIT).await, Ok(2));
    }
    eventually("scorer left out", || scorers.known_and_asked() == (2, 1)).await;

    let _one = ScorerDouble::start_at(address, answer(1)).await;
    eventually("scorer back", || scorers.known_and_asked() == (2, 2)).await;
}

#[tokio::test]
async fn silent_scorer_causes_failover_and_is_excluded_after_a_few_timeouts() {
    let (one, two) = (
        ScorerDouble::start(Does::Silent).await,
        ScorerDouble::start(answer(2)).await,
    );
    let scorers = client(&[&one, &two]);

    within("scorer left out", async {
        while scorers.known_and_asked().1 == 2 {
            // Late is possible on a slow machine; a wrong answer is not.
            if let Ok(tokens) = ask(&scorers, Duration::from_secs(2)).await {
                assert_eq!(tokens, 2);
            }
        }
    })
    .await;

    assert!(
        (1..=4).contains(&one.asked().len()),
        "{}",
        one.asked().len()
    );
    assert!(scorers.stats().failovers.get() >= 1);
}

#[tokio::test]
async fn score_fails_at_once_if_every_scorer_is_excluded() {
    let one = ScorerDouble::start(answer(1)).await;
    let scorers = client(&[&one]);

    one.does(Does::Fail(Code::Unavailable));
    assert!(matches!(
        ask(&scorers, LIMIT).await,
        Err(ScoreError::Failed { .. })
    ));

    // The scorer passes its health check, gets requests again, and fails again.
    within("left out", async {
        loop {
            match ask(&scorers, LIMIT).await {
                Err(ScoreError::AllLeftOut(1)) => return,
                Err(error) => assert_eq!(error.reason().as_str(), "unavailable"),
                Ok(_) => panic!("it never answers"),
            }
        }
    })
    .await;

    let nobody = client(&[]);
    assert_eq!(ask(&nobody, LIMIT).await, Err(ScoreError::NoScorer));
}

#[tokio::test]
async fn single_silent_scorer_gives_a_retryable_timeout() {
    let one = ScorerDouble::start(Does::Silent).await;
    let scorers = client(&[&one]);
    let late = ask(&scorers, Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(late.reason().as_str(), "late");
    assert!(late.retryable());
}

#[tokio::test]
async fn invalid_score_request_is_not_retried_at_another_scorer() {
    let refuses = || ScorerDouble::start(Does::Fail(Code::InvalidArgument));
    let (one, two) = (refuses().await, refuses().await);
    let scorers = client(&[&one, &two]);

    let refused = ask(&scorers, LIMIT).await.unwrap_err();

    assert_eq!(
        (refused.reason().as_str(), refused.retryable()),
        ("refused", false)
    );
    assert_eq!(one.asked().len() + two.asked().len(), 1);
    assert_eq!(scorers.known_and_asked(), (2, 2), "a no is no failure");
}

#[tokio::test]
async fn a_busy_scorer_is_not_left_out_but_another_is_asked() {
    let one = ScorerDouble::start(Does::Fail(Code::ResourceExhausted)).await;
    let two = ScorerDouble::start(answer(2)).await;
    let scorers = client(&[&one, &two]);
    for _ in 0..10 {
        assert_eq!(ask(&scorers, LIMIT).await, Ok(2));
    }
    assert_eq!(scorers.known_and_asked(), (2, 2));
}

#[tokio::test]
async fn stale_store_drops_only_its_own_endpoints_from_a_score() {
    let store = |cluster: &str, age_ms| v1::StoreStanding {
        cluster: cluster.to_owned(),
        age_ms,
        ..Default::default()
    };
    let endpoint_score = |cluster: &str| v1::EndpointScore {
        cluster: cluster.to_owned(),
        ..Default::default()
    };
    let scorer = ScorerDouble::start(Does::Answer(Box::new(v1::ScoreResponse {
        age_ms: 90_000,
        stores: vec![store("east", 10), store("west", 90_000)],
        endpoints: vec![
            endpoint_score("west"),
            endpoint_score("east"),
            endpoint_score("named by no store"),
        ],
        ..Default::default()
    })))
    .await;
    let scorers = client(&[&scorer]);

    let question = ScorerRequest::default();
    let scored = scorers.score(&question, 10, Instant::now() + LIMIT);
    let scored = within("an answer", scored).await.unwrap();

    assert_eq!(scored.endpoints, [endpoint_score("east")]);
}

#[tokio::test]
async fn stale_score_is_rejected_and_another_scorer_is_preferred() {
    let old = Does::Answer(Box::new(v1::ScoreResponse {
        prompt_tokens: 1,
        age_ms: 30_001,
        state: v1::ReplicaState::Stale.into(),
        ..Default::default()
    }));
    let one = ScorerDouble::start(old).await;
    let alone = client(&[&one]);

    let error = ask(&alone, LIMIT).await.unwrap_err();
    assert_eq!(error.reason().as_str(), "stale");

    let two = ScorerDouble::start(answer(2)).await;
    let both = client(&[&one, &two]);
    for _ in 0..10 {
        assert_eq!(ask(&both, LIMIT).await, Ok(2));
    }

    // Once known to be cut off, it is not asked first any more.
    assert!(one.asked().len() <= 3, "{}", one.asked().len());
}

#[tokio::test]
async fn slow_scorer_is_hedged_long_before_the_failover_timeout() {
    let (one, two) = (
        ScorerDouble::start(answer(1)).await,
        ScorerDouble::start(answer(2)).await,
    );
    let scorers = client(&[&one, &two]);
    for _ in 0..40 {
        ask(&scorers, LIMIT).await.unwrap();
    }

    one.does(Does::Silent);
    // Half of the time would be beyond the test's own limit.
    for _ in 0..4 {
        assert_eq!(ask(&scorers, LIMIT * 4).await, Ok(2));
    }

    assert!(scorers.stats().hedges_won.get() >= 1);
}

#[tokio::test]
async fn in_flight_score_requests_are_bounded() {
    let one = ScorerDouble::start(Does::Silent).await;
    let scorers = std::sync::Arc::new(Scorers::start(PickerSettings {
        scorers: vec![one.address.to_string()],
        serve: router_decision::ServeSettings {
            streams_max: 1,
            ..Default::default()
        },
        ..Default::default()
    }));

    let waiting = std::sync::Arc::clone(&scorers);
    let first = tokio::spawn(async move { ask(&waiting, LIMIT).await });
    eventually("a question", || one.asked().len() == 1).await;

    assert_eq!(ask(&scorers, LIMIT).await, Err(ScoreError::Busy(1)));
    first.abort();
}

#[tokio::test]
async fn scorer_host_name_is_resolved() {
    let one = ScorerDouble::start(answer(1)).await;
    let scorers = Scorers::start(PickerSettings {
        scorers: vec![format!("localhost:{}", one.address.port())],
        ..Default::default()
    });

    within("an answer", async {
        while ask(&scorers, LIMIT).await != Ok(1) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

fn route(lifetime_ms: u32) -> v1::RecordRouteRequest {
    v1::RecordRouteRequest {
        address: "10.0.0.1:80".to_owned(),
        keys: vec![1, 2],
        lifetime_ms,
        ..Default::default()
    }
}

#[tokio::test]
async fn route_record_is_retried_until_a_scorer_accepts_it() {
    let one = ScorerDouble::start(answer(1)).await;
    one.does_with_records(Does::Fail(Code::Unavailable));
    let scorers = client(&[&one]);
    scorers.record(route(60_000));
    eventually("attempts", || one.record_calls() >= 2).await;
    one.does_with_records(answer(1));
    eventually("a record", || scorers.stats().recorded.get() == 1).await;
    assert_eq!(one.recorded(), [route(60_000)]);
}

#[tokio::test]
async fn no_record_is_lost_to_a_frozen_scorer_while_another_is_there() {
    let frozen = ScorerDouble::start(answer(1)).await;
    let well = ScorerDouble::start(answer(1)).await;
    frozen.does_with_records(Does::Silent);
    let scorers = client(&[&frozen, &well]);

    for _ in 0..16 {
        scorers.record(route(60_000));
    }

    eventually("sixteen records", || well.recorded().len() == 16).await;
    assert!(frozen.record_calls() > 0);
    assert_eq!(scorers.stats().records_lost.get(), 0);
}

#[tokio::test]
async fn frozen_or_cancelling_scorer_is_reported_as_late() {
    let frozen = ScorerDouble::start(Does::Silent).await;
    for _ in 0..3 {
        let error = ask(&client(&[&frozen]), Duration::from_millis(50))
            .await
            .unwrap_err();
        assert_eq!(error.reason().as_str(), "late", "{error}");
        assert!(error.retryable(), "{error}");
    }

    // A scorer's own timeout also counts as late.
    let gives_up = ScorerDouble::start(Does::Fail(Code::Cancelled)).await;
    let error = ask(&client(&[&gives_up]), LIMIT).await.unwrap_err();
    assert_eq!(error.reason().as_str(), "late", "{error}");
}

#[tokio::test]
async fn refused_or_expired_route_record_is_counted_as_lost() {
    let one = ScorerDouble::start(answer(1)).await;
    one.does_with_records(Does::Fail(Code::FailedPrecondition));
    let scorers = client(&[&one]);

    scorers.record(route(60_000));
    eventually("a refusal", || scorers.stats().records_lost.get() == 1).await;
    assert_eq!(one.record_calls(), 1);

    one.does_with_records(Does::Fail(Code::Unavailable));
    scorers.record(route(50));
    eventually("the end of its lifetime", || {
        scorers.stats().records_lost.get() == 2
    })
    .await;
    assert_eq!(scorers.stats().recorded.get(), 0);
    scorers.stop().await;
}

#[tokio::test]
async fn endpoint_removal_fails_over_to_a_live_scorer() {
    let (one, two) = (
        ScorerDouble::start(answer(1)).await,
        ScorerDouble::start(answer(2)).await,
    );
    let scorers = client(&[&one, &two]);
    one.kill().await;

    let request = v1::RemoveEndpointRequest {
        address: "10.0.0.1:80".to_owned(),
        ..Default::default()
    };
    let removal = scorers.remove_endpoint(request.clone(), Instant::now() + LIMIT);
    within("a removal", removal).await.unwrap();

    assert_eq!(two.removed(), [request]);
}

#[tokio::test]
async fn a_scorer_that_loads_the_tokenizer_answers_only_if_no_other_does() {
    let loading = ScorerDouble::start(Does::Answer(Box::new(v1::ScoreResponse {
        prompt_tokens: 1,
        no_tokens: Some(v1::ScoreError {
            loading: true,
            ..Default::default()
        }),
        ..Default::default()
    })))
    .await;
    let other = ScorerDouble::start(answer(2)).await;
    let scorers = client(&[&loading, &other]);

    for (does, expected) in [(answer(2), 2), (Does::Fail(Code::ResourceExhausted), 1)] {
        other.does(does);
        for _ in 0..4 {
            assert_eq!(ask(&scorers, LIMIT).await, Ok(expected));
        }
    }
    assert_eq!(scorers.known_and_asked(), (2, 2));
}
