//! The last hour of engines and requests, for the fleet and by model.
//!
//! Requests are counted from pickers' decisions. While no picker routes any, the engines' own counters
//! stand in.
//! A model takes at most 170 kB, so all of them take at most 11 MB.

use std::collections::{BTreeMap, VecDeque};

use proto_api::v1::{Decision, DecisionResult};
use serde::Serialize;

/// The length of a fine step in seconds. [`STEPS`] of them make ten minutes.
pub const FINE_S: u64 = 5;
/// The length of a coarse step in seconds. [`STEPS`] of them make an hour.
pub const COARSE_S: u64 = 30;
pub const STEPS: u64 = 120;

pub const HOUR_S: u64 = COARSE_S * STEPS;

/// Further models count only for the fleet.
const MODELS_MAX: usize = 64;

/// A model's name is cut to this length.
const NAME_BYTES_MAX: usize = 256;

/// Times are seconds since the start of the process.
#[derive(Debug, Default)]
pub struct History {
    fleet: Series,
    models: BTreeMap<String, Series>,
    last_decision: Option<u64>,
    /// The last decision that was no refusal.
    last_routed: Option<u64>,
}

/// Steps, oldest first. A step in which nothing was noted is missing.
#[derive(Debug, Default)]
struct Series {
    fine: VecDeque<Step>,
    coarse: VecDeque<Step>,
}

#[derive(Debug, Default)]
struct Step {
    start: u64,
    /// The moment with the most engines missing.
    engines: Option<EngineCount>,
    /// The moment with the most requests waiting.
    under_way: Option<RequestCount>,
    traffic: Traffic,
}

/// The requests at pickers and in engines at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct RequestCount {
    pub waiting: u64,
    pub running: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct EngineCount {
    pub up: u32,
    pub all: u32,
}

/// What the counters of one engine have gained between two metrics samples.
#[derive(Debug, Clone, Copy, Default)]
pub struct EngineCounters {
    /// Requests that have had their first token.
    pub requests: f64,
    /// The sum of their TTFTs.
    pub first_token_seconds: f64,
    pub prompt_tokens: f64,
    pub cached_tokens: f64,
}

#[derive(Debug, Default, Serialize)]
struct Traffic {
    requests: u64,
    /// Status 429 or 5xx, or an answer that its engine broke off.
    failed: u64,
    /// Other 4xx.
    rejected: u64,
    prompt_tokens: u64,
    cached_tokens: u64,
    /// The part of `prompt_tokens` of which no engine said how much it reused.
    unreported_tokens: u64,
    /// The part of `unreported_tokens` whose cached tokens are an estimate.
    estimated_tokens: u64,
    saved_seconds: f64,
    first_token: Latency,
    /// Whole answers that were not streamed.
    answer: Latency,
}

/// A span of time, as the page gets it.
#[derive(Debug, Serialize)]
pub struct Figures {
    seconds: f64,
    engines: Option<EngineCount>,
    under_way: Option<RequestCount>,
    #[serde(flatten)]
    traffic: Traffic,
}

impl History {
    /// Counts one report of a decision. `is_new` is true for the first report.
    pub fn count(&mut self, now: u64, decision: &Decision, is_new: bool) {
        self.last_decision = Some(now);
        if !decision.endpoints.is_empty() {
            self.last_routed = Some(now);
        }

        let count = |step: &mut Step| step.traffic.count(decision, is_new);
        self.fleet.change(now, count);

        // Clients make up names, so only a success makes a model known.
        let status = decision.result.as_ref().and_then(|result| result.status);
        let is_known = status == Some(200) || self.models.contains_key(&decision.model);
        if is_known && let Some(series) = self.model(&decision.model) {
            series.change(now, count);
        }
    }

    /// Whether a decision has come within the last hour.
    pub fn has_decisions(&self, now: u64) -> bool {
        self.last_decision.is_some_and(|last| now < last + HOUR_S)
    }

    /// Adds what an engine's counters have gained. `prefill_rate` is in tokens per second.
    pub fn add_served(&mut self, now: u64, model: &str, served: EngineCounters, prefill_rate: f64) {
        // The counters also have the requests that pickers route, which would count twice.
        if self.last_routed.is_some_and(|last| now < last + HOUR_S) {
            return;
        }

        let traffic = Traffic {
            requests: served.requests as u64,
            prompt_tokens: served.prompt_tokens as u64,
            cached_tokens: served.cached_tokens as u64,
            saved_seconds: served.cached_tokens / prefill_rate,
            first_token: Latency {
                count: served.requests as u64,
                seconds: served.first_token_seconds,
                buckets: Vec::new(),
            },
            ..Traffic::default()
        };

        self.fleet.change(now, |step| step.traffic.add(&traffic));
        if let Some(series) = self.model(model) {
            series.change(now, |step| step.traffic.add(&traffic));
        }
    }

    /// Notes the engines of a model, or with `None` those of the fleet.
    pub fn note_engines(&mut self, now: u64, model: Option<&str>, count: EngineCount) {
        if let Some(series) = self.series(model) {
            series.change(now, |step| step.engines = worse(step.engines, Some(count)));
        }
    }

    /// Notes the requests under way for a model, or with `None` for the fleet.
    pub fn note_requests(&mut self, now: u64, model: Option<&str>, count: RequestCount) {
        if let Some(series) = self.series(model) {
            series.change(now, |step| step.under_way = step.under_way.max(Some(count)));
        }
    }

    fn series(&mut self, model: Option<&str>) -> Option<&mut Series> {
        match model {
            None => Some(&mut self.fleet),
            Some(model) => self.model(model),
        }
    }

    /// Removes the models without a step in the last hour, so that other models can have a series.
    pub fn forget_idle_models(&mut self, now: u64) {
        let is_used = |step: &Step| now < step.start + HOUR_S;
        self.models
            .retain(|_, series| series.coarse.back().is_some_and(is_used));
    }

    pub fn models(&self) -> impl Iterator<Item = &str> {
        self.models.keys().map(String::as_str)
    }

    /// The sum of the steps of length `step_s` that begin in `from..to`, for a model or the fleet.
    pub fn sum(&self, model: Option<&str>, step_s: u64, from: u64, to: f64) -> Figures {
        let from = from - from % step_s;
        let mut figures = Figures {
            seconds: (to - from as f64).max(0.0),
            engines: None,
            under_way: None,
            traffic: Traffic::default(),
        };

        let series = match model {
            None => Some(&self.fleet),
            Some(model) => self.models.get(model),
        };
        let Some(series) = series else {
            return figures;
        };
        let steps = match step_s {
            COARSE_S => &series.coarse,
            _ => &series.fine,
        };

        let first = steps.partition_point(|step| step.start < from);
        for step in steps
            .range(first..)
            .take_while(|step| (step.start as f64) < to)
        {
            figures.engines = worse(figures.engines, step.engines);
            figures.under_way = figures.under_way.max(step.under_way);
            figures.traffic.add(&step.traffic);
        }
        figures
    }

    /// A model's series, which is created if the limit allows it.
    fn model(&mut self, name: &str) -> Option<&mut Series> {
        let name = truncated(name);
        if !name.is_empty() && self.models.len() < MODELS_MAX && !self.models.contains_key(name) {
            self.models.insert(name.to_owned(), Series::default());
        }
        self.models.get_mut(name)
    }
}

fn truncated(name: &str) -> &str {
    let end = (0..=NAME_BYTES_MAX).rfind(|end| name.is_char_boundary(*end));
    &name[..end.unwrap_or(0)]
}

/// The count with more engines missing.
fn worse(one: Option<EngineCount>, other: Option<EngineCount>) -> Option<EngineCount> {
    let counts = one.into_iter().chain(other);
    counts.max_by_key(|count| count.all - count.up)
}

impl Series {
    /// Changes the fine and the coarse step that contain `time`.
    fn change(&mut self, time: u64, change: impl Fn(&mut Step)) {
        for (steps, step_s) in [(&mut self.fine, FINE_S), (&mut self.coarse, COARSE_S)] {
            let start = time - time % step_s;
            let position = steps.partition_point(|step| step.start < start);
            if steps.get(position).is_none_or(|step| step.start != start) {
                let step = Step::default();
                steps.insert(position, Step { start, ..step });
            }

            change(&mut steps[position]);
            if steps.len() > STEPS as usize + 1 {
                steps.pop_front();
            }
        }
    }
}

impl Traffic {
    fn count(&mut self, decision: &Decision, is_new: bool) {
        if is_new {
            self.requests += 1;
        }

        let Some(result) = &decision.result else {
            return;
        };
        self.count_tokens(decision);

        match result.status {
            Some(429 | 500..) => self.failed += 1,
            Some(400..) => self.rejected += 1,
            _ if result.refusal.is_some() => self.failed += 1,
            Some(200) => self.count_latency(result),
            _ => {}
        }
    }

    fn count_tokens(&mut self, decision: &Decision) {
        // A request whose cached tokens nobody knows is no miss.
        let Some(tokens) = decision.count_tokens() else {
            return;
        };
        let Some(cached) = tokens.cached else {
            return;
        };

        self.prompt_tokens += u64::from(tokens.prompt);
        self.cached_tokens += u64::from(cached);
        if !tokens.reported {
            self.unreported_tokens += u64::from(tokens.prompt);
        }
        if tokens.estimated {
            self.estimated_tokens += u64::from(tokens.prompt);
        }

        let token_seconds = f64::from(decision.token_seconds);
        if token_seconds.is_normal() {
            self.saved_seconds += f64::from(cached) * token_seconds;
        }
    }

    fn count_latency(&mut self, result: &DecisionResult) {
        match (result.first_token_us, result.duration_us) {
            (Some(micros), _) => self.first_token.count(micros),
            (None, Some(micros)) if result.complete => self.answer.count(micros),
            _ => {}
        }
    }

    fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.failed += other.failed;
        self.rejected += other.rejected;
        self.prompt_tokens += other.prompt_tokens;
        self.cached_tokens += other.cached_tokens;
        self.unreported_tokens += other.unreported_tokens;
        self.estimated_tokens += other.estimated_tokens;
        self.saved_seconds += other.saved_seconds;
        self.first_token.add(&other.first_token);
        self.answer.add(&other.answer);
    }
}

/// A histogram of durations.
#[derive(Debug, Default)]
struct Latency {
    count: u64,
    /// The sum of all durations.
    seconds: f64,
    /// Bucket `n` begins at 2^(n/4) times [`Self::SHORTEST_S`]. Empty if only the sum is known.
    buckets: Vec<u32>,
}

impl Latency {
    const SHORTEST_S: f64 = 0.004;
    /// The last one begins at 221 s.
    const BUCKETS: usize = 64;

    fn count(&mut self, micros: u64) {
        let seconds = micros as f64 / 1e6;
        let bucket = (4.0 * (seconds / Self::SHORTEST_S).log2()) as usize;
        self.buckets.resize(Self::BUCKETS, 0);
        self.buckets[bucket.min(Self::BUCKETS - 1)] += 1;

        self.count += 1;
        self.seconds += seconds;
    }

    fn add(&mut self, other: &Self) {
        let buckets = self.buckets.len().max(other.buckets.len());
        self.buckets.resize(buckets, 0);
        for (sum, count) in self.buckets.iter_mut().zip(&other.buckets) {
            *sum += count;
        }

        self.count += other.count;
        self.seconds += other.seconds;
    }

    fn quantile(&self, share: f64) -> Option<f32> {
        // Engines' counters add to the count and to no bucket.
        let in_buckets: f64 = self.buckets.iter().copied().map(f64::from).sum();

        let mut left = share * in_buckets;
        for (bucket, count) in (0..).zip(self.buckets.iter().copied().map(f64::from)) {
            if count >= left && count > 0.0 {
                let position = f64::from(bucket) + left / count;
                return Some((Self::SHORTEST_S * (position / 4.0).exp2()) as f32);
            }
            left -= count;
        }
        None
    }
}

impl Serialize for Latency {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Seconds {
            mean: f32,
            p50: Option<f32>,
            p95: Option<f32>,
        }

        let seconds = (self.count > 0).then(|| Seconds {
            mean: (self.seconds / self.count as f64) as f32,
            p50: self.quantile(0.5),
            p95: self.quantile(0.95),
        });
        seconds.serialize(serializer)
    }
}

#[cfg(test)]
mod tests;
