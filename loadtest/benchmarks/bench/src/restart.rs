//! Measures the time and the memory in which a store and its scorer return from a crash.
//!
//! The engines fill their caches and keep replacing their blocks. All processes of the store are
//! killed at once, just after a snapshot and then with nearly their longest log.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use loadtest_testbed::{Cgroup, LIMIT, ResidentMemory, Server, Testbed, retry, start_all};

use crate::Report;
use crate::publishers::{MessageMix, PROMPT_BLOCKS, PublisherFleet};
use crate::quantiles::Quantiles;
use crate::report::name_of;
use crate::store::{Deployment, StoreUnderTest};
use crate::usage::machine;

/// The longest log is this part of the events from one snapshot to the next.
const LONGEST_LOG_PERCENT: u64 = 95;

/// The scorer catches up so many times in each turnover of the caches. That bounds the ingestor's
/// queue, and the events by which the beginning of a snapshot is missed.
const STEPS_PER_TURNOVER: u64 = 50;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// raft-single, raft or embedded-disk. Its files are in the folder that TMPDIR names.
    #[arg(long, value_enum, default_value_t = StoreUnderTest::RaftSingle)]
    store: StoreUnderTest,
    /// Blocks in all caches together.
    #[arg(long, default_value_t = 20_000_000, conflicts_with = "memory_mib")]
    memberships: usize,
    /// The memory limit of each of the store's processes, which needs cgroups. The caches then hold
    /// as many blocks as the store admits.
    #[arg(long)]
    memory_mib: Option<u64>,
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..))]
    engines: u16,
    #[command(flatten)]
    mix: MessageMix,
    /// Crashes in each state of the log.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    restarts: u8,
    /// Another kvatlas binary with the same stored format, which takes turns on the same files.
    #[arg(long)]
    other_release: Option<PathBuf>,
}

const COLUMNS: &[&str] = &[
    "log",
    "process",
    "binary",
    "ready after s, median",
    "ready after s, most",
    "running peak MiB",
    "restart's peak MiB",
];

pub(crate) async fn run(args: &Args, kvatlas: &Path) -> Result<Vec<Report>> {
    use StoreUnderTest::{EmbeddedDisk, Raft, RaftSingle};
    ensure!(
        matches!(args.store, EmbeddedDisk | Raft | RaftSingle),
        "--store must be raft-single, raft or embedded-disk"
    );

    let mut trial = Trial::start(args, kvatlas).await?;
    let title = format!(
        "Restarts with {} memberships, {} ({})",
        trial.fleet.memberships(),
        name_of(&args.store),
        machine()
    );
    let mut report = Report::new(title, COLUMNS);

    trial.churn_through_snapshot().await?;
    let (before, during) = trial.churn_through_snapshot().await?;
    let roles = trial.deployment.stateful_roles().into_iter();
    let running: Result<Vec<_>> = roles.map(|(_, servers)| peak_bytes(servers)).collect();
    let running = running?;
    trial.crash("just cut", &running, &mut report).await?;

    let longest_log = (before + during) / 100 * LONGEST_LOG_PERCENT;
    let mut logged = during;
    while logged < longest_log {
        logged += trial.churn_step().await?;
    }
    trial.crash("longest", &running, &mut report).await?;
    Ok(vec![report])
}

struct Trial<'a> {
    args: &'a Args,
    kvatlas: &'a Path,
    deployment: Deployment,
    fleet: PublisherFleet,
}

/// The restarts of one role with one binary.
#[derive(Default)]
struct Restarts {
    seconds: Vec<f64>,
    peak_bytes: u64,
}

impl<'a> Trial<'a> {
    /// Starts the deployment, and fills the caches.
    async fn start(args: &'a Args, kvatlas: &'a Path) -> Result<Self> {
        let mut deployment = Deployment::start(args.store, Testbed::new(kvatlas)?).await?;
        let memberships = match args.memory_mib {
            Some(mib) => limit_memory(deployment.store_servers(), mib << 20).await?,
            None => args.memberships,
        };

        let engines = usize::from(args.engines);
        let prompts = (memberships / (engines * PROMPT_BLOCKS)).max(1);
        let events = &deployment.events;
        let mut fleet =
            PublisherFleet::with_new_prompts(events, 0..engines, 10, prompts, args.mix).await?;

        let mut scorer = deployment.view().await?;
        for part in 1..=STEPS_PER_TURNOVER as usize {
            let filled = prompts * part / STEPS_PER_TURNOVER as usize;
            fleet.fill_to(filled).await?;
            scorer.caught_up(&fleet).await.context("fill the caches")?;
        }

        Ok(Self {
            args,
            kvatlas,
            deployment,
            fleet,
        })
    }

    /// Returns the block events until the next snapshot has begun, and from then until it is the
    /// only one.
    async fn churn_through_snapshot(&mut self) -> Result<(u64, u64)> {
        let known = self.deployment.snapshot_files();
        let has_none_of_known = |files: &[PathBuf]| files.iter().all(|file| !known.contains(file));
        let is_unfinished = |file: &PathBuf| file.extension().is_some_and(|ending| ending == "tmp");

        let mut before = 0;
        while self.deployment.snapshot_files() == known {
            before += self.churn_step().await?;
        }

        let mut during = 0;
        loop {
            let files = self.deployment.snapshot_files();
            if has_none_of_known(&files) && !files.iter().any(is_unfinished) {
                return Ok((before, during));
            }
            during += self.churn_step().await?;
        }
    }

    /// Returns the number of block events.
    async fn churn_step(&mut self) -> Result<u64> {
        let events = 2 * self.fleet.memberships() / STEPS_PER_TURNOVER;
        let sent = self.fleet.send_while(|sent| sent < events).await;

        self.deployment.usage().context("a process has ended")?;
        let mut scorer = self.deployment.view().await?;
        scorer.caught_up(&self.fleet).await?;
        sent
    }

    /// Restarts the store and then the scorer, and checks that no block is lost. `running` has each
    /// role's peak of memory before its first restart.
    async fn crash(&mut self, log: &str, running: &[u64], report: &mut Report) -> Result<()> {
        let other = self.args.other_release.as_deref();
        let binaries = Vec::from_iter(other.into_iter().chain([self.kvatlas]));

        let roles = self.deployment.stateful_roles().into_iter();
        for ((role, servers), running_bytes) in roles.zip(running) {
            let mut of_binaries = Vec::from_iter(binaries.iter().map(|_| Restarts::default()));
            for _ in 0..self.args.restarts {
                for (binary, restarts) in binaries.iter().zip(&mut of_binaries) {
                    restarts.seconds.push(restart(servers, binary).await?);
                    restarts.peak_bytes = restarts.peak_bytes.max(peak_bytes(servers)?);
                }
            }

            for (binary, restarts) in binaries.iter().zip(of_binaries) {
                let seconds = Quantiles::of(restarts.seconds);
                report.row([
                    log.to_owned(),
                    role.to_owned(),
                    binary.display().to_string(),
                    format!("{:.1}", seconds.at(0.5)),
                    format!("{:.1}", seconds.at(1.0)),
                    (running_bytes >> 20).to_string(),
                    (restarts.peak_bytes >> 20).to_string(),
                ]);
            }
        }

        if self.args.store == StoreUnderTest::EmbeddedDisk {
            self.fleet.reconnect(&self.deployment.events).await?;
        }
        let mut scorer = self.deployment.view().await?;
        scorer.check_memberships(&self.fleet).await
    }
}

/// Restarts the store within the limit, and returns the number of blocks that it then admits.
async fn limit_memory(servers: &mut [Server], bytes: u64) -> Result<usize> {
    for server in &mut *servers {
        let group = server.cgroup.insert(Cgroup::new()?);
        group.limit_memory(Some(bytes))?;
    }
    let binary = servers[0].program.binary.clone();
    restart(servers, &binary).await?;

    retry(LIMIT, async || {
        let metrics = servers[0].metrics().await?;
        let limit = metrics.sum("kvatlas_store_blocks_limit", &[]);
        let capacity = metrics.sum("kvatlas_store_blocks_capacity", &[]);
        ensure!(
            limit > 0.0 && limit <= capacity,
            "the limit on blocks stays at {limit}"
        );
        Ok(limit as usize)
    })
    .await
}

/// Kills the servers at once, starts them, and returns the seconds until all are ready.
async fn restart(servers: &mut [Server], binary: &Path) -> Result<f64> {
    for server in &mut *servers {
        server.kill().await?;
        binary.clone_into(&mut server.program.binary);
    }

    let began = Instant::now();
    start_all(servers).await?;
    Ok(began.elapsed().as_secs_f64())
}

/// The highest peak of resident memory among the servers.
fn peak_bytes(servers: &[Server]) -> Result<u64> {
    let mut highest = 0;
    for server in servers {
        highest = highest.max(ResidentMemory::of(server.id()?)?.peak_bytes);
    }
    Ok(highest)
}
