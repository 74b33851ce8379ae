//! Families of generated traffic. The cost is tuned on one set of them, and reported on the other.
//!
//! A family is a range for each number of a [`Shape`]. Each of its rows draws the numbers, the engines and
//! the load from a seed. Both sets have many short requests, small agents in full caches, prompts of mixed
//! sizes in small caches, and slow prefill.

use std::fs;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};

use super::Routers;
use super::chart::Chart;
use super::compare::{self, Comparison};
use super::generator::{Shape, load_of_engine};
use super::rows::EngineModel::{self, Base, Fast, Large, Moe, Slow, Small};
use super::setup::Setup;
use super::summary::{self, Group};
use super::trace::{Timing, Trace, hash_of};
use crate::Report;

/// A row has at least the first number of requests. Sessions take up to the second to fill the caches.
const REQUESTS: (usize, usize) = (6_000, 16_000);
const REQUESTS_OF_USER: f64 = 40.0;

/// Fewer engines are taken if their users would need more requests than a row has.
const ENGINES: [usize; 4] = [4, 4, 8, 12];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(long, value_enum, default_value = "reported")]
    set: Set,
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
    #[arg(long, value_name = "FILE", conflicts_with = "no_rivals")]
    chart: Option<PathBuf>,
    #[command(flatten)]
    routers: Routers,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Set {
    /// The families on which the cost is tuned.
    Tuning,
    /// The families that are only reported. Never tune on them.
    Reported,
}

/// The least and the most of a number, whose logarithm is drawn evenly.
type Range = (f64, f64);

struct Family {
    name: &'static str,
    set: Set,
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
}

/// Requests without later turns or shared prefixes.
const SINGLE: Family = Family {
    name: "",
    set: Set::Tuning,
    models: &[Base, Base, Moe, Large],
    prefixes: (1.0, 1.0),
    prefix_tokens: (1.0, 1.0),
    opening_tokens: (300.0, 2_000.0),
    spread: (0.3, 1.0),
    turns: (1.0, 1.0),
    added_tokens: (1.0, 1.0),
    reply_tokens: (80.0, 400.0),
    pause_seconds: (1.0, 1.0),
    busy: (0.6, 1.0),
    filled: (1.0, 1.0),
};

/// Agents with a common prefix, which call tools between their turns.
const AGENTS: Family = Family {
    models: &[Base, Base, Small, Moe],
    prefixes: (1.0, 4.0),
    prefix_tokens: (500.0, 4_000.0),
    opening_tokens: (500.0, 3_000.0),
    turns: (6.0, 20.0),
    added_tokens: (100.0, 600.0),
    reply_tokens: (50.0, 250.0),
    pause_seconds: (2.0, 15.0),
    busy: (0.7, 0.9),
    filled: (0.7, 1.05),
    ..SINGLE
};

const FAMILIES: [Family; 14] = [
    Family {
        name: "short chats",
        ..SINGLE
    },
    Family {
        name: "tenants",
        prefixes: (20.0, 300.0),
        prefix_tokens: (500.0, 4_000.0),
        opening_tokens: (100.0, 800.0),
        reply_tokens: (20.0, 150.0),
        busy: (0.4, 0.8),
        ..SINGLE
    },
    Family {
        name: "long replies",
        opening_tokens: (200.0, 1_500.0),
        reply_tokens: (600.0, 2_000.0),
        ..SINGLE
    },
    Family {
        name: "small agents",
        ..AGENTS
    },
    Family {
        name: "teams",
        models: &[Small, Small, Base],
        prefixes: (4.0, 30.0),
        opening_tokens: (1_000.0, 6_000.0),
        spread: (1.0, 1.5),
        turns: (2.0, 8.0),
        ..AGENTS
    },
    Family {
        name: "slow agents",
        models: &[Slow],
        busy: (0.4, 0.8),
        filled: (0.4, 0.9),
        ..AGENTS
    },
    Family {
        name: "assistants",
        models: &[Base, Fast, Small, Large],
        prefix_tokens: (100.0, 1_500.0),
        opening_tokens: (50.0, 500.0),
        turns: (2.0, 6.0),
        added_tokens: (20.0, 200.0),
        reply_tokens: (150.0, 500.0),
        pause_seconds: (8.0, 30.0),
        busy: (0.3, 0.8),
        ..AGENTS
    },
    Family {
        name: "completions",
        set: Set::Reported,
        opening_tokens: (500.0, 4_000.0),
        spread: (0.02, 0.4),
        reply_tokens: (30.0, 300.0),
        busy: (0.7, 1.0),
        ..SINGLE
    },
    Family {
        name: "reasoning",
        set: Set::Reported,
        prefix_tokens: (100.0, 1_000.0),
        opening_tokens: (100.0, 3_000.0),
        spread: (0.5, 1.2),
        reply_tokens: (1_000.0, 4_000.0),
        ..SINGLE
    },
    Family {
        name: "documents",
        set: Set::Reported,
        models: &[Base, Moe, Large, Fast],
        prefixes: (10.0, 100.0),
        prefix_tokens: (3_000.0, 16_000.0),
        opening_tokens: (50.0, 2_000.0),
        reply_tokens: (40.0, 400.0),
        busy: (0.3, 0.7),
        ..SINGLE
    },
    Family {
        name: "tool loops",
        set: Set::Reported,
        prefix_tokens: (200.0, 8_000.0),
        opening_tokens: (300.0, 5_000.0),
        turns: (10.0, 40.0),
        added_tokens: (50.0, 400.0),
        reply_tokens: (30.0, 150.0),
        pause_seconds: (1.0, 20.0),
        filled: (0.8, 1.1),
        ..AGENTS
    },
    Family {
        name: "swarms",
        set: Set::Reported,
        models: &[Small],
        prefixes: (2.0, 60.0),
        prefix_tokens: (300.0, 6_000.0),
        opening_tokens: (500.0, 8_000.0),
        spread: (0.9, 1.7),
        turns: (1.5, 5.0),
        reply_tokens: (100.0, 600.0),
        pause_seconds: (0.5, 8.0),
        ..AGENTS
    },
    Family {
        name: "slow coders",
        set: Set::Reported,
        models: &[Slow],
        prefix_tokens: (2_000.0, 10_000.0),
        opening_tokens: (300.0, 6_000.0),
        turns: (10.0, 30.0),
        added_tokens: (200.0, 1_200.0),
        reply_tokens: (100.0, 500.0),
        busy: (0.4, 0.85),
        filled: (0.3, 0.9),
        ..AGENTS
    },
    Family {
        name: "rollouts",
        set: Set::Reported,
        models: &[Base, Moe, Fast],
        prefixes: (10.0, 100.0),
        opening_tokens: (20.0, 500.0),
        turns: (3.0, 12.0),
        reply_tokens: (200.0, 900.0),
        pause_seconds: (0.3, 2.0),
        filled: (0.4, 0.85),
        ..AGENTS
    },
];

/// One draw from a family.
struct Row {
    name: String,
    trace: Trace,
    setup: Setup,
}

impl Family {
    fn row(&self, number: u64, load_factor: f64) -> Row {
        let mut random = SmallRng::seed_from_u64(hash_of((self.name, number)));
        let model = *self.models.choose(&mut random).expect("it has models");
        let engines = *ENGINES.choose(&mut random).expect("there are sizes");

        let mut draw = |(least, most): Range| least * (most / least).powf(random.random());
        let shape = Shape {
            prefixes: draw(self.prefixes),
            prefix_tokens: draw(self.prefix_tokens),
            opening_tokens: draw(self.opening_tokens),
            spread: draw(self.spread),
            turns: draw(self.turns),
            added_tokens: draw(self.added_tokens),
            reply_tokens: draw(self.reply_tokens),
            pause_seconds: draw(self.pause_seconds),
        };
        let (busy, filled) = (draw(self.busy), draw(self.filled));

        // Users need more sessions than they get through.
        let engine = model.config();
        let requests = if shape.turns > 1.0 {
            2 * REQUESTS.1
        } else {
            REQUESTS.0
        };
        let context_max = (engine.kv_tokens / 2).min(131_072) as u32;
        let trace = shape.generate(requests, context_max, &mut random);

        let load_of_engine = load_factor * load_of_engine(&trace, &engine, busy, filled);
        let (engines, load) = match trace.timing {
            Timing::Sessions => {
                let most = REQUESTS.1 as f64 / REQUESTS_OF_USER / load_of_engine;
                let engines = engines.min(most as usize).max(ENGINES[0]);
                (engines, (engines as f64 * load_of_engine).ceil())
            }
            _ => (
                engines,
                (10.0 * engines as f64 * load_of_engine).ceil() / 10.0,
            ),
        };
        let requests = ((load * REQUESTS_OF_USER) as usize).clamp(REQUESTS.0, REQUESTS.1);

        Row {
            name: format!("{} {number}, {engines} {model}, {load}", self.name),
            setup: Setup {
                requests_max: Some(requests),
                ..Setup::new(engine, engines, load)
            },
            trace,
        }
    }
}

pub(crate) fn run(args: &Args) -> Result<Vec<Report>> {
    let is_wanted = |family: &&Family| family.set == args.set && family.name.contains(&args.only);
    let families: Vec<_> = FAMILIES.iter().filter(is_wanted).collect();
    ensure!(
        !families.is_empty() && args.rows > 0,
        "no row of this set has {:?} in its name",
        args.only
    );

    let load_factor = args.load_factor;
    ensure!(
        (0.1..=10.0).contains(&load_factor),
        "--load-factor is {load_factor}; give 0.1 to 10"
    );

    let seeds = &args.seed;
    let title = format!("Generated traffic, means of {} seeds", seeds.len());
    let mut report = compare::report(title, &args.routers.pickers);
    let mut groups = Vec::new();
    for family in families {
        let mut rows = Vec::new();
        for number in (args.first_row..).take(args.rows as usize) {
            let Row { name, trace, setup } = family.row(number, load_factor);
            let setup = args.routers.apply(setup);
            let comparison = Comparison::measure(&trace, &setup, seeds, args.routers.contenders)?;
            comparison.add_to(&mut report, &name);
            rows.push(comparison);
        }
        groups.push(Group {
            name: family.name,
            rows,
        });
    }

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
    fn a_row_follows_from_its_number_and_fits_its_engines() {
        let tenants = &FAMILIES[1];
        let [first, again, other] = [0, 0, 1].map(|number| tenants.row(number, 1.0));

        assert!(first.trace == again.trace && first.name == again.name);
        assert!(first.trace != other.trace);
        first.setup.validate(&first.trace).unwrap();

        // Tenants share their prefixes, but no prompt comes twice.
        let last = first.trace.requests.last().unwrap();
        assert!(0 < last.repeated_tokens && last.repeated_tokens < last.prompt_tokens);
    }
}
