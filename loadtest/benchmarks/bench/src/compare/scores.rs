//! The workload `score`: one gRPC call at a time, to an index that does not change.

use std::path::Path;

use anyhow::{Result, ensure};
use bytes::Bytes;
use loadtest_engines::Feed;
use loadtest_testbed::eventually;

use crate::measure::BenchmarkSubject;
use crate::publishers::MODEL;
use crate::score::{
    ContextPlacement, Requests, ScoreGrpcConnection, TestPrompt, matched_tokens, tokens,
};
use crate::store::Deployment;

const ENGINES: usize = 64;
const PROMPT_TOKENS: usize = 7_200;
const SLICE_CALLS: u64 = 16;

pub(super) struct PreparedScoreWorkload {
    messages: Vec<(usize, Bytes)>,
    prompts: Vec<TestPrompt>,
    requests: Requests,
}

impl PreparedScoreWorkload {
    pub(super) fn new(memberships: usize) -> Result<Self> {
        let placement = ContextPlacement::new(ENGINES, memberships, PROMPT_TOKENS);
        let prompts = placement.asked();

        Ok(Self {
            messages: placement.messages()?,
            requests: tokens(&prompts),
            prompts,
        })
    }
}

pub(super) struct ScoreCallWorkload<'a> {
    kvatlas: Deployment,
    caller: ScoreGrpcConnection,
    inputs: &'a PreparedScoreWorkload,
    right_answers: usize,
    _feeds: Vec<Feed>,
}

impl<'a> ScoreCallWorkload<'a> {
    pub(super) async fn start(binary: &Path, inputs: &'a PreparedScoreWorkload) -> Result<Self> {
        let kvatlas = Deployment::standalone(binary).await?;

        let mut feeds = Vec::new();
        for engine in 0..ENGINES {
            feeds.push(Feed::connect(&kvatlas.events, engine, MODEL).await?);
        }
        for (engine, message) in &inputs.messages {
            feeds[*engine].publish(message.clone()).await?;
        }

        let mut scores = Self {
            caller: ScoreGrpcConnection::connect(kvatlas.grpc, None).await?,
            kvatlas,
            inputs,
            right_answers: 0,
            _feeds: feeds,
        };
        for _ in &inputs.prompts {
            let is_right = async || Ok(scores.call_next().await.ok());
            eventually("a score that matches the engines' caches", is_right).await?;
        }
        Ok(scores)
    }

    /// Fails on a wrong answer. The next call then repeats the prompt.
    async fn call_next(&mut self) -> Result<()> {
        let index = self.right_answers % self.inputs.prompts.len();
        let request = self.inputs.requests[index].clone();
        let matched = matched_tokens(self.caller.score(request).await?);

        let held = &self.inputs.prompts[index].held;
        ensure!(matched == *held, "wanted {held:?}, got {matched:?}");

        self.right_answers += 1;
        Ok(())
    }
}

impl BenchmarkSubject for ScoreCallWorkload<'_> {
    fn process_ids(&self) -> Result<Vec<u32>> {
        Ok(vec![self.kvatlas.scorer().id()?])
    }

    async fn run_slice(&mut self) -> Result<u64> {
        for _ in 0..SLICE_CALLS {
            self.call_next().await?;
        }
        Ok(SLICE_CALLS)
    }
}
