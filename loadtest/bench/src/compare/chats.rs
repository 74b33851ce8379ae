//! The workloads `new-prompt`, `next-turn` and `large-pool`: one chat request at a time through the
//! gateway.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use loadtest_engines::BLOCK_SIZE;
use serde_json::{Value, json};
use simulator::EngineSim;

use super::gateway::start_gateway;
use super::round::Subject;
use crate::gateway::command::world::{CHAT, HOST, MODEL, text};
use crate::gateway::{
    Client, GatewayProcess, Metrics, eventually, post, start_discoverable_engines,
};

const ENGINES: usize = 4;

/// Small caches, so that the warm-up fills them and new prompts evict blocks.
const CACHE_TOKENS: usize = 16_384;

/// Words of a new prompt, and of the system prompt that all conversations share.
const PROMPT_WORDS: usize = 2_000;
const QUESTION_WORDS: usize = 100;
const SHORT_PROMPT_WORDS: usize = 500;

/// Requests of one conversation.
const TURNS: u64 = 8;

const SLICE_REQUESTS: u64 = 4;

/// The share of the next turns' tokens that must be cached, and be predicted as cached. The turns
/// repeat 96%, but a turn can overtake the KV events of the previous one.
const HIT_RATE_MIN: f64 = 0.8;
const JUDGED_REQUESTS_MIN: u64 = 128;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    NewPrompts,
    NextTurns,
    ShortPrompts,
}

pub(super) struct Chats {
    gateway: GatewayProcess,
    client: Client,
    traffic: Traffic,
    /// The engines that publish KV events.
    publishers: Vec<EngineSim>,
    metrics_before: Metrics,
    requests: u64,
}

impl Chats {
    pub(super) async fn with_events(binary: &Path, traffic: Traffic) -> Result<Self> {
        let engines = start_discoverable_engines(ENGINES, MODEL, |config| {
            config.engine.block_size = BLOCK_SIZE;
            config.engine.kv_tokens = CACHE_TOKENS;
            config.engine.max_model_len = CACHE_TOKENS / 2;
        });
        let engines = engines.await?;

        let addresses: Vec<_> = engines.iter().map(EngineSim::address).collect();
        Self::start(binary, traffic, &addresses, engines).await
    }

    pub(super) async fn with_large_pool(binary: &Path, pool: &[SocketAddr]) -> Result<Self> {
        Self::start(binary, Traffic::ShortPrompts, pool, Vec::new()).await
    }

    async fn start(
        binary: &Path,
        traffic: Traffic,
        pool: &[SocketAddr],
        publishers: Vec<EngineSim>,
    ) -> Result<Self> {
        let gateway = start_gateway(binary, pool).await?;

        // Each engine caches the conversations' system prompt, which shows that its events arrive.
        for engine in &publishers {
            let mut client = Client::connect(engine.address()).await?;
            chat(&mut client, &Traffic::NextTurns.messages(0)).await?;
        }
        wait_for_events(&gateway, &publishers).await?;

        Ok(Self {
            client: Client::connect(gateway.address).await?,
            metrics_before: Metrics::read(gateway.http).await?,
            gateway,
            traffic,
            publishers,
            requests: 0,
        })
    }

    /// A new gateway may not predict its first hits, so a short run goes on until they weigh little.
    async fn verify_hits(&mut self) -> Result<()> {
        loop {
            let metrics = Metrics::read(self.gateway.http).await?;
            let growth = |name| metrics.sum(name, &[]) - self.metrics_before.sum(name, &[]);

            let tokens = growth("kvatlas_epp_prompt_tokens_total");
            let cached = growth("kvatlas_epp_prompt_cached_tokens_total");
            let predicted = growth("kvatlas_epp_predicted_cached_tokens_total");
            let expected = HIT_RATE_MIN * tokens;
            if cached.min(predicted) > expected {
                return Ok(());
            }

            ensure!(
                self.requests < JUDGED_REQUESTS_MIN,
                "of {tokens} prompt tokens, {cached} were cached and {predicted} were predicted, \
                 expected more than {expected:.0}"
            );
            self.run_slice().await?;
        }
    }
}

impl Subject for Chats {
    fn process_id(&self) -> Result<u32> {
        Ok(self.gateway.process.id())
    }

    async fn run_slice(&mut self) -> Result<u64> {
        for _ in 0..SLICE_REQUESTS {
            chat(&mut self.client, &self.traffic.messages(self.requests)).await?;
            self.requests += 1;
        }
        Ok(SLICE_REQUESTS)
    }

    async fn verify(&mut self) -> Result<()> {
        wait_for_events(&self.gateway, &self.publishers).await?;

        let metrics = Metrics::read(self.gateway.http).await?;
        let growth = |name: &str, labels: &[&str]| {
            metrics.sum(name, labels) - self.metrics_before.sum(name, labels)
        };

        let requests = self.requests as f64;
        let tracked = growth("kvatlas_epp_decisions_total", &["tracking"]);
        let fallbacks = growth("kvatlas_epp_fallbacks_total", &[]);
        ensure!(
            tracked == requests && fallbacks == 0.0,
            "{tracked} of {requests} requests were routed by their tokens, with {fallbacks} fallbacks"
        );

        let not_up = metrics.sum("kvatlas_epp_engines_not_up", &[]);
        ensure!(not_up == 0.0, "{not_up} engines are not up");

        if self.traffic == Traffic::NextTurns {
            self.verify_hits().await?;
        }
        Ok(())
    }
}

impl Traffic {
    /// The messages of the request with this number.
    fn messages(self, number: u64) -> Vec<Value> {
        let message = |role, words, seed| json!({"role": role, "content": text(words, seed)});
        match self {
            Self::NewPrompts => vec![message("user", PROMPT_WORDS, number)],
            Self::ShortPrompts => vec![message("user", SHORT_PROMPT_WORDS, number)],
            Self::NextTurns => {
                let mut messages = vec![message("system", PROMPT_WORDS, u64::MAX)];
                for earlier in number - number % TURNS..number {
                    messages.push(message("user", QUESTION_WORDS, earlier));
                    messages.push(message("assistant", 1, earlier));
                }
                messages.push(message("user", QUESTION_WORDS, number));
                messages
            }
        }
    }
}

async fn chat(client: &mut Client, messages: &[Value]) -> Result<()> {
    let body = json!({"model": MODEL, "max_tokens": 1, "messages": messages});
    let answer = client.ask(post(HOST, CHAT, &body)).await?;

    ensure!(answer.status == 200, "{}: {}", answer.status, answer.text());
    answer.usage().context("a response has no usage")?;
    Ok(())
}

async fn wait_for_events(gateway: &GatewayProcess, publishers: &[EngineSim]) -> Result<()> {
    eventually("all KV events applied", async || {
        let sequences = publishers.iter().map(|engine| engine.stats().sequence);
        let published: u64 = sequences.sum();

        let metrics = Metrics::read(gateway.http).await?;
        let applied = metrics.sum("kvatlas_ingest_messages_total", &["applied"]);
        Ok((applied >= published as f64).then_some(()))
    })
    .await
}
