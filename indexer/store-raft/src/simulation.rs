//! Real nodes in one thread, on a simulated network, clock and disk, under faults drawn from a seed.
//!
//! ```text
//!  schedule   draws faults and operators' commands while a writer appends
//!  scripts    fixed schedules for faults that are seldom drawn
//!  healing    ends the faults: first a bare majority runs, then every node
//!  liveness   damages links around a connected majority, which must go on
//!  checks     the invariants
//!  fleet      machines, and the processes on them
//!  host       replaces `host` and `runtime` with `network`, `disk` and the seed's random numbers
//!  runtime    openraft's runtime, without Tokio's random choices
//! ```
//!
//! Everything above sled and HTTP/2 is the product's code. All nodes share one clock, so clock skew
//! and frozen processes are not simulated. `docs/contributing/testing.md` has the commands.
//!
//! Tokio wakes the receivers of a `watch` channel in a random order, which only its unstable API can
//! seed. So some seeds have a few different runs, and no test may rely on one rare event of a seed.

mod checks;
mod disk;
mod fleet;
mod healing;
pub(crate) mod host;
mod liveness;
mod network;
mod operator;
mod runtime;
mod schedule;
mod scripts;
mod writer;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use self::fleet::Fleet;
use self::host::SimulatedEnvironment;

/// A broken invariant.
type Violation = String;

/// How often each kind of fault happened.
type Counts = BTreeMap<&'static str, u64>;

struct SimulationOutcome {
    result: Result<(), Violation>,
    counts: Counts,
    /// What happened, and when.
    trace: Vec<String>,
}

fn run(seed: u64) -> SimulationOutcome {
    simulate(seed, async |fleet| {
        schedule::run(fleet).await?;
        healing::run(fleet).await?;
        liveness::run(fleet).await
    })
}

/// The seed draws the nodes' settings, and every delay.
fn simulate(
    seed: u64,
    steps: impl AsyncFnOnce(&mut Fleet) -> Result<(), Violation>,
) -> SimulationOutcome {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build();
    let runtime = runtime.expect("a runtime");

    let (world, result) = runtime.block_on(Box::pin(async {
        let world = SimulatedEnvironment::enter(seed);
        let mut fleet = Fleet::drawn(seed);
        let result = Box::pin(steps(&mut fleet)).await;
        let result = result.map_err(|violation| format!("{violation}\n{}", fleet.describe()));
        (world, result)
    }));
    drop(runtime);

    let (counts, trace) = world.leave();
    SimulationOutcome {
        result,
        counts,
        trace,
    }
}

/// Runs all seeds, and then fails if any of them did. `traced` prints the steps of failed runs.
#[expect(clippy::print_stdout, reason = "the result of a command")]
fn run_all(seeds: impl Iterator<Item = u64>, traced: bool) -> Counts {
    let mut counts = Counts::new();
    let mut failed = Vec::new();
    let mut done = 0;
    for seed in seeds {
        let run = run(seed);
        done += 1;
        for (kind, count) in run.counts {
            *counts.entry(kind).or_default() += count;
        }
        if let Err(violation) = run.result {
            if traced {
                println!("{}", run.trace.join("\n"));
            }
            println!("seed {seed}: {violation}");
            failed.push(seed);
        }
    }

    for (kind, count) in &counts {
        println!("{count:>8}  {kind}");
    }
    println!("{done} seeds, {} with a violation", failed.len());
    assert!(failed.is_empty(), "seeds with a violation: {failed:?}");
    counts
}

#[test]
fn two_dozen_seeds_keep_the_invariants() {
    let counts = run_all(0..24, false);

    for kind in [
        "crash at a write",
        "crash at a sync",
        "crash that lost unsynced writes",
        "disk lost",
        "slow disks",
        "one slow disk",
        "hung disk",
        "partition",
        "partition in one direction",
        "partition of some links",
        "new address",
        "snapshot sent",
        "log purged",
        "step during another fault",
        "remove: done",
        "promote: done",
    ] {
        assert!(counts.contains_key(kind), "never drawn: {kind}");
    }
}

#[test]
fn simulation_is_deterministic_per_seed() {
    assert_eq!(run(1).trace, run(1).trace);
}

/// `KVATLAS_SEEDS` is `FROM..TO`, `FROM..` or one seed. No seed begins after `KVATLAS_MINUTES`,
/// by default 60. `RUST_LOG` turns the nodes' logs on.
#[test]
#[ignore = "takes an hour; a command of its own"]
#[expect(clippy::disallowed_methods, reason = "a test has no other arguments")]
fn many_seeds_keep_the_invariants() {
    let variable = |name, default: &str| std::env::var(name).unwrap_or_else(|_| default.to_owned());
    let number = |text: &str| -> u64 {
        let advice = "KVATLAS_SEEDS is FROM..TO, FROM.. or SEED, and KVATLAS_MINUTES a number";
        text.parse().expect(advice)
    };

    if let Ok(filter) = std::env::var("RUST_LOG") {
        let logs = tracing_subscriber::fmt().with_env_filter(filter);
        logs.with_timer(host::SimulatedLogTimestamps)
            .with_ansi(false)
            .init();
    }

    let seeds = variable("KVATLAS_SEEDS", "0..");
    let seeds = match seeds.split_once("..") {
        Some((from, "")) => number(from)..u64::MAX,
        Some((from, to)) => number(from)..number(to),
        None => number(&seeds)..number(&seeds) + 1,
    };

    let end = Instant::now() + Duration::from_secs(60 * number(&variable("KVATLAS_MINUTES", "60")));
    let traced = seeds.end == seeds.start + 1;
    run_all(seeds.take_while(|_| Instant::now() < end), traced);
}
