//! Requests wait while every engine is saturated. Time is virtual. The engines here run a fixed
//! number of requests at a time, in order of arrival.

mod clients;
mod several_pickers;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use common_openai::{Headers, Refused, RefusedKind};
use futures::future::{join, join_all};
use pool_discovery::{PoolView, Strategy};
use pool_load::Load;
use pool_monitor::EngineMetricsSample;
use router_decision::{Decide, FlowControlSettings, PickerSettings, RouteRequest};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::pool::{Picker, chat, pool, post};

const A: &str = "10.0.0.1:8000";
const B: &str = "10.0.0.2:8000";

struct Engine {
    slots: Semaphore,
    running: AtomicUsize,
    waiting: AtomicUsize,
    /// The longest that the fleet's shortest queue has been when a request arrived here.
    shortest_queue_max: AtomicUsize,
}

/// Engines whose metrics are always fresh.
struct Fleet(BTreeMap<SocketAddr, Engine>);

impl Fleet {
    fn new(addresses: &[&str], slots: usize) -> Arc<Self> {
        let engines = addresses.iter().map(|address| {
            let engine = Engine {
                slots: Semaphore::new(slots),
                running: AtomicUsize::new(0),
                waiting: AtomicUsize::new(0),
                shortest_queue_max: AtomicUsize::new(0),
            };
            (address.parse().expect("an address"), engine)
        });
        Arc::new(Self(engines.collect()))
    }

    async fn compute(&self, at: &pool_monitor::Engine, time: Duration) {
        let engine = &self.0[&at.id.address];
        let waiting = match engine.slots.available_permits() {
            0 => engine.waiting.fetch_add(1, Ordering::Relaxed) + 1,
            _ => 0,
        };
        let shortest = self.shortest_queue();
        engine
            .shortest_queue_max
            .fetch_max(shortest, Ordering::Relaxed);
        engine.report(at);

        let _slot = engine.slots.acquire().await.expect("never closed");
        if waiting > 0 {
            engine.waiting.fetch_sub(1, Ordering::Relaxed);
        }
        engine.running.fetch_add(1, Ordering::Relaxed);
        engine.report(at);
        sleep(time).await;
        engine.running.fetch_sub(1, Ordering::Relaxed);
    }

    fn shortest_queue(&self) -> usize {
        let engines = self.0.values();
        let queues = engines.map(|engine| engine.waiting.load(Ordering::Relaxed));
        queues.min().unwrap_or(0)
    }
}

impl Engine {
    fn report(&self, to: &pool_monitor::Engine) {
        to.sampled(EngineMetricsSample::of(Load {
            waiting: self.waiting.load(Ordering::Relaxed) as u32,
            running: self.running.load(Ordering::Relaxed) as u32,
            ..Load::default()
        }));
    }
}

fn enabled() -> FlowControlSettings {
    FlowControlSettings {
        enabled: true,
        ..FlowControlSettings::default()
    }
}

fn picker(fleet: &Arc<Fleet>, flow_control: FlowControlSettings) -> Picker {
    let addresses: Vec<_> = fleet.0.keys().map(SocketAddr::to_string).collect();
    let addresses: Vec<_> = addresses.iter().map(String::as_str).collect();
    let view = PoolView {
        objectives: [("batch".to_owned(), -1), ("urgent".to_owned(), 1)].into(),
        ..pool(Strategy::LoadOnly, &addresses)
    };
    let settings = PickerSettings {
        flow_control,
        ..PickerSettings::default()
    };
    let picker = Picker::with(view, &[], settings);
    for (address, engine) in &fleet.0 {
        engine.report(&picker.engine(&address.to_string()));
    }
    picker
}

fn with_header(name: &str, value: &str) -> RouteRequest {
    let pair = (name.to_owned(), value.as_bytes().to_vec());
    RouteRequest {
        headers: Headers::new([pair]),
        ..chat()
    }
}

fn of(tenant: &str) -> RouteRequest {
    with_header("x-llm-d-inference-fairness-id", tenant)
}

fn with_objective(name: &str) -> RouteRequest {
    with_header("x-llm-d-inference-objective", name)
}

/// Sends one request, and waits until an engine has computed it.
async fn serve(
    picker: &Picker,
    fleet: &Fleet,
    asked: RouteRequest,
    time: Duration,
) -> Result<(), Refused> {
    let routed = picker.decider.decide(asked).await?;
    let engine = Arc::clone(&routed.endpoints[0]);
    fleet.compute(&engine, time).await;
    drop(routed);
    fleet.0[&engine.id.address].report(&engine);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn flow_control_serves_a_burst_of_three_times_the_capacity() {
    for (flow_control, all_are_served) in [(enabled(), true), (Default::default(), false)] {
        let fleet = Fleet::new(&[A, B], 10);
        let picker = picker(&fleet, flow_control);
        let second = Duration::from_secs(1);
        let burst = (0..60).map(|_| serve(&picker, &fleet, with_objective("batch"), second));
        let served = join_all(burst).await;
        assert_eq!(served.iter().all(Result::is_ok), all_are_served);
        let stats = picker.decider.stats();
        assert_eq!(stats.queue.outcomes[0].get() > 0, all_are_served);
        assert_eq!(stats.queue.waiting(), (0, 0));

        // A request goes on only while some engine has room. The cost then chooses among all of
        // them, by times of the real clock, so one engine's queue may be longer.
        let engines = fleet.0.values();
        let waited = engines.map(|engine| engine.shortest_queue_max.load(Ordering::Relaxed));
        let waited = waited.max().unwrap_or(0);
        assert!((1..=6).contains(&waited), "{waited} waited in every engine");
    }
}

/// How long requests of a tenant take, while another one sends ten times what fits.
async fn mean_of_one(flood: usize, tenant: &str) -> f64 {
    let fleet = Fleet::new(&[A, B], 100);
    let picker = picker(&fleet, enabled());
    // From half a second to one and a half, so that engines always finish something.
    let time = |n: usize| Duration::from_millis(500 + (n as u64 * 7919) % 1000);
    let others = (0..flood).map(|n| serve(&picker, &fleet, of("a"), time(n)));
    let one = async {
        // By then engines finish something all the time.
        sleep(Duration::from_secs(2)).await;
        let began = tokio::time::Instant::now();
        for n in 0..5 {
            let served = serve(&picker, &fleet, of(tenant), time(n)).await;
            served.expect("it waits");
        }
        began.elapsed().as_secs_f64() / 5.0
    };
    let (mean, others) = join(one, join_all(others)).await;
    assert!(others.iter().all(Result::is_ok));
    mean
}

#[tokio::test(start_paused = true)]
async fn the_flood_of_one_tenant_hardly_delays_another() {
    let alone = mean_of_one(0, "b").await;
    let beside = mean_of_one(2_000, "b").await;
    assert!(beside < 1.1 * alone, "{beside} s instead of {alone} s");
    let in_the_flood = mean_of_one(2_000, "a").await;
    assert!(in_the_flood > 2.0 * alone, "{in_the_flood} s");
}

#[tokio::test(start_paused = true)]
async fn a_tenant_at_its_limit_waits_for_its_own_answers_only() {
    let fleet = Fleet::new(&[A], 100);
    let settings = FlowControlSettings {
        tenant_requests: std::num::NonZeroU32::new(2),
        ..enabled()
    };
    let picker = picker(&fleet, settings);

    let began = tokio::time::Instant::now();
    let ends = ["a", "a", "a", "a", "a", "b"].map(|tenant| async {
        let served = serve(&picker, &fleet, of(tenant), Duration::from_secs(1));
        served.await.expect("it waits");
        began.elapsed().as_secs()
    });

    assert_eq!(join_all(ends).await, [1, 1, 2, 2, 3, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_reloaded_limit_applies_to_waiting_requests_and_spares_those_in_flight() {
    let limited = |requests| PickerSettings {
        flow_control: FlowControlSettings {
            tenant_requests: std::num::NonZeroU32::new(requests),
            ..enabled()
        },
        ..PickerSettings::default()
    };

    for (reloaded, expected) in [
        (limited(1), [10, 10, 20, 30]),
        (limited(3), [10, 10, 15, 20]),
        (PickerSettings::default(), [10, 10, 15, 15]),
    ] {
        let fleet = Fleet::new(&[A], 100);
        let picker = picker(&fleet, FlowControlSettings::default());
        picker.decider.reload(&limited(2));

        let began = tokio::time::Instant::now();
        let ends = ["a"; 4].map(|tenant| async {
            let served = serve(&picker, &fleet, of(tenant), Duration::from_secs(10));
            served.await.expect("it waits");
            began.elapsed().as_secs()
        });
        let reload = async {
            sleep(Duration::from_secs(5)).await;
            picker.decider.reload(&reloaded);
        };
        assert_eq!(join(join_all(ends), reload).await.0, expected);
    }
}

/// One engine that is busy for a long time, with as many urgent requests as it takes.
async fn busy(flow_control: FlowControlSettings) -> (Arc<Fleet>, Arc<Picker>) {
    let fleet = Fleet::new(&[A], 1);
    let picker = Arc::new(picker(&fleet, flow_control));
    for _ in 0..7 {
        let (fleet, picker) = (Arc::clone(&fleet), Arc::clone(&picker));
        tokio::spawn(async move {
            let hour = Duration::from_secs(3600);
            let _ = serve(&picker, &fleet, with_objective("urgent"), hour).await;
        });
    }
    sleep(Duration::from_millis(50)).await;
    assert_eq!(picker.decider.stats().queue.waiting(), (0, 0));
    (fleet, picker)
}

#[tokio::test(start_paused = true)]
async fn body_too_large_for_the_queue_evicts_no_request() {
    let bytes = 3 * r#"{"model":"m","messages":[]}"#.len();
    let (_fleet, picker) = busy(FlowControlSettings { bytes, ..enabled() }).await;
    let long = format!(r#"{{"model":"m","messages":["{}"]}}"#, "x".repeat(bytes));
    let long = RouteRequest {
        body: Some(long.into()),
        ..of("b")
    };

    let began = tokio::time::Instant::now();
    let refused = [of("a"), of("a"), of("a"), long].map(|request| async {
        picker.decider.decide(request).await.err().expect("refused");
        began.elapsed().as_secs()
    });

    assert_eq!(join_all(refused).await, [60, 60, 60, 0]);
}

#[tokio::test(start_paused = true)]
async fn queue_is_bounded_in_requests_bytes_and_time() {
    let bounds = [
        (2, 1 << 20, 3),
        (9, 2 * r#"{"model":"m","messages":[]}"#.len(), 3),
    ];

    for (requests, bytes, sent) in bounds {
        let settings = FlowControlSettings {
            requests,
            bytes,
            ..enabled()
        };
        let (_fleet, picker) = busy(settings).await;

        let began = tokio::time::Instant::now();
        let waiting = (0..sent).map(|_| async {
            let refused = picker.decider.decide(chat()).await.err().expect("refused");
            assert_eq!(refused.kind, RefusedKind::Saturated);
            (began.elapsed().as_secs(), refused.message)
        });
        let refused = join_all(waiting).await;

        let times: Vec<_> = refused.iter().map(|(after, _)| *after).collect();
        assert_eq!(times, [60, 60, 0]);
        assert!(refused[0].1.contains("for 60s"), "{}", refused[0].1);
        assert!(refused[2].1.contains("queue is full"), "{}", refused[2].1);
        let outcomes = picker
            .decider
            .stats()
            .queue
            .outcomes
            .each_ref()
            .map(|c| c.get());
        assert_eq!(outcomes, [0, 1, 2, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn higher_priority_evicts_lower_from_a_full_queue() {
    let settings = FlowControlSettings {
        requests: 1,
        ..enabled()
    };
    let (_fleet, picker) = busy(settings).await;
    let began = tokio::time::Instant::now();
    let ask = |asked| async {
        assert!(picker.decider.decide(asked).await.is_err());
        began.elapsed().as_secs()
    };

    let (batch, urgent) = join(ask(with_objective("batch")), ask(with_objective("urgent"))).await;

    assert_eq!((batch, urgent), (0, 60));
}

#[tokio::test(start_paused = true)]
async fn cancelled_request_leaves_the_queue() {
    let (_fleet, picker) = busy(enabled()).await;
    let stats = picker.decider.stats();
    let second = Duration::from_secs(1);
    let left = tokio::time::timeout(second, picker.decider.decide(chat())).await;
    assert!(left.is_err());
    assert_eq!(stats.queue.waiting(), (0, 0));
    assert_eq!(stats.queue.outcomes[3].get(), 1);
}

#[tokio::test(start_paused = true)]
async fn request_queues_until_an_empty_pool_gets_an_engine() {
    let fleet = Fleet::new(&[A], 1);
    let picker = picker(&fleet, enabled());
    picker.view.send_replace(Arc::new(PoolView::default()));

    let refused = picker.decider.decide(chat()).await.err().expect("refused");
    assert_eq!(refused.kind, RefusedKind::NoEndpoint);

    let appear = async {
        sleep(Duration::from_secs(30)).await;
        let view = pool(Strategy::LoadOnly, &[A]);
        picker.view.send_replace(Arc::new(view));
        picker.sampled(&EngineMetricsSample::of(Load::default()));
    };
    let (routed, ()) = join(picker.decider.decide(chat()), appear).await;
    assert!(routed.is_ok());
}

#[tokio::test(start_paused = true)]
async fn saturated_model_does_not_block_other_models() {
    let fleet = Fleet::new(&[A, B], 1);
    let picker = picker(&fleet, enabled());
    picker.lists(A, r#"{"id": "m"}"#);
    picker.lists(B, r#"{"id": "n"}"#);

    let hour = Duration::from_secs(3600);
    let of_m = (0..20).map(|_| serve(&picker, &fleet, chat(), hour));
    let of_n = async {
        sleep(Duration::from_secs(1)).await;
        let body = r#"{"model":"n","messages":[]}"#;
        let asked = post("/v1/chat/completions", body);
        let began = tokio::time::Instant::now();
        let routed = picker.decider.decide(asked).await;
        assert_eq!(routed.expect("routed").endpoints[0].to_string(), B);
        assert!(began.elapsed() < Duration::from_secs(1));
    };

    tokio::select! {
        _ = join_all(of_m) => panic!("an hour has passed"),
        () = of_n => {}
    }
}

#[tokio::test(start_paused = true)]
async fn in_flight_prompts_missing_from_metrics_use_capacity() {
    let picker = picker(&Fleet::new(&[A], 100), enabled());
    let body = format!(r#"{{"model":"m","prompt":"{}"}}"#, "word ".repeat(100_000));
    let burst = (0..10).map(|_| picker.decider.decide(post("/v1/completions", &body)));
    let sampling = async {
        sleep(Duration::from_secs(1)).await;
        picker.sampled(&EngineMetricsSample::of(Load::default()));
    };

    sleep(Duration::from_millis(1)).await;
    let (routed, ()) = join(join_all(burst), sampling).await;
    assert_eq!(routed.iter().flatten().count(), 6);
}

#[tokio::test(start_paused = true)]
async fn a_new_endpoint_does_not_get_the_whole_queue_before_its_first_scrape() {
    let view = pool(Strategy::LoadOnly, &[A]);
    let settings = PickerSettings {
        flow_control: enabled(),
        ..PickerSettings::default()
    };
    let picker = Picker::with(view, &[], settings);
    let decided = tokio::time::timeout(Duration::from_secs(1), picker.decider.decide(chat()));
    assert!(decided.await.is_err());
}
