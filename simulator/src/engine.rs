//! Prefix cache, scheduler and timing of vLLM's V1 engine.
//!
//! No clock, no sockets, no randomness. The caller passes the time in and gets the duration of a
//! step back, so a wall clock and a virtual clock drive the same code.

mod cache;
mod config;
mod cpu_tier;
mod hash;
mod pickle;
pub mod pool;
mod scheduler;
mod sequence;
mod timing;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use config::{ConfigError, EngineConfig, VllmVersion};
pub use cpu_tier::{CachedTokens, Medium, SecondaryTier};
pub use hash::{ChainedBlockHash, Extras, Hasher, Lora};
pub use sequence::{RequestId, Submission};
pub use timing::StepCostModel;

use scheduler::Scheduler;
use sequence::Sequence;

#[derive(Debug)]
pub struct Engine {
    scheduler: Scheduler,
    calibration: StepCostModel,
    max_model_len: usize,
    max_waiting: usize,
    /// Requests in their admission delay, by time of arrival at the scheduler.
    arriving: BTreeMap<(Duration, u64), Sequence>,
    /// Requests that wait for [`fetched`](Self::fetched).
    fetching: BTreeMap<RequestId, Sequence>,
    submitted: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    #[error("the prompt is empty; give at least one token")]
    EmptyPrompt,
    #[error("the reply is empty; ask for at least one token")]
    EmptyReply,
    #[error(
        "prompt ({prompt}) and reply ({reply}) exceed max_model_len ({max_model_len}); shorten them"
    )]
    TooLong {
        prompt: usize,
        reply: usize,
        max_model_len: usize,
    },
    #[error("{limit} requests wait already; try again later")]
    Full { limit: usize },
}

impl Engine {
    pub fn new(config: &EngineConfig) -> Result<Self, ConfigError> {
        config.validate()?;
        Ok(Self {
            scheduler: Scheduler::new(config),
            calibration: config.calibration,
            max_model_len: config.max_model_len,
            max_waiting: config.max_waiting,
            arriving: BTreeMap::new(),
            fetching: BTreeMap::new(),
            submitted: 0,
        })
    }

    /// The request reaches the scheduler after its [admission delay](StepCostModel::admission).
    pub fn submit(&mut self, now: Duration, submission: Submission) -> Result<(), SubmitError> {
        self.check(&submission)?;
        self.admit(now, Sequence::new(submission, now));
        Ok(())
    }

    /// Submits a request that waits for [`fetched`](Self::fetched). Returns the blocks of its prompt
    /// that neither the GPU nor the CPU tier holds.
    pub fn submit_to_fetch(
        &mut self,
        now: Duration,
        submission: Submission,
    ) -> Result<Vec<ChainedBlockHash>, SubmitError> {
        self.check(&submission)?;
        let mut sequence = Sequence::new(submission, now);
        let missing = self.scheduler.cache.missing(&mut sequence);
        self.fetching.insert(sequence.id, sequence);
        Ok(missing)
    }

    /// Puts the blocks that have arrived for a request into the CPU tier, and lets the request go on.
    pub fn fetched(
        &mut self,
        now: Duration,
        id: RequestId,
        blocks: Vec<(ChainedBlockHash, SecondaryTier)>,
    ) {
        if let Some(mut sequence) = self.fetching.remove(&id) {
            let links = blocks.iter().map(|(link, _)| *link);
            self.scheduler.cache.cpu.promote(links);
            sequence.fetched = blocks.into_iter().collect();
            self.admit(now, sequence);
        }
    }

    /// The number of requests that wait for [`fetched`](Self::fetched).
    pub fn fetching(&self) -> usize {
        self.fetching.len()
    }

    /// Whether a block is in the CPU tier, from which other engines can fetch it.
    pub fn can_serve(&self, link: &ChainedBlockHash) -> bool {
        self.scheduler.cache.cpu.holds(link)
    }

    /// The events that would otherwise come with the next step.
    pub fn take_events(&mut self) -> Vec<CacheEvent> {
        self.scheduler.cache.take_events()
    }

    fn admit(&mut self, now: Duration, sequence: Sequence) {
        let arrival = sequence.submitted + self.calibration.admission(sequence.prompt_tokens);
        self.submitted += 1;
        self.arriving
            .insert((arrival.max(now), self.submitted), sequence);
    }

    /// Removes a request and frees its blocks. False if the request is unknown.
    pub fn abort(&mut self, id: RequestId) -> bool {
        let arriving = self.arriving.iter().find(|(_, sequence)| sequence.id == id);
        if let Some(key) = arriving.map(|(key, _)| *key) {
            self.arriving.remove(&key);
            return true;
        }
        self.fetching.remove(&id).is_some() || self.scheduler.abort(id)
    }

    /// Runs one step that begins now. `None` if there is nothing to do; then
    /// [`next_arrival`](Self::next_arrival) says when there will be.
    ///
    /// The state advances to the end of the step at once. The caller lets `duration` pass before
    /// the next call.
    pub fn step(&mut self, now: Duration) -> Option<EngineStepOutput> {
        while let Some(entry) = self.arriving.first_entry() {
            if entry.key().0 > now {
                break;
            }
            self.scheduler.waiting.push_back(entry.remove());
        }
        let mut outcome = self.scheduler.step(now, &self.calibration)?;
        outcome.load.waiting += self.arriving.len() + self.fetching.len();
        outcome.load.deferred += self.fetching.len();
        Some(outcome)
    }

    /// When the next submitted request reaches the scheduler.
    pub fn next_arrival(&self) -> Option<Duration> {
        self.arriving.first_key_value().map(|((at, _), _)| *at)
    }

    /// Clears the prefix cache, or returns false if blocks are in use. The event comes with the
    /// next step, and the CPU tier stays, as in vLLM.
    pub fn reset_prefix_cache(&mut self) -> bool {
        self.scheduler.cache.reset()
    }

    /// Empties the CPU tier. The tiers behind it stay.
    pub fn reset_connector(&mut self) {
        self.scheduler.cache.cpu.clear();
    }

    /// Frees the blocks of the running requests, which then wait again.
    pub fn preempt_all(&mut self) {
        while !self.scheduler.running.is_empty() {
            self.scheduler.preempt_newest();
        }
    }

    pub fn load(&self) -> Load {
        let mut load = self.scheduler.load();
        load.waiting += self.arriving.len() + self.fetching.len();
        load.deferred += self.fetching.len();
        load
    }

    /// The names of the running requests' adapters, with repetitions.
    pub fn adapters(&self) -> impl Iterator<Item = &str> {
        let running = self.scheduler.running.iter();
        running.filter_map(|sequence| Some(sequence.extras.lora.as_ref()?.name.as_str()))
    }

    pub fn totals(&self) -> CumulativeEngineCounters {
        self.scheduler.totals
    }

    fn check(&self, submission: &Submission) -> Result<(), SubmitError> {
        let (prompt, reply) = (submission.prompt.len(), submission.reply.len());
        if prompt == 0 {
            return Err(SubmitError::EmptyPrompt);
        }
        if reply == 0 {
            return Err(SubmitError::EmptyReply);
        }
        if prompt + reply > self.max_model_len {
            return Err(SubmitError::TooLong {
                prompt,
                reply,
                max_model_len: self.max_model_len,
            });
        }
        if self.load().waiting >= self.max_waiting {
            return Err(SubmitError::Full {
                limit: self.max_waiting,
            });
        }
        Ok(())
    }
}

/// The results of a step. They take effect once `duration` has passed.
#[derive(Debug, Clone, PartialEq)]
pub struct EngineStepOutput {
    pub duration: Duration,
    /// At most one per request.
    pub tokens: Vec<GeneratedToken>,
    /// What changed in the cache, in order.
    pub events: Vec<CacheEvent>,
    /// The load during the step.
    pub load: Load,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GeneratedToken {
    pub id: RequestId,
    pub token: u32,
    /// Set on a request's first token.
    pub first: Option<FirstTokenStats>,
    pub last: bool,
}

/// What is known of a request when it has its first token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FirstTokenStats {
    /// Prompt tokens found in the cache.
    pub cached_tokens: usize,
    /// The same by their origin.
    pub cached: CachedTokens,
    /// Time to first token.
    pub after: Duration,
    /// The part of it since the request was first scheduled.
    pub prefill: Duration,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Load {
    pub running: usize,
    /// Includes requests in their admission delay, and those that wait for blocks.
    pub waiting: usize,
    /// Those of them that wait for an adapter's slot or for blocks from elsewhere.
    pub deferred: usize,
    /// Share of the cache in use by running requests, 0 to 1.
    pub kv_usage: f64,
}

/// Counts since the engine began.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CumulativeEngineCounters {
    /// Tokens looked up in the cache.
    pub prefix_queries: u64,
    /// Tokens found on the GPU.
    pub prefix_hits: u64,
    /// Running requests that had to give up their blocks.
    pub preemptions: u64,
    /// Prompt tokens of requests that got their first token.
    pub prompt_tokens: u64,
    /// Those of them that were not computed.
    pub cached: CachedTokens,
    pub generated_tokens: u64,
}

/// One event, in the order in which vLLM queues them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CacheEvent {
    /// A run of blocks became full.
    Stored(StoredBlockRun),
    /// A block was evicted.
    Removed(ChainedBlockHash),
    /// Nothing is cached on the GPU any more.
    Cleared,
    /// Blocks were copied to a medium. Only their hashes are published.
    Offloaded(Medium, Vec<ChainedBlockHash>),
    RemovedFromCpu(Vec<ChainedBlockHash>),
}

/// A run of blocks of one prompt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredBlockRun {
    /// One per block, in order.
    pub links: Vec<ChainedBlockHash>,
    /// The block before the run; none at a prompt's start.
    pub parent: Option<ChainedBlockHash>,
    /// The tokens of the whole run.
    pub tokens: Vec<u32>,
    /// What was hashed beside the tokens.
    pub extras: Arc<Extras>,
}
