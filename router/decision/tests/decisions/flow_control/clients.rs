//! One client's or model's requests do not cost another its turn.

use pool_discovery::{HOP_HEADER, PeerSettings, PoolEndpoint};
use router_decision::{ApiKeyRequestLimit, ClientOrigin, KnownClient, TenantHash};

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
            tenant: TenantHash(7),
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

fn with_key_limit(requests: u32) -> RouteRequest {
    let limit = ApiKeyRequestLimit {
        key: 1,
        requests: requests.try_into().expect("not 0"),
    };
    RouteRequest {
        client: Some(KnownClient {
            limit: Some(limit),
            ..KnownClient::default()
        }),
        ..chat()
    }
}

fn one_per_tenant() -> FlowControlSettings {
    FlowControlSettings {
        tenant_requests: std::num::NonZeroU32::new(1),
        ..enabled()
    }
}

#[tokio::test(start_paused = true)]
async fn api_key_concurrency_limit_overrides_the_tenant_limit_and_needs_no_flow_control() {
    for settings in [one_per_tenant(), enabled(), FlowControlSettings::default()] {
        let fleet = Fleet::new(&[A], 100);
        let picker = picker(&fleet, settings);
        let began = tokio::time::Instant::now();

        let ends = (0..5).map(|_| async {
            let served = serve(&picker, &fleet, with_key_limit(2), Duration::from_secs(1));
            served.await.expect("it waits");
            began.elapsed().as_secs()
        });
        assert_eq!(join_all(ends).await, [1, 1, 2, 2, 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn request_at_its_tenant_limit_blocks_no_other_and_follows_its_predecessor() {
    let picker = picker(&Fleet::new(&[A], 100), one_per_tenant());
    let running = picker.decider.decide(of("a")).await.expect("room");
    let began = tokio::time::Instant::now();

    let meanwhile = async {
        sleep(Duration::from_millis(1_234)).await;
        assert!(picker.decider.decide(of("b")).await.is_ok());
        assert_eq!(picker.decider.stats().queue.outcomes[0].get(), 0);
        drop(running);
    };
    let (next, ()) = join(picker.decider.decide(of("a")), meanwhile).await;
    assert!(next.is_ok());
    assert_eq!(began.elapsed().as_millis(), 1_234);
}

#[tokio::test(start_paused = true)]
async fn hop_header_does_not_lift_the_tenant_limit() {
    let picker = picker(&Fleet::new(&[A], 100), one_per_tenant());
    let _running = picker.decider.decide(chat()).await.expect("room");
    let forwarded = with_header(HOP_HEADER, "0");

    let meanwhile = async {
        sleep(Duration::from_secs(1)).await;
        let backlog = picker.decider.needs()[0].backlog;
        assert_eq!((backlog.queued, backlog.for_engines()), (1, 0));
    };
    let (decision, ()) = join(picker.decider.decide(forwarded), meanwhile).await;
    assert!(decision.is_err());
}

#[tokio::test(start_paused = true)]
async fn hop_header_lifts_the_tenant_limit_for_peers_but_not_for_client_keys() {
    let peer = PeerSettings {
        name: "far".to_owned(),
        url: B.to_owned(),
        region: None,
        key_file: None,
    };
    let mut view = pool(Strategy::LoadOnly, &[A]);
    view.peers.push(Arc::new(PoolEndpoint {
        peer: Some(Arc::new(peer)),
        ..PoolEndpoint::new("far", B.parse().expect("an address"))
    }));
    let settings = PickerSettings {
        flow_control: one_per_tenant(),
        ..PickerSettings::default()
    };
    let picker = Picker::with(view, &[], settings);

    for (origin, passes) in [
        (Some(ClientOrigin::Direct), false),
        (Some(ClientOrigin::Peer), true),
        (None, true),
    ] {
        let decide = |request| {
            let client = origin.map(|origin| KnownClient {
                origin,
                ..KnownClient::default()
            });
            picker.decider.decide(RouteRequest { client, ..request })
        };
        picker
            .engine(A)
            .sampled(EngineMetricsSample::of(Load::default()));

        let _running = decide(chat()).await.expect("room");
        let forwarded = decide(with_header(HOP_HEADER, "0")).await;
        assert_eq!(forwarded.is_ok(), passes, "{origin:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_model_counts_towards_the_timeout() {
    let picker = picker(&Fleet::new(&[A], 100), enabled());
    let running = picker.decider.decide(with_key_limit(1)).await;
    assert!(running.is_ok());

    let timeout = enabled().timeout;
    let arrived = tokio::time::Instant::now();
    sleep(timeout / 2).await;

    let mut request = with_key_limit(1);
    request.arrived = arrived;
    request.client.get_or_insert_default().has_awaited_model = true;
    assert!(picker.decider.decide(request).await.is_err());
    assert_eq!(arrived.elapsed(), timeout);
}
