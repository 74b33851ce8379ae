//! The CPU, `p2p` and `fs` tiers against two real vLLMs: `loadtest/real_engines/predictions/record_tiers.py`.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use common_features::testing::eventually;
use serde::Deserialize;
use serde_json::{Value, json};
use simulator::{EngineSim, EventsEndpoint, SecondaryTiersConfig, SimConfig};

use crate::client::{cached, get, newest, post, send};
use crate::events::replay;

const PATH: &str = "/v1/completions";

#[derive(Default, Deserialize)]
#[serde(default)]
struct Step {
    note: String,
    action: Option<String>,
    engine: usize,
    /// The first token and the length.
    prompt: (u32, u32),
    source: Option<usize>,
    seconds: f64,
    reply: Vec<u32>,
    cached_tokens: u64,
    /// The growth of the engine's counters, by name and source.
    counters: BTreeMap<String, u64>,
    /// By engine.
    messages: [Vec<String>; 2],
}

async fn start(folder: Option<&Path>, peer_timeout: Duration) -> EngineSim {
    // No other test listens on this host, so a stopped engine's port stays closed.
    let any = SocketAddr::from(([127, 0, 34, 1 + u8::from(folder.is_some())], 0));
    let mut config = SimConfig {
        listen: any,
        events: Some(EventsEndpoint::Bind(any)),
        replay: Some(any),
        tiers: SecondaryTiersConfig {
            p2p_port: Some(0),
            folder: folder.map(Path::to_owned),
            peer_timeout,
        },
        ..newest()
    };
    let engine = &mut config.engine;
    (engine.block_size, engine.max_model_len) = (32, 224);
    (engine.kv_tokens, engine.cpu_tokens) = (9 * 32, 12 * 32);
    engine.hash_seed = Some("42".to_owned());
    engine.hashes_cbor = true;
    EngineSim::start(config).await.unwrap()
}

fn body((first, length): (u32, u32), max_tokens: usize, source: Option<SocketAddr>) -> Value {
    let source = source.map(|it| {
        json!({"remote_kv_source": {
            "kv_request_id": "a", "remote_host": it.ip(), "remote_port": it.port(),
        }})
    });
    let prompt = Vec::from_iter(first..first + length);
    json!({"prompt": prompt, "max_tokens": max_tokens, "kv_transfer_params": source})
}

async fn counters(engine: &EngineSim) -> BTreeMap<String, u64> {
    let page = get(engine.address(), "/metrics").await;
    let counter = |line: &str| {
        let (name, rest) = line.strip_prefix("vllm:")?.split_once("_total{")?;
        let (labels, value) = rest.split_once("} ")?;
        let name = match labels.split_once("source=\"") {
            Some((_, source)) => format!("{name} {}", source.split('"').next()?),
            None => name.contains("prefix_cache").then(|| name.to_owned())?,
        };
        Some((name, value.parse().ok()?))
    };
    page.lines().filter_map(counter).collect()
}

/// Numbers hashes by their first appearance, because those of replies depend on the model.
#[derive(Default)]
struct Numbers(HashMap<u64, usize>);

impl Numbers {
    /// The events in their order, but those of the `fs` tier last, since files are written beside the
    /// steps. vLLM announces the copies of one job in any order.
    fn events(&mut self, payloads: impl Iterator<Item = Vec<u8>>) -> Vec<Value> {
        let mut events = Vec::new();
        for payload in payloads {
            let (_, batch, _): (f64, Vec<Value>, u32) = rmp_serde::from_slice(&payload).unwrap();
            events.extend(batch.into_iter().map(|event| self.numbered(event)));
        }
        events.sort_by_key(|event| event["medium"] == "STORAGE");
        let is_copy = |event: &Value| event["block_size"] == 0;
        for job in
            events.chunk_by_mut(|a, b| is_copy(a) && is_copy(b) && a["medium"] == b["medium"])
        {
            job.sort_by_key(|event| event["block_hashes"][0].as_u64());
        }
        events
    }

    fn numbered(&mut self, mut event: Value) -> Value {
        for (field, value) in event.as_object_mut().unwrap() {
            match (field.as_str(), value) {
                ("token_ids", Value::Array(tokens)) => tokens.fill(Value::Null),
                ("block_hashes", Value::Array(hashes)) => {
                    hashes.iter_mut().for_each(|hash| self.number(hash));
                }
                ("parent_block_hash", hash) => self.number(hash),
                _ => {}
            }
        }
        event
    }

    fn number(&mut self, value: &mut Value) {
        if let Some(hash) = value.as_u64() {
            let next = self.0.len();
            *value = json!(*self.0.entry(hash).or_insert(next));
        }
    }
}

async fn complete(step: &Step, engine: &EngineSim, source: Option<SocketAddr>) {
    let (before, timeouts) = (counters(engine).await, engine.stats().source_timeouts);
    let body = body(step.prompt, step.reply.len(), source);
    let (_, answer) = post(engine.address(), PATH, &body).await;
    assert_eq!(cached(&answer), step.cached_tokens, "{}", step.note);
    let mut growth = counters(engine).await;
    growth.retain(|name, count| {
        *count -= before[name];
        *count > 0
    });
    assert_eq!(growth, step.counters, "{}", step.note);
    let has_waited = engine.stats().source_timeouts > timeouts;
    assert_eq!(has_waited, step.seconds > 30.0, "{}", step.note);
}

#[tokio::test]
async fn kv_offloading_matches_recorded_engines() {
    let folder = format!("tiers-{}", std::process::id());
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(folder);
    let short = Duration::from_millis(1);
    let engines = [
        start(Some(&folder), short).await,
        start(Some(&folder), short).await,
    ];
    let sources = engines.each_ref().map(|it| it.p2p_address().unwrap());
    let mut engines = engines.map(Some);
    let (mut real, mut simulated, mut read) = (Numbers::default(), Numbers::default(), [0; 2]);

    for line in include_str!("../../../testdata/vllm/experiments/tiers.jsonl").lines() {
        let step: Step = serde_json::from_str(line).unwrap();
        let engine = engines[step.engine].as_ref().unwrap();
        match step.action.as_deref() {
            None => complete(&step, engine, step.source.map(|at| sources[at])).await,
            Some("reset") => drop(send(engine.address(), "POST", "/reset_prefix_cache", "").await),
            Some("kill") => engines[step.engine].take().unwrap().stop().await,
            Some(_) => {
                fs::remove_dir_all(&folder).unwrap();
                fs::create_dir(&folder).unwrap();
            }
        }

        for (at, engine) in engines.iter().enumerate() {
            let Some(engine) = engine else { continue };
            let messages = replay(engine.replay_address().unwrap(), read[at]).await;
            read[at] += messages.len() as u64;
            let recorded = step.messages[at].iter();
            assert_eq!(
                simulated.events(messages.into_iter().map(|(_, it)| it.to_vec())),
                real.events(recorded.map(|it| STANDARD.decode(it).unwrap())),
                "{}",
                step.note
            );
        }
    }

    assert_eq!(real.0.len(), 27);
    fs::remove_dir_all(&folder).unwrap();
}

#[tokio::test]
async fn pending_p2p_fetch_blocks_no_other_request_and_ends_on_disconnect() {
    let engine = start(None, Duration::MAX).await;
    let at = engine.address();
    let named = body((100, 70), 1, engine.p2p_address());
    let waiting = tokio::spawn(async move { post(at, PATH, &named).await });
    eventually("the request waits", || engine.stats().waiting == 1).await;

    let (status, _) = post(at, PATH, &body((100, 70), 1, None)).await;
    assert!(status.is_success() && !waiting.is_finished());

    waiting.abort();
    eventually("the request ends", || engine.stats().waiting == 0).await;
    assert_eq!(engine.stats().generated_tokens, 1);
}
