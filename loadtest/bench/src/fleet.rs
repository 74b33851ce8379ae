//! The published fleet benchmark in virtual time: an hour of it takes seconds.
//!
//! ```text
//!  Workload ─▶ way ─▶ Router ──────────▶ engines (simulated vLLM)
//!  stages      client  │ ▲ pick            │        │
//!                      │ └── loads ◀───────┘ scrape │ KV events, some milliseconds later
//!                      └──▶ Caches: indexer-state ─▶ scorer-index
//! ```
//! State, index, block keys and the router are the production code. Engines, the client's latency and
//! the clock are simulated. Equal options give equal reports, unless the router itself draws lots.

mod caches;
mod figures;
mod metrics;
mod options;
mod pickers;
mod queue;
mod router;
mod simulation;
mod situations;
mod traces;
mod workload;

use anyhow::Result;
use rayon::prelude::*;

pub use figures::{StageFigures, Summary, Totals};
pub use options::{Absence, FleetOptions, STEP_SECONDS};
pub use router::Strategy;
pub use simulation::{Fleet, FleetOutcome};
pub(crate) use traces::{BLOCK_TOKENS, Trace};
pub use workload::{Stage, Workload};

use crate::Report;

/// What is simulated.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Decides arrivals, ways and ties; each seed is a run. Default: 42, and 3 to 8 for a trace.
    #[arg(long, value_delimiter = ',')]
    seed: Vec<u64>,
    /// The strategies; default: those of the published report.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Strategy::PUBLISHED)]
    strategy: Vec<Strategy>,
    /// How many engines. Rates, customers and the gateway's limit grow with them.
    #[arg(long, default_value_t = 8)]
    engines: usize,
    /// Tokens of each engine's KV cache. Default: 307328, or what --engine has.
    #[arg(long)]
    kv_tokens: Option<usize>,
    /// A stage as RATExSECONDS, at 8 engines; may be given several times. Default: the
    /// published sixteen.
    #[arg(long)]
    stage: Vec<Stage>,
    /// Prints every stage.
    #[arg(long)]
    stages: bool,
    /// Prints instead how long a decision takes: parsing, block keys, lookup and choice.
    #[arg(long)]
    costs: bool,
    #[command(flatten)]
    trace: traces::TraceArgs,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Situations that fleets know, with ours and simpler strategies: one table.
    Situations(situations::Args),
    /// Public traces, with ours and with published policies: all rows and a summary.
    Traces(Box<traces::TableArgs>),
    /// Generated traffic of many shapes, with ours and with published policies: all rows and a summary.
    Families(traces::families::Args),
    /// A load that rises fourfold and falls again, with autoscalers that start and stop engines.
    Scaling(traces::scaling::Args),
    /// A steady load with an autoscaler, which must settle whatever limits the engines.
    Steady(traces::steady::Args),
    /// Ten clusters whose demand moves with the hour, with peers and with simpler policies.
    Clusters(traces::clusters::Args),
}

const COLUMNS: &[&str] = &[
    "strategy",
    "seed",
    "requests/s",
    "output tok/s",
    "TTFT mean s",
    "P90 s",
    "ITL ms",
    "queue",
    "hits %",
    "predictions off by tokens",
];

pub(crate) fn run(args: &Args) -> Result<Vec<Report>> {
    Ok(match &args.command {
        Some(Command::Situations(args)) => vec![situations::run(args)?],
        Some(Command::Traces(args)) => traces::run_table(args)?,
        Some(Command::Families(args)) => traces::families::run(args)?,
        Some(Command::Scaling(args)) => vec![traces::scaling::run(args)?],
        Some(Command::Steady(args)) => vec![traces::steady::run(args)?],
        Some(Command::Clusters(args)) => vec![traces::clusters::run(args)?],
        None if args.trace.trace.is_some() => {
            let report = traces::run_one(&args.trace, &args.seed, args.engines, args.kv_tokens)?;
            vec![report]
        }
        None => vec![run_published(args)?],
    })
}

fn run_published(args: &Args) -> Result<Report> {
    let kv_tokens = args.options(0).kv_tokens;
    let title = format!("{} simulated engines of {kv_tokens} tokens", args.engines);
    if args.costs {
        return costs(args, title);
    }
    let mut report = Report::new(title, COLUMNS);
    let published = args.engines == 8 && args.stage.is_empty() && kv_tokens == 307_328;
    for strategy in &args.strategy {
        let run = |seed: &u64| Fleet::new(&args.options(*seed), *strategy)?.run();
        let outcomes: Vec<_> = args.seeds().par_iter().map(run).collect::<Result<_>>()?;
        for (seed, outcome) in args.seeds().iter().zip(outcomes) {
            if args.stages {
                for stage in &outcome.stages {
                    report.row(row(*strategy, seed, &stage.rate, &stage.summary));
                }
            }
            let summary = Summary::of(&outcome.stages);
            report.row(row(*strategy, seed, &"all", &summary));
        }
        if let Some(figures) = strategy.published().filter(|_| published) {
            let labels = [strategy.to_string(), "published".into(), "all".into()];
            let figures = figures.into_iter().chain(["", ""]).map(str::to_owned);
            report.row(labels.into_iter().chain(figures));
        }
    }
    Ok(report)
}

/// Runs are sequential, because decisions are timed by the wall clock.
fn costs(args: &Args, title: String) -> Result<Report> {
    let columns = ["strategy", "requests/s", "decision p50 us", "p99 us"];
    let mut report = Report::new(title, &columns);
    for strategy in &args.strategy {
        for seed in args.seeds() {
            let mut options = args.options(*seed);
            // With the published replies, 1,000 engines take some 5 GB.
            options.workload.reply_tokens = 100;
            let outcome = Fleet::new(&options, *strategy)?.run()?;
            for stage in outcome.stages {
                let [p50, p99] = stage.decision_us.map(|us| format!("{us:.0}"));
                report.row([strategy.to_string(), stage.rate.to_string(), p50, p99]);
            }
        }
    }
    Ok(report)
}

fn row(
    strategy: Strategy,
    seed: &u64,
    rate: &dyn std::fmt::Display,
    figures: &Summary,
) -> [String; 10] {
    [
        strategy.to_string(),
        seed.to_string(),
        rate.to_string(),
        format!("{:.0}", figures.output_tokens_per_second),
        format!("{:.3}", figures.ttft_mean),
        format!("{:.3}", figures.ttft_p90),
        format!("{:.1}", figures.itl_mean * 1e3),
        format!("{:.1}", figures.wait_queue),
        format!("{:.1}", figures.hit_rate * 100.0),
        format!("{:.0}", figures.prediction_error),
    ]
}

impl Args {
    fn seeds(&self) -> &[u64] {
        if self.seed.is_empty() {
            &[42]
        } else {
            &self.seed
        }
    }

    fn options(&self, seed: u64) -> FleetOptions {
        let mut options = FleetOptions {
            seed,
            engines: self.engines,
            ..FleetOptions::default()
        };
        options.kv_tokens = self.kv_tokens.unwrap_or(options.kv_tokens);
        let scaled = |number: usize| (number * self.engines / 8).max(1);
        let scaled_u32 = |number: u32| u32::try_from(scaled(number as usize)).unwrap_or(u32::MAX);
        options.in_flight_limit = options.in_flight_limit.map(scaled);
        let workload = &mut options.workload;
        if !self.stage.is_empty() {
            workload.stages.clone_from(&self.stage);
        }
        workload.customers = scaled_u32(workload.customers);
        for stage in workload.stages.iter_mut().chain([&mut workload.warm_up]) {
            stage.rate = scaled_u32(stage.rate);
        }
        options
    }
}
