//! Engines that count and hold their requests, and the commands of an operator.

use std::borrow::Borrow;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread::spawn;
use std::time::Duration;

use loadtest_scripted_engine::{ReceivedRequest, TestEngine};
use loadtest_testbed::Role;
use loadtest_testbed::blocking::{KillOnDrop, RunningKvatlas, get, post, wait_for};
use serde_json::{Value, json};

use crate::programs::{kvatlas, run, start, text};

/// One of two idle engines misses so many requests about once in a billion runs.
const REQUESTS: usize = 30;

pub(super) struct HoldingEngine {
    pub(super) address: String,
    state: Arc<EngineState>,
}

#[derive(Default)]
struct EngineState {
    requests: AtomicUsize,
    holds_next: AtomicBool,
    is_holding: AtomicBool,
}

/// A request that its engine does not answer until this is dropped.
pub(super) struct HeldRequest(Arc<EngineState>);

impl Drop for HeldRequest {
    fn drop(&mut self) {
        self.0.is_holding.store(false, SeqCst);
    }
}

impl HoldingEngine {
    pub(super) fn start() -> Self {
        let state = Arc::<EngineState>::default();
        let shared = Arc::clone(&state);
        let engine = TestEngine::on_thread("", move |asked| answer(asked, Arc::clone(&shared)));

        let load = "vllm:num_requests_waiting 0\nvllm:num_requests_running 0\n\
                    vllm:kv_cache_usage_perc 0\n";
        engine.route("/metrics", 200, load);

        let address = engine.address.to_string();
        Self { address, state }
    }

    /// Sends requests through the gateway until one arrives here.
    pub(super) fn hold_request_of(&self, gateway: &RunningKvatlas) -> HeldRequest {
        self.state.holds_next.store(true, SeqCst);
        let is_holding = || self.state.is_holding.load(SeqCst);

        while !is_holding() {
            let url = gateway.listen();
            let request = spawn(move || chat_at(&url));
            wait_for("a request's fate", || {
                (request.is_finished() || is_holding()).then_some(())
            });
        }
        HeldRequest(Arc::clone(&self.state))
    }
}

async fn answer(asked: ReceivedRequest, state: Arc<EngineState>) {
    if asked.path() == "/v1/chat/completions" {
        state.requests.fetch_add(1, SeqCst);
        if state.holds_next.swap(false, SeqCst) {
            state.is_holding.store(true, SeqCst);
            while state.is_holding.load(SeqCst) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }

    asked.answer_json(r#"{"data": [{"id": "q"}]}"#).await;
}

/// The value of `--scorer` for these processes.
pub(super) fn scorer_addresses(scorers: &[impl Borrow<RunningKvatlas>]) -> String {
    let addresses = scorers.iter().map(|scorer| scorer.borrow().grpc());
    let addresses: Vec<_> = addresses.collect();
    addresses.join(", ").replace("http://", "")
}

/// A gateway that routes by load, and keeps its ports when it restarts.
pub(super) fn gateway(scorers: &str, more: &[&str]) -> RunningKvatlas {
    let scorers = format!("epp.scorers=[{scorers}]");
    let settings = [
        scorers.as_str(),
        "epp.strategy=load",
        "gateway.drain_delay=0s",
    ];
    let settings = settings.map(|setting| ["--set", setting]);

    let role = start(
        Role::GatewayWithoutIndex,
        &[settings.as_flattened(), more].concat(),
    );
    role.ready();
    assert_eq!(chat(&role), 200);
    role
}

fn chat(gateway: &RunningKvatlas) -> u16 {
    chat_at(&gateway.listen())
}

fn chat_at(url: &str) -> u16 {
    static NUMBER: AtomicUsize = AtomicUsize::new(0);
    let content = format!("{} is a new question", NUMBER.fetch_add(1, SeqCst));
    let body = json!({"model": "q", "messages": [{"role": "user", "content": content}]});

    post(&format!("{url}/chat/completions"), &body.to_string()).0
}

/// Whether the gateway sends the engine any of a number of new requests. All must be answered.
pub(super) fn is_used(engine: &HoldingEngine, gateway: &RunningKvatlas) -> bool {
    let before = engine.state.requests.load(SeqCst);
    (0..REQUESTS).any(|_| {
        assert_eq!(chat(gateway), 200);
        engine.state.requests.load(SeqCst) > before
    })
}

/// Runs `kvatlas pool` at a process, and returns all that it has said. It must succeed.
pub(super) fn pool(process: &RunningKvatlas, args: &[&str]) -> String {
    let output = run(&[&["pool"], args, &["--http", &process.http()]].concat());
    let said = text(&output.stdout) + &text(&output.stderr);
    assert!(output.status.success(), "{args:?}: {said}");
    said
}

pub(super) fn start_waiting(process: &RunningKvatlas, engine: &HoldingEngine) -> KillOnDrop {
    let url = process.http();
    let mut command = kvatlas(&["pool", "drain", &engine.address, "--wait", "--http", &url]);
    KillOnDrop::spawn(command.stdout(Stdio::null()))
}

pub(super) fn progress(process: &RunningKvatlas, engine: &HoldingEngine) -> Value {
    let url = format!(
        "{}/v1/pool/drains?endpoint={}",
        process.http(),
        engine.address
    );
    let (status, body) = get(&url);
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).expect("JSON")
}

pub(super) fn awaited(process: &RunningKvatlas, engine: &HoldingEngine) -> Vec<String> {
    let names = progress(process, engine)["drain"]["awaited"].take();
    serde_json::from_value(names).expect("names")
}
