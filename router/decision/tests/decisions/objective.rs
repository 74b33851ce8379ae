//! Which requests are refused for their TTFT objective, or for a queue at the engines. Time is virtual.

use std::num::NonZeroU32;
use std::time::Duration;

use common_live::LiveViewHub;
use common_openai::{Headers, RefusedKind};
use futures::future::join_all;
use pool_discovery::{PoolView, Strategy};
use pool_load::Load;
use pool_monitor::EngineMetricsSample;
use router_decision::{End, KnownClient, PickerSettings, RequestEvent, RouteRequest};
use tokio::time::{Instant, sleep, timeout};

use crate::live_view::{hear_each_other, joined};
use crate::pool::{Picker, pool, post};

const ENGINE: &str = "10.0.0.1:8000";
const PREFILL: &str = "10.0.0.2:8000";
const LATE: Option<RefusedKind> = Some(RefusedKind::TtftObjective);

fn with_objective(seconds: u64) -> PickerSettings {
    PickerSettings {
        ttft_objective: Some(Duration::from_secs(seconds)),
        ..PickerSettings::default()
    }
}

fn picker(settings: PickerSettings) -> Picker {
    let picker = Picker::with(pool(Strategy::LoadOnly, &[ENGINE]), &[], settings);
    picker.sampled(&EngineMetricsSample::of(Load::default()));
    picker
}

fn prompt(tokens: usize, is_streamed: bool) -> RouteRequest {
    let text = "the ".repeat(tokens);
    let body = format!(r#"{{"model":"m","stream":{is_streamed},"prompt":"{text}"}}"#);
    post("/v1/completions", &body)
}

/// Takes 6.7 s to compute.
fn long_prompt() -> RouteRequest {
    prompt(40_000, true)
}

async fn refusal(picker: &Picker, request: RouteRequest) -> Option<RefusedKind> {
    picker
        .route(request)
        .await
        .err()
        .map(|refused| refused.kind)
}

#[tokio::test(start_paused = true)]
async fn ttft_objective_comes_from_the_key_the_header_or_the_setting() {
    let off = PickerSettings::default;
    let by_header = PickerSettings {
        read_ttft_header: true,
        ..off()
    };
    let rows = [
        (off(), None, "1", None),
        (by_header.clone(), None, "", None),
        (by_header, None, "500.5", LATE),
        (with_objective(5), None, "", LATE),
        (with_objective(5), None, "9000", None),
        (with_objective(9), None, "-1", None),
        (with_objective(9), None, "0", None),
        (with_objective(5), None, "1e99", LATE),
        (with_objective(5), Some(9), "", None),
        (off(), Some(5), "9000", LATE),
        (off(), Some(9), "5000", LATE),
    ];

    for (row, (settings, key_seconds, header, expected)) in rows.into_iter().enumerate() {
        let picker = picker(settings);
        let _earlier = picker.route(long_prompt()).await.unwrap();

        let request = RouteRequest {
            headers: Headers::new([("x-llm-d-slo-ttft-ms".to_owned(), header.as_bytes().to_vec())]),
            client: key_seconds.map(|seconds| KnownClient {
                ttft_objective: Some(Duration::from_secs(seconds)),
                ..KnownClient::default()
            }),
            ..prompt(10, true)
        };
        assert_eq!(refusal(&picker, request).await, expected, "row {row}");
    }
}

#[tokio::test(start_paused = true)]
async fn predicted_wait_shrinks_over_time_with_or_without_streaming() {
    for is_streamed in [true, false] {
        let picker = picker(with_objective(5));
        let _earlier = picker.route(prompt(40_000, is_streamed)).await.unwrap();
        assert_eq!(refusal(&picker, prompt(10, true)).await, LATE);

        sleep(Duration::from_secs(2)).await;
        assert_eq!(refusal(&picker, prompt(10, true)).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn each_request_with_an_objective_has_one_outcome() {
    let picker = picker(with_objective(5));
    for (is_streamed, seconds) in [(true, 4), (false, 4), (true, 6), (false, 6)] {
        let mut routed = picker.route(prompt(10, is_streamed)).await.unwrap();
        sleep(Duration::from_secs(seconds)).await;
        routed.observer.on(RequestEvent::Responded(200));
        routed.observer.on(RequestEvent::Progressed);
        routed
            .observer
            .on(RequestEvent::Finished(End::Complete, None));
    }

    let _earlier = picker.route(long_prompt()).await.unwrap();
    assert_eq!(refusal(&picker, prompt(10, true)).await, LATE);
    assert_eq!(refusal(&picker, post("/tokenize", "{}")).await, None);

    let stats = picker.decider.stats();
    let counts = Vec::from_iter((0..4).map(|outcome| stats.objectives[outcome].get()));
    assert_eq!(counts, [2, 1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn the_queue_refuses_at_once_where_it_can_predict_and_otherwise_at_the_objective() {
    let mut settings = with_objective(5);
    settings.flow_control.enabled = true;
    settings.flow_control.tenant_requests = NonZeroU32::new(1);
    let picker = picker(settings);
    let began = Instant::now();

    let earlier = picker.route(prompt(10, true)).await.unwrap();
    assert_eq!(refusal(&picker, prompt(10, true)).await, LATE);
    assert_eq!(began.elapsed().as_secs(), 5);

    drop(earlier);
    picker.sampled(&EngineMetricsSample::of(Load {
        running: 2,
        waiting: 4,
        kv_usage: 0.9,
        ..Load::default()
    }));
    assert_eq!(refusal(&picker, prompt(10, true)).await, LATE);
    assert_eq!(began.elapsed().as_secs(), 5);
}

#[tokio::test(start_paused = true)]
async fn the_predicted_wait_is_the_same_at_every_picker() {
    let hub = LiveViewHub::new(drop);
    let mut settings = PickerSettings::default();
    settings.flow_control.enabled = true;
    let pickers =
        [(); 2].map(|()| joined(&hub, pool(Strategy::LoadOnly, &[ENGINE]), settings.clone()));
    hear_each_other(&pickers).await;
    for picker in &pickers {
        picker.sampled(&EngineMetricsSample::of(Load {
            running: 8,
            kv_usage: 0.95,
            ..Load::default()
        }));
    }

    let second = Duration::from_secs(1);
    let request = |ttft_objective| RouteRequest {
        client: Some(KnownClient {
            ttft_objective,
            ..KnownClient::default()
        }),
        ..prompt(10, true)
    };
    let mut queued = join_all((0..100).map(|_| pickers[0].route(request(None))));
    assert!(timeout(second, &mut queued).await.is_err());

    let mut messages = Vec::new();
    for picker in &pickers {
        let refused = picker.route(request(Some(6 * second))).await.err().unwrap();
        messages.push(refused.message);
    }
    assert!(messages[0].contains("predicted"), "{messages:?}");
    assert_eq!(messages[0], messages[1]);

    drop(queued);
    sleep(second).await;
    let alone = pickers[1].route(request(Some(6 * second)));
    assert!(timeout(second, alone).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn busy_prefill_engines_stop_only_long_prompts() {
    for (has_flow_control, waiting) in [(false, 0), (true, 9)] {
        let mut settings = with_objective(5);
        settings.flow_control.enabled = has_flow_control;
        let view = PoolView {
            prefill_endpoints: pool(Strategy::LoadOnly, &[PREFILL]).endpoints,
            ..pool(Strategy::LoadOnly, &[ENGINE])
        };
        let picker = Picker::with(view, &[], settings);
        picker.sampled(&EngineMetricsSample::of(Load::default()));

        let _earlier = picker.route(long_prompt()).await.unwrap();
        picker
            .engine(PREFILL)
            .sampled(EngineMetricsSample::of(Load {
                waiting,
                ..Load::default()
            }));
        assert_eq!(refusal(&picker, long_prompt()).await, LATE);
        assert_eq!(refusal(&picker, prompt(10, true)).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn ttft_objective_does_not_refuse_a_request_that_waited_for_its_model_to_start() {
    let picker = picker(with_objective(5));
    let _earlier = picker.route(long_prompt()).await.unwrap();

    let mut request = long_prompt();
    request.client.get_or_insert_default().has_awaited_model = true;
    assert_eq!(refusal(&picker, request).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_queue_for_lora_slots_sheds_only_adapters() {
    let picker = picker(PickerSettings::default());
    picker.lists(ENGINE, r#"{"id": "m"}, {"id": "law", "parent": "m"}"#);
    let sheddable = |model: &str| {
        let mut request = post("/v1/completions", &format!(r#"{{"model":"{model}"}}"#));
        request.client.get_or_insert_default().priority = Some(-1);
        request
    };

    let _waiting = join_all((0..6).map(|_| picker.route(sheddable("law")))).await;
    picker.sampled(&EngineMetricsSample::of(Load {
        waiting: 6,
        deferred: 6,
        ..Load::default()
    }));
    assert_eq!(
        refusal(&picker, sheddable("law")).await,
        Some(RefusedKind::Saturated)
    );
    assert_eq!(refusal(&picker, sheddable("m")).await, None);
}

#[tokio::test(start_paused = true)]
async fn ttft_refusal_of_a_high_priority_keeps_lower_priorities_queued() {
    let mut settings = PickerSettings::default();
    settings.flow_control.enabled = true;
    let picker = picker(settings);

    let _flood = join_all((0..4).map(|_| picker.route(prompt(10, true)))).await;
    for _ in 0..5 {
        sleep(Duration::from_secs(1)).await;
        picker.sampled(&EngineMetricsSample::of(Load {
            running: 2,
            waiting: 2,
            ..Load::default()
        }));
    }

    let mut urgent = prompt(10, true);
    urgent.client = Some(KnownClient {
        priority: Some(5),
        ttft_objective: Some(Duration::from_secs(1)),
        ..KnownClient::default()
    });
    assert_eq!(refusal(&picker, urgent).await, LATE);

    let lower = timeout(Duration::from_secs(10), picker.route(prompt(10, true)));
    assert!(lower.await.is_err());
}
