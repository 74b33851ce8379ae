//! The CPU time and memory of two `kvatlas` binaries, as ratios with confidence intervals.
//!
//! A *round* starts a process of each binary, and gives both the same work in alternating *slices*
//! of some milliseconds. Each round yields one ratio, and the ratios of all rounds yield the
//! interval. `docs/contributing/compare.md` has the reasons.

pub(crate) mod affinity;
mod chats;
mod chunks;
mod events;
mod ratio;
pub(crate) mod replies;
mod round;
mod routers;
mod scorer_events;
mod scores;
pub(crate) mod smg;
mod tables;
mod traffic;
mod workload;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;
use loadtest_testbed::LIMIT;
use tokio::process::Command;
use tokio::time::timeout;

use self::round::{ComparisonRound, OldAndNewCosts};
use self::scorer_events::PromptShape;
use self::workload::Workload;
use crate::Report;
use crate::measure::parse_seconds;
use crate::report::name_of;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The kvatlas binary that is the baseline.
    old: PathBuf,
    /// The kvatlas binary that is judged.
    new: PathBuf,
    /// The workloads, separated by commas; default: all.
    #[arg(long, value_enum, value_delimiter = ',', hide_default_value = true,
          default_values_t = Workload::value_variants().to_vec())]
    workloads: Vec<Workload>,
    /// Pairs of fresh processes for each workload. Four times as many halve the intervals.
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Seconds for which each pair is measured.
    #[arg(long, default_value = "2", value_parser = parse_seconds)]
    seconds: Duration,
    /// A difference counts only if its whole interval is beyond this many percent.
    #[arg(long, default_value_t = 2)]
    threshold: u8,
    /// Memberships of the index in `event`, `scorer-event` and `score`, about.
    #[arg(long, default_value = "200000")]
    memberships: NonZeroUsize,
    #[command(flatten)]
    shape: PromptShape,
    /// Endpoints in `large-pool`.
    #[arg(long, default_value = "1000")]
    endpoints: NonZeroUsize,
    /// Use all cores instead of one. This includes the cost of waking other cores, and more noise.
    #[arg(long)]
    all_cores: bool,
}

/// The rounds of one workload.
struct WorkloadCosts {
    workload: Workload,
    rounds: Vec<OldAndNewCosts>,
}

pub(crate) fn run(args: &Args) -> Result<Vec<Report>> {
    affinity::block_on(args.all_cores, Box::pin(compare(args)))
}

#[expect(clippy::print_stderr, reason = "the progress of a run of minutes")]
async fn compare(args: &Args) -> Result<Vec<Report>> {
    let old = find_kvatlas(&args.old).await.context("OLD")?;
    let new = find_kvatlas(&args.new).await.context("NEW")?;

    let mut prepared = Vec::new();
    let mut results = Vec::new();
    for &workload in &args.workloads {
        prepared.push(workload.prepare(args).await?);
        results.push(WorkloadCosts {
            workload,
            rounds: Vec::new(),
        });
    }

    // Workloads alternate too, so that a busy minute does not spoil all rounds of one.
    for number in 1..=args.rounds {
        eprintln!("round {number} of {}", args.rounds);
        let round = ComparisonRound {
            old: &old,
            new: &new,
            is_new_first: number.is_multiple_of(2),
            duration: args.seconds,
        };

        for (prepared, WorkloadCosts { workload, rounds }) in prepared.iter().zip(&mut results) {
            let costs = Box::pin(prepared.measure(&round)).await;
            rounds.push(costs.with_context(|| name_of(workload))?);
        }
    }

    Ok(tables::reports(&results, f64::from(args.threshold) / 100.0))
}

/// The absolute path of a binary whose `--version` says that it is kvatlas.
async fn find_kvatlas(path: &Path) -> Result<PathBuf> {
    let shown = path.display();
    let binary = path.canonicalize();
    let binary = binary.with_context(|| format!("no kvatlas at {shown}"))?;

    let mut command = Command::new(&binary);
    command.arg("--version").stdin(Stdio::null());
    let output = timeout(LIMIT, command.kill_on_drop(true).output())
        .await
        .with_context(|| format!("{shown} does not answer --version"))?
        .with_context(|| format!("cannot run {shown}"))?;

    ensure!(
        output.status.success(),
        "{shown} is not a kvatlas binary that runs here: --version has failed ({}): {}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    );
    ensure!(
        output.stdout.starts_with(b"kvatlas "),
        "{shown} is not a kvatlas binary: its --version does not begin with \"kvatlas\""
    );
    Ok(binary)
}
