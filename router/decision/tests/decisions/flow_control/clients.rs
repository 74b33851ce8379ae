//! One client's or model's requests do not cost another its turn.

use router_decision::KnownClient;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_full_queue_refuses_no_request_for_an_idle_engine() {
    let fleet = Fleet::new(&[A, B], 1);
    let picker = picker(
        &fleet,
        FlowControlSettings {
            requests: 2,
            ..enabled()
        },
    );
    picker.lists(A, r#"{"id": "m"}"#);
    picker.lists(B, r#"{"id": "small"}"#);
    fleet.0[&A.parse().expect("an address")]
        .waiting
        .store(50, Ordering::Relaxed);
    fleet.0[&A.parse().expect("an address")].report(&picker.engine(A));
    let small = post("/v1/chat/completions", r#"{"model":"small"}"#);
    let began = tokio::time::Instant::now();
    let ends = [chat(), chat(), chat(), small].map(|request| async {
        let is_routed = picker.decider.decide(request).await.is_ok();
        (is_routed, began.elapsed().as_secs())
    });
    assert_eq!(
        join_all(ends).await,
        [(false, 60), (false, 60), (false, 0), (true, 0)]
    );
}

#[tokio::test(start_paused = true)]
async fn a_known_clients_priority_and_tenant_count_and_its_headers_do_not() {
    let known = |priority, request| RouteRequest {
        client: Some(KnownClient {
            tenant: 7,
            priority,
            ..KnownClient::default()
        }),
        ..request
    };
    let (_fleet, busy) = busy(FlowControlSettings {
        requests: 1,
        ..enabled()
    })
    .await;
    let began = tokio::time::Instant::now();
    let refused = [known(Some(-2), with_objective("urgent")), chat()].map(|request| async {
        busy.decider.decide(request).await.err().expect("refused");
        began.elapsed().as_secs()
    });
    assert_eq!(join_all(refused).await, [0, 60], "the first is displaced");

    let tenant_requests = Some(1.try_into().expect("not 0"));
    let idle = picker(
        &Fleet::new(&[A], 9),
        FlowControlSettings {
            tenant_requests,
            ..enabled()
        },
    );
    let _first = idle
        .decider
        .decide(known(None, of("a")))
        .await
        .expect("room");
    assert!(idle.decider.decide(known(None, of("b"))).await.is_err());
    assert!(idle.decider.decide(of("b")).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_request_that_computes_nothing_does_not_wait_behind_prompts() {
    let fleet = Fleet::new(&[A], 1);
    let picker = picker(&fleet, enabled());
    let engine = &fleet.0[&A.parse().expect("an address")];
    engine.waiting.store(50, Ordering::Relaxed);
    engine.report(&picker.engine(A));

    for (path, passes) in [
        ("/v1/messages/count_tokens", true),
        ("/v1/responses/input_tokens", true),
        ("/tokenize", true),
        ("/detokenize/", true),
        ("/v1/chat/completions/render", true),
        ("/v1/responses/resp_1/cancel", true),
        ("/resume_memory_occupation", true),
        ("/v1/embeddings", false),
        ("/v1/audio/speech", false),
        ("/tokenize/../v1/completions", false),
    ] {
        let sheddable = RouteRequest {
            headers: with_objective("batch").headers,
            ..post(path, r#"{"model":"m"}"#)
        };
        let began = tokio::time::Instant::now();
        let is_routed = picker.decider.decide(sheddable).await.is_ok();
        let is_immediate = began.elapsed().is_zero();
        assert_eq!((is_routed, is_immediate), (passes, passes), "{path}");
    }
}
