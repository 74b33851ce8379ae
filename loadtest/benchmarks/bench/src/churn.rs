//! A large index under a steady stream of stored and evicted blocks.
//!
//! It measures every process's memory and disk use over time, the age of answers, and concurrent
//! `Score` calls of chats. Meanwhile a scorer starts late or is cut off from the store.
//!
//! The command fills the caches, and then has the engines replace their blocks with large and small
//! messages. It fails if a call fails, if a scorer that was cut off needs a snapshot, or if a
//! scorer disagrees with the engines. By default it runs three nodes and two scorers for an hour.
//!
//! To measure a node's disk writes, point `TMPDIR` at an ext4 volume of its own. Count the bytes in
//! `/sys/block/DEVICE/stat` from the second snapshot of the full index to the third, because the database
//! still grows before. `/proc/PID/io`, which `loadtest-bench store` prints, overstates them.

mod ages;
mod chats;
mod cut_off;
mod load;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use loadtest_testbed::{Port, Testbed};
use serde_json::json;

use self::ages::{SnapshotTimes, caught_up_after, sample_ages};
use self::chats::{ChatArgs, ChatCallers};
use self::cut_off::{ScorerCutOffPeriod, history_bytes};
use self::load::AchievedLoad;
use crate::Report;
use crate::publishers::{MODEL, MessageMix, PROMPT_BLOCKS, PublisherFleet};
use crate::report::name_of;
use crate::store::{Deployment, ScorerProbeClient, StoreUnderTest};
use crate::usage::{ProcessResourceUsage, machine, processor_seconds};

const SAMPLE_PAUSE: Duration = Duration::from_millis(500);

/// Lines of progress in a run.
const LINES: u32 = 60;

/// The part of the run after which the late scorer starts.
const LATE: f64 = 0.3;

/// While the caches fill, the scorer catches up after so many blocks. If it fell far behind, it would
/// load a snapshot, and its peak memory would be that of two indexes.
const FILL_STEP_BLOCKS: usize = 2_000_000;

const START_LIMIT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Its files are in the folder for temporary files, which TMPDIR sets.
    #[arg(long, value_enum, default_value_t = StoreUnderTest::Raft)]
    store: StoreUnderTest,
    /// Minutes of churn, after the caches are full.
    #[arg(long, default_value_t = 60.0)]
    minutes: f64,
    /// Blocks in all caches together. No two are equal.
    #[arg(long, default_value_t = 20_000_000)]
    memberships: usize,
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..))]
    engines: u16,
    /// Engines that share a connection, as behind a relay. Their messages then share system calls, which
    /// saves CPU time in this program and in the ingestor.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    engines_per_connection: u16,
    /// Block events a second: half are stored, half removed. Those of chats come on top.
    #[arg(long, default_value_t = 150_000.0)]
    rate: f64,
    #[command(flatten)]
    mix: MessageMix,
    #[command(flatten)]
    chats: ChatArgs,
    /// Seconds for which the scorer is cut off from the store, in the middle of the run. No second scorer
    /// starts then. It needs `--store raft-single`.
    #[arg(long)]
    cut_off: Option<u64>,
    /// The Redis or Valkey server.
    #[arg(long, default_value = "redis-server")]
    redis_server: PathBuf,
}

/// One process during the churn.
#[derive(Default)]
struct ProcessUsageSeries {
    name: String,
    first: ProcessResourceUsage,
    last: ProcessResourceUsage,
    /// The most bytes in each quarter of the run.
    memory: [u64; 4],
    disk: [u64; 4],
}

/// What was seen during the churn.
#[derive(Default)]
struct Observations {
    processes: Vec<ProcessUsageSeries>,
    /// The most memory of all processes together, in one sample.
    total_memory: u64,
    disturbances: SnapshotTimes,
    late: Option<LateScorerStartup>,
    /// In the last quarter: how many more CPU seconds the first scorer has used than the late one.
    scorers_difference: Vec<(Instant, f64)>,
}

struct LateScorerStartup {
    started: Instant,
    ready_after: Option<Duration>,
}

const PEAKS: &[&str] = &[
    "process",
    "memory by quarter MiB",
    "memory peak MiB",
    "memory bytes per membership",
    "disk by quarter MiB",
    "disk peak MiB",
    "disk bytes per membership",
    "cores",
];

pub(crate) async fn run(args: &Args, kvatlas: &Path) -> Result<Vec<Report>> {
    let time = Duration::try_from_secs_f64(args.minutes * 60.0).context("--minutes")?;
    let cut_length = args.cut_off.map(Duration::from_secs);
    ensure!(
        cut_length.is_none_or(|length| args.store == StoreUnderTest::RaftSingle && length < time),
        "--cut-off needs --store raft-single, and must be shorter than --minutes"
    );

    let mut bed = Testbed::new(kvatlas)?;
    bed.redis_server.clone_from(&args.redis_server);
    if let Some(tokenizer) = args.chats.tokenizer()? {
        bed.settings["models"] = json!([{ "name": MODEL, "source": tokenizer }]);
    }

    let mut deployment = Deployment::start(args.store, bed).await?;
    let mut scorer = deployment.view().await?;
    let mut fleet = full_fleet(args, &deployment, &mut scorer)
        .await
        .context("fill the caches")?;
    let addresses = Vec::from_iter(fleet.positions().map(|(address, ..)| address.to_owned()));

    let callers = ChatCallers::start(&args.chats, &deployment, addresses.len(), time).await?;
    let cut_off = match cut_length {
        Some(length) => Some(ScorerCutOffPeriod::schedule(&deployment, length, time).await?),
        None => None,
    };
    let messages_before = fleet.messages_sent();
    let seconds_before = processor_seconds(std::process::id())?;

    // In a task of its own, so that sending does not delay it.
    let sampling = tokio::spawn(sample_ages(scorer, addresses, time));
    let sending = fleet.send_paced(args.rate, time, |_, _| {});
    let (sent, mut seen) =
        tokio::try_join!(sending, watch(&mut deployment, time, cut_off.is_none()))?;
    let generator_seconds = processor_seconds(std::process::id())? - seconds_before;
    let history_bytes = history_bytes(&deployment).await;

    let (ages, failures) = sampling.await?;
    let mut load = AchievedLoad {
        block_events: sent,
        messages: fleet.messages_sent() - messages_before,
        chats: 0,
        failures,
    };
    let calls = callers.finish(&mut load).await?;

    let mut reports = vec![
        peaks_report(args, &seen, fleet.memberships(), time),
        scorers_report(&deployment, seen.late.take(), &fleet).await,
        seen.total_report(),
        seen.disturbances
            .report(&ages, cut_off.as_ref().map(|cut_off| &cut_off.time)),
    ];
    reports.extend(calls.report(time, seen.cores_for_queries()));
    reports.push(load.report(time, generator_seconds));
    if let Some(cut_off) = cut_off {
        let caught_up = caught_up_after(&ages, cut_off.time.end);
        reports.push(
            cut_off
                .report(&deployment, caught_up, history_bytes)
                .await?,
        );
    }
    Ok(reports)
}

async fn full_fleet(
    args: &Args,
    deployment: &Deployment,
    scorer: &mut ScorerProbeClient,
) -> Result<PublisherFleet> {
    let engines = usize::from(args.engines);
    let prompts_for = |blocks: usize| blocks.div_ceil(engines * PROMPT_BLOCKS).max(1);
    let prompts = prompts_for(args.memberships);
    let sharing = args.engines_per_connection.into();
    let mut fleet = PublisherFleet::with_new_prompts(
        &deployment.events,
        0..engines,
        sharing,
        prompts,
        args.mix,
    )
    .await?;

    for part in (0..prompts).step_by(prompts_for(FILL_STEP_BLOCKS)) {
        fleet.fill_to(part).await?;
        scorer.caught_up(&fleet).await?;
    }
    fleet.fill().await?;
    scorer.caught_up(&fleet).await?;
    Ok(fleet)
}

fn peaks_report(args: &Args, seen: &Observations, held: u64, time: Duration) -> Report {
    let title = format!(
        "{} minutes of churn over {held} memberships, {} ({})",
        args.minutes,
        name_of(&args.store),
        machine()
    );
    let mut peaks = Report::new(title, PEAKS);
    for series in &seen.processes {
        peaks.row(series.row(held, time));
    }
    peaks
}

/// Compares the scorers with the engines.
async fn scorers_report(
    deployment: &Deployment,
    late: Option<LateScorerStartup>,
    fleet: &PublisherFleet,
) -> Report {
    let mut scorers = Report::new("Scorers", &["scorer", "ready after s"]);
    if let Err(error) = compare(deployment, deployment.grpc, fleet).await {
        scorers.finding(format!("scorer: {error:#}"));
    }
    if let Some(mut late) = late {
        if let Err(error) = late.compare(deployment, fleet).await {
            scorers.finding(format!("late-scorer: {error:#}"));
        }
        let seconds = late
            .ready_after
            .map(|time| format!("{:.1}", time.as_secs_f64()));
        scorers.row(["late-scorer".to_owned(), seconds.unwrap_or_default()]);
    }
    scorers
}

/// Samples all processes for `time`.
#[expect(clippy::print_stderr, reason = "progress of a long run")]
async fn watch(
    deployment: &mut Deployment,
    time: Duration,
    starts_scorer: bool,
) -> Result<Observations> {
    let started = Instant::now();
    let mut next_line = Duration::ZERO;
    let mut seen = Observations::default();

    loop {
        let elapsed = started.elapsed();
        let part = elapsed.div_duration_f64(time);
        match &mut seen.late {
            Some(late) => late.probe(deployment).await,
            None if starts_scorer && part >= LATE => {
                seen.late = LateScorerStartup::start(deployment).await?
            }
            None => {}
        }

        let quarter = ((part * 4.0) as usize).min(3);
        seen.record(deployment, quarter)?;
        if elapsed >= next_line {
            next_line += time / LINES;
            eprintln!(
                "{:>5} s, MiB of memory/disk: {}",
                elapsed.as_secs(),
                seen.sizes()
            );
        }

        if elapsed >= time {
            return Ok(seen);
        }
        tokio::time::sleep(SAMPLE_PAUSE).await;
    }
}

impl Observations {
    fn record(&mut self, deployment: &mut Deployment, quarter: usize) -> Result<()> {
        let mut total_memory = 0;
        for (index, (name, usage)) in deployment.usage()?.into_iter().enumerate() {
            if index == self.processes.len() {
                self.processes.push(ProcessUsageSeries {
                    name,
                    first: usage,
                    ..ProcessUsageSeries::default()
                });
            }
            self.processes[index].record(usage, quarter);
            total_memory += usage.resident_bytes;
        }
        self.total_memory = self.total_memory.max(total_memory);

        let late = self.late.as_ref();
        let is_scorer_starting = late.is_some_and(|late| late.ready_after.is_none());
        self.disturbances
            .record(deployment.snapshot_files(), is_scorer_starting);

        if quarter == 3
            && late.is_some_and(|late| late.ready_after.is_some())
            && let [.., asked, unasked] = &self.processes[..]
        {
            let seconds = asked.last.processor_seconds - unasked.last.processor_seconds;
            self.scorers_difference.push((Instant::now(), seconds));
        }
        Ok(())
    }

    /// Both scorers apply all events, and only the first one is asked.
    fn cores_for_queries(&self) -> Option<f64> {
        let [(began, before), .., (ended, after)] = self.scorers_difference[..] else {
            return None;
        };
        Some((after - before) / (ended - began).as_secs_f64())
    }

    /// Each process's last memory and disk.
    fn sizes(&self) -> String {
        let each = self
            .processes
            .iter()
            .map(|ProcessUsageSeries { name, last, .. }| {
                format!(
                    "{name} {}/{}",
                    mib(last.resident_bytes),
                    mib(last.disk_bytes)
                )
            });
        each.collect::<Vec<_>>().join(", ")
    }

    /// The true peak lies between the two figures, because a sample can miss it.
    fn total_report(&self) -> Report {
        let peaks = self
            .processes
            .iter()
            .map(|series| series.last.peak_resident_bytes);

        let columns = ["highest sample MiB", "sum of the processes' peaks MiB"];
        let mut report = Report::new("Memory of all processes together", &columns);
        report.row([mib(self.total_memory), mib(peaks.sum())]);
        report
    }
}

async fn compare(deployment: &Deployment, grpc: SocketAddr, fleet: &PublisherFleet) -> Result<()> {
    let mut scorer = ScorerProbeClient::connect(grpc, deployment.credentials.as_ref()).await?;
    scorer.caught_up(fleet).await?;
    scorer.check(fleet).await
}

impl LateScorerStartup {
    async fn start(deployment: &mut Deployment) -> Result<Option<Self>> {
        let scorer = deployment.add_scorer("late-scorer").await?;
        Ok(scorer.map(|_| Self {
            started: Instant::now(),
            ready_after: None,
        }))
    }

    async fn probe(&mut self, deployment: &Deployment) {
        if self.ready_after.is_none() && deployment.scorer().probe().await.is_ok() {
            self.ready_after = Some(self.started.elapsed());
        }
    }

    /// A run may be shorter than the start of a process, so the scorer has [`START_LIMIT`] at least.
    async fn compare(&mut self, deployment: &Deployment, fleet: &PublisherFleet) -> Result<()> {
        while self.ready_after.is_none() {
            let waited = self.started.elapsed();
            ensure!(waited < START_LIMIT, "not ready after {waited:.0?}");
            tokio::time::sleep(SAMPLE_PAUSE).await;
            self.probe(deployment).await;
        }
        compare(deployment, deployment.scorer().address(Port::Grpc), fleet).await
    }
}

impl ProcessUsageSeries {
    fn record(&mut self, usage: ProcessResourceUsage, quarter: usize) {
        self.memory[quarter] = self.memory[quarter].max(usage.resident_bytes);
        self.disk[quarter] = self.disk[quarter].max(usage.disk_bytes);
        self.last = usage;
    }

    fn row(&self, memberships: u64, time: Duration) -> [String; 8] {
        let memory = self.last.peak_resident_bytes;
        let disk = self.disk.into_iter().max().unwrap_or(0);
        let seconds = self.last.processor_seconds - self.first.processor_seconds;
        [
            self.name.clone(),
            self.memory.map(mib).join(", "),
            mib(memory),
            (memory / memberships).to_string(),
            self.disk.map(mib).join(", "),
            mib(disk),
            (disk / memberships).to_string(),
            format!("{:.3}", seconds / time.as_secs_f64()),
        ]
    }
}

fn mib(bytes: u64) -> String {
    bytes.div_ceil(1 << 20).to_string()
}
