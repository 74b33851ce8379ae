//! Traces on a simulated fleet: KVAtlas beside published policies, each tuned for the row.
//!
//! ```text
//!  formats ───┐
//!             ├─▶ Trace ─▶ clients ─▶ replay ─▶ shipped, or a rival ─▶ engine, cache ─▶ figures
//!  generator ─┘
//! ```
//! KVAtlas is the shipped router, which `fleet/pickers.rs` runs. Every router knows all caches exactly.

mod autoscaler;
mod cache;
mod chart;
mod clients;
pub(super) mod clusters;
mod compare;
mod engine;
pub(super) mod families;
mod fetching;
mod figures;
mod formats;
mod generator;
mod index;
mod mooncake;
mod replay;
mod rivals;
mod router;
mod rows;
pub(super) mod scaling;
mod setup;
mod shipped;
pub(super) mod steady;
mod summary;
#[cfg(test)]
mod tests;
mod trace;
mod transfers;

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use simulator::engine::EngineConfig;

use self::compare::{Comparison, Contenders};
use self::rows::{EngineModel, ROWS};
use self::setup::{ClientOptions, PAUSE_MAX, PickerOptions, Setup};
use self::summary::Group;
use self::trace::Timing;
use crate::Report;

pub(crate) use formats::BLOCK_TOKENS;
pub(super) use rivals::scaled;
pub(crate) use trace::Trace;

const SEEDS: [u64; 6] = [3, 4, 5, 6, 7, 8];

/// A trace whose own rate is this many times what the engines can serve has its times in another unit.
const OVERLOAD_MAX: f64 = 20.0;

/// One trace of the user's choice.
#[derive(Debug, clap::Args)]
pub(crate) struct TraceArgs {
    /// Replays a trace instead: a file in Mooncake's format, or a checkout of kv-cache-tester or
    /// RAGPulse.
    #[arg(long)]
    pub(crate) trace: Option<PathBuf>,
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
    routers: Routers,
}

/// The published table.
#[derive(Debug, clap::Args)]
pub(crate) struct TableArgs {
    /// A folder with checkouts of Mooncake, kv-cache-tester and RAGPulse.
    folder: PathBuf,
    /// Each seed is a run. Rivals are tuned on 1 and 2.
    #[arg(long, value_delimiter = ',', default_values_t = SEEDS)]
    seed: Vec<u64>,
    /// Only rows whose name contains this.
    #[arg(long, default_value = "")]
    only: String,
    #[command(flatten)]
    routers: Routers,
    #[command(flatten)]
    fetching: fetching::FetchingArgs,
}

#[derive(Debug, clap::Args)]
struct Routers {
    /// With a trace: the requests that an engine runs at the same time, as vLLM's flag. Default: 256.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=4_096))]
    max_num_seqs: Option<u16>,
    #[command(flatten)]
    pickers: PickerOptions,
    #[command(flatten)]
    clients: ClientOptions,
    #[command(flatten)]
    contenders: Contenders,
}

impl Routers {
    fn apply(&self, mut setup: Setup) -> Setup {
        if let Some(sequences) = self.max_num_seqs {
            setup.engine.max_num_seqs = sequences.into();
        }
        Setup {
            pickers: self.pickers,
            clients: self.clients,
            ..setup
        }
    }
}

pub(crate) fn run_one(
    args: &TraceArgs,
    seeds: &[u64],
    engines: usize,
    kv_tokens: Option<usize>,
) -> Result<Report> {
    let path = args.trace.clone().unwrap_or_default();
    let trace = Trace::read(&path, args.block_tokens)?;

    let mut engine = args.engine.config();
    engine.kv_tokens = kv_tokens.unwrap_or(engine.kv_tokens);
    let load = match args.load {
        Some(load) => load,
        None => own_load(&trace, &path, &engine, engines)?,
    };
    let setup = args.routers.apply(Setup {
        pause_max: f64::from(args.pause_max),
        requests_max: args.requests,
        ..Setup::new(engine, engines, load)
    });

    let seeds = if seeds.is_empty() { &SEEDS } else { seeds };
    let title = format!("{}, means of {} seeds", path.display(), seeds.len());
    let mut report = compare::report(title, &args.routers.pickers);
    trace.notes.iter().for_each(|note| report.note(note));

    let sessions = trace.requests.iter().filter(|it| !it.is_later_turn).count();
    if trace.timing == Timing::Sessions && load > sessions as f64 {
        report.note(format!(
            "the trace has only {sessions} sessions, so there are no more users than that"
        ));
    }

    let name = format!("{engines} engines, {load:.2}");
    let comparison = Comparison::measure(&trace, &setup, seeds, args.routers.contenders)?;
    comparison.add_to(&mut report, &name);
    Ok(report)
}

/// The load of a trace for which the user gives none.
fn own_load(trace: &Trace, path: &Path, engine: &EngineConfig, engines: usize) -> Result<f64> {
    if trace.timing == Timing::Sessions {
        return Ok(4.0 * engines as f64);
    }

    let path = path.display();
    let requests = trace.requests.len();
    let span = trace.requests[requests - 1].seconds - trace.requests[0].seconds;
    ensure!(
        trace.timing != Timing::Poisson && span > 0.0,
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

pub(crate) fn run_table(args: &TableArgs) -> Result<Vec<Report>> {
    let mut rows = ROWS.to_vec();
    rows.retain(|row| row.name().contains(&args.only));
    ensure!(!rows.is_empty(), "no row's name contains {:?}", args.only);
    if args.fetching.fetching.is_some() {
        return Ok(vec![fetching::run(args, rows)?]);
    }

    let seeds = &args.seed;
    let title = format!("Public traces, means of {} seeds", seeds.len());
    let mut report = compare::report(title, &args.routers.pickers);
    let mut groups = Vec::new();
    for rows in rows.chunk_by(|a, b| a.source == b.source) {
        let (name, path) = rows[0].source;
        let trace = Trace::read(&args.folder.join(path), None)?;

        let mut comparisons = Vec::new();
        for row in rows {
            let setup = args.routers.apply(row.setup());
            let comparison = Comparison::measure(&trace, &setup, seeds, args.routers.contenders)?;
            comparison.add_to(&mut report, &row.name());
            comparisons.push(comparison);
        }
        groups.push(Group {
            name,
            rows: comparisons,
        });
    }
    Ok([report]
        .into_iter()
        .chain(summary::report(&groups))
        .collect())
}
