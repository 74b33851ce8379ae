//! The last hour of engines and requests for the fleet and for each model, and the last ten minutes for
//! each engine.
//!
//! Requests are counted from pickers' decisions. The engines' own counters correct their estimated hits,
//! and stand in while no picker routes any. A model takes at most 190 kB, and an engine 50 kB.

mod traffic;

use std::collections::{BTreeMap, VecDeque};

use proto_api::v1::Decision;
use serde::Serialize;

use self::traffic::TrafficSums;
use crate::counters::{CountedAndRoutedSums, EngineCounterIncrease, EnginesWithHitCounters};

/// How often engines' states are noted, in seconds.
pub const SAMPLE_S: u64 = Resolution::FINE.step_s;

const HOUR_S: u64 = 3_600;

/// vLLM counts a prompt at its first token, and a picker at its end. So a step with few requests may
/// lack their counters, and then takes the hit rate of this time before it.
const COUNTERS_BEFORE_S: u64 = 120;

/// Further models and engines count only for the fleet.
const MODELS_MAX: usize = 64;
const ENGINES_MAX: usize = 4_096;

/// In a full table, a series gives way once nothing was noted for this long. The engines of a pool and
/// their base models are noted in every step.
const IDLE_S: u64 = 60;

/// The name of a model or an engine is cut to this length.
const NAME_BYTES_MAX: usize = 256;

/// The part of the fleet that a time series covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SeriesScope<'a> {
    Fleet,
    Model(&'a str),
    /// By its address.
    Engine(&'a str),
}

/// The length of a series' steps, and how far back they reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resolution {
    pub step_s: u64,
    pub span_s: u64,
}

impl Resolution {
    pub const FINE: Self = Self {
        step_s: 5,
        span_s: 600,
    };
    pub const COARSE: Self = Self {
        step_s: 30,
        span_s: HOUR_S,
    };
    /// One engine gets too few requests for fine steps, and a fleet has too many engines for an hour.
    const ENGINE: Self = Self {
        step_s: 10,
        span_s: 600,
    };
}

impl SeriesScope<'_> {
    /// The resolutions in which the subject's figures are kept, the finest first.
    pub fn resolutions(self) -> &'static [Resolution] {
        match self {
            Self::Fleet | Self::Model(_) => &[Resolution::FINE, Resolution::COARSE],
            Self::Engine(_) => &[Resolution::ENGINE],
        }
    }
}

/// Times are seconds since the start of the process.
#[derive(Debug)]
pub struct History {
    fleet: TimeSeries,
    models: BTreeMap<String, TimeSeries>,
    engines: BTreeMap<String, TimeSeries>,
    last_decision: Option<u64>,
    /// The last decision that was no refusal.
    last_routed: Option<u64>,
    counted_engines: EnginesWithHitCounters,
}

/// The steps of each resolution, oldest first. A step in which nothing was noted is missing.
#[derive(Debug)]
struct TimeSeries(Vec<(Resolution, VecDeque<TimeBucket>)>);

#[derive(Debug, Default)]
struct TimeBucket {
    start: u64,
    /// The moment with the most engines missing.
    engines: Option<UpAndTotalEngines>,
    /// The moment with the most requests waiting.
    under_way: Option<WaitingRunningCounts>,
    traffic: TrafficSums,
}

/// The requests at pickers and in engines at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct WaitingRunningCounts {
    pub waiting: u64,
    pub running: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct UpAndTotalEngines {
    pub up: u32,
    pub all: u32,
}

/// A span of time, as the dashboard gets it.
#[derive(Debug, Serialize)]
pub struct DashboardDataPoint {
    seconds: f64,
    engines: Option<UpAndTotalEngines>,
    under_way: Option<WaitingRunningCounts>,
    #[serde(flatten)]
    traffic: TrafficSums,
}

impl Default for History {
    fn default() -> Self {
        Self {
            fleet: TimeSeries::of(SeriesScope::Fleet),
            models: BTreeMap::new(),
            engines: BTreeMap::new(),
            last_decision: None,
            last_routed: None,
            counted_engines: EnginesWithHitCounters::default(),
        }
    }
}

impl History {
    /// Counts one report of a decision. `is_new` is true for the first report.
    pub fn count(&mut self, now: u64, decision: &Decision, is_new: bool) {
        self.last_decision = Some(now);
        if !decision.endpoints.is_empty() {
            self.last_routed = Some(now);
        }

        let is_counted = self.counted_engines.have_computed(decision);
        let count = |step: &mut TimeBucket| step.traffic.count(decision, is_new, is_counted);
        self.change(SeriesScope::Fleet, now, count);

        // Clients make up names, so only a success makes a model known.
        let status = decision.result.as_ref().and_then(|result| result.status);
        let is_known = status == Some(200) || self.models.contains_key(&decision.model);
        if is_known {
            self.change(SeriesScope::Model(&decision.model), now, count);
        }

        if let Some(result) = &decision.result {
            self.count_at_engines(now, decision, &result.served_by, is_counted);
        }
    }

    /// A retry can change the engine, so engines count a request at its end.
    fn count_at_engines(
        &mut self,
        now: u64,
        decision: &Decision,
        served_by: &str,
        is_counted: bool,
    ) {
        let prefill = decision
            .prefill
            .as_deref()
            .filter(|prefill| *prefill != served_by);
        for engine in prefill.into_iter().chain([served_by]) {
            self.change(SeriesScope::Engine(engine), now, |step| {
                step.traffic.requests += 1;
                step.traffic.count_result(decision, is_counted);
            });
        }

        if let Some(chosen) = decision.endpoints.first()
            && chosen.address != served_by
        {
            self.change(SeriesScope::Engine(&chosen.address), now, |step| {
                step.traffic.requests += 1;
                step.traffic.retried += 1;
            });
        }
    }

    /// Whether a decision has come within the last hour.
    pub fn has_decisions(&self, now: u64) -> bool {
        self.last_decision.is_some_and(|last| now < last + HOUR_S)
    }

    /// Adds what the engines' counters have gained. `gains` also has the engines that were idle.
    /// `prefill_rate` is in tokens per second.
    pub fn add_gains(&mut self, now: u64, gains: &[EngineCounterIncrease], prefill_rate: f64) {
        self.counted_engines = EnginesWithHitCounters::of(gains);

        // The counters also have the requests that pickers route, which must not count twice.
        let is_routing = self.last_routed.is_some_and(|last| now < last + HOUR_S);

        for gain in gains {
            let traffic = match (is_routing, gain.counts_hits) {
                (false, _) => TrafficSums::of_gain(gain, prefill_rate),
                (true, true) => TrafficSums::of_counters(CountedAndRoutedSums::of_gain(gain)),
                (true, false) => continue,
            };
            for subject in [
                SeriesScope::Fleet,
                SeriesScope::Model(&gain.model),
                SeriesScope::Engine(&gain.address),
            ] {
                self.change(subject, now, |step| step.traffic.add(&traffic));
            }
        }
    }

    pub fn note_engines(&mut self, now: u64, subject: SeriesScope<'_>, count: UpAndTotalEngines) {
        self.change(subject, now, |step| {
            step.engines = worse(step.engines, Some(count))
        });
    }

    pub fn note_requests(
        &mut self,
        now: u64,
        subject: SeriesScope<'_>,
        count: WaitingRunningCounts,
    ) {
        self.change(subject, now, |step| {
            step.under_way = step.under_way.max(Some(count))
        });
    }

    /// Removes the models and engines whose steps have all expired. A full table also loses its idle
    /// ones, so that others can have a series.
    pub fn forget_idle(&mut self, now: u64) {
        for (named, limit) in [
            (&mut self.models, MODELS_MAX),
            (&mut self.engines, ENGINES_MAX),
        ] {
            named.retain(|_, series| !series.has_expired(now));
            if named.len() == limit {
                remove_longest_idle(named, now);
            }
        }
    }

    pub fn models(&self) -> impl Iterator<Item = &str> {
        self.models.keys().map(String::as_str)
    }

    /// The sum of the steps that begin in `from..to`. `resolution` is one of the subject's.
    pub fn sum(
        &self,
        subject: SeriesScope<'_>,
        resolution: Resolution,
        from: u64,
        to: f64,
    ) -> DashboardDataPoint {
        let from = from - from % resolution.step_s;
        let mut figures = DashboardDataPoint {
            seconds: (to - from as f64).max(0.0),
            engines: None,
            under_way: None,
            traffic: TrafficSums::default(),
        };

        let series = match subject {
            SeriesScope::Fleet => Some(&self.fleet),
            SeriesScope::Model(name) => self.models.get(name),
            SeriesScope::Engine(address) => self.engines.get(address),
        };
        let Some(steps) = series.and_then(|series| series.steps(resolution)) else {
            return figures;
        };

        let steps_since = |from: u64| {
            let first = steps.partition_point(|step| step.start < from);
            steps
                .range(first..)
                .take_while(|step| (step.start as f64) < to)
        };
        for step in steps_since(from) {
            figures.engines = worse(figures.engines, step.engines);
            figures.under_way = figures.under_way.max(step.under_way);
            figures.traffic.add(&step.traffic);
        }

        figures.traffic.correct_estimates(|| {
            let mut wider = CountedAndRoutedSums::default();
            for step in steps_since(from.saturating_sub(COUNTERS_BEFORE_S)) {
                wider += step.traffic.counters;
            }
            wider
        });
        figures
    }

    /// Changes the subject's steps that contain `time`. Its series is created if the limit allows it.
    fn change(&mut self, subject: SeriesScope<'_>, time: u64, change: impl Fn(&mut TimeBucket)) {
        let (named, name, limit) = match subject {
            SeriesScope::Fleet => return self.fleet.change(time, change),
            SeriesScope::Model(name) => (&mut self.models, truncated(name), MODELS_MAX),
            SeriesScope::Engine(address) => (&mut self.engines, truncated(address), ENGINES_MAX),
        };

        if !name.is_empty() && named.len() < limit && !named.contains_key(name) {
            named.insert(name.to_owned(), TimeSeries::of(subject));
        }
        if let Some(series) = named.get_mut(name) {
            series.change(time, change);
        }
    }
}

/// Frees at most an eighth of the table, because an idle series still has figures to show.
fn remove_longest_idle(named: &mut BTreeMap<String, TimeSeries>, now: u64) {
    let mut idle: Vec<_> = named
        .iter()
        .filter(|(_, series)| series.last_noted() + IDLE_S <= now)
        .map(|(name, series)| (series.last_noted(), name.clone()))
        .collect();
    idle.sort_unstable();
    idle.truncate(named.len() / 8);

    for (_, name) in idle {
        named.remove(&name);
    }
}

fn truncated(name: &str) -> &str {
    let end = (0..=name.len().min(NAME_BYTES_MAX)).rfind(|end| name.is_char_boundary(*end));
    &name[..end.unwrap_or(0)]
}

/// The count with more engines missing.
fn worse(
    one: Option<UpAndTotalEngines>,
    other: Option<UpAndTotalEngines>,
) -> Option<UpAndTotalEngines> {
    let counts = one.into_iter().chain(other);
    counts.max_by_key(|count| count.all - count.up)
}

impl TimeSeries {
    fn of(subject: SeriesScope<'_>) -> Self {
        let resolutions = subject.resolutions().iter();
        Self(
            resolutions
                .map(|resolution| (*resolution, VecDeque::new()))
                .collect(),
        )
    }

    fn steps(&self, wanted: Resolution) -> Option<&VecDeque<TimeBucket>> {
        let (_, steps) = self
            .0
            .iter()
            .find(|(resolution, _)| *resolution == wanted)?;
        Some(steps)
    }

    /// The start of the latest step.
    fn last_noted(&self) -> u64 {
        let latest = self.0.iter().filter_map(|(_, steps)| steps.back());
        latest.map(|step| step.start).max().unwrap_or(0)
    }

    fn has_expired(&self, now: u64) -> bool {
        self.0.iter().all(|(resolution, steps)| {
            steps
                .back()
                .is_none_or(|step| step.start + resolution.span_s <= now)
        })
    }

    fn change(&mut self, time: u64, change: impl Fn(&mut TimeBucket)) {
        for (resolution, steps) in &mut self.0 {
            let start = time - time % resolution.step_s;
            let position = steps.partition_point(|step| step.start < start);
            if steps.get(position).is_none_or(|step| step.start != start) {
                let step = TimeBucket::default();
                steps.insert(position, TimeBucket { start, ..step });
            }

            change(&mut steps[position]);
            if steps.len() as u64 > resolution.span_s / resolution.step_s + 1 {
                steps.pop_front();
            }
        }
    }
}

#[cfg(test)]
mod tests;
