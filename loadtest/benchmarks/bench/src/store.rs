//! Benchmarks the path of KV events from engines through a store into a scorer.
//!
//! It measures throughput, a scorer's cold start, and the delay until an answer reflects an event, also
//! while one engine sends a flood of events.

mod deployment;
mod scorer;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use loadtest_testbed::Testbed;
use tokio::task::JoinSet;

pub(crate) use self::deployment::{Deployment, StoreUnderTest};
pub(crate) use self::scorer::ScorerProbeClient;
use crate::Report;
use crate::publishers::{MessageMix, PublisherFleet, now_micros};
use crate::quantiles::Quantiles;
use crate::report::name_of;
use crate::usage::{ProcessResourceUsage, machine};

/// Prompts that each engine's cache holds: 8,192 blocks.
const PROMPTS_HELD: usize = 128;

/// Load before delays are measured.
const WARM_UP: Duration = Duration::from_secs(1);

/// Block events a second of the engine beside a flood.
const QUIET_RATE: f64 = 2_000.0;

/// Between two polls of the scorer's position.
const POLL_PAUSE: Duration = Duration::from_millis(1);

/// What is measured.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The stores, measured one after another.
    #[arg(long, value_delimiter = ',', value_enum,
          default_values_t = [StoreUnderTest::Embedded, StoreUnderTest::Raft, StoreUnderTest::Redis])]
    stores: Vec<StoreUnderTest>,
    /// Simulated engines; each number is measured.
    #[arg(long, value_delimiter = ',', default_values_t = [32])]
    engines: Vec<usize>,
    /// Cores that the processes of KVAtlas may use; default: all.
    #[arg(long)]
    cores: Option<usize>,
    /// Block events that are sent as fast as they are taken.
    #[arg(long, default_value_t = 10_000_000)]
    events: u64,
    #[command(flatten)]
    mix: MessageMix,
    /// Block events per second while the delay is measured; default: half the highest rate.
    #[arg(long)]
    rate: Option<f64>,
    /// Seconds at that rate; and as many beside a flood.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// The Redis or Valkey server.
    #[arg(long, default_value = "redis-server")]
    redis_server: PathBuf,
}

const COLUMNS: &[&str] = &[
    "store",
    "engines",
    "block events/s",
    "delay at events/s",
    "delay p50 ms",
    "delay p99 ms",
    "scorer started s",
    "delay beside a flood, p50 ms",
    "delay beside a flood, most ms",
    "processor s per million block events",
    "bytes written per block event",
    "processor s per million at the delay's rate",
    "bytes written per block event at that rate",
];

pub(crate) async fn run(args: &Args, kvatlas: &Path) -> Result<Vec<Report>> {
    let mut report = Report::new(format!("Stores ({})", machine()), COLUMNS);
    for store in &args.stores {
        for engines in &args.engines {
            match Box::pin(measure(args, kvatlas, *store, *engines)).await {
                Ok(row) => report.row(row),
                Err(error) => report.finding(format!("{store:?}, {engines} engines: {error:#}")),
            }
        }
    }
    Ok(vec![report])
}

async fn measure(
    args: &Args,
    kvatlas: &Path,
    store: StoreUnderTest,
    engines: usize,
) -> Result<[String; 13]> {
    let mut bed = Testbed::new(kvatlas)?;
    bed.redis_server.clone_from(&args.redis_server);
    bed.cores = args.cores;

    let mut deployment = Deployment::start(store, bed).await?;
    let mut fleet =
        PublisherFleet::connect(&deployment.events, 0..engines, PROMPTS_HELD, args.mix).await?;
    let mut scorer = deployment.view().await?;
    fleet.fill().await?;
    scorer.caught_up(&fleet).await.context("fill the caches")?;

    let before = deployment.usage()?;
    let started = Instant::now();
    let sent = fleet.send_while(|sent| sent < args.events).await?;
    scorer.caught_up(&fleet).await.context("throughput")?;
    let rate = sent as f64 / started.elapsed().as_secs_f64();
    let [processor, written] = costs(&before, &deployment.usage()?, sent);
    scorer.check(&fleet).await.context("throughput")?;

    let time = Duration::from_secs(args.seconds);
    let before = deployment.usage()?;
    let delays = delays(&mut fleet, &scorer, args.rate.unwrap_or(rate / 2.0), time).await;
    let (sent_at, delays) = delays.context("delay")?;
    let paced_events = sent_at * (WARM_UP + time).as_secs_f64();
    let [paced_processor, paced_written] =
        costs(&before, &deployment.usage()?, paced_events as u64);
    let delays = Quantiles::of(delays);

    let started = match deployment.restart_scorer().await.context("cold start")? {
        Some(time) => {
            let mut scorer = deployment.view().await?;
            scorer.check(&fleet).await.context("cold start")?;
            format!("{:.2}", time.as_secs_f64())
        }
        None => "-".to_owned(),
    };
    let flooded = beside_flood(&deployment, engines, time);
    let flooded = Quantiles::of(Box::pin(flooded).await.context("flood")?);
    Ok([
        name_of(&store),
        engines.to_string(),
        format!("{rate:.0}"),
        format!("{sent_at:.0}"),
        format!("{:.1}", delays.at(0.5) / 1e3),
        format!("{:.1}", delays.at(0.99) / 1e3),
        started,
        format!("{:.1}", flooded.at(0.5) / 1e3),
        format!("{:.1}", flooded.at(1.0) / 1e3),
        processor,
        written,
        paced_processor,
        paced_written,
    ])
}

/// Each process's processor seconds for a million block events, and its bytes written for one.
fn costs(
    before: &[(String, ProcessResourceUsage)],
    after: &[(String, ProcessResourceUsage)],
    events: u64,
) -> [String; 2] {
    let mut processor = Vec::new();
    let mut written = Vec::new();

    for ((name, before), (_, after)) in before.iter().zip(after) {
        let seconds = after.processor_seconds - before.processor_seconds;
        processor.push(format!("{name} {:.2}", seconds * 1e6 / events as f64));

        if after.disk_bytes > 0 {
            let bytes = after.written_bytes - before.written_bytes;
            written.push(format!("{name} {:.1}", bytes as f64 / events as f64));
        }
    }
    [processor.join(", "), written.join(", ")]
}

/// A quiet engine's delays while another sends as fast as the ingestor reads. Both are new, and
/// are numbered from `first`.
async fn beside_flood(deployment: &Deployment, first: usize, time: Duration) -> Result<Vec<f64>> {
    let mix = MessageMix::PREFILL_ONLY;
    let engine =
        |number| PublisherFleet::connect(&deployment.events, number..number + 1, PROMPTS_HELD, mix);
    let (mut quiet, mut flood) = (engine(first).await?, engine(first + 1).await?);
    let scorer = deployment.view().await?;
    let mut flooding = JoinSet::new();
    flooding.spawn(async move { flood.send_while(|_| true).await });
    let (_, delays) = delays(&mut quiet, &scorer, QUIET_RATE, time).await?;
    let ended = flooding.try_join_next();
    ensure!(ended.is_none(), "the flood ended early: {ended:?}");
    Ok(delays)
}

/// Returns the rate reached, which is below `rate` on a busy machine, and the delays. A delay is
/// the microseconds from sending a message of the first engine until the scorer counts it.
async fn delays(
    fleet: &mut PublisherFleet,
    scorer: &ScorerProbeClient,
    rate: f64,
    time: Duration,
) -> Result<(f64, Vec<f64>)> {
    fleet.send_paced(rate, WARM_UP, |_, _| {}).await?;
    let address = fleet.positions().next().context("no engine")?.0.to_owned();
    let stop = Arc::new(AtomicBool::new(false));
    let polling = tokio::spawn(poll(scorer.clone(), address, Arc::clone(&stop)));
    let mut sent = Vec::new();
    let on_send = |engine, micros| {
        if engine == 0 {
            sent.push(micros);
        }
    };
    let started = Instant::now();
    let events = fleet.send_paced(rate, time, on_send).await?;
    let reached = events as f64 / started.elapsed().as_secs_f64();
    scorer.clone().caught_up(fleet).await?;
    stop.store(true, Ordering::Relaxed);
    let polls = polling.await??;
    let mut polls = polls.into_iter().peekable();
    let delay = |micros: u64| {
        while polls.peek().is_some_and(|(_, newest)| *newest < micros) {
            polls.next();
        }
        polls.peek().map(|(now, _)| (now - micros) as f64)
    };
    Ok((reached, sent.into_iter().filter_map(delay).collect()))
}

/// For each poll, its time and the timestamp of the engine's newest message that was counted.
async fn poll(
    mut scorer: ScorerProbeClient,
    address: String,
    stop: Arc<AtomicBool>,
) -> Result<Vec<(u64, u64)>> {
    let mut polls = Vec::new();
    loop {
        let last = stop.load(Ordering::Relaxed);
        let newest = scorer.newest().await?.remove(&address).unwrap_or(0);
        polls.push((now_micros(), newest));
        if last {
            return Ok(polls);
        }
        tokio::time::sleep(POLL_PAUSE).await;
    }
}
