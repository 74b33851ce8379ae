//! Continuous batching: how many tokens each sequence computes in a step.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::cache::Cache;
use super::config::EngineConfig;
use super::sequence::{RequestId, Sequence};
use super::timing::{StepCostModel, StepWork};
use super::{CumulativeEngineCounters, EngineStepOutput, FirstTokenStats, GeneratedToken, Load};

/// First come, first served; running requests before waiting ones.
#[derive(Debug)]
pub(crate) struct Scheduler {
    pub(super) cache: Cache,
    max_num_seqs: usize,
    max_loras: usize,
    max_num_batched_tokens: usize,
    pub(super) waiting: VecDeque<Sequence>,
    pub(super) running: Vec<Sequence>,
    pub(super) totals: CumulativeEngineCounters,
}

/// The step that is being put together.
#[derive(Default)]
struct StepPlan {
    work: StepWork,
    budget: usize,
    /// Tokens to compute, by index into the running sequences.
    scheduled: Vec<usize>,
    preempted: bool,
}

impl Scheduler {
    pub(crate) fn new(config: &EngineConfig) -> Self {
        Self {
            cache: Cache::new(config),
            max_num_seqs: config.max_num_seqs,
            max_loras: config.max_loras,
            max_num_batched_tokens: config.max_num_batched_tokens,
            waiting: VecDeque::new(),
            running: Vec::new(),
            totals: CumulativeEngineCounters::default(),
        }
    }

    pub(crate) fn abort(&mut self, id: RequestId) -> bool {
        if let Some(index) = self.running.iter().position(|sequence| sequence.id == id) {
            let mut sequence = self.running.remove(index);
            self.cache.free(&mut sequence);
            return true;
        }
        let index = self.waiting.iter().position(|sequence| sequence.id == id);
        index.is_some_and(|index| self.waiting.remove(index).is_some())
    }

    pub(crate) fn load(&self) -> Load {
        let deferred = self.waiting.iter().filter(|sequence| sequence.is_deferred);
        Load {
            running: self.running.len(),
            waiting: self.waiting.len(),
            deferred: deferred.count(),
            kv_usage: self.cache.usage(),
        }
    }

    /// `None` without running or waiting sequences.
    pub(crate) fn step(
        &mut self,
        now: Duration,
        calibration: &StepCostModel,
    ) -> Option<EngineStepOutput> {
        if self.running.is_empty() && self.waiting.is_empty() {
            return None;
        }
        let mut plan = StepPlan {
            budget: self.max_num_batched_tokens,
            ..StepPlan::default()
        };
        self.schedule_running(&mut plan);
        if !plan.preempted {
            self.schedule_waiting(now, &mut plan);
        }
        let load = self.load();
        let duration = calibration.step(&plan.work);
        let tokens = self.finish(&plan.scheduled, now + duration);
        Some(EngineStepOutput {
            duration,
            tokens,
            events: self.cache.take_events(),
            load,
        })
    }

    fn schedule_running(&mut self, plan: &mut StepPlan) {
        while plan.scheduled.len() < self.running.len() && plan.budget > 0 {
            let index = plan.scheduled.len();
            let sequence = &self.running[index];
            let tokens = (sequence.tokens.len() - sequence.computed).min(plan.budget);
            if !self.make_room(index, tokens, plan) {
                return;
            }
            plan.add(&self.running[index], tokens);
        }
    }

    /// Allocates blocks for a running sequence, and preempts the newest sequences until enough are
    /// free. False if the sequence itself was preempted.
    fn make_room(&mut self, index: usize, tokens: usize, plan: &mut StepPlan) -> bool {
        while !self.cache.allocate(&mut self.running[index], &[], tokens) {
            self.preempt_newest();
            plan.preempted = true;
            if self.running.len() == index {
                return false;
            }
        }
        true
    }

    pub(super) fn preempt_newest(&mut self) {
        if let Some(mut newest) = self.running.pop() {
            self.cache.free(&mut newest);
            self.waiting.push_front(newest);
            self.totals.preemptions += 1;
        }
    }

    fn schedule_waiting(&mut self, now: Duration, plan: &mut StepPlan) {
        let mut without_slot = VecDeque::new();
        while plan.budget > 0
            && self.running.len() < self.max_num_seqs
            && let Some(mut sequence) = self.waiting.pop_front()
        {
            sequence.is_deferred = !self.has_adapter_slot(&sequence);
            if sequence.is_deferred {
                without_slot.push_back(sequence);
                continue;
            }
            let Some((cached, tokens)) = self.cache.begin(&mut sequence, plan.budget) else {
                self.waiting.push_front(sequence);
                break;
            };
            if sequence.cached.is_none() {
                sequence.cached = Some(cached);
                sequence.scheduled = now;
                self.totals.prefix_queries += sequence.tokens.len() as u64;
                self.totals.prefix_hits += cached.device as u64;
            }
            plan.add(&sequence, tokens);
            self.running.push(sequence);
        }
        without_slot.append(&mut self.waiting);
        self.waiting = without_slot;
    }

    /// A request whose adapter would exceed `max_loras` waits, and later requests overtake it.
    fn has_adapter_slot(&self, sequence: &Sequence) -> bool {
        let Some(adapter) = sequence.adapter().filter(|_| self.max_loras > 0) else {
            return true;
        };
        let running: BTreeSet<_> = self.running.iter().filter_map(Sequence::adapter).collect();
        running.len() < self.max_loras || running.contains(&adapter)
    }

    /// Completes the step. Fully computed sequences generate a token, and finished ones are
    /// removed.
    fn finish(&mut self, scheduled: &[usize], end: Duration) -> Vec<GeneratedToken> {
        let mut generated = Vec::new();
        for (sequence, tokens) in self.running.iter_mut().zip(scheduled) {
            sequence.computed += tokens;
            self.cache.offload(sequence);
            if sequence.computed < sequence.tokens.len() {
                continue;
            }
            let cached = sequence.cached.unwrap_or_default();
            let first = (sequence.generated() == 0).then(|| FirstTokenStats {
                cached_tokens: cached.total(),
                cached,
                after: end.saturating_sub(sequence.submitted),
                prefill: end.saturating_sub(sequence.scheduled),
            });
            if first.is_some() {
                self.totals.prompt_tokens += sequence.prompt_tokens as u64;
                self.totals.cached += cached;
            }
            self.totals.generated_tokens += 1;
            let (token, last) = sequence.generate();
            generated.push(GeneratedToken {
                id: sequence.id,
                token,
                first,
                last,
            });
        }
        self.remove_finished(&generated);
        generated
    }

    fn remove_finished(&mut self, generated: &[GeneratedToken]) {
        let mut finished = generated.iter().filter(|token| token.last).peekable();
        if finished.peek().is_none() {
            return;
        }
        let cache = &mut self.cache;
        // Both are in the order of the running sequences.
        self.running.retain_mut(|sequence| {
            let done = finished.next_if(|token| token.id == sequence.id).is_some();
            if done {
                cache.free(sequence);
            }
            !done
        });
    }
}

impl StepPlan {
    fn add(&mut self, sequence: &Sequence, tokens: usize) {
        let context = sequence.computed;
        if sequence.generated() > 0 && tokens == 1 {
            self.work.decode(context);
        } else {
            self.work.prefill(tokens, context);
        }
        self.budget -= tokens;
        self.scheduled.push(tokens);
    }
}
