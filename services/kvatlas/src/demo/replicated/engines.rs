//! The simulated engines, and the prompt that they have cached before the index starts.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use simulator::engine::{EngineConfig, VllmVersion};
use simulator::process::loopback;
use simulator::{EngineSim, EventsEndpoint, SimConfig, Tokenizer};

use crate::demo::MODEL;
use crate::demo::chat_client::ChatClient;

pub(super) const COUNT: usize = 3;

/// The README asks for this prompt. It fills two blocks, and [`PROMPT_START`] fills one.
pub(super) const PROMPT: &str = "You are a helpful assistant. Answer briefly. Why does a prefix cache lower the time to first token?";
const PROMPT_START: &str = "You are a helpful assistant. Answer briefly.";

const BLOCK_SIZE: usize = 16;

/// Under the simulated chats, a user's own prompt stays cached for more than ten minutes.
const CACHE_TOKENS: usize = 300_000;

/// The cached tokens of one prompt, by the addresses of the engines that have any.
pub(super) type CachedTokens = BTreeMap<String, u64>;

pub(super) struct Engines {
    engines: Vec<EngineSim>,
    client: ChatClient,
}

impl Engines {
    pub(super) async fn start(model_files: &Path) -> Result<Self> {
        let tokenizer = Arc::new(Tokenizer::from_file(&model_files.join("tokenizer.json"))?);

        let mut engines = Vec::new();
        for number in 1..=COUNT {
            let config = SimConfig {
                name: format!("engine-{number}"),
                models: vec![MODEL.to_owned()],
                tokenizer: Arc::clone(&tokenizer),
                engine: EngineConfig {
                    block_size: BLOCK_SIZE,
                    kv_tokens: CACHE_TOKENS,
                    generation: VllmVersion::V0_32,
                    ..EngineConfig::default()
                },
                events: Some(EventsEndpoint::Bind(loopback(0))),
                replay: Some(loopback(0)),
                replay_steps: 1_000,
                ..SimConfig::default()
            };
            engines.push(EngineSim::start(config).await?);
        }

        Ok(Self {
            engines,
            client: ChatClient::new(),
        })
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.engines
            .iter()
            .map(|engine| engine.address().to_string())
            .collect()
    }

    pub(super) fn base_url(&self, index: usize) -> String {
        format!("http://{}/v1", self.engines[index].address())
    }

    /// Gives the first engine the whole [`PROMPT`], and the second one its start.
    pub(super) async fn cache_prompt(&self) -> Result<CachedTokens> {
        let whole = self.cache(0, PROMPT).await?;
        let start = self.cache(1, PROMPT_START).await?;
        Ok([whole, start].into())
    }

    pub(super) async fn cache_at_last(&self, prompt: &str) -> Result<CachedTokens> {
        Ok([self.cache(COUNT - 1, prompt).await?].into())
    }

    /// The engine's second response says how much of the prompt it has kept.
    async fn cache(&self, index: usize, prompt: &str) -> Result<(String, u64)> {
        let url = self.base_url(index);
        self.client.complete(&url, prompt).await?;
        let reply = self.client.complete(&url, prompt).await?;

        let address = self.engines[index].address().to_string();
        Ok((address, reply.measurement.cached_tokens))
    }
}
