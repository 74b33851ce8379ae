//! `Score` calls of growing chats, made of the paragraphs of this project's manual.
//!
//! Each caller has an engine of its own beside the fleet. That engine stores a chat's blocks after each call,
//! and evicts them when the chat ends. Its events need the token ids, so every call asks for them.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use loadtest_engines::{BLOCK_SIZE, Feed, payload};
use loadtest_testbed::eventually;
use prost::Message as _;
use proto_api::v1::ScoreRequest;
use proto_api::v1::score_request::Input;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use simulator::engine::{CacheEvent, ChainedBlockHash, StoredBlockRun};
use tokio::task::JoinSet;

use super::load::AchievedLoad;
use crate::Report;
use crate::chat_texts::ChatTextGenerator;
use crate::gateway::TOKENIZER;
use crate::publishers::{MODEL, now_micros};
use crate::quantiles::Quantiles;
use crate::score::ScoreGrpcConnection;
use crate::store::{Deployment, ScorerProbeClient};

/// Calls a second of one caller, at most. It then rarely waits for its own last call.
const CALLER_RATE: f64 = 4.0;

/// The chats that one caller takes turns with.
const OPEN_CHATS: usize = 4;

/// A chat ends after this many turns on average.
const TURNS: u32 = 6;

#[derive(Debug, clap::Args)]
pub(super) struct ChatArgs {
    /// Score calls a second with chat requests.
    #[arg(long, default_value_t = 0)]
    chats: u16,
    /// The bytes of a chat's first turn. A quarter is a system prompt that all chats share, and each
    /// further turn adds a tenth.
    #[arg(long, default_value_t = 18_000)]
    chat_bytes: usize,
    /// A folder with a model's tokenizer and chat template; default: the small one of the tests.
    #[arg(long)]
    tokenizer: Option<PathBuf>,
}

impl ChatArgs {
    /// `None` without chats.
    pub(super) fn tokenizer(&self) -> Result<Option<PathBuf>> {
        if self.chats == 0 {
            return Ok(None);
        }

        let folder = self.tokenizer.clone().unwrap_or_else(|| TOKENIZER.into());
        Ok(Some(folder.canonicalize().context("--tokenizer")?))
    }
}

pub(super) struct ChatCallers {
    tasks: JoinSet<Result<ChatCaller>>,
    scorer: ScorerProbeClient,
}

impl ChatCallers {
    /// Calls the first scorer for `time`. The engines are numbered from `first_engine`.
    pub(super) async fn start(
        args: &ChatArgs,
        deployment: &Deployment,
        first_engine: usize,
        time: Duration,
    ) -> Result<Self> {
        let scorer = deployment.view().await?;
        let mut tasks = JoinSet::new();
        if args.chats == 0 {
            return Ok(Self { tasks, scorer });
        }

        let texts = Arc::new(ChatTextGenerator::read(args.chat_bytes)?);
        let count = (f64::from(args.chats) / CALLER_RATE).ceil();
        let pause = Duration::from_secs_f64(count / f64::from(args.chats));
        let mut callers = Vec::new();
        for number in first_engine..first_engine + count as usize {
            callers.push(ChatCaller {
                scorer: ScoreGrpcConnection::connect(
                    deployment.grpc,
                    deployment.credentials.as_ref(),
                )
                .await?,
                engine: ChatEngine {
                    feed: Feed::connect(&deployment.events, number, MODEL).await?,
                    users: HashMap::new(),
                    timestamp_us: 0,
                    block_events: 0,
                },
                texts: Arc::clone(&texts),
                random: SmallRng::seed_from_u64(number as u64),
                calls: Vec::new(),
                load: AchievedLoad::default(),
            });
        }

        for caller in callers {
            tasks.spawn(caller.run(pause, time));
        }
        Ok(Self { tasks, scorer })
    }

    /// On return, the index has no block of any chat. Adds the callers' part to `load`.
    pub(super) async fn finish(self, load: &mut AchievedLoad) -> Result<ChatCallMeasurements> {
        let scorer = self.scorer;
        let mut calls = Vec::new();

        for caller in self.tasks.join_all().await {
            let mut caller = caller.context("the events of a chat")?;
            calls.append(&mut caller.calls);
            load.add(caller.load);

            let engine = &caller.engine;
            eventually("the eviction of all chats", async || {
                let newest = scorer.clone().newest().await?.remove(&engine.feed.address);
                Ok((newest.unwrap_or(0) >= engine.timestamp_us).then_some(()))
            })
            .await?;
        }
        Ok(ChatCallMeasurements(calls))
    }
}

pub(super) struct ChatCallMeasurements(Vec<ChatCallMeasurement>);

struct ChatCallMeasurement {
    is_first_turn: bool,
    /// From the sending to the answer.
    latency: Duration,
    /// How far the caller was behind its schedule, because it waits for each answer.
    backlog: Duration,
    prompt_tokens: usize,
    /// At the caller's engine: in truth, and by the answer.
    held_tokens: usize,
    matched_tokens: usize,
}

impl ChatCallMeasurements {
    /// `cores` is what the scorer has used for queries. `None` if there was no call.
    pub(super) fn report(&self, time: Duration, cores: Option<f64>) -> Option<Report> {
        self.0.first()?;
        let columns = [
            "turns",
            "calls a second",
            "mean tokens",
            "p50 ms",
            "p99 ms",
            "most ms",
            "caller's backlog p50 ms",
            "caller's backlog p99 ms",
            "held tokens found %",
            "scorer's CPU ms per call",
        ];
        let mut report = Report::new("Score calls of chats", &columns);

        for (name, only_first) in [("all", None), ("first", Some(true)), ("later", Some(false))] {
            let is_counted = |call: &&ChatCallMeasurement| {
                only_first.is_none_or(|only| only == call.is_first_turn)
            };
            let calls: Vec<_> = self.0.iter().filter(is_counted).collect();
            let sum = |tokens: fn(&ChatCallMeasurement) -> usize| {
                calls.iter().copied().map(tokens).sum::<usize>()
            };

            let rate = calls.len() as f64 / time.as_secs_f64();
            let quantiles = |time: fn(&ChatCallMeasurement) -> Duration| {
                Quantiles::of(calls.iter().map(|call| time(call).as_secs_f64()).collect())
            };
            let latencies = quantiles(|call| call.latency);
            let backlogs = quantiles(|call| call.backlog);
            let found =
                sum(|call| call.matched_tokens) as f64 / sum(|call| call.held_tokens).max(1) as f64;
            let cores = cores.filter(|_| only_first.is_none());
            report.row([
                name.to_owned(),
                format!("{rate:.1}"),
                (sum(|call| call.prompt_tokens) / calls.len().max(1)).to_string(),
                format!("{:.2}", latencies.at(0.5) * 1e3),
                format!("{:.2}", latencies.at(0.99) * 1e3),
                format!("{:.2}", latencies.at(1.0) * 1e3),
                format!("{:.0}", backlogs.at(0.5) * 1e3),
                format!("{:.0}", backlogs.at(0.99) * 1e3),
                format!("{:.1}", found * 100.0),
                cores.map_or_else(String::new, |cores| format!("{:.2}", cores / rate * 1e3)),
            ]);
        }

        if cores.is_some() {
            report.note(
            "the CPU time is the difference between the two scorers in the last quarter, and includes \
             the queries for the age of answers",
        );
        }
        Some(report)
    }
}

struct ChatCaller {
    scorer: ScoreGrpcConnection,
    engine: ChatEngine,
    texts: Arc<ChatTextGenerator>,
    random: SmallRng,
    calls: Vec<ChatCallMeasurement>,
    load: AchievedLoad,
}

#[derive(Default)]
struct OpenChat {
    /// Each as JSON.
    messages: Vec<String>,
    /// The engine hashes of its last turn.
    hashes: Vec<u64>,
}

impl ChatCaller {
    /// Makes one call at a random moment of each `pause`.
    async fn run(mut self, pause: Duration, time: Duration) -> Result<Self> {
        let started = Instant::now();
        let mut chats: [OpenChat; OPEN_CHATS] = Default::default();

        for number in 0..time.div_duration_f64(pause) as usize {
            let due = started + pause.mul_f64(number as f64 + self.random.random::<f64>());
            let backlog = due.elapsed();
            tokio::time::sleep_until(due.into()).await;
            self.take_turn(&mut chats[number % OPEN_CHATS], backlog)
                .await?;

            // An overloaded scorer answers the remaining calls after the run.
            if started.elapsed() <= time {
                self.load.chats = self.calls.len() as u64;
                self.load.block_events = self.engine.block_events;
                self.load.messages = self.engine.feed.sequence;
            }
        }

        for chat in chats {
            self.engine.replace(&chat.hashes, &[], &[]).await?;
        }
        Ok(self)
    }

    async fn take_turn(&mut self, chat: &mut OpenChat, backlog: Duration) -> Result<()> {
        if self.random.random_ratio(1, TURNS) {
            chat.messages.clear();
        }
        let is_first_turn = chat.messages.is_empty();
        self.texts.add_turn(&mut chat.messages, &mut self.random);

        let body = format!(r#"{{"messages":[{}]}}"#, chat.messages.join(","));
        let request = ScoreRequest {
            model: MODEL.to_owned(),
            input: Some(Input::Chat(body.into())),
            include_token_ids: true,
            ..ScoreRequest::default()
        };
        let sent_at = Instant::now();
        let answer = match self.scorer.score(request.encode_to_vec().into()).await {
            Ok(answer) => answer,
            Err(error) => {
                self.load.failures.push(error);
                return Ok(());
            }
        };
        let latency = sent_at.elapsed();

        let hashes = block_hashes(&answer.token_ids);
        let own_score = answer
            .endpoints
            .iter()
            .find(|row| row.address == self.engine.feed.address);
        let matched_tokens = own_score.map_or(0, |row| row.matched_tokens as usize);
        let held_tokens = self.engine.held_blocks(&hashes) * BLOCK_SIZE;
        self.calls.push(ChatCallMeasurement {
            is_first_turn,
            latency,
            backlog,
            prompt_tokens: answer.token_ids.len(),
            held_tokens,
            matched_tokens,
        });

        self.engine
            .replace(&chat.hashes, &hashes, &answer.token_ids)
            .await?;
        chat.hashes = hashes;
        Ok(())
    }
}

struct ChatEngine {
    feed: Feed,
    /// For each cached block, the number of open chats that have it.
    users: HashMap<u64, u32>,
    timestamp_us: u64,
    block_events: u64,
}

impl ChatEngine {
    fn held_blocks(&self, hashes: &[u64]) -> usize {
        hashes.partition_point(|hash| self.users.contains_key(hash))
    }

    /// Stores the `new` blocks, which have these `tokens`, and evicts the `old` ones that no chat has.
    async fn replace(&mut self, old: &[u64], new: &[u64], tokens: &[u32]) -> Result<()> {
        let mut events = Vec::new();
        let held = self.held_blocks(new);
        if held < new.len() {
            self.block_events += (new.len() - held) as u64;
            events.push(CacheEvent::Stored(StoredBlockRun {
                links: new[held..]
                    .iter()
                    .copied()
                    .map(ChainedBlockHash::from)
                    .collect(),
                parent: new[..held].last().copied().map(ChainedBlockHash::from),
                tokens: tokens[held * BLOCK_SIZE..new.len() * BLOCK_SIZE].to_vec(),
                extras: Arc::default(),
            }));
        }

        let kept = old
            .iter()
            .zip(new)
            .take_while(|(old, new)| old == new)
            .count();
        for hash in &new[kept..] {
            *self.users.entry(*hash).or_default() += 1;
        }
        for hash in old[kept..].iter().rev() {
            let users = self.users.get_mut(hash).context("an unknown block")?;
            *users -= 1;
            if *users == 0 {
                self.users.remove(hash);
                self.block_events += 1;
                events.push(CacheEvent::Removed((*hash).into()));
            }
        }
        if events.is_empty() {
            return Ok(());
        }

        self.timestamp_us = now_micros().max(self.timestamp_us + 1);
        let message = payload(self.timestamp_us as f64 / 1e6, &events)?;
        self.feed.publish(message.into()).await
    }
}

fn block_hashes(tokens: &[u32]) -> Vec<u64> {
    let mut hasher = DefaultHasher::new();
    let chained = tokens.as_chunks::<BLOCK_SIZE>().0.iter().map(|block| {
        block.hash(&mut hasher);
        hasher.finish()
    });
    chained.collect()
}
