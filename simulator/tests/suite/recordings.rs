//! The simulated engine against real ones: the same requests in the same order
//! give the same cache hits and the same messages, byte for byte.

use std::fs;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use simulator::engine::{
    ChainedBlockHash, Engine, EngineConfig, Extras, GeneratedToken, Hasher, Lora, Submission,
    VllmVersion,
};
use simulator::event_batch;

/// What one vLLM server published and answered: `testdata/vllm/README.md` has the form.
struct Recording {
    meta: Meta,
    /// The payloads of its messages.
    published: Vec<Vec<u8>>,
    requests: Vec<Request>,
}

#[derive(Deserialize)]
struct Meta {
    algo: String,
    seed: String,
    block_size: usize,
    blocks: usize,
}

#[derive(Deserialize)]
struct Message {
    payload_b64: String,
}

#[derive(Deserialize)]
struct Request {
    note: Option<String>,
    kind: String,
    #[serde(default)]
    body: Value,
    #[serde(default)]
    prompt_token_ids: Vec<u32>,
    output_token_ids: Option<Vec<u32>>,
    cached_tokens: Option<u64>,
}

impl Recording {
    fn load(tag: &str) -> Self {
        let messages: Vec<Message> = lines(tag, "events.jsonl");
        let payload = |message: &Message| STANDARD.decode(&message.payload_b64).unwrap();
        Self {
            meta: lines(tag, "meta.json").remove(0),
            published: messages.iter().map(payload).collect(),
            requests: lines(tag, "requests.jsonl"),
        }
    }
}

fn lines<T: DeserializeOwned>(tag: &str, ending: &str) -> Vec<T> {
    let traces = Path::new(env!("CARGO_MANIFEST_DIR")).join("../testdata/vllm/traces");
    let text = fs::read_to_string(traces.join(format!("{tag}.{ending}"))).unwrap();
    let lines = text.lines().filter(|line| !line.is_empty());
    lines
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// Stands for generated tokens that nobody can know; no vocabulary has it.
const NEVER_FOUND: u32 = u32::MAX;

/// One engine, asked what a recorded one was asked.
struct Replica {
    engine: Engine,
    generation: VllmVersion,
    block_size: usize,
    now: Duration,
    messages: Vec<Vec<u8>>,
}

impl Replica {
    fn of(recording: &Recording, generation: VllmVersion) -> Self {
        let meta = &recording.meta;
        let block_size = meta.block_size;
        let kv_tokens = meta.blocks * block_size;
        let config = EngineConfig {
            block_size,
            kv_tokens,
            max_model_len: kv_tokens - block_size,
            generation,
            hash_seed: Some(meta.seed.clone()),
            hashes_cbor: meta.algo != "sha256",
            ..EngineConfig::default()
        };
        Self {
            engine: Engine::new(&config).unwrap(),
            generation,
            block_size,
            now: Duration::ZERO,
            messages: Vec::new(),
        }
    }

    /// Runs a request to its end. Returns its cached tokens.
    fn run(&mut self, request: &Request, reply: &[u32]) -> u64 {
        let submission = Submission {
            id: 1,
            prompt: request.prompt_token_ids.clone(),
            reply: reply.to_vec(),
            extras: extras(request),
            transferred_tokens: 0,
        };
        self.engine.submit(self.now, submission).unwrap();
        let mut cached = None;
        loop {
            self.now = self.engine.next_arrival().unwrap_or(self.now);
            let outcome = self.engine.step(self.now).expect("a request is there");
            self.now += outcome.duration;
            if !outcome.events.is_empty() {
                // Times are compared nowhere.
                let payload =
                    event_batch(self.generation, 0.0, 0, self.block_size, &outcome.events);
                self.messages.push(payload.unwrap());
            }
            let [GeneratedToken { first, last, .. }] = outcome.tokens[..] else {
                continue;
            };
            cached = cached.or_else(|| first.map(|first| first.cached_tokens as u64));
            if last {
                return cached.expect("a first token comes before the last");
            }
        }
    }
}

fn extras(request: &Request) -> Extras {
    let lora = (request.body["model"] == "my-adapter").then(|| Lora {
        id: 1,
        name: "my-adapter".to_owned(),
        path: "/adapters/my-adapter".to_owned(),
    });
    Extras {
        lora,
        salt: request.body["cache_salt"].as_str().map(str::to_owned),
    }
}

/// A message without the time in it.
fn timeless(payload: &[u8]) -> Vec<u8> {
    assert_eq!(payload[..2], [0x93, 0xcb], "a list of three, then a float");
    [&payload[..2], &[0; 8], &payload[10..]].concat()
}

/// A run of blocks as vLLM 0.10 published it.
struct Run {
    parent: Option<u64>,
    tokens: Vec<u32>,
}

fn runs(recording: &Recording) -> Vec<Run> {
    let mut runs = Vec::new();
    for message in &recording.published {
        let batch: Value = rmp_serde::from_slice(message).unwrap();
        for event in batch[1].as_array().unwrap() {
            if event[0] == "BlockStored" {
                runs.push(Run {
                    parent: event[2].as_u64(),
                    tokens: serde_json::from_value(event[3].clone()).unwrap(),
                });
            }
        }
    }
    runs
}

/// What vLLM 0.10 generated: it did not say, but the blocks that it published hold
/// it. A rest that fills no block was never published, and is never found again.
fn published_reply(recording: &Recording, runs: &[Run], request: &Request) -> Vec<u32> {
    let block_size = recording.meta.block_size;
    let prompt = &request.prompt_token_ids;
    let end = prompt.len() + usize::try_from(request.body["max_tokens"].as_u64().unwrap()).unwrap();
    let hasher = Hasher::new(&EngineConfig {
        hash_seed: Some(recording.meta.seed.clone()),
        ..EngineConfig::default()
    });
    let mut tokens = prompt[..prompt.len() / block_size * block_size].to_vec();
    loop {
        let mut link = None;
        for block in tokens.chunks(block_size) {
            link = Some(hasher.link(link.as_ref(), block, &extras(request)));
        }
        let parent = link.map(|link: ChainedBlockHash| link.published());
        let rest = prompt.get(tokens.len()..).unwrap_or_default();
        let next = |run: &&Run| run.parent == parent && run.tokens.starts_with(rest);
        match runs.iter().find(next) {
            Some(run) if tokens.len() < end => tokens.extend(&run.tokens[..block_size]),
            _ => break,
        }
    }
    tokens.resize(end, NEVER_FOUND);
    tokens.split_off(prompt.len())
}

/// Compares a recording up to the first request that overlaps others. Returns how
/// many requests and messages were equal.
fn compare(tag: &str, generation: VllmVersion) -> (usize, usize) {
    let recording = Recording::load(tag);
    let mut replica = Replica::of(&recording, generation);
    let runs = match generation {
        VllmVersion::V0_10 => runs(&recording),
        VllmVersion::V0_32 => Vec::new(),
    };
    let mut published = recording.published.iter().map(|payload| timeless(payload));
    let (mut requests, mut messages) = (0, 0);
    for request in &recording.requests {
        let note = request.note.as_deref().unwrap_or_default();
        if note.starts_with("concurrent") || note.starts_with("running") {
            break;
        }
        if request.kind == "reset" {
            assert!(replica.engine.reset_prefix_cache());
            continue;
        }
        let reply = match generation {
            VllmVersion::V0_10 => published_reply(&recording, &runs, request),
            VllmVersion::V0_32 => request.output_token_ids.clone().unwrap_or_default(),
        };
        let cached = replica.run(request, &reply);
        assert_eq!(cached, request.cached_tokens.unwrap_or(0), "{tag}: {note}");
        for ours in replica.messages.drain(..) {
            let theirs = published.next().expect("the engine published as much");
            let theirs = without_session(theirs);
            assert!(ours == theirs, "{tag}: {note}: message {messages}");
            messages += 1;
        }
        requests += 1;
    }
    (requests, messages)
}

/// A request may name its session, which then stands in its events: no simulated
/// engine has sessions.
fn without_session(payload: Vec<u8>) -> Vec<u8> {
    const SESSION: &[u8] = b"\xaasession_id\xa7sess-42";
    let Some(at) = payload
        .windows(SESSION.len())
        .position(|window| window == SESSION)
    else {
        return payload;
    };
    let mut payload = [&payload[..at], &payload[at + SESSION.len()..]].concat();

    // The head of its map counts one entry more.
    let mut windows = payload[..at].windows(6);
    let head = windows.rposition(|window| window == b"\x8c\xa4type");
    payload[head.unwrap()] = 0x8b;
    payload
}

#[test]
fn cache_hits_and_kv_events_match_the_vllm_0_32_recording() {
    let (requests, messages) = compare("v0.32.0-sha256_cbor", VllmVersion::V0_32);
    assert_eq!((requests, messages), (39, 66));
}

#[test]
fn default_block_hashes_match_the_vllm_0_32_recording() {
    let (requests, messages) = compare("v0.32.0-sha256", VllmVersion::V0_32);
    assert_eq!((requests, messages), (36, 58));
}

#[test]
fn interleaved_conversations_match_the_vllm_0_32_recording() {
    let (requests, messages) = compare("v0.32.0-sha256_cbor-mix", VllmVersion::V0_32);
    assert_eq!((requests, messages), (360, 693));
}

#[test]
fn cache_hits_and_kv_events_match_the_vllm_0_10_recording() {
    let tag = "v0.10.1.1-sha256_cbor_64bit";
    let (requests, messages) = compare(tag, VllmVersion::V0_10);
    assert_eq!((requests, messages), (35, 102));
}
