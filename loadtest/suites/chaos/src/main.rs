//! The failure suite: injects faults into real processes, and checks the index against the engines'
//! caches.
//!
//! Simulated engines with real caches publish to real `kvatlas` processes while a seeded schedule
//! injects faults. Every scorer is queried all the time, and its answers are checked against the
//! invariants. At the end the load stops, and every scorer must report exactly what the engines
//! hold.
//!
//! | invariant | checked |
//! |---|---|
//! | I2, I7 | at the end, scorers have exactly the blocks of the caches and of the acknowledged appends |
//! | I4 | in every answer, an acknowledged append is visible from its revision on, and revisions do not go back, since no fault puts the whole store on older disks |
//! | I8, I9 | in every answer, by prompts that only one incarnation of an engine runs |
//! | I21 | at the end, scorers converge on the cache of a warm engine whose replay is too short for an outage |
//! | I4 age | in every answer to the scheduler, the age covers the time since the store passed its revision |
//! | I26 availability | no `Score` of the scheduler fails at a scorer that has its index and runs |
//! | I26 readiness | a ready scorer answers text and a model's second name as the scorer that ran before it |
//! | I27 recovery | every process becomes ready and writes again; at the end every other endpoint is `exact`, except after `store-lost` |
//! | I28 shortage | an overloaded scorer answers a part in time and refuses the rest; a store that is full or has slow disks goes on |
//! | diagnosis | while one fault lasts, the first finding of `kvatlas doctor` names it in a short text; at the end no finding remains |
//!
//! With Raft, four writers also append through the Store API, except in `lasting-fault`. Every
//! connection to a node goes through a proxy that can hold, cut, delay or misdirect it.

mod api_server;
mod chains;
mod checker;
mod churn;
mod client;
mod cluster;
mod compare;
mod diagnosis;
mod doctor;
mod findings;
mod fleet;
mod incarnations;
mod interrupted_starts;
mod links;
mod member;
mod recovery;
mod revisions;
mod scenario;
mod scheduler;
mod second_name;
mod series;
mod uptime;
mod warm;
mod world;
mod writer;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Parser, ValueEnum};
use loadtest_testbed::until_interrupted;

use crate::fleet::{FLEET_MAX, FLEET_MIN};
use crate::interrupted_starts::Start;
use crate::scenario::{LastingFault, Scenario};

/// The exit code of a scenario that this machine cannot run.
const SKIPPED: u8 = 77;

#[tokio::main]
#[expect(clippy::print_stderr, reason = "the report is this program's output")]
async fn main() -> Result<ExitCode> {
    let mut settings = Settings::parse();
    let (scenario, backend) = (name(&settings.scenario), name(&settings.backend));
    if !settings.scenario.fits(settings.backend) {
        bail!("{scenario} makes no sense on {backend}");
    }
    if let Some(fault) = settings.fault
        && !(settings.scenario == Scenario::LastingFault && fault.fits(settings.backend))
    {
        bail!("{scenario} on {backend} has no fault {}", name(&fault));
    }
    if settings.scenario == Scenario::Churn {
        until_interrupted(Box::pin(churn::run(&settings))).await?;
        return Ok(ExitCode::SUCCESS);
    }

    for fault in settings.scenario.faults(settings.backend) {
        match series::missing(&settings, fault) {
            Some(missing) => eprintln!("SKIPPED {}: {missing}", name(&fault)),
            None => settings.faults.push(fault),
        }
    }
    if settings.faults.is_empty() {
        return Ok(ExitCode::from(SKIPPED));
    }

    let passed = if settings.scenario == Scenario::InterruptedStarts {
        until_interrupted(Box::pin(interrupted_starts::run(&settings))).await?
    } else {
        until_interrupted(Box::pin(series::run(&settings))).await?
    };
    Ok(ExitCode::from(u8::from(!passed)))
}

#[derive(Debug, Clone, Parser)]
#[command(about = "Injects faults into real kvatlas processes and compares with an oracle.")]
pub(crate) struct Settings {
    pub(crate) scenario: Scenario,
    /// The first run's seed; run n has this plus n. The same seed gives the same
    /// schedule.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Runs; of churn, checkpoints.
    #[arg(long, default_value_t = 1)]
    pub(crate) runs: u64,
    /// What keeps the index.
    #[arg(long, default_value = "raft")]
    pub(crate) backend: Backend,
    /// The fault of lasting-fault; default: consecutive seeds take the faults in turn.
    #[arg(long)]
    pub(crate) fault: Option<LastingFault>,
    /// The starts of interrupted-starts; default: all.
    #[arg(long, value_delimiter = ',')]
    pub(crate) starts: Vec<Start>,
    /// interrupted-starts draws so many trials for each start, with little data; default: all.
    #[arg(long)]
    pub(crate) trials: Option<usize>,
    /// The first fault of each trial of interrupted-starts has this text, such as "eio at read".
    #[arg(long)]
    pub(crate) first_fault: Option<String>,
    /// The size of the fleet. Six engines are busy, and the others are nearly idle.
    #[arg(long, default_value_t = FLEET_MIN, value_parser = fleet_size)]
    pub(crate) engines: usize,
    /// The kvatlas binary; default: the one beside this program.
    #[arg(long, default_value_os_t = beside_this_program(), value_parser = binary)]
    pub(crate) kvatlas: PathBuf,
    /// The kvatlas of the release before the newest format, for upgrade.
    #[arg(long, value_parser = binary)]
    pub(crate) other_release: Option<PathBuf>,
    #[arg(long, default_value = "redis-server")]
    pub(crate) redis_server: PathBuf,
    /// The library that shows processes a false time, for clock-jump.
    #[arg(
        long,
        default_value = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1"
    )]
    pub(crate) faketime: PathBuf,
    /// How long the system may take to come to rest after the last fault.
    #[arg(long = "settle-seconds", default_value = "60", value_parser = seconds)]
    pub(crate) settle_limit: Duration,
    /// The deadline of the scheduler's Score calls, and by how much an answer's age may
    /// be too low.
    #[arg(long = "deadline-seconds", default_value = "2", value_parser = seconds)]
    pub(crate) deadline: Duration,
    /// Ends the long faults after this time; default: each outlasts the caches and
    /// timers that it concerns. With this option, only lasting-fault and
    /// store-outage wait until doctor names their fault.
    #[arg(long = "fault-seconds", value_parser = seconds)]
    pub(crate) fault_limit: Option<Duration>,
    /// Before the comparison, one engine loses its blocks without a word: every run
    /// must be violated. Shows that the suite notices.
    #[arg(long)]
    pub(crate) forget_unheard: bool,
    /// Block events that the engines publish in a second, together; default: some
    /// thousands.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) events_per_second: Option<u64>,
    /// Engines, writers and clients pause so many times as long between their messages.
    /// Without it, their load takes all the CPU time that a debug build can get.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) pause_factor: u32,
    /// Nodes keep their whole log, and lost-disks begins when it has so many entries;
    /// default: snapshots keep the log short.
    #[arg(long)]
    pub(crate) log_entries: Option<u64>,
    /// Say every step, and print doctor's text for each diagnosed fault.
    #[arg(long, short)]
    pub(crate) verbose: bool,
    /// The scenario's faults that this machine can inject.
    #[arg(skip)]
    pub(crate) faults: Vec<Scenario>,
}

impl Settings {
    pub(crate) fn injects(&self, fault: Scenario) -> bool {
        self.faults.contains(&fault)
    }

    /// False if faults may overlap, or if `--fault-seconds` ends them before they can be diagnosed.
    pub(crate) fn diagnoses_faults(&self) -> bool {
        match self.scenario {
            Scenario::LastingFault | Scenario::StoreOutage => true,
            scenario => scenario.has_lasting_fault() && self.fault_limit.is_none(),
        }
    }

    /// The store takes the writers for ingestors without leases, and holds a lease on all engines for
    /// them. That would hide the symptoms of a missing ingestor or engine.
    pub(crate) fn has_writers(&self) -> bool {
        self.backend == Backend::Raft && self.scenario != Scenario::LastingFault
    }
}

fn beside_this_program() -> PathBuf {
    let program = std::env::current_exe().unwrap_or_default();
    program.with_file_name("kvatlas")
}

/// Makes the path absolute, and fails early if there is no such file.
fn binary(path: &str) -> Result<PathBuf, String> {
    let found = std::fs::canonicalize(path);
    found.map_err(|error| format!("{error}; build kvatlas beside this program, or give its path"))
}

fn fleet_size(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(engines @ FLEET_MIN..=FLEET_MAX) => Ok(engines),
        _ => Err(format!("expected {FLEET_MIN} to {FLEET_MAX}")),
    }
}

fn seconds(text: &str) -> Result<Duration, std::num::ParseIntError> {
    text.parse().map(Duration::from_secs)
}

/// The command-line name of a scenario or backend.
pub(crate) fn name(value: &impl ValueEnum) -> String {
    let value = value.to_possible_value();
    value.map_or_else(String::new, |value| value.get_name().to_owned())
}

/// What keeps the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Backend {
    /// One process with an embedded store in memory.
    Standalone,
    /// Three nodes of `kvatlas store`.
    Raft,
    /// A `redis-server` that syncs every write before it answers.
    Redis,
    /// A `redis-server` that syncs once a second, and may lose that second.
    RedisEverysec,
    /// A master, two replicas and three Sentinels, on three machines.
    RedisSentinel,
    /// A Redis Cluster of three masters. The one with the index has a replica.
    RedisCluster,
}

impl Backend {
    pub(crate) fn is_redis(self) -> bool {
        matches!(self, Self::Redis | Self::RedisEverysec) || self.is_replicated_redis()
    }

    pub(crate) fn is_replicated_redis(self) -> bool {
        matches!(self, Self::RedisSentinel | Self::RedisCluster)
    }
}
