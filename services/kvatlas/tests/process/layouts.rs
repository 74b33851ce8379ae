//! Predictions equal the cached tokens of vLLM's own scheduler, for each kind of cache layout.
//!
//! `testdata/vllm/README.md` describes the recordings.

use std::fs::{self, File};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use flate2::read::GzDecoder;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use ureq::Agent;
use zeromq::{Socket, SocketRecv, SocketSend, XPubSocket, ZmqMessage};

use crate::running::{Running, recordings, wait_for};

const MODEL: &str = "recorded";

#[test]
fn windows_in_blocks_of_other_sizes() {
    play("small-windows", Placement::ByEvents);
}

#[test]
fn chunked_attention() {
    play("small-chunked", Placement::ByEvents);
}

#[test]
fn mamba_states() {
    play("small-mamba", Placement::ByEvents);
}

#[test]
fn windows_without_full_attention() {
    play("small-windows-only", Placement::ByLinking);
}

#[test]
fn tails_of_a_match_unit() {
    play("small-match-unit", Placement::ByLinking);
}

/// How the index learns where a layout's blocks belong.
#[derive(Clone, Copy, PartialEq)]
enum Placement {
    ByEvents,
    /// The scorer finds some in its prompts, in the background. Until then it predicts too little.
    ByLinking,
}

#[derive(Deserialize)]
struct Request {
    note: String,
    tokens: Vec<u32>,
    cached: u64,
    messages: Vec<String>,
}

fn play(layout: &str, placement: Placement) {
    let file = File::open(recordings().join(format!("layouts/{layout}.jsonl.gz"))).unwrap();
    let text = std::io::read_to_string(GzDecoder::new(file)).unwrap();
    let (heading, requests) = text.split_once('\n').unwrap();

    let model = tempfile::tempdir().unwrap();
    write_model(model.path(), &serde_json::from_str(heading).unwrap());
    let scorer = Scorer::start(model.path());
    let mut publisher = Publisher::connect(&scorer.standalone.events);

    for (number, line) in requests.lines().enumerate() {
        let request: Request = serde_json::from_str(line).unwrap();
        let what = format!("prediction for request {number} ({})", request.note);
        let predicted = wait_for(&what, || {
            let predicted = scorer.reusable_tokens(&request.tokens);
            (placement == Placement::ByEvents || predicted >= request.cached).then_some(predicted)
        });
        assert_eq!(predicted, request.cached, "{what}");

        for message in &request.messages {
            publisher.publish(STANDARD.decode(message).unwrap());
        }
        wait_for("last message in the index", || {
            (scorer.next_sequence() == publisher.sequence).then_some(())
        });
    }
}

fn write_model(folder: &Path, heading: &Value) {
    let tokenizer = recordings().join("model/tokenizer.json");
    fs::copy(tokenizer, folder.join("tokenizer.json")).unwrap();
    fs::write(folder.join("config.json"), heading["config"].to_string()).unwrap();
}

struct Scorer {
    standalone: Running,
    agent: Agent,
}

impl Scorer {
    fn start(model: &Path) -> Self {
        let models = json!([{"name": MODEL, "source": model}]);
        let scorer = Self {
            standalone: Running::start(&["--set", &format!("models={models}")]),
            agent: Agent::config_builder().proxy(None).build().into(),
        };

        let question = json!({"model": MODEL, "text": "ready?"});
        wait_for("loaded model", || scorer.score(&question).ok());
        scorer
    }

    fn reusable_tokens(&self, tokens: &[u32]) -> u64 {
        let question = json!({"model": MODEL, "tokens": tokens});
        let answer = self.score(&question).unwrap();
        let engine = &answer["endpoints"][0];
        engine["reusable_tokens"].as_u64().unwrap_or(0)
    }

    fn next_sequence(&self) -> u64 {
        let url = format!("{}/v1/endpoints", self.standalone.http);
        let body = self.agent.get(url).call().unwrap().into_body();
        let list: Value = serde_json::from_reader(body.into_reader()).unwrap();
        list["endpoints"][0]["next_sequence"].as_u64().unwrap_or(0)
    }

    fn score(&self, question: &Value) -> Result<Value, ureq::Error> {
        let url = format!("{}/v1/score", self.standalone.http);
        let request = self.agent.post(url).content_type("application/json");
        let body = request.send(question.to_string())?.into_body();
        Ok(serde_json::from_reader(body.into_reader()).unwrap())
    }
}

struct Publisher {
    socket: XPubSocket,
    sequence: u64,
    runtime: Runtime,
}

impl Publisher {
    fn connect(events: &str) -> Self {
        let runtime = Runtime::new().unwrap();
        let socket = runtime.block_on(async {
            let mut socket = XPubSocket::new();
            socket.connect(events).await.unwrap();
            socket.recv().await.expect("a subscription");
            socket
        });
        Self {
            socket,
            sequence: 0,
            runtime,
        }
    }

    fn publish(&mut self, payload: Vec<u8>) {
        let mut frames = ZmqMessage::from(format!("kv@127.0.0.1:8000@{MODEL}"));
        frames.push_back(Bytes::copy_from_slice(&self.sequence.to_be_bytes()));
        frames.push_back(payload.into());
        self.runtime.block_on(self.socket.send(frames)).unwrap();
        self.sequence += 1;
    }
}
