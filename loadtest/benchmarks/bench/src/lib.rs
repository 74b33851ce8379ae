//! Every benchmark of KVAtlas and the gateway suite, one subcommand of `loadtest-bench` each.
//!
//! `docs/benchmarks/` and `loadtest/README.md` have the commands and their results. Each
//! subcommand starts the real processes on loopback, compares what they answer with what
//! simulated engines hold, and gives its figures as a [`Report`].

mod baseline;
mod chat_texts;
mod churn;
mod compare;
mod fleet;
pub mod gateway;
mod learning;
mod measure;
mod prompt_templates;
mod publishers;
mod quantiles;
mod report;
mod restart;
mod savings;
mod score;
mod store;
#[cfg(test)]
mod tests;
mod usage;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Parser, Subcommand};
use loadtest_testbed::until_interrupted;
pub use report::Report;
use tokio::runtime::Runtime;

/// As in the released binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measures KVAtlas, and tests it behind a real Envoy.
#[derive(Parser)]
#[command(name = "loadtest-bench")]
struct Args {
    #[command(subcommand)]
    benchmark: Benchmark,
    /// The kvatlas binary; default: the one beside this program.
    #[arg(long, global = true)]
    kvatlas: Option<PathBuf>,
    /// Print only JSON.
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Subcommand)]
enum Benchmark {
    /// CPU time and memory of two kvatlas binaries, as ratios with confidence intervals.
    ///
    /// The exit status is 1 if NEW is worse in any row, and 2 if the comparison fails.
    Compare(compare::Args),
    /// Requests per CPU second of the gateway, with and without KV events, and of smg.
    CompareSmg(compare::smg::Args),
    /// CPU time of whole streamed replies in the gateway, smg, vllm-router and HAProxy.
    CompareReplies(compare::replies::Args),
    /// Engines' events through each store into a scorer: rate, delay, cold start.
    Store(store::Args),
    /// Steady churn of a large index: memory and disk over time, and a scorer that starts late.
    Churn(churn::Args),
    /// Time and memory of a store's and a scorer's restart, just after a snapshot and with the longest log.
    Restart(restart::Args),
    /// Score over the wire, alone, while events are applied, and with TLS.
    Score(score::Args),
    /// Score calls per CPU second where a whole fleet holds a system prompt, beside Dynamo's indexer.
    ScoreRate(score::rate::Args),
    /// Answers in time when a scorer is offered more calls than it can answer, beside Dynamo's indexer.
    ScoreOverload(score::overload::Args),
    /// The endpoint picker behind a real Envoy: what it costs, and what must hold.
    Gateway(gateway::command::Args),
    /// The causes of misses, and the hit rates with more cache, beside the truth.
    Savings(savings::Args),
    /// Warm engines that lose events: predictions, listed blocks, and hits beside a fleet without events.
    #[command(alias = "healing")]
    Learning(learning::Args),
    /// Routing strategies on a simulated fleet, in virtual time.
    Fleet(Box<fleet::Args>),
    /// A server that does no work; started by `score` and `gateway cost`.
    #[command(hide = true)]
    Baseline,
}

/// Runs the subcommand of the command line. The status is 1 if a report has a finding.
pub fn run() -> Result<ExitCode> {
    run_with(&Args::parse())
}

fn run_with(args: &Args) -> Result<ExitCode> {
    let reports = match (reports(args), &args.benchmark) {
        (Err(error), Benchmark::Compare(_)) => return Ok(comparison_failed(&error)),
        (reports, _) => reports?,
    };

    print(&reports, args.json);
    let clean = reports.iter().all(Report::is_clean);
    Ok(if clean {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn reports(args: &Args) -> Result<Vec<Report>> {
    let kvatlas = args.kvatlas.as_deref();
    match &args.benchmark {
        Benchmark::Fleet(args) => fleet::run(args),
        Benchmark::Compare(args) => compare::run(args),
        Benchmark::CompareSmg(args) => compare::smg::run(args, &binary(kvatlas)?),
        Benchmark::CompareReplies(args) => compare::replies::run(args, &binary(kvatlas)?),
        Benchmark::ScoreOverload(args) => score::overload::run(args, &binary(kvatlas)?),
        others => {
            let work = Box::pin(run_on_all_cores(others, kvatlas));
            Runtime::new()?.block_on(until_interrupted(work))
        }
    }
}

async fn run_on_all_cores(benchmark: &Benchmark, kvatlas: Option<&Path>) -> Result<Vec<Report>> {
    match benchmark {
        Benchmark::Store(args) => store::run(args, &binary(kvatlas)?).await,
        Benchmark::Churn(args) => Box::pin(churn::run(args, &binary(kvatlas)?)).await,
        Benchmark::Restart(args) => Box::pin(restart::run(args, &binary(kvatlas)?)).await,
        Benchmark::Score(args) => Box::pin(score::run(args, &binary(kvatlas)?)).await,
        Benchmark::ScoreRate(args) => Box::pin(score::rate::run(args, &binary(kvatlas)?)).await,
        Benchmark::Savings(args) => Box::pin(savings::run(args, &binary(kvatlas)?)).await,
        Benchmark::Learning(args) => Box::pin(learning::run(args, &binary(kvatlas)?)).await,
        Benchmark::Gateway(args) => gateway::command::run(args, kvatlas).await,
        Benchmark::Baseline => baseline::serve().await.map(|()| Vec::new()),
        Benchmark::Fleet(_)
        | Benchmark::ScoreOverload(_)
        | Benchmark::Compare(_)
        | Benchmark::CompareSmg(_)
        | Benchmark::CompareReplies(_) => Ok(Vec::new()),
    }
}

/// As with `diff`, a failure has another status than a difference.
#[expect(clippy::print_stderr, reason = "the error is this program's output")]
fn comparison_failed(error: &anyhow::Error) -> ExitCode {
    eprintln!("Error: {error:#}");
    ExitCode::from(2)
}

/// The `kvatlas` that was named, or the one beside this program.
fn binary(named: Option<&Path>) -> Result<PathBuf> {
    let path = match named {
        Some(path) => path.to_owned(),
        None => std::env::current_exe()?.with_file_name("kvatlas"),
    };
    path.canonicalize().with_context(|| {
        let path = path.display();
        format!("no kvatlas at {path}: build it beside this program, or give --kvatlas")
    })
}

#[expect(clippy::print_stdout, reason = "the report is this program's output")]
fn print(reports: &[Report], only_json: bool) {
    if !only_json {
        reports.iter().for_each(|report| println!("{report}"));
    }
    let all = reports.iter().map(Report::json).collect();
    println!("{}", serde_json::Value::Array(all));
}
