//! A steady load under an autoscaler that follows KVAtlas's signal. The number of engines must settle,
//! whether places in the batch, KV cache or prefill speed are the limit.

use std::ops::RangeInclusive;

use anyhow::{Result, ensure};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rayon::prelude::*;
use simulator::engine::EngineConfig;

use super::autoscaler::{AutoscaledEngines, Autoscaler, AutoscalerInterval, Signal};
use crate::Report;
use crate::fleet::engines::models::EngineModel;
use crate::fleet::replay::setup::{PickerOptions, ReplaySetup};
use crate::fleet::results::figures::Figures;
use crate::fleet::traffic::generator::{TrafficShape, TrafficShapeOptions, load_of_engine};
use crate::fleet::traffic::trace::{ArrivalTiming, Trace, hash_of};

const COLUMNS: [&str; 8] = [
    "row",
    "least engines",
    "most engines",
    "least signal",
    "most signal",
    "TTFT mean s",
    "P90 s",
    "engines, every 2 minutes",
];

/// The periods between two figures of the last column.
const LISTED_PERIODS: usize = 8;

/// The most engines, as a multiple of the load.
const ENGINES_PER_LOAD_MAX: f64 = 6.0;

/// More engines than this multiple of the load are a waste.
const SENSIBLE_ENGINES_PER_LOAD: f64 = 3.0;

/// There are as many users as keep engines this busy. More users would only wait for each other.
const BUSY_WITH_USERS: f64 = 0.7;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The load, as the number of engines that it would keep fully busy.
    #[arg(long, default_value_t = 3.0)]
    load: f64,
    /// The engines at the start.
    #[arg(long, default_value_t = 2)]
    engines: usize,
    /// The length of a run. Its second half is measured.
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u32).range(10..=1_000))]
    minutes: u32,
    /// The time that an engine takes to start.
    #[arg(long, default_value_t = 60)]
    start_seconds: u32,
    /// Each seed draws other lengths and limits, and has rows of its own.
    #[arg(long, value_delimiter = ',', default_values_t = [3])]
    seed: Vec<u64>,
    /// Only rows whose name contains this.
    #[arg(long, default_value = "")]
    only: String,
    #[command(flatten)]
    pickers: PickerOptions,
}

/// What keeps an engine from serving more.
#[derive(Debug, Clone, Copy)]
enum EngineBottleneck {
    Batch,
    Cache,
    Prefill,
}

struct SteadyLoadCase {
    limit: EngineBottleneck,
    /// A fixed number of users, who each wait for their answer. Otherwise the rate is fixed.
    has_users: bool,
    is_streamed: bool,
    seed: u64,
}

/// The whole course of a run, and the figures of its second half.
struct AutoscalingRunResult {
    periods: Vec<AutoscalerInterval>,
    figures: Figures,
}

pub(crate) fn run(args: &Args) -> Result<Report> {
    let load = args.load;
    ensure!(
        (0.5..=100.0).contains(&load),
        "--load is {load}; give 0.5 to 100"
    );
    ensure!(args.engines > 0, "--engines is 0; give at least 1");

    let mut rows: Vec<_> = args
        .seed
        .iter()
        .copied()
        .flat_map(SteadyLoadCase::all)
        .collect();
    rows.retain(|row| row.name().contains(&args.only));
    ensure!(!rows.is_empty(), "no row's name contains {:?}", args.only);

    let outcomes = rows.par_iter().map(|row| row.measure(args));
    let outcomes: Vec<_> = outcomes.collect::<Result<_>>()?;

    let title = format!("A steady load of {load} engines, in the second half of each run");
    let mut report = Report::new(title, &COLUMNS);
    for (row, outcome) in rows.iter().zip(&outcomes) {
        outcome.add_to(&mut report, &row.name(), &row.sensible_engines(load));
    }
    Ok(report)
}

impl SteadyLoadCase {
    fn all(seed: u64) -> Vec<Self> {
        let mut rows = Vec::new();
        for limit in [
            EngineBottleneck::Batch,
            EngineBottleneck::Cache,
            EngineBottleneck::Prefill,
        ] {
            for has_users in [false, true] {
                rows.extend([true, false].map(|is_streamed| Self {
                    limit,
                    has_users,
                    is_streamed,
                    seed,
                }));
            }
        }
        rows
    }

    fn name(&self) -> String {
        let limit = format!("{:?}", self.limit).to_lowercase();
        let clients = if self.has_users { "users" } else { "rate" };
        let answers = if self.is_streamed {
            "streamed"
        } else {
            "unstreamed"
        };
        format!("{limit}, {clients}, {answers}, {}", self.seed)
    }

    /// Users send less with fewer engines and more with more, while a fixed rate piles up.
    fn sensible_engines(&self, load: f64) -> RangeInclusive<usize> {
        let slack = if self.has_users { BUSY_WITH_USERS } else { 1.0 };
        let most = SENSIBLE_ENGINES_PER_LOAD * load / slack;
        (slack * load).ceil() as usize..=most.ceil() as usize
    }

    fn measure(&self, args: &Args) -> Result<AutoscalingRunResult> {
        let seconds = 60.0 * f64::from(args.minutes);
        let (trace, setup) = self.traffic(args, seconds);
        setup.validate(&trace)?;

        let autoscaler = Autoscaler {
            signal: Signal::EnginesNeeded,
            target: 1.0,
        };
        let deployment = AutoscaledEngines::new(args.engines, args.start_seconds.into());
        let (mut periods, mut records) = autoscaler.run(&trace, &setup, deployment);

        periods.retain(|period| period.end <= seconds);
        records.retain(|(_, record)| record.sent >= seconds / 2.0);
        ensure!(
            !records.is_empty(),
            "no request is sent: give more --minutes"
        );
        let figures = Figures::of(&records);
        Ok(AutoscalingRunResult { periods, figures })
    }

    fn traffic(&self, args: &Args, seconds: f64) -> (Trace, ReplaySetup) {
        let mut random = SmallRng::seed_from_u64(hash_of((self.limit as u8, self.seed)));
        let (shape, engine) = self.limit.draw(&mut random);
        let context_max = (engine.kv_tokens / 2) as u32;

        // Users send faster if they get more engines, so the trace has requests to spare.
        let sample = shape.generate(500, context_max, &mut random);
        let rate = args.load * load_of_engine(&sample, &engine, 1.0, 1.0);
        let mut trace = shape.generate((4.0 * rate * seconds) as usize, context_max, &mut random);

        let load = if self.has_users {
            trace.timing = ArrivalTiming::Sessions;
            let users = load_of_engine(&trace, &engine, BUSY_WITH_USERS, 1.0);
            (users * args.load / BUSY_WITH_USERS).ceil()
        } else {
            rate
        };

        let engines = args
            .engines
            .max((ENGINES_PER_LOAD_MAX * args.load) as usize);
        let mut setup = ReplaySetup {
            requests_max: Some(usize::MAX),
            end_seconds: seconds,
            pickers: args.pickers,
            seed: self.seed,
            ..ReplaySetup::new(engine, engines, load)
        };
        setup.clients.unstreamed = if self.is_streamed { 0.0 } else { 1.0 };
        (trace, setup)
    }
}

impl EngineBottleneck {
    /// New prompts, and an engine on which they meet this limit first.
    fn draw(self, random: &mut SmallRng) -> (TrafficShape, EngineConfig) {
        let mut engine = EngineModel::Base.config();
        let (prompt_tokens, reply_tokens) = match self {
            Self::Batch => {
                engine.max_num_seqs = random.random_range(2..=16);
                (100.0..500.0, 150.0..400.0)
            }
            Self::Cache => {
                engine = EngineModel::Fast.config();
                engine.kv_tokens = random.random_range(80_000..160_000);
                (6_000.0..10_000.0, 300.0..600.0)
            }
            Self::Prefill => (8_000.0..14_000.0, 4.0..16.0),
        };

        let shape = TrafficShape {
            prefixes: 1.0,
            prefix_tokens: 1.0,
            opening_tokens: random.random_range(prompt_tokens),
            spread: 0.3,
            turns: 1.0,
            added_tokens: 1.0,
            reply_tokens: random.random_range(reply_tokens),
            pause_seconds: 1.0,
            details: TrafficShapeOptions::USUAL,
        };
        (shape, engine)
    }
}

impl AutoscalingRunResult {
    fn add_to(&self, report: &mut Report, name: &str, sensible: &RangeInclusive<usize>) {
        let settled = &self.periods[self.periods.len() / 2..];
        let engines = || settled.iter().map(|period| period.engines);
        let least = engines().min().unwrap_or(0);
        let most = engines().max().unwrap_or(0);
        report.check(most - least <= 1, || {
            format!(
                "{name}: the engines move between {least} and {most}; expected is a range of one"
            )
        });
        report.check(
            sensible.contains(&least) && sensible.contains(&most),
            || {
                let start = sensible.start();
                let end = sensible.end();
                format!(
                    "{name}: there are {least} to {most} engines; expected are {start} to {end}"
                )
            },
        );

        let signals = || settled.iter().map(|period| period.signal);
        let listed = self.periods.iter().step_by(LISTED_PERIODS);
        let course: Vec<_> = listed.map(|period| period.engines.to_string()).collect();
        report.row([
            name.to_owned(),
            least.to_string(),
            most.to_string(),
            format!("{:.2}", signals().fold(f64::INFINITY, f64::min)),
            format!("{:.2}", signals().fold(0.0, f64::max)),
            format!("{:.3}", self.figures.ttft_mean),
            format!("{:.3}", self.figures.ttft_p90),
            course.join(" "),
        ]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_report_requires_the_engine_count_to_settle_in_range() {
        let is_clean = |course: [usize; 4]| {
            let period = |engines| AutoscalerInterval {
                end: 0.0,
                engines,
                signal: 0.0,
            };
            let outcome = AutoscalingRunResult {
                periods: course.map(period).into(),
                figures: Figures::default(),
            };

            let mut report = Report::default();
            outcome.add_to(&mut report, "row", &(3..=9));
            report.is_clean()
        };

        assert!(is_clean([1, 12, 5, 4]));
        assert!(!is_clean([4, 4, 6, 4]));
        assert!(!is_clean([1; 4]));
        assert!(!is_clean([18; 4]));
    }

    #[test]
    fn autoscaling_settles_under_a_batch_limited_load() {
        let args = Args {
            load: 1.5,
            engines: 1,
            minutes: 16,
            start_seconds: 15,
            seed: vec![3],
            only: "batch, users, unstreamed".to_owned(),
            pickers: PickerOptions::default(),
        };

        let report = run(&args).unwrap();

        assert!(report.is_clean(), "{report}");
    }
}
