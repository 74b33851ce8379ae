//! Prefill and decode apart, with engines whose every answer the test gives.

mod avoided;
mod halves;
mod memory;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use common_engine::EngineKind::{self, Sglang, Vllm};
use pool_discovery::{Discovery, PoolEndpoint, PoolView};
use pool_monitor::{EngineMetricsSample, Engines, MonitorSettings};
use router_decision::{Decider, PickerSettings, Scorers};
use router_gateway::Keys;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use crate::guard::keys;
use crate::tenants::{ANN, KEYS};
use crate::world::{PATIENCE, ReceivedRequest, TestEngine, TestGateway, until};

const BODY: &str = r#"{"prompt": "Hello", "model": "q", "stream": true}"#;
const HANDED: &str = r#"{"kv_transfer_params":{"remote_block_ids":[[7]]}}"#;
const CLOSE: &str = "connection: close\r\n";

/// Engines of one role, and the requests that any of them gets.
struct Side {
    endpoints: Vec<Arc<PoolEndpoint>>,
    requests: mpsc::Receiver<ReceivedRequest>,
    engines: Vec<TestEngine>,
}

impl Side {
    async fn start(role: &str, engines: usize) -> Self {
        let (sender, requests) = mpsc::channel(8);
        let mut side = Self {
            endpoints: Vec::new(),
            engines: Vec::new(),
            requests,
        };

        for _ in 0..engines {
            let sender = sender.clone();
            let engine = TestEngine::start("q", move |asked| serve(asked, sender.clone())).await;
            let mut endpoint = PoolEndpoint::new(engine.address.to_string(), engine.address);
            endpoint.labels = [("llm-d.ai/role".to_owned(), role.to_owned())].into();
            side.endpoints.push(Arc::new(endpoint));
            engine.route("/model_info", 200, "{}");
            side.engines.push(engine);
        }

        side.set_health(200);
        side
    }

    fn set_health(&self, status: u16) {
        for engine in &self.engines {
            engine.route("/health", status, "");
            engine.route("/ready", status, "");
        }
    }

    async fn next(&mut self) -> ReceivedRequest {
        let next = timeout(PATIENCE, self.requests.recv()).await;
        next.expect("no request").unwrap()
    }
}

async fn serve(mut asked: ReceivedRequest, test: mpsc::Sender<ReceivedRequest>) {
    match asked.path() {
        "/v1/completions" | "/generate" | "/invocations" | "/vertex_generate" => {
            drop(test.send(asked).await)
        }
        _ => asked.answer(404, CLOSE, "").await,
    }
}

struct Apart {
    gateway: TestGateway,
    decider: Arc<Decider>,
    prefill: Side,
    decode: Side,
}

impl Apart {
    async fn start(kind: EngineKind, prefill: usize, decode: usize) -> Self {
        let settings = PickerSettings {
            transfers_kv: true,
            // For SGLang it does not count.
            prefill_threshold: u32::from(kind == Vllm),
            ..PickerSettings::default()
        };
        Self::with(kind, [prefill, decode], settings, Keys::default()).await
    }

    async fn with(kind: EngineKind, counts: [usize; 2], epp: PickerSettings, keys: Keys) -> Self {
        let prefill = Side::start("prefill", counts[0]).await;
        let decode = Side::start("decode", counts[1]).await;
        let pool = Discovery::fixed(PoolView {
            synced: true,
            endpoints: decode.endpoints.clone(),
            prefill_endpoints: prefill.endpoints.clone(),
            ..PoolView::default()
        });
        let monitor = MonitorSettings {
            kind: Some(kind),
            ..MonitorSettings::default()
        };
        let engines = Arc::new(Engines::new(monitor, pool.views()).unwrap());
        let scorers = Arc::new(Scorers::start(PickerSettings::default()));
        let epp = PickerSettings { choices: 4, ..epp };
        let decider = Arc::new(Decider::new(Arc::clone(&engines), scorers, epp));
        let gateway = TestGateway::start(
            engines,
            Arc::<Decider>::clone(&decider),
            Arc::default(),
            keys,
            Default::default(),
        );
        Self {
            gateway: gateway.await,
            decider,
            prefill,
            decode,
        }
    }

    async fn send(&self) -> TcpStream {
        self.gateway.send("POST /v1/completions", "", BODY).await
    }

    /// The client, and the decode engine's request with vLLM's hand-over.
    async fn handed_over(&mut self) -> (TcpStream, ReceivedRequest) {
        let client = self.send().await;
        let mut first = self.prefill.next().await;
        first.answer(200, CLOSE, HANDED).await;

        let asked = self.decode.next().await;
        let expected = json!({"remote_block_ids": [[7]], "transfer_id": transfer_id(&first)});
        assert_eq!(params(&asked), expected);
        (client, asked)
    }

    /// A decode engine gets the client's own bytes next, and its answer passes.
    async fn ends_plain(&mut self, mut client: TcpStream) {
        let mut plain = self.decode.next().await;
        assert_eq!(plain.body, BODY);
        assert!(!plain.head.contains("x-prefiller"), "{}", plain.head);
        plain.answer(200, CLOSE, "plain").await;
        let answer = until(&mut client, "plain").await;
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }

    fn check_engines(&self) {
        let snapshot = self.gateway.engines.current();
        let all = snapshot.engines.iter().chain(&snapshot.prefill);
        all.for_each(|engine| engine.check_soon());
    }
}

fn body(asked: &ReceivedRequest) -> Value {
    serde_json::from_str(&asked.body).unwrap()
}

fn params(asked: &ReceivedRequest) -> Value {
    body(asked)["kv_transfer_params"].take()
}

fn transfer_id(asked: &ReceivedRequest) -> String {
    params(asked)["transfer_id"].as_str().unwrap().to_owned()
}

fn address(asked: &ReceivedRequest) -> SocketAddr {
    asked.address
}

async fn answers(mut asked: ReceivedRequest, client: &mut TcpStream) {
    asked.stream().await;
    asked.event("token").await;
    until(client, "data: token").await;
}

#[tokio::test]
async fn vllm_decode_request_carries_the_kv_transfer_params_of_the_prefill() {
    let keys = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&keys, "ann models=q").unwrap();
    let keys = Keys::read(Some(keys.path().to_owned()), None).unwrap();
    let settings = PickerSettings {
        transfers_kv: true,
        always_prefill: true,
        ..PickerSettings::default()
    };
    let mut apart = Apart::with(Vllm, [1, 1], settings, keys).await;

    let headers = "x-api-key: ann\r\nx-request-id: r1\r\nx-data-parallel-rank: 3\r\n\
                   accept-encoding: gzip\r\n";
    let client = apart.gateway.send("POST /v1/completions", headers, BODY);
    let mut client = client.await;

    let mut first = apart.prefill.next().await;
    assert_eq!(params(&first)["do_remote_decode"], true);
    assert!(!first.head.contains("gzip") && !first.head.contains("-rank"));
    first.answer(200, CLOSE, HANDED).await;

    let second = apart.decode.next().await;
    let expected = json!({"prompt": "Hello", "model": "q", "stream": true,
        "kv_transfer_params": {"remote_block_ids": [[7]], "transfer_id": transfer_id(&first)}});
    assert_eq!(body(&second), expected);
    for head in [&first.head, &second.head] {
        assert!(head.contains("x-request-id: r1") && !head.contains("x-prefiller"));
    }
    answers(second, &mut client).await;
}

#[tokio::test]
async fn prefill_failure_sends_the_plain_body_to_the_decode_engine() {
    for answer in [None, Some((500, "")), Some((400, "")), Some((200, "{}"))] {
        let mut apart = Apart::start(Vllm, 1, 1).await;
        let client = apart.send().await;
        let mut asked = apart.prefill.next().await;
        if let Some((status, text)) = answer {
            asked.answer(status, CLOSE, text).await;
        }
        drop(asked);
        apart.ends_plain(client).await;
    }
}

#[tokio::test]
async fn request_that_crashes_prefill_engines_reaches_only_two() {
    let mut apart = Apart::start(Vllm, 4, 1).await;
    let (mut client, connector_probe) = apart.handed_over().await;
    answers(connector_probe, &mut client).await;

    let client = apart.send().await;
    let first = address(&apart.prefill.next().await);
    assert_ne!(address(&apart.prefill.next().await), first);
    apart.ends_plain(client).await;
    assert!(apart.prefill.requests.is_empty());
}

#[tokio::test]
async fn kv_transfer_is_never_sent_twice() {
    for status in [0, 200, 400, 429, 500, 503] {
        let mut apart = Apart::start(Vllm, 1, 2).await;
        let (client, mut asked) = apart.handed_over().await;

        match status {
            0 => {}
            200 => {
                asked.stream().await;
                asked.event(r#"{"error":{"code":500}}"#).await;
            }
            _ => asked.answer(status, CLOSE, "").await,
        }
        drop(asked);

        apart.ends_plain(client).await;
    }
}

#[tokio::test]
async fn tenant_salt_reaches_both_engines_of_a_kv_transfer() {
    for kind in [Vllm, Sglang] {
        let settings = PickerSettings {
            transfers_kv: true,
            always_prefill: true,
            ..PickerSettings::default()
        };
        let mut apart = Apart::with(kind, [1, 1], settings, keys(KEYS)).await;
        let _client = apart.gateway.send("POST /v1/completions", ANN, BODY).await;

        let mut first = apart.prefill.next().await;
        first.answer(200, CLOSE, HANDED).await;
        let second = apart.decode.next().await;

        assert!(body(&first)["cache_salt"].is_string(), "{}", first.body);
        assert_eq!(body(&second)["cache_salt"], body(&first)["cache_salt"]);
    }
}

#[tokio::test]
async fn clients_own_kv_transfer_is_neither_replaced_nor_retried() {
    let own = r#"{"prompt": "Hello", "kv_transfer_params": {"do_remote_prefill": true}}"#;
    let own = own.replacen('{', r#"{"model": "q", "#, 1);
    let settings = PickerSettings {
        transfers_kv: true,
        prefill_threshold: 1,
        trust_clients: true,
        ..PickerSettings::default()
    };
    let mut apart = Apart::with(Vllm, [1, 2], settings, Keys::default()).await;
    let mut client = apart.gateway.send("POST /v1/completions", "", &own).await;
    let mut asked = apart.decode.next().await;
    assert_eq!(asked.body, own);
    asked.answer(500, CLOSE, "only try").await;
    until(&mut client, "only try").await;
    assert!(apart.prefill.requests.is_empty() && apart.decode.requests.is_empty());
}

#[tokio::test]
async fn kv_transfer_is_cancelled_when_either_engine_goes_down() {
    for is_prefill in [true, false] {
        let mut apart = Apart::start(Vllm, 1, 1).await;
        let (client, mut asked) = apart.handed_over().await;

        let side = [&apart.decode, &apart.prefill][usize::from(is_prefill)];
        side.set_health(503);
        apart.check_engines();
        asked.stream().await;

        // Work on other requests, so that standing still is not the cause.
        let engine = Arc::clone(&apart.gateway.engines.current().engines[0]);
        let mut sample = EngineMetricsSample::of(Default::default());
        let mut closed = std::pin::pin!(asked.closed());
        while timeout(PATIENCE / 100, &mut closed).await.is_err() {
            sample.load.kv_usage = 0.5 - sample.load.kv_usage;
            engine.sampled(sample.clone());
        }

        apart.ends_plain(client).await;
    }
}

#[tokio::test]
async fn prefill_engine_loss_retries_an_unstreamed_request_only_if_it_may_still_be_queued() {
    let dies_late = async |waiting: u32| {
        let mut apart = Apart::start(Vllm, 1, 1).await;
        let body = BODY.replace("true", "false");
        let _client = apart.gateway.send("POST /v1/completions", "", &body).await;
        apart.prefill.next().await.answer(200, CLOSE, HANDED).await;
        let (_first, began) = (apart.decode.next().await, Instant::now());

        let snapshot = apart.gateway.engines.current();
        let mut sample = EngineMetricsSample::of(Default::default());
        let mut after_death = 0;
        while after_death < 10 && apart.decode.requests.is_empty() {
            // The engine works on other requests, and has a queue in the end.
            sample.load.waiting = waiting.max(after_death / 5);
            (sample.load.kv_usage, sample.sampled_at) =
                (0.5 - sample.load.kv_usage, Instant::now());
            snapshot.engines[0].sampled(sample.clone());
            if began.elapsed().as_secs() >= 6 {
                apart.prefill.set_health(503);
                apart.check_engines();
            }
            after_death += u32::from(snapshot.prefill[0].is_down());
            sleep(Duration::from_millis(100)).await;
        }

        let again = timeout(PATIENCE * waiting, apart.decode.requests.recv()).await;
        again.is_ok_and(|asked| asked.unwrap().body == body)
    };

    assert_eq!(tokio::join!(dies_late(0), dies_late(1)), (false, true));
}

#[tokio::test]
async fn kv_transfer_is_cancelled_at_a_stalled_decode_engine() {
    let stands_still = async |has_begun: bool| {
        let mut apart = Apart::start(Vllm, 1, 1).await;
        let (client, mut asked) = apart.handed_over().await;
        if has_begun {
            asked.stream().await;
        }
        asked.closed().await;
        apart.ends_plain(client).await;
    };
    tokio::join!(stands_still(false), stands_still(true));
}

#[tokio::test]
async fn client_disconnect_cancels_prefill_and_decode_requests() {
    let mut apart = Apart::start(Vllm, 1, 1).await;
    let (client, mut prefill) = (apart.send().await, apart.prefill.next().await);
    drop(client);
    prefill.closed().await;
    let (client, mut decode) = apart.handed_over().await;
    drop(client);
    decode.closed().await;

    let mut apart = Apart::start(Sglang, 1, 1).await;
    let client = apart.send().await;
    let (mut prefill, mut decode) = (apart.prefill.next().await, apart.decode.next().await);
    drop(client);
    prefill.closed().await;
    decode.closed().await;
}

#[tokio::test]
async fn sglang_prefill_and_decode_run_concurrently_and_retry_with_a_new_bootstrap_room() {
    let mut apart = Apart::start(Sglang, 2, 2).await;
    let (mut client, mut rooms) = (apart.send().await, Vec::new());

    for fails in ["prefill", "decode", "none"] {
        let (mut prefill, mut decode) = (apart.prefill.next().await, apart.decode.next().await);
        let mut expected = json!({"prompt": "Hello", "model": "q", "stream": true,
            "bootstrap_host": "127.0.0.1", "bootstrap_port": 8998,
            "bootstrap_room": body(&prefill)["bootstrap_room"]});
        assert_eq!(body(&decode), expected);
        expected["stream"] = false.into();
        assert_eq!(body(&prefill), expected);

        let room = expected["bootstrap_room"].as_u64().unwrap();
        assert!(!rooms.contains(&room));
        rooms.push(room);

        match fails {
            "prefill" => {
                prefill.answer(500, CLOSE, "").await;
                decode.closed().await;
            }
            "decode" => {
                decode.answer(503, CLOSE, "").await;
                prefill.closed().await;
            }
            _ => answers(decode, &mut client).await,
        }
    }
}

#[tokio::test]
async fn sglang_request_fails_if_prefill_fails_or_has_no_engine() {
    for (status, expected) in [(400, "too long"), (500, "no prefill engine works")] {
        let mut apart = Apart::start(Sglang, 1, 1).await;
        let (mut client, mut decode) = (apart.send().await, apart.decode.next().await);
        let mut prefill = apart.prefill.next().await;
        prefill.answer(status, CLOSE, "too long").await;
        decode.closed().await;
        until(&mut client, expected).await;
    }

    let apart = Apart::start(Sglang, 0, 1).await;
    let answer = until(&mut apart.send().await, "no prefill engine works").await;
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
}

#[tokio::test]
async fn role_labels_alone_leave_the_kv_transfer_to_the_sidecar() {
    let settings = PickerSettings {
        always_prefill: true,
        ..PickerSettings::default()
    };
    let mut apart = Apart::with(Sglang, [1, 2], settings, Keys::default()).await;

    let _client = apart.send().await;

    let named = format!(
        "x-prefiller-host-port: {}",
        apart.prefill.endpoints[0].address
    );
    for _ in 0..2 {
        let mut asked = apart.decode.next().await;
        assert!(asked.head.contains(&named) && asked.body == BODY);
        asked.answer(503, CLOSE, "").await;
    }

    assert!(apart.prefill.requests.is_empty());
}

#[tokio::test]
async fn each_try_at_a_prefill_engine_has_its_own_transfer_id() {
    let mut apart = Apart::start(Vllm, 2, 1).await;

    // An unknown connector is tried at only one engine, until that has answered.
    let (mut client, probe) = apart.handed_over().await;
    answers(probe, &mut client).await;

    let _client = apart.send().await;
    let mut failed = apart.prefill.next().await;
    failed.answer(503, CLOSE, "").await;
    let mut retried = apart.prefill.next().await;
    retried.answer(200, CLOSE, HANDED).await;
    let decoding = apart.decode.next().await;

    assert_ne!(transfer_id(&failed), transfer_id(&retried));
    assert_eq!(transfer_id(&decoding), transfer_id(&retried));
}
