//! Open-loop load: streamed completions of token ids, sent on schedule without waiting for earlier
//! ones.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep_until;

use super::Args;
use crate::fleet::{BLOCK_TOKENS, Trace};
use crate::gateway::command::world::{HOST, MODEL};
use crate::gateway::{Client, lock, post};

/// The share of the requests that fill the engines, and are not measured.
const WARM_UP: f64 = 0.15;

/// Ids that every tokenizer has.
const TOKEN_IDS: std::ops::Range<u32> = 10..250;

pub(super) struct Traffic {
    block_tokens: u32,
    requests: Vec<PlannedRequest>,
}

struct PlannedRequest {
    /// Since the start of the run.
    time: Duration,
    prompt_tokens: u32,
    reply_tokens: u32,
    /// The prompt's first blocks, as the trace numbers them. The rest of the prompt is new.
    blocks: Vec<u32>,
}

pub(super) struct ServedCompletion {
    pub(super) sent_at: Instant,
    pub(super) prompt_tokens: u32,
    pub(super) cached_tokens: f64,
    /// Until the first token.
    pub(super) wait: Duration,
}

type IdleClients = Arc<Mutex<Vec<Client>>>;

impl Traffic {
    pub(super) fn new(args: &Args, seed: u64) -> Result<Self> {
        ensure!(args.load > 0.0, "load is {}; give more than 0", args.load);
        let mut random = SmallRng::seed_from_u64(seed);
        let trace = args
            .trace
            .as_ref()
            .map(|path| Trace::read(path, Some(BLOCK_TOKENS)));
        let trace = trace.transpose()?;

        let mut requests = Vec::new();
        let mut seconds = 0.0;
        while seconds < args.seconds {
            let mut request = PlannedRequest {
                time: Duration::from_secs_f64(seconds),
                // Different lengths let the news of a request be told from that of its neighbours.
                prompt_tokens: args.prompt_tokens + requests.len() as u32 % 100,
                reply_tokens: args.reply_tokens,
                blocks: Vec::new(),
            };
            if let Some(trace) = &trace {
                let Some(recorded) = trace.requests.get(requests.len()) else {
                    break;
                };
                request.prompt_tokens = recorded.prompt_tokens;
                request.reply_tokens = recorded.reply_tokens;
                request.blocks.clone_from(&recorded.blocks);
            }

            requests.push(request);
            seconds -= (1.0 - random.random::<f64>()).ln() / args.load;
        }

        Ok(Self {
            block_tokens: trace.map_or(BLOCK_TOKENS, |trace| trace.block_tokens),
            requests,
        })
    }

    /// Sends the requests to the gateways in turn. Returns them in the order in which they were sent.
    pub(super) async fn send(&self, gateways: &[SocketAddr]) -> Result<Vec<ServedCompletion>> {
        let idle: Vec<IdleClients> = gateways.iter().map(|_| Arc::default()).collect();
        let start = Instant::now();

        let mut sending = JoinSet::new();
        for (number, request) in self.requests.iter().enumerate() {
            let body = self.body(number, request);
            sleep_until((start + request.time).into()).await;

            let gateway = number % gateways.len();
            let clients = Arc::clone(&idle[gateway]);
            sending.spawn(ask(gateways[gateway], clients, body, request.prompt_tokens));
        }

        let answers = sending.join_all().await;
        let mut served = answers.into_iter().collect::<Result<Vec<_>>>()?;
        served.sort_by_key(|request| request.sent_at);
        Ok(served)
    }

    fn body(&self, number: usize, request: &PlannedRequest) -> Value {
        let tokens = |seed: u64| {
            let mut random = SmallRng::seed_from_u64(seed);
            std::iter::repeat_with(move || random.random_range(TOKEN_IDS))
        };
        let of_block = |block: &u32| tokens(u64::from(*block)).take(self.block_tokens as usize);

        let shared = request.blocks.iter().flat_map(of_block);
        let new = tokens(!(number as u64));
        let prompt: Vec<_> = shared
            .chain(new)
            .take(request.prompt_tokens as usize)
            .collect();
        json!({
            "model": MODEL, "prompt": prompt, "max_tokens": request.reply_tokens,
            "stream": true, "stream_options": {"include_usage": true},
        })
    }
}

async fn ask(
    gateway: SocketAddr,
    idle: IdleClients,
    body: Value,
    prompt_tokens: u32,
) -> Result<ServedCompletion> {
    let unused = lock(&idle).pop();
    let mut client = match unused {
        Some(client) => client,
        None => Client::connect(gateway).await?,
    };

    let request = post(HOST, "/v1/completions", &body);
    let sent_at = Instant::now();
    let answer = client.ask(request).await?;
    ensure!(answer.status == 200, "{}: {}", answer.status, answer.text());
    lock(&idle).push(client);

    let usage = answer.usage().context("an answer without usage")?;
    let cached_tokens = usage["prompt_tokens_details"]["cached_tokens"].as_f64();
    Ok(ServedCompletion {
        sent_at,
        prompt_tokens,
        cached_tokens: cached_tokens.unwrap_or(0.0),
        wait: answer.first.context("an empty answer")? - sent_at,
    })
}

pub(super) fn after_warm_up(served: &[ServedCompletion]) -> &[ServedCompletion] {
    &served[(served.len() as f64 * WARM_UP) as usize..]
}
