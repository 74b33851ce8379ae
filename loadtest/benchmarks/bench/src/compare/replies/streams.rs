//! Keeps a number of streams open through one router. A slice gives each stream one token.
//!
//! A stream's next token waits until its client has the previous one, so a slow router cannot save time by
//! passing several chunks together.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use loadtest_testbed::{LIMIT, Port, Server};
use tokio::sync::mpsc::{self, Receiver};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::engine::{self, LAST_EVENTS, TOKEN_EVENT};
use crate::compare::routers::{
    start_haproxy, start_measured_gateway, start_smg, start_vllm_router,
};
use crate::compare::traffic::{ChatTrafficShape, PromptPattern};
use crate::gateway::command::world::{CHAT, HOST};
use crate::gateway::{Client, RequestBodySender, post};
use crate::measure::BenchmarkSubject;

const ENGINES: usize = 16;
const PROMPT_TOKENS: usize = 2_000;

/// The streams that get their tokens together, as in one step of an engine.
const STEP_STREAMS: usize = 32;

#[derive(Clone, Copy)]
pub(super) enum ProxyUnderTest {
    Gateway,
    Smg,
    VllmRouter,
    Haproxy,
}

pub(super) struct OpenStreamsWorkload {
    router: Server,
    opened_at_engines: Receiver<RequestBodySender>,
    replies: Vec<OpenReplyStream>,
    count: usize,
    reply_tokens: usize,
    requests: u64,
    _engines: JoinSet<()>,
}

struct OpenReplyStream {
    client: Client,
    at_client: Incoming,
    at_engine: RequestBodySender,
    /// Before the last token.
    tokens_left: usize,
}

impl OpenStreamsWorkload {
    pub(super) async fn start(
        proxy: ProxyUnderTest,
        program: &Path,
        count: u16,
        reply_tokens: u16,
    ) -> Result<Self> {
        let (opened, opened_at_engines) = mpsc::channel(1);
        let mut engines = JoinSet::new();
        let mut pool = Vec::new();
        for _ in 0..ENGINES {
            pool.push(engine::start(opened.clone(), &mut engines).await?);
        }

        let router = match proxy {
            ProxyUnderTest::Gateway => start_measured_gateway(program, &pool).await?,
            ProxyUnderTest::Smg => start_smg(program, "round_robin", &pool).await?,
            ProxyUnderTest::VllmRouter => start_vllm_router(program, &pool).await?,
            ProxyUnderTest::Haproxy => start_haproxy(program, &pool).await?,
        };
        Ok(Self {
            router,
            opened_at_engines,
            replies: Vec::new(),
            count: count.into(),
            reply_tokens: reply_tokens.into(),
            requests: 0,
            _engines: engines,
        })
    }

    /// Returns the number of tokens that have passed.
    async fn step(&mut self) -> Result<u64> {
        // The first replies differ in length, so that replies end at an even rate.
        for number in self.replies.len()..self.count {
            let client = Client::connect(self.router.address(Port::Listen)).await?;
            self.open(client, number * (self.reply_tokens - 1) / self.count)
                .await?;
        }

        let ended = Vec::from_iter(self.replies.extract_if(.., |reply| reply.tokens_left == 0));
        let tokens = self.replies.len() + 2 * ended.len();
        for batch in self.replies.chunks_mut(STEP_STREAMS) {
            for reply in &*batch {
                reply.at_engine.send(TOKEN_EVENT).await?;
            }
            for reply in batch {
                read_token(&mut reply.at_client).await?;
                reply.tokens_left -= 1;
            }
        }

        for reply in ended {
            let client = reply.finish().await?;
            self.open(client, self.reply_tokens - 2).await?;
        }
        Ok(tokens as u64)
    }

    /// Sends a request, and passes its first token.
    async fn open(&mut self, mut client: Client, tokens_left: usize) -> Result<()> {
        self.requests += 1;
        let mut body =
            ChatTrafficShape::streamed(PromptPattern::New, PROMPT_TOKENS, 1).body(0, self.requests);
        body["max_tokens"] = self.reply_tokens.into();

        let at_client = async {
            let response = client.send(post(HOST, CHAT, &body)).await?;
            ensure!(response.status() == 200, "status {}", response.status());
            Ok(response.into_body())
        };
        let at_engine = async {
            let feeder = self.opened_at_engines.recv().await.context("no engine")?;
            feeder.send(TOKEN_EVENT).await?;
            anyhow::Ok(feeder)
        };
        let (mut at_client, at_engine) = tokio::try_join!(at_client, at_engine)?;

        read_token(&mut at_client).await?;
        self.replies.push(OpenReplyStream {
            client,
            at_client,
            at_engine,
            tokens_left,
        });
        Ok(())
    }
}

impl BenchmarkSubject for OpenStreamsWorkload {
    fn process_ids(&self) -> Result<Vec<u32>> {
        Ok(vec![self.router.id()?])
    }

    async fn run_slice(&mut self) -> Result<u64> {
        timeout(LIMIT, self.step())
            .await
            .context("a chunk did not arrive")?
    }
}

impl OpenReplyStream {
    /// Passes the last token.
    async fn finish(self) -> Result<Client> {
        self.at_engine.send(LAST_EVENTS).await?;
        drop(self.at_engine);

        let rest = self.at_client.collect().await?.to_bytes();
        ensure!(
            rest.ends_with(LAST_EVENTS.as_bytes()),
            "a reply lacks its end"
        );
        Ok(self.client)
    }
}

async fn read_token(body: &mut Incoming) -> Result<()> {
    let mut read = Vec::new();
    while !read.ends_with(TOKEN_EVENT.as_bytes()) {
        let frame = body.frame().await.context("a stream ended early")??;
        read.extend_from_slice(&frame.into_data().unwrap_or_default());
    }
    Ok(())
}
