//! The ends of responses, and engines that are lost before or in the middle of one.

use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use common_live::LiveViewHub;
use futures::future::join_all;
use loadtest_scripted_engine::ProcessState::{Frozen, Killed, PortClosed, Running, Terminated};
use loadtest_scripted_engine::wire::{self, STREAM_END};
use loadtest_scripted_engine::{ReceivedRequest, TestEngine};
use pool_discovery::{PoolEndpoint, PoolView};
use pool_monitor::{Engines, MonitorSettings};
use router_decision::{Decider, PickerSettings, Scorers};
use router_gateway::{Gateway, GatewaySettings, GatewayStats, Keys};
use serde_json::{Value, json};
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::{Port, SCRAPE_INTERVAL};
use crate::fleet::{Fleet, HOME, Setup};
use crate::recordings::{Readings, metrics_page};
use crate::scorer::FixedScorer;

pub(crate) const SECOND: Duration = Duration::from_secs(1);
const ADDRESSES: [([u8; 4], u16); 2] = [([127, 0, 0, 1], 1), ([127, 0, 0, 1], 2)];
pub(crate) const CHAT: &str = "chat/completions";
const ROLE: &str = r#"{"choices":[{"delta":{"role":"assistant","content":""}}]}"#;
pub(crate) const TOKEN: &str = r#"{"choices":[{"delta":{"content":"a"}}]}"#;

#[tokio::test(start_paused = true)]
async fn a_stream_from_a_lost_engine_ends_with_the_error_event_of_its_api() {
    let events = [
        (CHAT, "\ndata: {\"error\":{"),
        (
            "messages",
            "event: error\ndata: {\"type\":\"error\",\"error\":{",
        ),
        (
            "responses",
            "event: error\ndata: {\"type\":\"error\",\"code\":",
        ),
    ];

    for (state, is_listed) in [
        (Frozen, true),
        (Terminated, true),
        (Killed, true),
        (Frozen, false),
    ] {
        let site = Site::start(GatewaySettings::default()).await;
        let mut clients = Vec::new();
        for (api, event) in events {
            clients.push((site.send(api, "steady").await, event));
        }
        if !is_listed {
            site.list(1);
        }

        site.engines[0].set_state(state);
        sleep(19 * SECOND).await;
        for (client, event) in clients {
            let answer = read_to_end(client, 0).await;
            assert!(answer.contains(event), "{state:?}: {answer}");
            assert!(!answer.ends_with(STREAM_END));
        }
        site.assert_counts(0, 3, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn sse_comments_from_an_unhealthy_engine_do_not_keep_a_stream_alive() {
    for closes_port in [true, false] {
        let site = Site::start(GatewaySettings::default()).await;
        let client = site.send(CHAT, "comments").await;
        if closes_port {
            site.engines[0].set_state(PortClosed);
        } else {
            site.engines[0].route("/health", 503, "");
        }

        assert!(read_to_end(client, 19).await.contains("engine_silent"));
    }
}

#[tokio::test(start_paused = true)]
async fn streams_outlast_a_short_freeze_and_a_closed_port_while_one_gets_tokens() {
    let site = Site::start(GatewaySettings::default()).await;
    let clients = [
        site.send(CHAT, "steady").await,
        site.send(CHAT, "queued").await,
    ];

    for state in [Frozen, Running, PortClosed] {
        site.engines[0].set_state(state);
        sleep(8 * SECOND).await;
    }
    for client in clients {
        assert!(read_to_end(client, 60).await.ends_with(STREAM_END));
    }
    site.assert_counts(2, 0, 0);
}

#[tokio::test(start_paused = true)]
async fn an_engine_that_has_left_is_watched_until_its_last_request_ends() {
    for state in [Running, Frozen, Terminated] {
        let site = Site::start(GatewaySettings::default()).await;
        let client = site.send(CHAT, "unstreamed").await;
        site.list(1);
        sleep(SECOND).await;

        site.engines[0].set_state(state);
        assert!(read_to_end(client, 40).await.starts_with("HTTP/1.1 200"));
        assert_eq!(site.engines[1].count(), usize::from(state != Running));

        sleep(SECOND).await;
        let scrapes = site.engines[0].scrapes();
        sleep(10 * SECOND).await;
        assert_eq!(site.engines[0].scrapes(), scrapes);
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_gives_up_its_only_engine_after_a_minute() {
    for state in [Frozen, Terminated] {
        let site = Site::start(GatewaySettings::default()).await;
        let client = site.send(CHAT, "unstreamed").await;

        site.engines[0].set_state(state);
        assert!(read_to_end(client, 65).await.starts_with("HTTP/1.1 502"));
    }
}

#[tokio::test(start_paused = true)]
async fn stream_times_out_at_a_hung_engine_but_not_at_a_paused_one() {
    let site = Site::start(GatewaySettings::default()).await;
    let engine = &site.engines[0];
    let readings = Readings {
        running: 1,
        ..Readings::default()
    };
    engine.route("/metrics", 200, &metrics_page(Setup::Vllm, readings));
    let client = site.send(CHAT, "comments").await;

    for (is_paused, seconds) in [(true, 70), (false, 50)] {
        engine.route(
            "/is_paused",
            200,
            &json!({"is_paused": is_paused}).to_string(),
        );
        sleep(seconds * SECOND).await;
        assert_eq!(site.decider.stats().in_flight.get(), 1);
    }
    assert!(read_to_end(client, 15).await.contains("engine_silent"));
}

#[tokio::test(start_paused = true)]
async fn outcome_counters_agree_on_how_each_stream_ended() {
    let site = Site::start(GatewaySettings::default()).await;

    drop(site.send(CHAT, "done").await);
    sleep(SECOND).await;
    site.assert_counts(1, 0, 0);

    read_to_end(site.send(CHAT, "error").await, 1).await;
    site.assert_counts(1, 1, 0);

    drop(site.send(CHAT, "steady").await);
    sleep(SECOND).await;
    site.assert_counts(1, 1, 1);

    let client = site.send(CHAT, "done").await;
    site.engines[0].kill();
    assert!(read_to_end(client, 1).await.ends_with(STREAM_END));
    site.assert_counts(2, 1, 1);
}

#[tokio::test(start_paused = true)]
async fn keep_alive_comments_end_with_a_blank_line_and_can_be_disabled() {
    for (seconds, comments) in [(15, 2), (0, 0)] {
        let settings = GatewaySettings {
            keep_alive_interval: seconds * SECOND,
            ..GatewaySettings::default()
        };
        let site = Site::start(settings).await;

        let answer = read_to_end(site.send(CHAT, "queued").await, 60).await;
        assert_eq!(answer.matches(": still there").count(), comments);
        assert_eq!(answer.contains("\r\n:\n\ndata: "), comments > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn queued_stream_gets_headers_at_once_and_is_retried_if_its_engine_dies() {
    for state in [Killed, Frozen, Terminated] {
        let site = Site::start(GatewaySettings::default()).await;
        let mut client = site.send(CHAT, "queued").await;
        let head = read_now(&mut client).await;
        assert!(head.starts_with("HTTP/1.1 200") && head.contains("x-request-id"));

        site.list(1);
        sleep(20 * SECOND).await;
        site.engines[0].set_state(state);

        let body = read_to_end(client, 60).await;
        assert_eq!(body.matches(TOKEN).count(), 1, "{state:?}: {body}");
        assert!(body.ends_with(STREAM_END));
        site.assert_counts(1, 0, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn an_engines_comments_pass_and_an_error_after_them_is_tried_elsewhere() {
    let site = Site::start(GatewaySettings::default()).await;
    let mut client = site.send(CHAT, "shed at the first").await;
    assert!(read_now(&mut client).await.contains(": queued"));

    site.list(1);
    let body = read_to_end(client, 10).await;
    assert!(body.contains(TOKEN) && !body.contains("error"), "{body}");
    site.assert_counts(1, 0, 0);
}

#[tokio::test(start_paused = true)]
async fn stream_that_fails_after_its_role_chunk_is_retried() {
    for script in ["role, and an error", "role, and a cut"] {
        let site = Site::start(GatewaySettings::default()).await;
        let client = site.send(CHAT, script).await;

        site.list(1);
        let answer = read_to_end(client, 20).await;

        assert!(answer.contains(TOKEN), "{script}: {answer}");
        assert_eq!(answer.matches(ROLE).count(), 1, "{script}: {answer}");
        site.assert_counts(1, 0, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_queued_stream_that_no_engine_serves_ends_with_an_error_event() {
    for (state, listed, sign) in [
        (Killed, 0, "engine_failed"),
        (Frozen, 0, "engine_silent"),
        (Killed, 1, "with status 500"),
    ] {
        let site = Site::start(GatewaySettings::default()).await;
        let client = site.send(CHAT, "queued, and failed at the second").await;
        site.list(listed);
        sleep(Duration::from_millis(10)).await;
        site.engines[0].set_state(state);

        let answer = read_to_end(client, 19).await;
        assert!(answer.contains("\ndata: {\"error\":{"), "{answer}");
        assert!(
            answer.contains(sign) && !answer.ends_with(STREAM_END),
            "{answer}"
        );
        site.assert_counts(0, 1, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_leaves_a_queued_stream_ends_its_request() {
    let site = Site::start(GatewaySettings::default()).await;
    drop(site.send(CHAT, "queued").await);

    sleep(SECOND).await;
    assert_eq!(site.decider.stats().in_flight.get(), 0);
    site.assert_counts(0, 0, 1);
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_is_a_gateway_keeps_its_requests_while_it_drains() {
    let inner_gateway = |mut asked: ReceivedRequest| async move {
        match asked.path() {
            "/health" => {
                asked
                    .answer(503, "connection: close\r\nx-kvatlas-gateways: \r\n", "")
                    .await
            }
            "/v1/chat/completions" => play(asked).await,
            _ => asked.answer(404, "connection: close\r\n", "").await,
        }
    };

    for (state, script, is_whole) in [
        (PortClosed, "thinks", true),
        (PortClosed, "unstreamed, and thinks", true),
        (Frozen, "thinks", false),
    ] {
        let engines =
            ADDRESSES.map(|address| TestEngine::in_memory(address.into(), "", inner_gateway));
        let site = Site::before(engines, Options::default()).await;
        let client = site.send(CHAT, script).await;

        site.engines[0].set_state(state);
        read_to_end(client, 130).await;
        site.assert_counts(is_whole.into(), (!is_whole).into(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn higher_response_patience_survives_a_longer_freeze() {
    let mut options = Options::default();
    options.picker.response_patience = 600 * SECOND;
    let site = Site::before(engines(), options).await;
    let clients = [
        site.send(CHAT, "steady").await,
        site.send(CHAT, "unstreamed").await,
    ];

    site.engines[0].set_state(Frozen);
    sleep(100 * SECOND).await;
    site.engines[0].set_state(Running);

    for client in clients {
        read_to_end(client, 60).await;
    }
    site.assert_counts(2, 0, 0);
}

#[tokio::test(start_paused = true)]
async fn long_prompt_from_another_gateway_defers_hang_detection() {
    let hub = LiveViewHub::new(drop);
    let joined = || Options {
        hub: Some(Arc::clone(&hub)),
        ..Options::default()
    };
    let site = Site::before(engines(), joined()).await;
    let other = Site::before(site.engines.clone(), joined()).await;

    let readings = Readings {
        running: 2,
        ..Readings::default()
    };
    site.engines[0].route("/metrics", 200, &metrics_page(Setup::Vllm, readings));
    let client = site.send(CHAT, "comments").await;
    let long_prompt = other.send(CHAT, "long prompt").await;

    sleep(80 * SECOND).await;
    assert_eq!(site.decider.stats().in_flight.get(), 1);

    drop(long_prompt);
    assert!(read_to_end(client, 5).await.contains("engine_silent"));
}

#[tokio::test(start_paused = true)]
async fn response_patience_keeps_a_queued_stream_at_a_frozen_engine() {
    for (frozen_seconds, retries) in [(80, 0), (120, 1)] {
        let mut options = Options::default();
        options.picker.response_patience = 600 * SECOND;
        let site = Site::before(engines(), options).await;
        let _client = site.send(CHAT, "queued").await;
        site.list_all(&site.engines);

        site.engines[0].set_state(Frozen);
        sleep(frozen_seconds * SECOND).await;

        assert_eq!(site.engines[1].count(), retries, "{frozen_seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn retry_of_a_queued_request_is_routed_by_current_load() {
    let engines = [1, 2, 3, 4].map(|port| engine_at(([127, 0, 0, 1], port)));
    let mut options = Options::default();
    options.picker.choices = 2;
    let site = Site::before(engines, options).await;
    site.list_all(&site.engines);
    let set_queues = async |lengths: [u32; 4]| {
        for (engine, waiting) in site.engines.iter().zip(lengths) {
            let readings = Readings {
                waiting,
                ..Readings::default()
            };
            engine.route("/metrics", 200, &metrics_page(Setup::Vllm, readings));
        }
        sleep(2 * SCRAPE_INTERVAL).await;
    };

    set_queues([0, 200, 400, 400]).await;
    let _clients = join_all((0..8).map(|_| site.send(CHAT, "queued"))).await;
    set_queues([8, 400, 0, 0]).await;
    site.engines[0].kill();
    sleep(SECOND).await;

    let requests = Vec::from_iter(site.engines.iter().map(TestEngine::count));
    assert_eq!(requests[..2], [8, 0]);
    assert_eq!(requests[2] + requests[3], 8);
}

#[tokio::test(start_paused = true)]
async fn abort_is_retried_only_at_arrival_and_without_output() {
    for (millis, text, retries) in [(1_500, "", 1), (1_500, "a", 0), (5_000, "", 0)] {
        for script in ["streamed", "unstreamed"] {
            let aborts = move |mut asked: ReceivedRequest| async move {
                let body =
                    json!({"choices": [{"text": text, "finish_reason": "abort"}]}).to_string();
                if script == "streamed" {
                    asked.stream().await;
                }
                sleep(Duration::from_millis(millis)).await;

                if script == "streamed" {
                    asked.event(&body).await;
                } else {
                    asked.answer_json(&body).await;
                }
            };
            let draining = TestEngine::in_memory(ADDRESSES[0].into(), "q", aborts);
            draining.route("", 404, "");
            let site = Site::before([draining, engine_at(ADDRESSES[1])], Options::default()).await;

            let client = site.send("completions", script).await;
            site.list_all(&site.engines);
            let answer = read_to_end(client, 30).await;

            assert_eq!(site.engines[1].count(), retries, "{answer}");
            assert_eq!(answer.contains("abort"), retries == 0, "{answer}");
        }
    }
}

fn engines() -> [TestEngine; 2] {
    ADDRESSES.map(engine_at)
}

fn engine_at(address: ([u8; 4], u16)) -> TestEngine {
    let engine = TestEngine::in_memory(address.into(), "q", play);
    engine.route("", 404, "");
    engine.route("/is_paused", 200, r#"{"is_paused": false}"#);
    engine
}

async fn play(mut asked: ReceivedRequest) {
    let script = asked.header("x-script").unwrap_or_default().to_owned();
    let is_first_engine = asked.header("host") == Some("127.0.0.1:1");
    if script.starts_with("unstreamed") {
        let seconds = if script.ends_with("thinks") { 120 } else { 20 };
        sleep(seconds * SECOND).await;
        return asked.answer_json("{}").await;
    }
    if script.ends_with("failed at the second") && !is_first_engine {
        return asked.answer(500, "", "{}").await;
    }

    asked.stream().await;
    if script.starts_with("role") {
        asked.event(ROLE).await;
        sleep(5 * SECOND).await;
        match script.as_str() {
            _ if !is_first_engine => {}
            "role, and an error" => return asked.event(r#"{"error":{"code":500}}"#).await,
            _ => return,
        }
    } else if script.starts_with("queued") {
        sleep(40 * SECOND).await;
    } else if script == "long prompt" {
        pending::<()>().await;
    } else if script == "shed at the first" && is_first_engine {
        asked.chunk(": queued\n\n").await;
        sleep(5 * SECOND).await;
        return asked.event(r#"{"error":{"code":503}}"#).await;
    }
    asked.event(TOKEN).await;

    match script.as_str() {
        "steady" => {
            for _ in 0..40 {
                sleep(SECOND).await;
                asked.event(TOKEN).await;
            }
        }
        "comments" => loop {
            sleep(SECOND).await;
            asked.chunk(": keep-alive\n\n").await;
        },
        "thinks" => sleep(120 * SECOND).await,
        "error" => asked.event(r#"{"error":{"code":500}}"#).await,
        _ => {}
    }

    asked.event("[DONE]").await;
    if script == "done" {
        pending::<()>().await;
    }
    asked.end_stream().await;
}

/// A gateway and its engines, of which the first is in the pool.
pub(crate) struct Site {
    pub(crate) engines: Vec<TestEngine>,
    pool: watch::Sender<Arc<PoolView>>,
    port: Port,
    decider: Arc<Decider>,
    stats: Arc<GatewayStats>,
    keys: Arc<Keys>,
    _monitoring: AbortOnDropHandle<()>,
}

#[derive(Default)]
pub(crate) struct Options {
    pub(crate) gateway: GatewaySettings,
    pub(crate) picker: PickerSettings,
    pub(crate) hub: Option<Arc<LiveViewHub>>,
}

impl Site {
    async fn start(gateway: GatewaySettings) -> Self {
        Self::before(
            engines(),
            Options {
                gateway,
                ..Options::default()
            },
        )
        .await
    }

    pub(crate) async fn before(engines: impl Into<Vec<TestEngine>>, options: Options) -> Self {
        let engines: Vec<_> = engines.into();
        let by_port = engines.clone();
        common_engine::connect_in_memory(move |address| {
            Box::pin(ready(by_port[usize::from(address.port()) - 1].connect()))
        });

        let (pool, views) = watch::channel(Arc::default());
        let picker = options.picker;
        let polling = MonitorSettings {
            interval: SCRAPE_INTERVAL,
            ..picker.monitor(None)
        };
        let monitor = Arc::new(Engines::new(polling, views).unwrap());
        let mut scorer = FixedScorer::new(&Fleet::default(), HOME);
        scorer.hub = options.hub;
        let scorers = Arc::new(Scorers::in_process(Arc::new(scorer), &picker));
        let decider = Arc::new(Decider::new(Arc::clone(&monitor), scorers, picker));

        let key_file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&key_file, "sk-1 name=app\nsk-2").unwrap();
        let keys = Arc::new(Keys::read(Some(key_file.path().to_owned()), None).unwrap());
        let gateway = Gateway::new(
            Arc::<Decider>::clone(&decider),
            Arc::clone(&monitor),
            Arc::clone(&keys),
            || true,
            options.gateway,
        );

        let site = Self {
            engines,
            pool,
            stats: gateway.stats(),
            port: Port::serving(gateway),
            decider,
            keys,
            _monitoring: AbortOnDropHandle::new(tokio::spawn(monitor.run())),
        };
        site.list(0);
        sleep(SECOND).await;
        site
    }

    /// Makes this engine the pool's only one.
    fn list(&self, engine: usize) {
        self.list_all(&self.engines[engine..=engine]);
    }

    pub(crate) fn list_all(&self, engines: &[TestEngine]) {
        let endpoint = |engine: &TestEngine| {
            Arc::new(PoolEndpoint::new(
                engine.address.to_string(),
                engine.address,
            ))
        };
        self.pool.send_replace(Arc::new(PoolView {
            synced: true,
            endpoints: engines.iter().map(endpoint).collect(),
            ..PoolView::default()
        }));
    }

    /// Returns once the engine has begun to play `script`.
    async fn send(&self, api: &str, script: &str) -> DuplexStream {
        let mut body = json!({"model": "q", "stream": !script.starts_with("unstreamed")});
        if script == "long prompt" {
            body["messages"] = json!([{"role": "user", "content": "the ".repeat(1_000)}]);
        }

        let client = self.post(api, "sk-1", script, &body).await;
        sleep(SECOND).await;
        client
    }

    pub(crate) async fn post(
        &self,
        api: &str,
        key: &str,
        script: &str,
        body: &Value,
    ) -> DuplexStream {
        let body = body.to_string();
        let request = format!(
            "POST /v1/{api} HTTP/1.1\r\nhost: x\r\nconnection: close\r\nx-api-key: {key}\r\n\
             x-script: {script}\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );

        let mut client = self.port.connect();
        client.write_all(request.as_bytes()).await.unwrap();
        client
    }

    fn assert_counts(&self, complete: u64, failed: u64, left: u64) {
        let mut page = self.stats.registry.encode().unwrap();
        page += &self.decider.stats().registry.encode().unwrap();

        for (series, count) in [
            (r#"epp_responses_total{status="2xx"}"#, complete + left),
            (r#"epp_responses_total{status="5xx"}"#, failed),
            (r#"gateway_answers_total{status="5xx"}"#, failed),
            ("gateway_broken_off_total", failed),
            ("gateway_clients_left_total", left),
            ("gateway_requests_open", 0),
        ] {
            let line = format!("kvatlas_{series} {count}\n");
            assert!(page.contains(&line), "no {line} in {page}");
        }

        let (_, of_key) = self.keys.stats().into_iter().next().unwrap();
        assert_eq!(of_key.errors.get(), failed);
    }
}

/// What has come so far.
async fn read_now(client: &mut DuplexStream) -> String {
    let piece = timeout(Duration::ZERO, wire::read(client)).await;
    piece.expect("data").expect("an open connection")
}

pub(crate) async fn read_to_end(mut client: DuplexStream, seconds: u32) -> String {
    let mut answer = String::new();
    let reading = async {
        while let Some(piece) = wire::read(&mut client).await {
            answer += &piece;
        }
    };

    let ended = timeout(seconds * SECOND, reading).await;
    assert!(ended.is_ok(), "still open: {answer}");
    answer
}
