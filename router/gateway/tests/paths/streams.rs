//! The ends of responses, and engines that are lost in the middle of one.

use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use loadtest_scripted_engine::ProcessState::{Frozen, Killed, PortClosed, Running, Terminated};
use loadtest_scripted_engine::wire::{self, STREAM_END};
use loadtest_scripted_engine::{Asked, TestEngine};
use prometheus_client::encoding::text::encode;
use router_decision::{Decider, PickerSettings, Scorers};
use router_discovery::{PoolEndpoint, PoolView};
use router_gateway::{Gateway, GatewaySettings, GatewayStats, Keys};
use router_monitor::{Engines, MonitorSettings};
use serde_json::json;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::{Port, SCRAPE_INTERVAL};
use crate::fleet::{Fleet, HOME, Setup};
use crate::recordings::{Readings, metrics_page};
use crate::scorer::FixedScorer;

const SECOND: Duration = Duration::from_secs(1);
const CHAT: &str = "chat/completions";
const TOKEN: &str = r#"{"choices":[{"delta":{"content":"a"}}]}"#;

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
async fn the_comments_of_an_engine_without_a_core_keep_no_stream_alive() {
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
async fn a_hung_core_ends_its_streams_and_a_pause_does_not() {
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
async fn all_counters_read_one_verdict() {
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
async fn a_blank_line_follows_comments_within_a_chunk_and_comments_can_be_turned_off() {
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

async fn play(mut asked: Asked) {
    let script = asked.header("x-script").unwrap_or_default().to_owned();
    if script == "unstreamed" {
        sleep(20 * SECOND).await;
        return asked.answer_json("{}").await;
    }

    asked.stream().await;
    if script == "queued" {
        sleep(40 * SECOND).await;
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
        "error" => asked.event(r#"{"error":{"code":500}}"#).await,
        _ => {}
    }

    asked.event("[DONE]").await;
    if script == "done" {
        pending::<()>().await;
    }
    asked.end_stream().await;
}

/// A gateway and two engines, of which the first is in the pool.
struct Site {
    engines: [TestEngine; 2],
    pool: watch::Sender<Arc<PoolView>>,
    port: Port,
    decider: Arc<Decider>,
    stats: Arc<GatewayStats>,
    keys: Arc<Keys>,
    _monitoring: AbortOnDropHandle<()>,
}

impl Site {
    async fn start(settings: GatewaySettings) -> Self {
        let engines =
            [1, 2].map(|port| TestEngine::in_memory(([127, 0, 0, 1], port).into(), "q", play));
        for engine in &engines {
            engine.route("", 404, "");
            engine.route("/is_paused", 200, r#"{"is_paused": false}"#);
        }
        let by_port = engines.clone();
        common_engine::connect_in_memory(move |address| {
            Box::pin(ready(by_port[usize::from(address.port()) - 1].connect()))
        });

        let (pool, views) = watch::channel(Arc::default());
        let polling = MonitorSettings {
            interval: SCRAPE_INTERVAL,
            ..MonitorSettings::default()
        };
        let monitor = Arc::new(Engines::new(polling, views).unwrap());
        let picker = PickerSettings::default();
        let scorer = Arc::new(FixedScorer::new(&Fleet::default(), HOME));
        let scorers = Arc::new(Scorers::in_process(scorer, &picker));
        let decider = Arc::new(Decider::new(Arc::clone(&monitor), scorers, picker));

        let key_file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&key_file, "sk-1 name=app").unwrap();
        let keys = Arc::new(Keys::read(Some(key_file.path().to_owned()), None).unwrap());
        let gateway = Gateway::new(
            Arc::<Decider>::clone(&decider),
            Arc::clone(&monitor),
            Arc::clone(&keys),
            || true,
            settings,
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
        let address = self.engines[engine].address;
        self.pool.send_replace(Arc::new(PoolView {
            synced: true,
            endpoints: vec![Arc::new(PoolEndpoint::new(address.to_string(), address))],
            ..PoolView::default()
        }));
    }

    /// Returns once the engine has begun to play `script`.
    async fn send(&self, api: &str, script: &str) -> DuplexStream {
        let body = json!({"model": "q", "stream": script != "unstreamed"}).to_string();
        let request = format!(
            "POST /v1/{api} HTTP/1.1\r\nhost: x\r\nconnection: close\r\nx-api-key: sk-1\r\n\
             x-script: {script}\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );

        let mut client = self.port.connect();
        client.write_all(request.as_bytes()).await.unwrap();
        sleep(SECOND).await;
        client
    }

    fn assert_counts(&self, complete: u64, failed: u64, left: u64) {
        let mut page = String::new();
        encode(&mut page, &self.stats.registry).unwrap();
        encode(&mut page, &self.decider.stats().registry).unwrap();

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

async fn read_to_end(mut client: DuplexStream, seconds: u32) -> String {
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
