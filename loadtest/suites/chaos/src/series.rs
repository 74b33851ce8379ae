//! A series of runs of one scenario, and its report.

#![expect(clippy::print_stdout, reason = "the report is this program's output")]

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use loadtest_testbed::Cgroup;
use tokio::time::timeout;

use crate::cluster::{Tmpfs, faulty_disk};
use crate::findings::{FindingsRecorder, RunRecord};
use crate::scenario::Scenario;
use crate::world::World;
use crate::{Settings, name};

/// Runs that share one set of processes, where the scenario allows it.
const RUNS_PER_WORLD: usize = 25;

/// What the fault needs and this machine does not have.
pub(crate) fn missing(settings: &Settings, fault: Scenario) -> Option<String> {
    match fault {
        Scenario::ClockJump if !settings.faketime.exists() => {
            Some(format!("no libfaketime at {}", settings.faketime.display()))
        }
        Scenario::Upgrade if settings.other_release.is_none() => {
            Some("no --other-release".to_owned())
        }
        Scenario::DiskFull => error_of(|folder| Tmpfs::mount(&folder.join("disk"), 1)),
        Scenario::SlowDisks | Scenario::InterruptedStarts => error_of(faulty_disk::library),
        _ if fault.needs_cgroups(settings.backend) => error_of(|_| Cgroup::new()),
        _ => None,
    }
}

/// The attempt gets a temporary folder.
fn error_of<T>(attempt: impl FnOnce(&Path) -> Result<T>) -> Option<String> {
    let folder = tempfile::tempdir().map_err(anyhow::Error::from);
    let tried = folder.and_then(|folder| attempt(folder.path()).map(drop));
    tried.err().map(|error| format!("{error:#}"))
}

/// Stops after the first run with a violation. Returns whether there was none.
pub(crate) async fn run(settings: &Settings) -> Result<bool> {
    let per_world = if settings.scenario.may_share() {
        RUNS_PER_WORLD
    } else {
        1
    };
    let end = settings.seed + settings.runs;
    let mut runs = Vec::new();
    'series: for first in (settings.seed..end).step_by(per_world) {
        let dir = tempfile::tempdir().context("a folder for the processes")?;
        let findings = FindingsRecorder::new(settings.verbose);
        let mut world = World::start(settings, dir.path(), first, &findings).await;
        for seed in (first..end).take(per_world) {
            match &mut world {
                Ok(world) => run_one(settings, world, seed).await,
                Err(error) => findings.violation("start", format!("{error:#}")),
            }
            let run = findings.take();
            print_run(settings, seed, &run);
            runs.push(run);
            if runs.last().is_some_and(RunRecord::is_violated) {
                println!("  logs and data are kept in {}", dir.keep().display());
                break 'series;
            }
        }
    }
    print_summary(settings, &runs);
    Ok(!runs.iter().any(RunRecord::is_violated))
}

/// An error or a timeout is a violation.
async fn run_one(settings: &Settings, world: &mut World, seed: u64) {
    let limit = settings.settle_limit * 4;
    match timeout(limit, Box::pin(settings.scenario.run(world, seed))).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => world.findings.violation("run", format!("{error:#}")),
        Err(_) => {
            let step = world.findings.current_step();
            let what = format!("the scenario is still in step `{step}` after {limit:?} in all");
            world.findings.violation("hang", what);
        }
    }
}

fn print_run(settings: &Settings, seed: u64, run: &RunRecord) {
    let verdict = if run.is_violated() { "VIOLATED" } else { "ok" };
    let (scenario, took) = (name(&settings.scenario), run.began.elapsed().as_secs_f64());
    print!("{scenario:<16} seed {seed:<6} {verdict:<8} {took:>6.1} s");
    for (name, time) in &run.longest {
        print!("  {name} {} ms", time.as_millis());
    }
    println!();
    for diagnosis in &run.diagnoses {
        println!("  diagnosed {diagnosis}");
    }
    for violation in &run.violations {
        println!("  seed {seed}, {violation}");
    }
    if run.more_violations > 0 {
        println!("  and {} more", run.more_violations);
    }
}

fn print_summary(settings: &Settings, runs: &[RunRecord]) {
    let (scenario, backend) = (name(&settings.scenario), name(&settings.backend));
    let count = runs.len();
    let violated = runs.iter().filter(|run| run.is_violated()).count();
    println!("\n{scenario} on {backend}: {count} runs, {violated} with violations");
    let mut totals: BTreeMap<_, u64> = BTreeMap::new();
    for (name, count) in runs.iter().flat_map(|run| &run.counts) {
        *totals.entry(name).or_default() += count;
    }
    for (name, count) in totals {
        println!("  {name:<20} {count:>12}");
    }
    let mut longest: BTreeMap<_, Duration> = BTreeMap::new();
    for (name, time) in runs.iter().flat_map(|run| &run.longest) {
        let longest = longest.entry(name).or_default();
        *longest = (*longest).max(*time);
    }
    for (name, time) in longest {
        println!("  {name} at most {} ms", time.as_millis());
    }
    println!();
}
