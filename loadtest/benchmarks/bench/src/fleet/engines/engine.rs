//! A fast simulated engine for replaying long traces, with the scheduler and timing of
//! `simulator::engine`.
//!
//! `simulator::engine` hashes every token and runs every step, which is a hundred times too slow for
//! hours of agents' prompts. This engine works on numbered blocks, and merges consecutive decode-only
//! steps. A test compares the two.

use std::collections::VecDeque;

use simulator::engine::{EngineConfig, StepCostModel};

use super::cache::{Allocation, Cache};
use super::transfers::HostMemoryTier;
use crate::fleet::engines::metrics::Metrics;
use crate::fleet::traffic::trace::{Request, Trace};

/// What a request's client sees, and when.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct ResponseEvent {
    pub(crate) seconds: f64,
    pub(crate) request: usize,
    pub(crate) kind: ResponseEventKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseEventKind {
    FirstToken {
        cached_tokens: u32,
    },
    LastToken,
    /// The client has given up before the first token.
    Aborted,
}

/// An engine's part in disaggregated prefill.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Role {
    #[default]
    Both,
    /// Ends each request with its first token.
    Prefill,
    /// Gets each prompt's KV cache from a prefill engine, and reports it as cached.
    Decode,
}

struct Sequence<'a> {
    number: usize,
    request: &'a Request,
    reply_tokens: u32,
    /// The leading blocks that were cached at its first step, with a Mamba state or without.
    shared_blocks: usize,
    /// The prompt and what has been generated.
    tokens: u32,
    computed: u32,
    /// Tokens that the current step computes.
    scheduled: u32,
    cached_tokens: Option<u32>,
    allocation: Allocation,
    first_step_at: f64,
    first_token_at: f64,
    last_token_at: f64,
    /// Until then its prefix is loaded from the CPU tier, and it computes nothing.
    loaded_at: f64,
}

pub(crate) struct Engine<'a> {
    calibration: StepCostModel,
    block_tokens: u32,
    step_tokens: u32,
    sequences_max: usize,
    /// The adapters that a batch may have; 0: any number.
    adapter_slots: u32,
    pub(crate) role: Role,
    pub(crate) cache: Cache<'a>,
    pub(crate) tier: Option<HostMemoryTier<'a>>,
    /// Prefixes are loaded from the tier one after the other.
    loads_until: f64,
    /// With the time at which each reaches the scheduler, in that order.
    arriving: VecDeque<(f64, Sequence<'a>)>,
    waiting: VecDeque<Sequence<'a>>,
    running: Vec<Sequence<'a>>,
    /// When the current step ends. The state is that of this moment.
    busy_until: f64,
    /// The metrics before the current step, and after it.
    metrics: [Metrics; 2],
    outputs: VecDeque<ResponseEvent>,
}

impl<'a> Engine<'a> {
    pub(crate) fn new(config: &EngineConfig, trace: &Trace) -> Self {
        let blocks = config.kv_tokens / trace.block_tokens as usize;
        Self {
            calibration: config.calibration,
            block_tokens: trace.block_tokens,
            step_tokens: config.max_num_batched_tokens as u32,
            sequences_max: config.max_num_seqs,
            adapter_slots: config.max_loras as u32,
            role: Role::Both,
            cache: Cache::new(blocks as u32, trace.blocks),
            tier: None,
            loads_until: 0.0,
            arriving: VecDeque::new(),
            waiting: VecDeque::new(),
            running: Vec::new(),
            busy_until: 0.0,
            metrics: [Metrics::of_new_engine(config); 2],
            outputs: VecDeque::new(),
        }
    }

    /// The engine must have [run](Self::run_until) until `now`.
    pub(crate) fn submit(&mut self, now: f64, number: usize, request: &'a Request) {
        let admission = self.calibration.admission(request.prompt_tokens as usize);
        let arrival = now + admission.as_secs_f64();
        let sequence = Sequence {
            number,
            request,
            reply_tokens: match self.role {
                Role::Prefill => 1,
                Role::Both | Role::Decode => request.reply_tokens,
            },
            shared_blocks: 0,
            tokens: request.prompt_tokens,
            computed: 0,
            scheduled: 0,
            cached_tokens: None,
            allocation: Allocation::default(),
            first_step_at: 0.0,
            first_token_at: 0.0,
            last_token_at: 0.0,
            loaded_at: 0.0,
        };
        let at = self.arriving.partition_point(|other| other.0 <= arrival);
        self.arriving.insert(at, (arrival, sequence));
    }

    /// Drops a request whose client has gone. False if its first token is already under way.
    pub(crate) fn abort(&mut self, number: usize) -> bool {
        let is_it =
            |it: &Sequence<'_>| it.number == number && it.tokens == it.request.prompt_tokens;
        if let Some(at) = self.running.iter().position(is_it) {
            let mut sequence = self.running.remove(at);
            self.cache
                .free(&mut sequence.allocation, &sequence.request.blocks);
        } else if let Some(at) = self.waiting.iter().position(is_it) {
            self.waiting.remove(at);
        } else if let Some(at) = self.arriving.iter().position(|(_, it)| is_it(it)) {
            self.arriving.remove(at);
        } else {
            return false;
        }
        self.note_load();
        true
    }

    /// The number of leading blocks of a prompt that the engine would reuse from its GPU.
    pub(crate) fn cached_blocks(&self, request: &Request) -> usize {
        let found = self.cache.find(&request.blocks);
        self.cache.reusable(&request.blocks[..found])
    }

    /// The leading blocks of a prompt that the engine's events had announced at this time. With a hybrid
    /// model these are attention blocks, which may lack a state.
    pub(crate) fn announced_blocks<'r>(&self, request: &'r Request, time: f64) -> &'r [u32] {
        &request.blocks[..self.cache.find_at(&request.blocks, time as f32)]
    }

    /// The number of leading blocks of a prompt that the CPU tier has.
    pub(crate) fn tier_blocks(&self, request: &Request) -> usize {
        self.tier.as_ref().map_or(0, |it| it.find(&request.blocks))
    }

    /// Whether blocks come from its CPU tier in no time.
    pub(crate) fn has_free_tier(&self) -> bool {
        let tier = self.tier.as_ref();
        tier.is_some_and(|tier| tier.load_seconds_per_token == 0.0)
    }

    /// Whether its clients have all their answers.
    pub(crate) fn is_idle(&self) -> bool {
        self.arriving.is_empty()
            && self.waiting.is_empty()
            && self.running.is_empty()
            && self.outputs.is_empty()
    }

    /// When the current step ends, or the last one has ended.
    pub(crate) fn busy_until(&self) -> f64 {
        self.busy_until
    }

    /// As of the last step that has ended.
    pub(crate) fn metrics(&self, now: f64) -> Metrics {
        self.metrics[usize::from(self.busy_until <= now)]
    }

    /// The waiting requests and the cache's usage, without any delay.
    pub(crate) fn current_load(&self) -> (u32, f64) {
        let waiting = self.waiting.len() + self.arriving.len();
        (waiting as u32, self.cache.usage())
    }

    pub(crate) fn next_output(&mut self, now: f64) -> Option<ResponseEvent> {
        self.outputs.front().filter(|next| next.seconds <= now)?;
        self.outputs.pop_front()
    }

    /// Takes all steps that begin before `now`.
    pub(crate) fn run_until(&mut self, now: f64) {
        loop {
            let arrival = self.arriving.front().map_or(f64::INFINITY, |next| next.0);
            let is_idle = self.running.is_empty() && self.waiting.is_empty();
            let begin = self.busy_until.max(if is_idle { arrival } else { 0.0 });
            if begin >= now {
                return;
            }
            self.busy_until = begin;
            if arrival <= begin {
                self.waiting
                    .extend(self.arriving.pop_front().map(|it| it.1));
            } else {
                self.step(now.min(arrival));
            }
        }
    }

    /// Takes one step, and before it the steps like it that end by `undisturbed_until`.
    fn step(&mut self, undisturbed_until: f64) {
        self.cache.now = self.busy_until as f32;
        let only_decodes = self.schedule();
        if only_decodes {
            self.decode_until(undisturbed_until);
        }
        self.note_load();
        self.metrics[0] = self.metrics[1];
        let calibration = &self.calibration;
        let work = self.running.iter().map(|it| it.seconds(calibration));
        self.busy_until += calibration.step + work.sum::<f64>();
        self.finish_step();
        self.note_load();
    }

    /// Running sequences come first. True if all of them decode and the batch has not changed.
    fn schedule(&mut self) -> bool {
        let (mut budget, before) = (self.step_tokens, self.running.len());
        let (mut at, mut only_decodes) = (0, true);
        while let Some(sequence) = self.running.get_mut(at) {
            let allowed = if sequence.loaded_at > self.busy_until {
                0
            } else {
                budget
            };
            let tokens = (sequence.tokens - sequence.computed).min(allowed);
            if sequence.schedule(tokens, &mut self.cache, self.block_tokens) {
                only_decodes &= sequence.decodes();
                (at, budget) = (at + 1, budget - tokens);
            } else if let Some(mut newest) = self.running.pop() {
                let whole = newest.computed / self.block_tokens;
                self.cache
                    .preempt(&mut newest.allocation, &newest.request.blocks, whole);
                self.waiting.push_front(newest);
            }
        }
        if self.running.len() < before {
            return false;
        }
        while budget > 0
            && self.running.len() < self.sequences_max
            && let Some(position) = self.next_with_slot()
        {
            let next = &mut self.waiting[position];

            // As with vLLM's default `scheduler_reserve_full_isl`, the whole prompt must fit.
            let blocks = next.tokens.div_ceil(self.block_tokens);
            if !self.cache.fits(&next.request.blocks, blocks) {
                break;
            }

            let cached = &next.request.blocks[..self.cache.find(&next.request.blocks)];
            let found = if next.cached_tokens.is_some() {
                cached.len() as u32 + self.cache.find_preempted(&next.allocation)
            } else {
                next.shared_blocks = cached.len();
                self.cache.reusable(cached) as u32
            };
            let (in_tier, load_seconds) = self.tier.as_ref().map_or((0, 0.0), |tier| {
                (
                    tier.find(&next.request.blocks) as u32,
                    tier.load_seconds_per_token,
                )
            });
            let usable = (next.tokens - 1) / self.block_tokens;
            next.computed = found.max(in_tier).min(usable) * self.block_tokens;
            let loaded = next.computed.saturating_sub(found * self.block_tokens);
            let load_seconds = load_seconds * f64::from(loaded);
            let allowed = if load_seconds > 0.0 { 0 } else { budget };
            let tokens = (next.tokens - next.computed).min(allowed);
            if !next.schedule(tokens, &mut self.cache, self.block_tokens) {
                break;
            }
            if load_seconds > 0.0 {
                self.loads_until = self.loads_until.max(self.busy_until) + load_seconds;
                next.loaded_at = self.loads_until;
            }
            if next.cached_tokens.is_none() {
                next.cached_tokens = Some(next.computed);
                next.first_step_at = self.busy_until.max(next.loaded_at);
            }
            budget -= tokens;
            self.running.extend(self.waiting.remove(position));
        }
        only_decodes && self.running.len() == before
    }

    /// The position of the first waiting sequence whose adapter has a slot. The others are passed over.
    fn next_with_slot(&self) -> Option<usize> {
        let adapters = self.running_adapters();
        let has_slot = |sequence: &Sequence<'_>| self.has_slot(adapters, sequence);
        self.waiting.iter().position(has_slot)
    }

    fn has_slot(&self, running_adapters: u64, sequence: &Sequence<'_>) -> bool {
        let adapters = running_adapters | sequence.adapter_bit();
        self.adapter_slots == 0 || adapters.count_ones() <= self.adapter_slots
    }

    /// One bit for each. 0 if their number has no limit.
    fn running_adapters(&self) -> u64 {
        if self.adapter_slots == 0 {
            return 0;
        }
        let bits = self.running.iter().map(Sequence::adapter_bit);
        bits.fold(0, |all, bit| all | bit)
    }

    /// Takes steps in which no sequence ends or needs another block.
    fn decode_until(&mut self, until: f64) {
        let (mut steps, mut first) = (u32::MAX, self.calibration.step);
        for sequence in &self.running {
            let room = sequence.allocation.blocks() * self.block_tokens - sequence.tokens;
            steps = steps.min(room).min(sequence.remaining_tokens() - 1);
            first += sequence.seconds(&self.calibration);
        }
        // Each step is longer than the one before, by one token of each context.
        let sequences = self.running.len() as f64;
        let growth = sequences * self.calibration.decode_context;
        let longest = first + growth * f64::from(steps);
        let steps = steps.min(((until - self.busy_until) / longest) as u32);
        if steps == 0 {
            return;
        }
        let count = f64::from(steps);
        self.busy_until += count * (first + growth * (count - 1.0) / 2.0);
        for sequence in &mut self.running {
            sequence.tokens += steps;
            sequence.computed += steps;
            self.metrics[1].token_seconds += self.busy_until - sequence.last_token_at;
            sequence.last_token_at = self.busy_until;
        }
        self.metrics[1].tokens += u64::from(steps) * self.running.len() as u64;
    }

    fn finish_step(&mut self) {
        let (now, metrics) = (self.busy_until, &mut self.metrics[1]);
        self.running.retain_mut(|sequence| {
            let request: &'a Request = sequence.request;
            let mut output = |kind| {
                // The tier gets a prompt when it has been computed, and notes its use when it ends.
                if let Some(tier) = &self.tier {
                    tier.store(&request.blocks);
                }
                self.outputs.push_back(ResponseEvent {
                    seconds: now,
                    request: sequence.number,
                    kind,
                });
            };
            sequence.computed += sequence.scheduled;
            if sequence.computed < sequence.tokens {
                return true;
            }
            let cached_tokens = match self.role {
                Role::Decode => request.prompt_tokens,
                Role::Both | Role::Prefill => sequence.cached_tokens.unwrap_or(0),
            };
            if sequence.tokens == request.prompt_tokens {
                let hit_blocks = (cached_tokens / self.block_tokens) as usize;
                self.cache
                    .keep_states(&request.blocks, hit_blocks, sequence.shared_blocks);

                sequence.first_token_at = now;
                metrics.prompts += 1;
                output(ResponseEventKind::FirstToken { cached_tokens });
            } else {
                metrics.tokens += 1;
                metrics.token_seconds += now - sequence.last_token_at;
            }
            sequence.last_token_at = now;
            sequence.tokens += 1;
            if sequence.remaining_tokens() > 0 {
                return true;
            }
            output(ResponseEventKind::LastToken);
            let prefill_seconds = sequence.first_token_at - sequence.first_step_at;
            metrics.count_reply(prefill_seconds, request.prompt_tokens, cached_tokens);
            self.cache
                .free(&mut sequence.allocation, &sequence.request.blocks);
            false
        });
    }

    fn note_load(&mut self) {
        let load = self.current_load();
        let adapters = self.running_adapters();
        let deferred = match adapters {
            0 => 0,
            _ => {
                let lacks_slot = |sequence: &&Sequence<'_>| !self.has_slot(adapters, sequence);
                self.waiting.iter().filter(lacks_slot).count()
            }
        };

        let metrics = &mut self.metrics[1];
        metrics.adapters = adapters;
        metrics.deferred = deferred as u32;
        (metrics.waiting, metrics.kv_usage) = load;
        metrics.running = self.running.len() as u32;
    }
}

impl Sequence<'_> {
    /// False if the cache has no room for `tokens` more.
    fn schedule(&mut self, tokens: u32, cache: &mut Cache<'_>, block_tokens: u32) -> bool {
        self.scheduled = tokens;
        let end = self.computed + tokens;
        let has_room = end <= self.allocation.blocks() * block_tokens;
        if has_room && self.computed >= self.request.prompt_tokens {
            return true;
        }
        let whole = (end.min(self.request.prompt_tokens) / block_tokens) as usize;
        let named = &self.request.blocks[..whole];
        cache.grow(&mut self.allocation, named, end.div_ceil(block_tokens))
    }

    fn decodes(&self) -> bool {
        let is_last = self.computed + 1 == self.tokens;
        self.scheduled == 1 && is_last && self.tokens > self.request.prompt_tokens
    }

    fn remaining_tokens(&self) -> u32 {
        self.request.prompt_tokens + self.reply_tokens - self.tokens
    }

    fn adapter_bit(&self) -> u64 {
        self.request.adapter.map_or(0, |adapter| 1 << adapter)
    }

    /// Its part of the current step.
    fn seconds(&self, calibration: &StepCostModel) -> f64 {
        match self.decodes() {
            true => calibration.decode + calibration.decode_context * f64::from(self.computed),
            false => prefill_seconds(calibration, self.computed, self.computed + self.scheduled),
        }
    }
}

/// The time to compute a prompt from token `from` to token `to`.
pub(crate) fn prefill_seconds(calibration: &StepCostModel, from: u32, to: u32) -> f64 {
    let (from, to) = (f64::from(from), f64::from(to));
    (to - from) * (calibration.prefill + calibration.prefill_attention * (from + to) / 2.0)
}
