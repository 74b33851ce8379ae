//! Routing studies in virtual time: an hour of a fleet takes seconds.
//!
//! ```text
//!  traffic ─▶ replay ─▶ routers: KVAtlas's pickers, or a rival ─▶ engines ─▶ results
//!               ▲
//!            studies choose the traffic, the fleet and its conditions
//! ```
//! KVAtlas is the shipped router. Engines, scorers and the clock are simulated. Equal options give equal
//! reports, unless the router itself draws lots.

mod engines;
mod pickers;
mod replay;
mod results;
mod routers;
mod studies;
#[cfg(test)]
mod tests;
mod traffic;

use anyhow::Result;
pub(crate) use traffic::formats::BLOCK_TOKENS;
pub(crate) use traffic::trace::Trace;

use self::studies::{clusters, drawn, families, own_trace, published, scaling, steady, traces};
use crate::Report;

/// Without a command or a trace, the benchmark that llm-d has published is replayed.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Decides arrivals and ties; each seed is a run. Default: 42, and 3 to 8 for a trace.
    #[arg(long, value_delimiter = ',')]
    seed: Vec<u64>,
    /// Replays a trace: a file in Mooncake's format, or a checkout of kv-cache-tester or RAGPulse.
    #[arg(long)]
    trace: Option<std::path::PathBuf>,
    #[command(flatten)]
    options: own_trace::Options,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Public traces, with ours and with published policies: all rows and a summary.
    Traces(Box<traces::Args>),
    /// Generated traffic of many shapes, with ours and with published policies: all rows and a summary.
    Families(families::Args),
    /// Whole fleets drawn by chance, in which KVAtlas must not be slower than routing by load.
    Drawn(drawn::Args),
    /// A load that rises fourfold and falls again, with autoscalers that start and stop engines.
    Scaling(scaling::Args),
    /// A steady load with an autoscaler, which must settle whatever limits the engines.
    Steady(steady::Args),
    /// Ten clusters whose demand moves with the hour, with peers and with simpler policies.
    Clusters(clusters::Args),
}

pub(crate) fn run(args: &Args) -> Result<Vec<Report>> {
    Ok(match (&args.command, &args.trace) {
        (Some(Command::Traces(args)), _) => traces::run(args)?,
        (Some(Command::Families(args)), _) => families::run(args)?,
        (Some(Command::Drawn(args)), _) => vec![drawn::run(args)?],
        (Some(Command::Scaling(args)), _) => vec![scaling::run(args)?],
        (Some(Command::Steady(args)), _) => vec![steady::run(args)?],
        (Some(Command::Clusters(args)), _) => vec![clusters::run(args)?],
        (None, Some(path)) => vec![own_trace::run(path, &args.options, &args.seed)?],
        (None, None) => vec![published::run(&args.seed)],
    })
}
