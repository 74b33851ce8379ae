//! Chat requests through a router: the workloads `new-prompt`, `next-turn` and `large-pool`, and those
//! of the comparison with smg.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use loadtest_engines::BLOCK_SIZE;
use loadtest_testbed::{Metrics, Port, Server, eventually};
use serde_json::Value;
use simulator::EngineSim;

use super::routers::{start_measured_gateway, start_smg};
use super::traffic::{ChatTrafficShape, PromptPattern};
use crate::gateway::command::world::{CHAT, HOST, MODEL};
use crate::gateway::{Client, post, start_discoverable_engines};
use crate::measure::BenchmarkSubject;

const ENGINES: usize = 4;

/// Small caches, so that the warm-up fills them and new prompts evict blocks.
const CACHE_TOKENS: usize = 16_384;

/// For long prompts, a cache has this many tokens for each word of a prompt.
const CACHE_TOKENS_PER_WORD: usize = 4;

/// Of all connections together. Each connection sends at least one.
const SLICE_REQUESTS: u64 = 4;

/// After so many requests without any KV event, a gateway stops asking its scorer.
const REQUESTS_UNTIL_ESTIMATES: u64 = 100;

/// The share of the next turns' tokens that must be cached, and be predicted as cached. The turns
/// repeat 96%.
const HIT_RATE_MIN: f64 = 0.8;
const JUDGED_TURNS: u64 = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RouterUnderTest {
    Gateway,
    GatewayWithoutEvents,
    Smg,
}

pub(super) struct ChatWorkload {
    router: RouterUnderTest,
    server: Server,
    clients: Vec<Client>,
    traffic: ChatTrafficShape,
    engines: Vec<EngineSim>,
    /// Empty for smg.
    metrics_before: Metrics,
    requests: u64,
    prompt_tokens: u64,
}

impl ChatWorkload {
    /// Starts the router before simulated engines of its own.
    pub(super) async fn start(
        router: RouterUnderTest,
        binary: &Path,
        traffic: ChatTrafficShape,
    ) -> Result<Self> {
        let cache_tokens = CACHE_TOKENS.max(CACHE_TOKENS_PER_WORD * traffic.words);
        let engines = start_discoverable_engines(ENGINES, MODEL, |config| {
            config.engine.block_size = BLOCK_SIZE;
            config.engine.kv_tokens = cache_tokens;
            config.engine.max_model_len = cache_tokens / 2;
            if router != RouterUnderTest::Gateway {
                config.events = None;
                config.replay = None;
            }
        });
        let engines = engines.await?;

        let pool: Vec<_> = engines.iter().map(EngineSim::address).collect();
        let server = match router {
            RouterUnderTest::Smg => start_smg(binary, "cache_aware", &pool).await?,
            _ => start_measured_gateway(binary, &pool).await?,
        };

        // Each engine caches the conversations' system prompt, which shows that its events arrive.
        let first_turn =
            ChatTrafficShape::one_at_a_time(PromptPattern::NextTurns, traffic.words).body(0, 0);
        for engine in pool {
            chat(&mut Client::connect(engine).await?, &first_turn).await?;
        }

        if router == RouterUnderTest::GatewayWithoutEvents {
            let mut client = Client::connect(server.address(Port::Listen)).await?;
            let one_word = ChatTrafficShape::one_at_a_time(PromptPattern::New, 1);
            for number in 0..REQUESTS_UNTIL_ESTIMATES {
                chat(&mut client, &one_word.body(0, number)).await?;
            }
        }
        Self::connect(router, server, traffic, engines).await
    }

    pub(super) async fn with_large_pool(
        binary: &Path,
        traffic: ChatTrafficShape,
        pool: &[SocketAddr],
    ) -> Result<Self> {
        let gateway = start_measured_gateway(binary, pool).await?;
        Self::connect(RouterUnderTest::Gateway, gateway, traffic, Vec::new()).await
    }

    async fn connect(
        router: RouterUnderTest,
        server: Server,
        traffic: ChatTrafficShape,
        engines: Vec<EngineSim>,
    ) -> Result<Self> {
        if router == RouterUnderTest::Gateway {
            wait_for_events(&server, &engines).await?;
        }
        let metrics_before = match router {
            RouterUnderTest::Smg => Metrics::default(),
            _ => server.metrics().await?,
        };

        let address = server.address(Port::Listen);
        let clients = (0..traffic.connections).map(|_| Client::connect(address));
        Ok(Self {
            router,
            server,
            clients: try_join_all(clients).await?,
            traffic,
            engines,
            metrics_before,
            requests: 0,
            prompt_tokens: 0,
        })
    }

    /// As the engines have counted them.
    pub(super) fn mean_prompt_tokens(&self) -> u64 {
        self.prompt_tokens / self.requests
    }

    /// Sends the next request of each connection.
    async fn send_next(&mut self) -> Result<()> {
        let traffic = self.traffic;
        let connections = u64::from(traffic.connections);
        let number = self.requests / connections;
        let chats = self
            .clients
            .iter_mut()
            .zip(0..)
            .map(async |(client, connection)| {
                chat(client, &traffic.body(connection, number)).await
            });

        self.prompt_tokens += try_join_all(chats).await?.iter().sum::<u64>();
        self.requests += connections;
        Ok(())
    }

    /// On a fast machine, the measured turns overtake the KV events of their whole conversation. So the
    /// predictions are judged on further turns, which wait for the events.
    async fn verify_hits(&mut self) -> Result<()> {
        let after_slices = self.server.metrics().await?;
        for _ in 0..JUDGED_TURNS {
            wait_for_events(&self.server, &self.engines).await?;
            self.send_next().await?;
        }

        let metrics = self.server.metrics().await?;
        for (name, before) in [
            (
                "kvatlas_epp_prompt_cached_tokens_total",
                &self.metrics_before,
            ),
            ("kvatlas_epp_predicted_cached_tokens_total", &after_slices),
        ] {
            let growth = |name| metrics.sum(name, &[]) - before.sum(name, &[]);
            let hit_rate = growth(name) / growth("kvatlas_epp_prompt_tokens_total");
            ensure!(
                hit_rate > HIT_RATE_MIN,
                "{name} is {hit_rate:.3} of the prompt tokens, expected more than {HIT_RATE_MIN}"
            );
        }
        Ok(())
    }
}

impl BenchmarkSubject for ChatWorkload {
    fn process_ids(&self) -> Result<Vec<u32>> {
        Ok(vec![self.server.id()?])
    }

    async fn run_slice(&mut self) -> Result<u64> {
        let before = self.requests;
        while self.requests - before < SLICE_REQUESTS {
            self.send_next().await?;
        }
        Ok(self.requests - before)
    }

    async fn verify(&mut self) -> Result<()> {
        let mode = match self.router {
            RouterUnderTest::Gateway => {
                wait_for_events(&self.server, &self.engines).await?;
                "tracking"
            }
            RouterUnderTest::GatewayWithoutEvents => "estimated",
            // The slices have checked that every request was served.
            RouterUnderTest::Smg => return Ok(()),
        };

        let metrics = self.server.metrics().await?;
        let growth = |name: &str, labels: &[&str]| {
            metrics.sum(name, labels) - self.metrics_before.sum(name, labels)
        };

        let requests = self.requests as f64;
        let decided = growth("kvatlas_epp_decisions_total", &[mode]);
        let fallbacks = growth("kvatlas_epp_fallbacks_total", &[]);
        ensure!(
            decided == requests && fallbacks == 0.0,
            "{decided} of {requests} requests were routed in the mode `{mode}`, with {fallbacks} fallbacks"
        );

        let not_up = metrics.sum("kvatlas_epp_engines_not_up", &[]);
        ensure!(not_up == 0.0, "{not_up} engines are not up");

        if self.router == RouterUnderTest::Gateway
            && self.traffic.prompts == PromptPattern::NextTurns
        {
            self.verify_hits().await?;
        }
        Ok(())
    }
}

/// Returns the prompt's tokens.
async fn chat(client: &mut Client, body: &Value) -> Result<u64> {
    let answer = client.ask(post(HOST, CHAT, body)).await?;
    ensure!(answer.status == 200, "{}: {}", answer.status, answer.text());

    let usage = answer.usage().context("a response has no usage")?;
    usage["prompt_tokens"].as_u64().context("no prompt tokens")
}

async fn wait_for_events(gateway: &Server, publishers: &[EngineSim]) -> Result<()> {
    eventually("all KV events applied", async || {
        let sequences = publishers.iter().map(|engine| engine.stats().sequence);
        let published: u64 = sequences.sum();

        let metrics = gateway.metrics().await?;
        let applied = metrics.sum("kvatlas_ingest_messages_total", &["applied"]);
        Ok((applied >= published as f64).then_some(()))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::KVATLAS;

    #[tokio::test]
    async fn streamed_chats_have_the_tokens_that_were_asked_for() {
        for prompts in [PromptPattern::New, PromptPattern::NextTurns] {
            let traffic = ChatTrafficShape::streamed(prompts, 1_000, 2);
            let start =
                ChatWorkload::start(RouterUnderTest::GatewayWithoutEvents, &KVATLAS, traffic);
            let mut chats = Box::pin(start).await.unwrap();

            // A whole conversation on each connection.
            while chats.requests < 16 {
                chats.run_slice().await.unwrap();
            }

            chats.verify().await.unwrap();
            let tokens = chats.mean_prompt_tokens();
            assert!((950..1_050).contains(&tokens), "{tokens}");
        }
    }
}
