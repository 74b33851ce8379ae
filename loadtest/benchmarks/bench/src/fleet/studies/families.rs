//! Compares routing policies on families of generated traffic, which are grouped into four sets.
//!
//! A family is a range for each number of a [`TrafficShape`], and the conditions of its fleet. Each of its rows
//! draws the numbers, the engines and the load from a seed.

mod blind;
#[cfg(test)]
mod hybrid_tests;
mod situations;
mod usual;

use std::fs;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;

use super::{drawn, published};
use crate::Report;
use crate::fleet::engines::models::EngineModel;
use crate::fleet::replay::setup::ReplaySetup;
use crate::fleet::results::chart::Chart;
use crate::fleet::results::compare::{self, Comparison, ComparisonOptions, KvatlasVariant};
use crate::fleet::results::figures::LatencyMetric;
use crate::fleet::results::summary::{self, ComparisonGroup};
use crate::fleet::routers::rivals::RivalRoutingPolicy;
use crate::fleet::traffic::generator::{TrafficShape, TrafficShapeOptions, load_of_engine};
use crate::fleet::traffic::trace::{ArrivalTiming, Trace, hash_of};

/// Sessions take this many requests of each user to fill the caches.
const REQUESTS_OF_USER: f64 = 40.0;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(long, value_enum, default_value = "reported")]
    set: FamilySet,
    /// Rows of each family.
    #[arg(long, default_value_t = 4)]
    rows: u64,
    /// The number of the first row. Other numbers give other traffic.
    #[arg(long, default_value_t = 0)]
    first_row: u64,
    /// Each seed is a run. Rivals are tuned on 1 and 2.
    #[arg(long, value_delimiter = ',', default_values_t = [3, 4, 5])]
    seed: Vec<u64>,
    /// Only families whose name contains this.
    #[arg(long, default_value = "")]
    only: String,
    /// Multiplies the users or the rate of each row, for example to study overload.
    #[arg(long, default_value_t = 1.0)]
    load_factor: f64,
    /// Writes a bar chart of the mean time to first token to this SVG file.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["no_rivals", "rule_only"])]
    chart: Option<PathBuf>,
    #[command(flatten)]
    contest: ComparisonOptions,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum FamilySet {
    /// The families on which the cost is tuned.
    Tuning,
    /// The families that are only reported. Never tune on them.
    Reported,
    /// Fleets in which estimates cannot know the caches. Tune only on rows below 9000.
    Blind,
    /// What fleets go through, and the benchmark that llm-d has published.
    Situations,
}

impl FamilySet {
    fn families(self) -> &'static [TrafficFamily] {
        match self {
            Self::Tuning => usual::TUNING,
            Self::Reported => usual::REPORTED,
            Self::Blind => blind::FAMILIES,
            Self::Situations => situations::FAMILIES,
        }
    }
}

/// The least and the most of a number, whose logarithm is drawn evenly.
type Range = (f64, f64);

struct TrafficFamily {
    name: &'static str,
    models: &'static [EngineModel],
    prefixes: Range,
    prefix_tokens: Range,
    opening_tokens: Range,
    spread: Range,
    turns: Range,
    added_tokens: Range,
    reply_tokens: Range,
    pause_seconds: Range,
    /// See [`load_of_engine`].
    busy: Range,
    filled: Range,
    details: TrafficShapeOptions,
    /// Fewer are taken, down to the first number, if their users would need more requests than a row has.
    engines: &'static [usize],
    /// A row has at least the first number. Sessions take up to the second.
    requests: (usize, usize),
    conditions: fn(&mut ReplaySetup),
}

/// One draw from a family.
struct FamilySample {
    name: String,
    trace: Trace,
    setup: ReplaySetup,
    conditions: fn(&mut ReplaySetup),
}

impl TrafficFamily {
    fn row(&self, number: u64, load_factor: f64) -> FamilySample {
        let mut random = SmallRng::seed_from_u64(hash_of((self.name, number)));
        let model = *self.models.choose(&mut random).expect("it has models");
        let engines = *self.engines.choose(&mut random).expect("there are sizes");

        let shape = self.draw_shape(&mut random);
        let mut draw = |(least, most): Range| drawn::between(least, most, &mut random);
        let (busy, filled) = (draw(self.busy), draw(self.filled));

        let (requests_min, requests_max) = self.requests;

        // Users need more sessions than they get through.
        let engine = model.config();
        let requests = if shape.turns > 1.0 {
            2 * requests_max
        } else {
            requests_min
        };
        let context_max = (engine.kv_tokens / 2).min(131_072) as u32;
        let trace = shape.generate(requests, context_max, &mut random);

        let load_of_engine = load_factor * load_of_engine(&trace, &engine, busy, filled);
        let (engines, load) = match trace.timing {
            ArrivalTiming::Sessions => {
                let most = requests_max as f64 / REQUESTS_OF_USER / load_of_engine;
                let engines = engines.min(most as usize).max(self.engines[0]);
                (engines, (engines as f64 * load_of_engine).ceil())
            }
            _ => (
                engines,
                (10.0 * engines as f64 * load_of_engine).ceil() / 10.0,
            ),
        };
        let requests = ((load * REQUESTS_OF_USER) as usize).clamp(requests_min, requests_max);

        FamilySample {
            name: format!("{} {number}, {engines} {model}", self.name),
            setup: ReplaySetup {
                requests_max: Some(requests),
                ..ReplaySetup::new(engine, engines, load)
            },
            trace,
            conditions: self.conditions,
        }
    }

    fn draw_shape(&self, random: &mut SmallRng) -> TrafficShape {
        let mut draw = |(least, most): Range| drawn::between(least, most, random);
        TrafficShape {
            prefixes: draw(self.prefixes),
            prefix_tokens: draw(self.prefix_tokens),
            opening_tokens: draw(self.opening_tokens),
            spread: draw(self.spread),
            turns: draw(self.turns),
            added_tokens: draw(self.added_tokens),
            reply_tokens: draw(self.reply_tokens),
            pause_seconds: draw(self.pause_seconds),
            details: self.details,
        }
    }
}

impl FamilySample {
    fn published(number: u64, load_factor: f64) -> Self {
        let (trace, mut setup) = published::traffic(number);
        setup.load *= load_factor;
        Self {
            name: format!("{} {number}, {} base", published::NAME, setup.engines),
            trace,
            setup,
            conditions: published::add_proxy,
        }
    }

    fn measure(self, args: &Args, report: &mut Report) -> Result<Comparison> {
        let mut setup = args.contest.apply(self.setup);
        (self.conditions)(&mut setup);

        let comparison = Comparison::measure(&self.trace, &setup, &args.seed, &args.contest)?;
        let name = format!("{}, {:.1}", self.name, setup.load);
        comparison.add_to(report, &name);

        if args.set == FamilySet::Situations {
            for simpler in [
                KvatlasVariant::ByLoad.name(),
                RivalRoutingPolicy::RoundRobin.name(),
            ] {
                for latency in LatencyMetric::ALL {
                    comparison.check_against(simpler, latency, report, &name);
                }
            }
        }
        Ok(comparison)
    }
}

pub(crate) fn run(args: &Args) -> Result<Vec<Report>> {
    let load_factor = args.load_factor;
    ensure!(
        (0.1..=10.0).contains(&load_factor),
        "--load-factor is {load_factor}; give 0.1 to 10"
    );

    let title = format!("Generated traffic, means of {} seeds", args.seed.len());
    let mut report = compare::report(title, &args.contest.pickers);
    let mut groups = Vec::new();
    let mut add_group = |name: &'static str, row_of: &dyn Fn(u64) -> FamilySample| -> Result<()> {
        if name.contains(&args.only) {
            let numbers = (args.first_row..).take(args.rows as usize);
            let rows = numbers.map(|number| row_of(number).measure(args, &mut report));
            let rows = rows.collect::<Result<_>>()?;
            groups.push(ComparisonGroup { name, rows });
        }
        Ok(())
    };

    for family in args.set.families() {
        add_group(family.name, &|number| family.row(number, load_factor))?;
    }
    if args.set == FamilySet::Situations {
        add_group(published::NAME, &|number| {
            FamilySample::published(number, load_factor)
        })?;
    }
    ensure!(
        !groups.is_empty() && args.rows > 0,
        "no row of this set has {:?} in its name",
        args.only
    );

    // The study takes minutes, so its tables are printed even if the chart cannot be written.
    if let Some(path) = &args.chart
        && let Err(error) = fs::write(path, Chart(&groups).to_string())
    {
        report.finding(format!("cannot write {}: {error}", path.display()));
    }
    Ok([report]
        .into_iter()
        .chain(summary::report(&groups))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_workload_is_deterministic_and_fits_its_engines() {
        let tenants = &usual::TUNING[1];
        let [first, again, other] = [0, 0, 1].map(|number| tenants.row(number, 1.0));

        assert!(first.trace == again.trace && first.name == again.name);
        assert!(first.trace != other.trace);
        first.setup.validate(&first.trace).unwrap();

        // Tenants share their prefixes, but no prompt comes twice.
        let last = first.trace.requests.last().unwrap();
        assert!(0 < last.repeated_tokens && last.repeated_tokens < last.prompt_tokens);
    }

    #[test]
    fn situation_and_blind_workloads_have_valid_setups() {
        for family in [FamilySet::Situations, FamilySet::Blind]
            .into_iter()
            .flat_map(FamilySet::families)
        {
            let short = TrafficFamily {
                requests: (50, 50),
                ..*family
            };
            let mut row = short.row(0, 1.0);
            (row.conditions)(&mut row.setup);

            let checked = row.setup.validate(&row.trace);
            assert!(checked.is_ok(), "{}: {checked:?}", family.name);
        }
    }
}
