//! Engines that count and hold their requests, and the commands of an operator.

use std::borrow::Borrow;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread::{sleep, spawn};
use std::time::Duration;

use serde_json::{Value, json};

use crate::epp::Killed;
use crate::replicated::role::{Role, curl, free_port, http, ready};
use crate::running::{kvatlas, run, text, wait_for};

/// One of two idle engines misses so many requests about once in a billion runs.
const REQUESTS: usize = 30;

pub(super) struct TestEngine {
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

impl TestEngine {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let state = Arc::<EngineState>::default();

        let shared = Arc::clone(&state);
        spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = Arc::clone(&shared);
                spawn(move || answer(&stream, &state));
            }
        });
        Self { address, state }
    }

    /// Sends requests through the gateway until one arrives here.
    pub(super) fn hold_request_of(&self, gateway: &Role) -> HeldRequest {
        self.state.holds_next.store(true, SeqCst);
        let is_holding = || self.state.is_holding.load(SeqCst);

        while !is_holding() {
            let url = gateway.at("listen");
            let request = spawn(move || chat_at(&url));
            wait_for("a request's fate", || {
                (request.is_finished() || is_holding()).then_some(())
            });
        }
        HeldRequest(Arc::clone(&self.state))
    }
}

fn answer(mut stream: &TcpStream, state: &EngineState) {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let _ = reader.read_exact(&mut vec![0; length.unwrap_or(0)]);

    let asks = |start: &str| head.first().is_some_and(|line| line.starts_with(start));
    if asks("POST /v1/chat/completions") {
        state.requests.fetch_add(1, SeqCst);
        if state.holds_next.swap(false, SeqCst) {
            state.is_holding.store(true, SeqCst);
            while state.is_holding.load(SeqCst) {
                sleep(Duration::from_millis(20));
            }
        }
    }

    let body = if asks("GET /metrics") {
        "vllm:num_requests_waiting 0\nvllm:num_requests_running 0\nvllm:kv_cache_usage_perc 0\n"
    } else {
        r#"{"data": [{"id": "q"}]}"#
    };
    let head = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-type: application/json";
    // A client that has left is none of the test's concern.
    let _ = write!(
        stream,
        "{head}\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
}

/// The value of `--scorer` for these processes.
pub(super) fn scorer_addresses(scorers: &[impl Borrow<Role>]) -> String {
    let addresses = scorers.iter().map(|scorer| scorer.borrow().at("grpc"));
    let addresses: Vec<_> = addresses.collect();
    addresses.join(", ").replace("http://", "")
}

/// A gateway that routes by load, and keeps its ports when it restarts.
pub(super) fn gateway(scorers: &str, more: &[&str]) -> Role {
    let [listen, http] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let scorers = format!("epp.scorers=[{scorers}]");
    let ports = ["gateway", "--listen", &listen, "--http", &http];
    let settings = [
        scorers.as_str(),
        "epp.strategy=load",
        "gateway.drain_delay=0s",
    ];
    let settings = settings.map(|setting| ["--set", setting]);

    let role = Role::start(&[&ports, settings.as_flattened(), more].concat());
    ready(&role.at("http"));
    assert_eq!(chat(&role), 200);
    role
}

fn chat(gateway: &Role) -> u16 {
    chat_at(&gateway.at("listen"))
}

fn chat_at(url: &str) -> u16 {
    static NUMBER: AtomicUsize = AtomicUsize::new(0);
    let content = format!("{} is a new question", NUMBER.fetch_add(1, SeqCst));
    let body = json!({"model": "q", "messages": [{"role": "user", "content": content}]});

    let args = ["--max-time", "120", "--json", &body.to_string()];
    curl(&format!("{url}/chat/completions"), &args).0
}

/// Whether the gateway sends the engine any of a number of new requests. All must be answered.
pub(super) fn is_used(engine: &TestEngine, gateway: &Role) -> bool {
    let before = engine.state.requests.load(SeqCst);
    (0..REQUESTS).any(|_| {
        assert_eq!(chat(gateway), 200);
        engine.state.requests.load(SeqCst) > before
    })
}

/// Runs `kvatlas pool` at a process, and returns all that it has said. It must succeed.
pub(super) fn pool(process: &Role, args: &[&str]) -> String {
    let output = run(&[&["pool"], args, &["--http", &process.at("http")]].concat());
    let said = text(&output.stdout) + &text(&output.stderr);
    assert!(output.status.success(), "{args:?}: {said}");
    said
}

pub(super) fn start_waiting(process: &Role, engine: &TestEngine) -> Killed {
    let url = process.at("http");
    let mut command = kvatlas(&["pool", "drain", &engine.address, "--wait", "--http", &url]);
    Killed(command.stdout(Stdio::null()).spawn().expect("starts"))
}

pub(super) fn progress(process: &Role, engine: &TestEngine) -> Value {
    let url = format!(
        "{}/v1/pool/drains?endpoint={}",
        process.at("http"),
        engine.address
    );
    let (status, body) = http("GET", &url);
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).expect("JSON")
}

pub(super) fn awaited(process: &Role, engine: &TestEngine) -> Vec<String> {
    let names = progress(process, engine)["drain"]["awaited"].take();
    serde_json::from_value(names).expect("names")
}
