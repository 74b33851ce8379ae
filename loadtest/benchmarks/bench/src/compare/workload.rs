//! The workloads, and the inputs that all rounds of a workload share.

use anyhow::{Context as _, Result};
use clap::ValueEnum;
use rustix::process::{Resource, getrlimit, setrlimit};

use super::Args;
use super::chats::{ChatWorkload, RouterUnderTest};
use super::chunks::StreamChunkWorkload;
use super::events::KvEventWorkload;
use super::round::{ComparisonRound, OldAndNewCosts};
use super::scorer_events::{PromptShape, ScorerEventWorkload};
use super::scores::{PreparedScoreWorkload, ScoreCallWorkload};
use super::traffic::{ChatTrafficShape, PromptPattern};
use crate::gateway::EchoEngine;
use crate::gateway::command::world::echoes;
use crate::publishers::PreparedFleetMessages;

const PROMPT_WORDS: usize = 2_000;
const SHORT_PROMPT_WORDS: usize = 500;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Workload {
    /// A block that an engine stores or evicts.
    Event,
    /// The same in a scorer alone, which follows a store.
    ScorerEvent,
    /// A Score call with 7,200 token ids.
    Score,
    /// An uncached prompt through the gateway, with its KV events.
    NewPrompt,
    /// A conversation's next turn through the gateway, with its KV events.
    NextTurn,
    /// A chunk of a streamed response through the gateway.
    Chunk,
    /// A request through a gateway with many endpoints.
    LargePool,
}

pub(super) enum PreparedWorkload {
    Events(PreparedFleetMessages),
    ScorerEvents(usize, PromptShape),
    Scores(PreparedScoreWorkload),
    Chats(ChatTrafficShape),
    Chunks,
    LargePool(Vec<EchoEngine>),
}

impl Workload {
    pub(super) async fn prepare(self, args: &Args) -> Result<PreparedWorkload> {
        let memberships = args.memberships.get();
        let endpoints = args.endpoints.get();

        Ok(match self {
            Self::Event => PreparedWorkload::Events(KvEventWorkload::prepare(memberships)?),
            Self::ScorerEvent => PreparedWorkload::ScorerEvents(memberships, args.shape),
            Self::Score => PreparedWorkload::Scores(PreparedScoreWorkload::new(memberships)?),
            Self::NewPrompt => PreparedWorkload::Chats(ChatTrafficShape::one_at_a_time(
                PromptPattern::New,
                PROMPT_WORDS,
            )),
            Self::NextTurn => PreparedWorkload::Chats(ChatTrafficShape::one_at_a_time(
                PromptPattern::NextTurns,
                PROMPT_WORDS,
            )),
            Self::Chunk => PreparedWorkload::Chunks,
            Self::LargePool => {
                // Each engine has a listener, and up to three connections from each gateway.
                raise_file_limit(8 * endpoints)?;
                PreparedWorkload::LargePool(echoes(endpoints).await?)
            }
        })
    }
}

impl PreparedWorkload {
    pub(super) async fn measure(&self, round: &ComparisonRound<'_>) -> Result<OldAndNewCosts> {
        match self {
            Self::Events(fleet) => {
                round
                    .run(|binary| KvEventWorkload::start(binary, fleet))
                    .await
            }
            Self::ScorerEvents(memberships, shape) => {
                let start = |binary| ScorerEventWorkload::start(binary, *memberships, *shape);
                round.run(start).await
            }
            Self::Scores(inputs) => {
                round
                    .run(|binary| ScoreCallWorkload::start(binary, inputs))
                    .await
            }
            Self::Chats(traffic) => {
                let start =
                    |binary| ChatWorkload::start(RouterUnderTest::Gateway, binary, *traffic);
                round.run(start).await
            }
            Self::Chunks => round.run(StreamChunkWorkload::start).await,
            Self::LargePool(engines) => {
                let pool: Vec<_> = engines.iter().map(EchoEngine::address).collect();
                let traffic =
                    ChatTrafficShape::one_at_a_time(PromptPattern::New, SHORT_PROMPT_WORDS);
                let start = |binary| ChatWorkload::with_large_pool(binary, traffic, &pool);
                round.run(start).await
            }
        }
    }
}

pub(super) fn raise_file_limit(needed: usize) -> Result<()> {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.current.map(|current| current.max(needed as u64));

    setrlimit(Resource::Nofile, files)
        .with_context(|| format!("the run needs {needed} open files: raise `ulimit -Hn`"))
}
