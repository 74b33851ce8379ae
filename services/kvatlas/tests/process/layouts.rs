//! Predictions equal the cached tokens of the engines' own code, for each kind of cache layout, and with
//! pictures, tiers, ranks, a draft model, adapters and salts together.
//!
//! `testdata/vllm/README.md` describes the recordings.

use std::collections::HashMap;
use std::fs::{self, File};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use flate2::read::GzDecoder;
use loadtest_testbed::Role;
use loadtest_testbed::blocking::{RunningKvatlas, wait_for};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use ureq::Agent;
use zeromq::{Socket, SocketRecv, SocketSend, XPubSocket, ZmqMessage};

use crate::programs::start;
use crate::publisher::recordings;

const MODEL: &str = "recorded";
const ALL_FEATURES: &str = "ranks+draft+adapters+salts+pictures+cold";

#[test]
fn predictions_match_vllm_for_sliding_windows_with_other_block_sizes() {
    play("vllm/layouts/small-windows", Placement::ByEvents);
}

#[test]
fn predictions_match_vllm_for_chunked_attention() {
    play("vllm/layouts/small-chunked", Placement::ByEvents);
}

#[test]
fn predictions_match_vllm_for_mamba_states() {
    play("vllm/layouts/small-mamba", Placement::ByEvents);
}

#[test]
fn predictions_match_vllm_for_sliding_windows_without_full_attention() {
    play("vllm/layouts/small-windows-only", Placement::ByLinking);
}

#[test]
fn predictions_match_vllm_for_partial_blocks_of_a_match_unit() {
    play("vllm/layouts/small-match-unit", Placement::ByLinking);
}

#[test]
fn predictions_match_vllm_for_images_in_the_cpu_tier() {
    play(
        &format!("vllm/pairs/full+cpu+{ALL_FEATURES}"),
        Placement::ByEvents,
    );
}

#[test]
fn predictions_match_sglang_for_images_in_a_write_through_host_tier() {
    let recording = format!("sglang/pairs/pages-of-16+write-through+{ALL_FEATURES}");
    play(&recording, Placement::ByEvents);
}

#[test]
fn predictions_match_sglang_for_images_in_a_write_back_host_tier() {
    let recording = format!("sglang/pairs/pages-of-16+write-back+{ALL_FEATURES}");
    play(&recording, Placement::ByEvents);
}

#[test]
fn sglang_does_not_load_a_few_tokens_from_its_host_tier() {
    let recording = format!("sglang/pairs/pages-of-1+write-through+{ALL_FEATURES}");
    play(&recording, Placement::ByEvents);
}

#[test]
fn predictions_match_sglang_in_the_profile_engine() {
    let recording = format!("sglang/pairs/pages-of-16+write-through+{ALL_FEATURES}");
    play_in_profile(&recording, Placement::ByEvents, "engine");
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
    /// Up to the first picture.
    tokens: Vec<u32>,
    #[serde(default)]
    has_picture: bool,
    #[serde(default)]
    rank: u32,
    lora: Option<String>,
    cache_salt: Option<String>,
    cached: u64,
    messages: Vec<String>,
}

fn play(recording: &str, placement: Placement) {
    play_in_profile(recording, placement, "content");
}

fn play_in_profile(recording: &str, placement: Placement, profile: &str) {
    let file = File::open(recordings().join(format!("../{recording}.jsonl.gz"))).unwrap();
    let text = std::io::read_to_string(GzDecoder::new(file)).unwrap();
    let (heading, requests) = text.split_once('\n').unwrap();
    let heading: Value = serde_json::from_str(heading).unwrap();

    let model = tempfile::tempdir().unwrap();
    write_model(model.path(), &heading);
    let server = heading["server"].as_str().unwrap_or("vllm");
    let scorer = Scorer::start(model.path(), server, profile);
    let mut publishers = HashMap::new();

    for (number, line) in requests.lines().enumerate() {
        let request: Request = serde_json::from_str(line).unwrap();
        let what = format!("request {number} ({})", request.note);
        let predicted = wait_for(&format!("prediction for {what}"), || {
            let predicted = scorer.reusable_tokens(&request);
            (placement == Placement::ByEvents || predicted >= request.cached).then_some(predicted)
        });
        if request.has_picture && request.cached + 1 >= request.tokens.len() as u64 {
            // The engine's hit reaches the picture, which no query can name.
            assert!(predicted <= request.cached, "{what}");
        } else {
            assert_eq!(predicted, request.cached, "{what}");
        }

        let publisher = publishers
            .entry(request.rank)
            .or_insert_with(|| Publisher::connect(&scorer.standalone.events()));
        for message in &request.messages {
            publisher.publish(STANDARD.decode(message).unwrap());
        }
        let listed = wait_for("last message in the index", || {
            let listed = scorer.listed(request.rank);
            (listed["next_sequence"].as_u64().unwrap_or(0) == publisher.sequence).then_some(listed)
        });
        assert_ne!(listed["trust_reason"], "lost_events", "{what}");
    }
}

fn row_of_rank(answer: &Value, rank: u32) -> Value {
    let mut rows = answer["endpoints"].as_array().into_iter().flatten();
    let row = rows.find(|row| row["rank"] == rank);
    row.cloned().unwrap_or_default()
}

fn write_model(folder: &Path, heading: &Value) {
    let tokenizer = recordings().join("model/tokenizer.json");
    fs::copy(tokenizer, folder.join("tokenizer.json")).unwrap();
    fs::write(folder.join("config.json"), heading["config"].to_string()).unwrap();
}

struct Scorer {
    standalone: RunningKvatlas,
    agent: Agent,
}

impl Scorer {
    fn start(model: &Path, server: &str, profile: &str) -> Self {
        let adapter = |name| json!({"name": name, "path": format!("/adapters/{name}")});
        let adapters = ["poet", "lawyer"].map(adapter);
        let models = json!([{"name": MODEL, "source": model, "server": server, "profile": profile,
            "adapters": adapters}]);
        let scorer = Self {
            standalone: start(Role::Standalone, &["--set", &format!("models={models}")]),
            agent: Agent::config_builder().proxy(None).build().into(),
        };

        let question = json!({"model": MODEL, "text": "ready?"});
        wait_for("loaded model", || scorer.score(&question).ok());
        scorer
    }

    fn reusable_tokens(&self, request: &Request) -> u64 {
        let question = json!({"model": MODEL, "tokens": request.tokens, "lora": request.lora,
            "cache_salt": request.cache_salt});
        let answer = self.score(&question).unwrap();
        let engine = row_of_rank(&answer, request.rank);
        engine["reusable_tokens"].as_u64().unwrap_or(0)
    }

    fn listed(&self, rank: u32) -> Value {
        let url = format!("{}/v1/endpoints", self.standalone.http());
        let body = self.agent.get(url).call().unwrap().into_body();
        let list: Value = serde_json::from_reader(body.into_reader()).unwrap();
        row_of_rank(&list, rank)
    }

    fn score(&self, question: &Value) -> Result<Value, ureq::Error> {
        let url = format!("{}/v1/score", self.standalone.http());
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
