//! Compares routing policies on a trace file that the user provides.

use std::path::Path;

use anyhow::{Result, ensure};
use simulator::engine::EngineConfig;

use crate::Report;
use crate::fleet::engines::models::EngineModel;
use crate::fleet::replay::setup::{PAUSE_MAX, ReplaySetup};
use crate::fleet::results::compare::{self, Comparison, ComparisonOptions};
use crate::fleet::traffic::generator;
use crate::fleet::traffic::trace::{ArrivalTiming, Trace};

pub(super) const SEEDS: [u64; 6] = [3, 4, 5, 6, 7, 8];

/// A trace whose own rate is this many times what the engines can serve has its times in another unit.
const OVERLOAD_MAX: f64 = 20.0;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// How many engines.
    #[arg(long, default_value_t = 8, requires = "trace")]
    engines: usize,
    /// Tokens of each engine's KV cache. Default: what --engine has.
    #[arg(long, requires = "trace")]
    kv_tokens: Option<usize>,
    /// Requests per second, or users if the trace has sessions with pauses. Default: the trace's own
    /// rate, or four users an engine.
    #[arg(long, requires = "trace")]
    load: Option<f64>,
    #[arg(long, value_enum, default_value = "base", requires = "trace")]
    engine: EngineModel,
    /// Tokens for which an id of `hash_ids` stands. Default: what fits the lengths of the prompts.
    #[arg(long, requires = "trace", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    block_tokens: Option<u32>,
    /// Longer pauses of a session are cut to this many seconds.
    #[arg(long, default_value_t = PAUSE_MAX as u32, requires = "trace")]
    pause_max: u32,
    /// Sends only so many requests. Default: all, or 6000 of sessions.
    #[arg(long, requires = "trace")]
    requests: Option<usize>,
    #[command(flatten)]
    contest: ComparisonOptions,
}

pub(crate) fn run(path: &Path, args: &Options, seeds: &[u64]) -> Result<Report> {
    let engines = args.engines;
    let trace = Trace::read(path, args.block_tokens)?;

    let mut engine = args.engine.config();
    engine.kv_tokens = args.kv_tokens.unwrap_or(engine.kv_tokens);
    let load = match args.load {
        Some(load) => load,
        None => own_load(&trace, path, &engine, engines)?,
    };
    let setup = args.contest.apply(ReplaySetup {
        pause_max: f64::from(args.pause_max),
        requests_max: args.requests,
        ..ReplaySetup::new(engine, engines, load)
    });

    let seeds = if seeds.is_empty() { &SEEDS } else { seeds };
    let title = format!("{}, means of {} seeds", path.display(), seeds.len());
    let mut report = compare::report(title, &args.contest.pickers);
    trace.notes.iter().for_each(|note| report.note(note));

    let sessions = trace.requests.iter().filter(|it| !it.is_later_turn).count();
    if trace.timing == ArrivalTiming::Sessions && load > sessions as f64 {
        report.note(format!(
            "the trace has only {sessions} sessions, so there are no more users than that"
        ));
    }

    let name = format!("{engines} engines, {load:.2}");
    let comparison = Comparison::measure(&trace, &setup, seeds, &args.contest)?;
    comparison.add_to(&mut report, &name);
    Ok(report)
}

/// The load of a trace for which the user gives none.
pub(crate) fn own_load(
    trace: &Trace,
    path: &Path,
    engine: &EngineConfig,
    engines: usize,
) -> Result<f64> {
    if trace.timing == ArrivalTiming::Sessions {
        return Ok(4.0 * engines as f64);
    }

    let path = path.display();
    let requests = trace.requests.len();
    let span = trace.requests[requests - 1].seconds - trace.requests[0].seconds;
    ensure!(
        trace.timing != ArrivalTiming::Poisson && span > 0.0,
        "{path} has no usable timestamps: give requests per second with --load"
    );

    let rate = requests as f64 / span;
    let most = engines as f64 * generator::load_of_engine(trace, engine, 1.0, 1.0);
    ensure!(
        rate <= OVERLOAD_MAX * most,
        "{path} has {requests} requests in {span:.3} s, and {engines} engines serve about {most:.1} a \
         second. Timestamps are read as milliseconds: if they are seconds, give --load {:.3}. \
         Otherwise give more --engines, or a lower --load",
        rate / 1e3
    );
    Ok(rate)
}
