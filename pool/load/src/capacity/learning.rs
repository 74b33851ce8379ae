//! Learns an engine's capacity from successive samples of its metrics.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::cache_writes::CacheFillRate;
use super::{Counters, FULL_KV_USAGE, unreserved};
use crate::load::{EngineCapacity, Load};
use crate::speed::{DecodeSpeed, PrefillSpeed, work};

/// What the samples of one run of an engine have shown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct CapacityLearner {
    /// Each picker learns these by itself.
    #[serde(skip)]
    decoding: DecodeSpeed,
    #[serde(skip)]
    stays: BatchResidenceTime,
    #[serde(skip)]
    prefill: PrefillTimes,
    #[serde(skip)]
    writes: CacheFillRate,
    /// Of one rank.
    #[serde(skip)]
    mean_running: Option<f64>,
    /// The limit shows only under overload, so pickers pass it on.
    batch: BatchLimitEstimator,
}

impl CapacityLearner {
    /// Stands for a decode step at an engine that counts no tokens.
    const ASSUMED_STEP_SECONDS: f64 = 0.06;

    const MEAN_RUNNING_WINDOW_SECONDS: f64 = 180.0;

    /// Adds a sample with the load of each rank. The counters have `gained` so much in the time `elapsed`.
    /// All ranks together have `cache_blocks`; 0: unknown.
    pub fn note<'a>(
        &mut self,
        ranks: impl Iterator<Item = &'a Load> + Clone,
        cache_blocks: u32,
        gained: &Counters,
        elapsed: Duration,
    ) {
        let Some(fullest) = ranks
            .clone()
            .max_by_key(|load| (load.running, load.queued()))
        else {
            return;
        };
        let rank_count = ranks.clone().count() as f64;
        let cache_tokens: f64 = ranks.clone().map(|load| f64::from(load.kv_tokens)).sum();
        let running: f64 = ranks.map(|load| f64::from(load.running)).sum();
        let seconds = elapsed.as_secs_f64();

        let running_per_rank = (running / rank_count).ceil() as u32;
        self.decoding = self.decoding.after(
            gained.output_tokens,
            gained.output_seconds,
            running_per_rank,
        );

        let steps = self.steps(fullest, running, gained, seconds);
        self.batch.note(fullest, steps, seconds);
        self.stays.note(running, seconds, gained.begun_requests);
        self.prefill.note(gained, seconds * rank_count);
        self.writes
            .note(gained, cache_tokens, cache_blocks, elapsed);

        let mean = self.mean_running.get_or_insert(running / rank_count);
        let newer_share = (seconds / Self::MEAN_RUNNING_WINDOW_SECONDS).min(1.0);
        *mean += newer_share * (running / rank_count - *mean);
    }

    /// The time in which the engine has last written as many tokens as its KV cache holds. It has evicted
    /// what no request has used in this time. `None` until it has written that many.
    pub fn turnover(&self) -> Option<Duration> {
        self.writes.turnover()
    }

    /// Takes the batch limit of another picker, if that picker has seen more.
    pub fn adopt(&mut self, other: &Self) {
        let seen = |batch: &BatchLimitEstimator| (batch.largest, batch.evidence_steps);
        if seen(&other.batch) > seen(&self.batch) {
            self.batch = other.batch;
        }
    }

    /// Writes what was learnt into a load of so many `ranks`.
    pub fn describe(&self, load: &mut Load, ranks: u32) {
        load.decoding = self.decoding;
        load.capacity = EngineCapacity {
            largest_batch: self.batch.largest.saturating_mul(ranks),
            is_batch_limited: self.batch.evidence_steps >= BatchLimitEstimator::BELIEVED_STEPS,
            needs_probe: self.batch.needs_probe(),
            mean_running: self.mean_running.unwrap_or(0.0) as f32 * ranks as f32,
            request_seconds: self.stays.mean_seconds(),
            prefill: self.prefill.speed(),
        };
    }

    /// The decode steps since the last sample, as evidence of a batch limit. All ranks have so many `running`.
    fn steps(&self, fullest: &Load, running: f64, gained: &Counters, seconds: f64) -> f64 {
        // An engine that uses no KV cache, as for embeddings, has no decode steps, whatever it counts.
        if self.decoding.tokens <= 0.0 || fullest.kv_usage == 0.0 {
            return seconds / Self::ASSUMED_STEP_SECONDS;
        }

        let steps = gained.output_tokens / running.max(1.0);
        let all_decode = steps >= 1.0 && gained.begun_requests == 0.0;
        if !all_decode || fullest.running < self.batch.largest {
            return steps;
        }

        // No prompt has made this step long. A slow engine would take minutes if each step counted once.
        let step_seconds = gained.output_seconds / gained.output_tokens;
        steps.max(step_seconds / Self::ASSUMED_STEP_SECONDS)
    }
}

/// The limit of one rank, such as vLLM's `--max-num-seqs`, which no metric reports.
///
/// The largest batch is the limit if a queue stands beside it for many decode steps, although the KV cache
/// has room. A queue behind long prompts lasts for few steps, and comes with batches of any size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
struct BatchLimitEstimator {
    largest: u32,
    /// The steps with a queue beside a nearly largest batch, less those beside a much smaller one.
    evidence_steps: f64,
    had_queue: bool,
    /// For how long the batch has been about full without a queue, since one last stood.
    unconfirmed_seconds: f64,
}

impl BatchLimitEstimator {
    const BELIEVED_STEPS: f64 = 32.0;

    /// From here on, only a larger batch disproves the limit.
    const PROVEN_STEPS: f64 = 512.0;

    /// A queue may have gone and come again between two samples.
    const STEPS_PER_SAMPLE_MAX: f64 = 16.0;

    /// Shares of the largest batch. A sample lacks the requests that have ended in the last step.
    const NEARLY: f64 = 0.9;
    const MUCH_SMALLER: f64 = 0.75;

    const PROBE_AFTER_SECONDS: f64 = 30.0;
    const PROVEN_PROBE_AFTER_SECONDS: f64 = 300.0;

    fn needs_probe(&self) -> bool {
        if self.evidence_steps < Self::PROVEN_STEPS {
            self.unconfirmed_seconds > Self::PROBE_AFTER_SECONDS
        } else {
            self.unconfirmed_seconds > Self::PROVEN_PROBE_AFTER_SECONDS
        }
    }

    fn note(&mut self, load: &Load, steps: f64, seconds: f64) {
        let has_cache_room = load.kv_usage + load.kv_usage_each() <= FULL_KV_USAGE;
        let has_queue = load.queued() > 0 && load.running > 0 && has_cache_room;
        let queue_stands = std::mem::replace(&mut self.had_queue, has_queue) && has_queue;
        let relative_size = f64::from(load.running) / f64::from(self.largest.max(1));

        if queue_stands && steps > 0.0 && load.running >= self.largest {
            self.unconfirmed_seconds = 0.0;
        } else if !has_queue && load.running >= unreserved(self.largest) {
            self.unconfirmed_seconds += seconds;
        }

        if load.running > self.largest {
            self.largest = load.running;
            if !has_queue || relative_size * Self::NEARLY > 1.0 {
                self.evidence_steps = 0.0;
            }
        } else if queue_stands && self.evidence_steps < Self::PROVEN_STEPS {
            let steps = steps.min(Self::STEPS_PER_SAMPLE_MAX);
            if relative_size >= Self::NEARLY {
                self.evidence_steps += steps;
            } else if relative_size < Self::MUCH_SMALLER {
                self.evidence_steps = (self.evidence_steps - steps).max(0.0);
            }
        }
    }
}

/// How long recent requests have stayed in the batch, by Little's law.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct BatchResidenceTime {
    requests: f64,
    seconds: f64,
}

impl BatchResidenceTime {
    /// The window of the moving sums. Requests may begin in waves of a whole batch.
    const BATCHES: f64 = 4.0;
    const REQUESTS_MIN: f64 = 16.0;

    fn note(&mut self, running: f64, seconds: f64, begun: f64) {
        let window = (Self::BATCHES * running).max(Self::REQUESTS_MIN);
        let kept = window / (window + begun);
        self.requests = kept * (self.requests + begun);
        self.seconds = kept * (self.seconds + running * seconds);
    }

    fn mean_seconds(&self) -> f64 {
        if self.requests > 0.0 {
            self.seconds / self.requests
        } else {
            0.0
        }
    }
}

/// Moving sums of the prompts that an engine has timed.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct PrefillTimes {
    samples: f64,
    work: f64,
    reported_seconds: f64,
    /// The time that all ranks have had meanwhile.
    available_seconds: f64,
    /// SGLang counts a prompt's tokens chunk by chunk, and its time at the end.
    untimed_prompt_tokens: f64,
    untimed_computed_tokens: f64,
}

impl PrefillTimes {
    /// An engine's first prompts may include compiling its kernels. They are forgotten if one of the next is so
    /// many times faster.
    const WARM_UP_SAMPLES: f64 = 8.0;
    const WARM_UP_FACTOR: f64 = 4.0;

    /// A reported time has no queue in it, so it counts as so many first tokens.
    const WEIGHT: f64 = 4.0;

    fn note(&mut self, gained: &Counters, available_seconds: f64) {
        self.available_seconds += available_seconds;
        self.untimed_prompt_tokens += gained.prompt_tokens;
        self.untimed_computed_tokens += gained.computed_tokens;
        if gained.prefills < 1.0 {
            return;
        }

        let computed = std::mem::take(&mut self.untimed_computed_tokens) / gained.prefills;
        let prompt = std::mem::take(&mut self.untimed_prompt_tokens) / gained.prefills;
        let cached = (prompt - computed).max(0.0);
        let work_each = work(cached, cached + computed);
        if work_each < PrefillSpeed::WORK_MIN || gained.prefill_seconds <= 0.0 {
            return;
        }

        let seconds_each = gained.prefill_seconds / gained.prefills;
        let expected_seconds = work_each * self.reported_seconds / self.work.max(1.0);
        if self.samples < Self::WARM_UP_SAMPLES
            && expected_seconds > Self::WARM_UP_FACTOR * seconds_each
        {
            *self = Self::default();
        }

        // The prompt may have begun before the first sample.
        let kept = 1.0 - 1.0 / PrefillSpeed::SAMPLES_MAX;
        self.available_seconds = kept * self.available_seconds.max(seconds_each);
        self.reported_seconds = kept * (self.reported_seconds + gained.prefill_seconds);
        self.work = kept * (self.work + work_each * gained.prefills);
        self.samples += gained.prefills;
    }

    /// Prompts that share a step each report all of its time, so their sum can exceed the time that there was.
    fn speed(&self) -> PrefillSpeed {
        let seconds = self.reported_seconds.min(self.available_seconds);
        PrefillSpeed::of(seconds / self.work, Self::WEIGHT * self.samples)
    }
}
