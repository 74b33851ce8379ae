//! Admission by cache, and the signal for autoscalers.

use std::sync::Arc;
use std::time::Duration;

use common_live::LiveViewHub;
use common_openai::{Refused, RefusedKind};
use futures::future::{join, join_all, join3};
use pool_discovery::{DeclaredBlockHashing, PoolView, Strategy};
use pool_load::Load;
use pool_monitor::{EngineMetricsSample, Outcome};
use router_decision::{
    Decide, FlowControlSettings, KnownClient, ModelNeed, PickerSettings, RequestEvent, Role,
    RouteRequest, Scorers, TenantHash,
};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::eventually;
use crate::in_process::OwnScorer;
use crate::live_view::{hear_each_other, joined};
use crate::pool::{Picker, hybrid_score, pool, post, score_response};

const A: &str = "10.0.0.1:8000";
const B: &str = "10.0.0.2:8000";

/// A conversation has about 2,000 tokens, so two do not fit into this cache.
const SMALL_CACHE: u32 = 3_000;
const LARGE_CACHE: u32 = 100_000;

fn by_cache() -> FlowControlSettings {
    FlowControlSettings {
        by_cache: true,
        ..FlowControlSettings::default()
    }
}

/// Pickers of one engine, which takes more than 8 s for a conversation's prompt.
async fn pickers(count: usize, flow_control: FlowControlSettings) -> Vec<Picker> {
    let hub = LiveViewHub::new(drop);
    let view = pool(Strategy::Tracking(DeclaredBlockHashing::default()), &[A]);
    let mut settings = PickerSettings {
        flow_control,
        ..PickerSettings::default()
    };
    settings.policy.prefill_rate = 100;
    for model in ["m", "rare"] {
        settings.model_names.insert(model.into(), model.into());
    }

    let picker = |_| joined(&hub, view.clone(), settings.clone());
    let pickers: Vec<_> = (0..count).map(picker).collect();
    hear_each_other(&pickers).await;
    pickers
}

/// The same, with a cache that one busy conversation fills.
async fn crowded(count: usize, flow_control: FlowControlSettings) -> Vec<Picker> {
    let pickers = pickers(count, flow_control).await;
    set_cache(&pickers, LARGE_CACHE);
    for _ in 0..20 {
        serve(&pickers[0], "resident").await.unwrap();
        // Other pickers tell by the times that a turn follows the one before.
        sleep(Duration::from_millis(1)).await;
    }

    set_cache(&pickers, SMALL_CACHE);
    sleep(Duration::from_secs(1)).await;
    pickers
}

fn set_cache(pickers: &[Picker], kv_tokens: u32) {
    for picker in pickers {
        picker.sampled(&EngineMetricsSample::of(Load {
            kv_tokens,
            ..Load::default()
        }));
    }
}

fn chat(model: &str, conversation: &str) -> RouteRequest {
    let content = format!("{conversation:>10}").repeat(800);
    let body = json!({"model": model, "messages": [{"role": "user", "content": content}]});
    post("/v1/chat/completions", &body.to_string())
}

/// Returns the whole seconds until the request had an engine.
async fn serve(picker: &Picker, conversation: &str) -> Result<u64, Refused> {
    let began = Instant::now();
    let mut routed = picker.decider.decide(chat("m", conversation)).await?;
    routed.observer.on(RequestEvent::PrefixAssumed);
    routed
        .observer
        .on(RequestEvent::Unobserved(Outcome::Abandoned));
    Ok(began.elapsed().as_secs())
}

/// The conversations take turns during `work`, so that their contexts do not fade.
async fn during_turns<T>(
    picker: &Picker,
    conversations: &[&str],
    work: impl Future<Output = T>,
) -> T {
    let turns = async {
        loop {
            sleep(Duration::from_secs(6)).await;
            for conversation in conversations {
                serve(picker, conversation).await.unwrap();
            }
        }
    };
    tokio::select! {
        result = work => result,
        never = turns => never,
    }
}

/// Other new contexts keep entering during `work`, so that the engine has neither room nor time for more.
async fn while_crowded(pickers: &[Picker], work: impl Future<Output = ()>) {
    let new_contexts = async {
        for number in 0..u32::MAX {
            // They come between two passes over the queue, which never see the large cache.
            sleep(Duration::from_millis(20_001)).await;
            set_cache(pickers, 100 * LARGE_CACHE);
            for _turn in 0..5 {
                serve(&pickers[0], &number.to_string()).await.unwrap();
            }
            set_cache(pickers, SMALL_CACHE);
        }
    };
    tokio::select! {
        () = work => {}
        () = new_contexts => {}
    }
}

fn need(picker: &Picker, model: &str) -> Option<ModelNeed> {
    let mut needs = picker.decider.needs().into_iter();
    needs.find(|need| need.model == model && need.role == Role::Decode)
}

#[tokio::test(start_paused = true)]
async fn a_new_conversation_waits_for_room_while_a_cached_one_goes_on() {
    let pickers = crowded(1, by_cache()).await;
    let meanwhile = async {
        sleep(Duration::from_secs(20)).await;
        assert_eq!(serve(&pickers[0], "resident").await.unwrap(), 0);

        let queued = &pickers[0].decider.queued()[0];
        assert_eq!((queued.requests, queued.held), (1, 1));
        set_cache(&pickers, LARGE_CACHE);
    };

    let (waited, ()) = join(serve(&pickers[0], "new"), meanwhile).await;
    assert_eq!(waited.unwrap(), 20);
    assert_eq!(pickers[0].decider.stats().queue.waiting(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn hybrid_conversation_whose_attention_blocks_are_cached_does_not_wait_for_room() {
    for (attention_blocks, waits) in [(60, false), (0, true)] {
        let scorer = OwnScorer::with_events();
        let mut settings = PickerSettings {
            flow_control: by_cache(),
            ..PickerSettings::default()
        };
        settings.policy.prefill_rate = 50;
        let scorers = Scorers::in_process(Arc::clone(&scorer) as _, &settings);
        let view = pool(Strategy::Tracking(DeclaredBlockHashing::default()), &[A]);
        let pickers = [Picker::asking(view, scorers, settings)];

        // Each conversation has 1,000 tokens, so the other one leaves no room for a new context.
        set_cache(&pickers, LARGE_CACHE);
        for turn in 0..20 {
            let blocks = if turn == 0 { 0 } else { 60 };
            scorer.answers(score_response(vec![hybrid_score(A, 0, blocks, blocks)]));
            for conversation in ["other", "branching"] {
                serve(&pickers[0], conversation).await.unwrap();
                sleep(Duration::from_millis(1)).await;
            }
        }
        set_cache(&pickers, 1_100);
        sleep(Duration::from_secs(6)).await;

        let without_state = hybrid_score(A, 0, 0, attention_blocks);
        scorer.answers(score_response(vec![without_state]));
        let waited = serve(&pickers[0], "branching").await;

        assert_eq!(waited.ok() != Some(0), waits, "{attention_blocks}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_the_flag_no_request_waits_for_cache() {
    let flow_control = FlowControlSettings {
        enabled: true,
        ..FlowControlSettings::default()
    };
    let pickers = crowded(1, flow_control).await;
    assert_eq!(serve(&pickers[0], "new").await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn refused_conversation_ages_across_pickers_until_it_is_admitted() {
    let pickers = crowded(4, by_cache()).await;
    let began = Instant::now();

    let mut refusals = 0;
    let retrying = async {
        while let Err(refused) = serve(&pickers[refusals % pickers.len()], "new").await {
            assert_eq!(refused.kind, RefusedKind::Saturated);
            assert!(refused.to_string().contains("caches had no room"));
            refusals += 1;
            assert!(refusals < 10, "it has starved");
            sleep(Duration::from_secs(1)).await;
        }
    };
    while_crowded(&pickers, retrying).await;
    assert_eq!((refusals, began.elapsed().as_secs()), (7, 480));
}

#[tokio::test(start_paused = true)]
async fn cache_space_for_one_conversation_admits_one_and_a_full_queue_refuses() {
    let flow_control = FlowControlSettings {
        requests: 2,
        ..by_cache()
    };
    let pickers = crowded(1, flow_control).await;
    let serving = ["first", "second", "third"].map(|name| serve(&pickers[0], name));
    let growing = async {
        sleep(Duration::from_secs(5)).await;
        set_cache(&pickers, 2 * SMALL_CACHE);
    };

    let serving = during_turns(&pickers[0], &["resident", "first"], join_all(serving));
    let (outcomes, ()) = join(serving, growing).await;
    let message = |at: usize| outcomes[at].as_ref().unwrap_err().to_string();
    assert_eq!(outcomes[0].as_ref().ok(), Some(&5));
    assert!(message(1).contains("no room for another conversation"));
    assert!(message(2).contains("cannot wait here"));
}

fn of_client(tenant: u64, priority: i32, conversation: &str) -> RouteRequest {
    RouteRequest {
        client: Some(KnownClient {
            tenant: TenantHash(tenant),
            priority: Some(priority),
            ..KnownClient::default()
        }),
        ..chat("m", conversation)
    }
}

#[tokio::test(start_paused = true)]
async fn one_tenants_conversations_do_not_take_the_whole_queue() {
    let flow_control = FlowControlSettings {
        requests: 3,
        timeout: Duration::from_secs(5),
        ..by_cache()
    };
    let pickers = crowded(1, flow_control).await;
    let began = Instant::now();

    let waits = [(1, "a"), (1, "b"), (1, "c"), (2, "d")].map(async |(tenant, conversation)| {
        let request = of_client(tenant, 0, conversation);
        assert!(pickers[0].decider.decide(request).await.is_err());
        began.elapsed().as_secs()
    });
    assert_eq!(join_all(waits).await, [5, 5, 0, 5]);
}

#[tokio::test(start_paused = true)]
async fn shedding_a_turn_does_not_lower_cache_demand() {
    let pickers = crowded(1, FlowControlSettings::default()).await;
    pickers[0].sampled(&EngineMetricsSample::of(Load {
        waiting: 100,
        kv_tokens: SMALL_CACHE,
        ..Load::default()
    }));
    let live_share = || need(&pickers[0], "").unwrap().demand.live_share();
    let before = live_share();

    let shed = pickers[0].decider.decide(of_client(1, -1, "resident"));
    assert!(shed.await.is_err());
    assert!(before > 0.5);
    assert_eq!(live_share(), before);
}

#[tokio::test(start_paused = true)]
async fn a_burst_does_not_overfill_the_caches_of_a_large_pool() {
    let addresses = Vec::from_iter((1..=100).map(|host| format!("10.0.0.{host}:8000")));
    let addresses = Vec::from_iter(addresses.iter().map(String::as_str));
    let view = pool(
        Strategy::Tracking(DeclaredBlockHashing::default()),
        &addresses,
    );
    let mut settings = PickerSettings {
        flow_control: by_cache(),
        ..PickerSettings::default()
    };
    settings.policy.prefill_rate = 1;

    let pickers = [joined(&LiveViewHub::new(drop), view, settings)];
    set_cache(&pickers, LARGE_CACHE);
    for _ in 0..20 {
        serve(&pickers[0], "resident").await.unwrap();
    }

    // All caches together hold four conversations.
    set_cache(&pickers, 100);
    sleep(Duration::from_secs(1)).await;
    let decider = &pickers[0].decider;
    let burst = (0..10).map(|number| decider.decide_unheld(chat("m", &number.to_string())));
    assert_eq!(join_all(burst).await.iter().flatten().count(), 3);
}

#[tokio::test(start_paused = true)]
async fn free_cache_space_is_noticed_while_queued_clients_keep_cancelling() {
    let pickers = crowded(1, by_cache()).await;
    let impatient = |number: u32| {
        let serving = serve(&pickers[0], "impatient");
        timeout(Duration::from_millis(50) * number, serving)
    };
    let growing = async {
        sleep(Duration::from_secs(1)).await;
        set_cache(&pickers, 100 * LARGE_CACHE);
    };

    let leaving = join_all((1..100).map(impatient));
    let (_, waited, ()) = join3(leaving, serve(&pickers[0], "patient"), growing).await;
    assert_eq!(waited.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn request_that_cannot_queue_ages_across_retries_until_it_is_admitted() {
    let pickers = crowded(1, by_cache()).await;
    let began = Instant::now();

    let decider = &pickers[0].decider;
    let retrying = async {
        while decider.decide_unheld(chat("m", "new")).await.is_err() {
            assert!(began.elapsed().as_secs() < 600, "it has starved");
            sleep(Duration::from_secs(100)).await;
        }
    };
    Box::pin(while_crowded(&pickers, retrying)).await;
    assert_eq!(began.elapsed().as_secs(), 500);
}

#[tokio::test(start_paused = true)]
async fn next_turn_is_admitted_while_the_previous_turn_is_in_flight() {
    let pickers = crowded(1, by_cache()).await;
    let decider = &pickers[0].decider;

    set_cache(&pickers, 3 * SMALL_CACHE / 2);
    let _running = decider.decide(chat("m", "resident")).await.ok().unwrap();
    assert!(decider.decide_unheld(chat("m", "resident")).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn engines_needed_includes_requests_queued_at_other_pickers() {
    let pickers = crowded(2, by_cache()).await;
    let needed = |at: usize| need(&pickers[at], "").unwrap().engines_needed();
    let before = needed(1);

    let meanwhile = async {
        sleep(Duration::from_secs(1)).await;
        assert_eq!(need(&pickers[1], "").unwrap().waiting_requests(), 1);
        assert!(needed(1) > 1.9 * before, "{} {before}", needed(1));
        assert!((needed(0) - needed(1)).abs() < 0.01);
    };
    let _ = join(serve(&pickers[0], "new"), meanwhile).await;

    sleep(Duration::from_secs(1)).await;
    assert_eq!(need(&pickers[1], "").unwrap().waiting_requests(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_configured_model_without_engines_is_waited_for() {
    let flow_control = FlowControlSettings {
        enabled: true,
        ..FlowControlSettings::default()
    };
    let pickers = pickers(1, flow_control).await;
    let picker = &pickers[0];
    picker.lists(A, r#"{"id": "m"}"#);
    set_cache(&pickers, LARGE_CACHE);

    let needed = || need(picker, "rare").unwrap().engines_needed();
    assert_eq!(needed(), 0.0);
    let refused = picker.decider.decide(chat("rare", "early")).await.err();
    assert_eq!(refused.unwrap().kind, RefusedKind::NoEndpoint);

    let scaling = async {
        eventually("the signal", || needed() == 1.0).await;
        assert_eq!(need(picker, "m").unwrap().waiting_requests(), 0);
        assert_eq!(serve(picker, "other").await.unwrap(), 0);

        let grown = PoolView {
            endpoints: pool(Strategy::LoadOnly, &[A, B]).endpoints,
            ..PoolView::clone(&picker.view.borrow())
        };
        picker.view.send_replace(Arc::new(grown));
        picker.lists(B, r#"{"id": "rare"}"#);
        set_cache(&pickers, LARGE_CACHE);
    };
    let (routed, ()) = join(picker.decider.decide(chat("rare", "late")), scaling).await;
    assert_eq!(routed.ok().unwrap().endpoints, [picker.engine(B)]);
}
