//! Measures which of three clusters serves the requests that enter at the first, when the links between
//! them are slow.

use std::time::{Duration, Instant};

use anyhow::Result;
use loadtest_engines::LinkQuality;
use simulator::Faults;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::Report;
use crate::gateway::{Clusters, Programs, with_header};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Prefixes that one of the other clusters holds. The other steps send a quarter as many.
    #[arg(long, default_value_t = 200)]
    prefixes: u64,
    /// Milliseconds to another cluster and back.
    #[arg(long, default_value_t = 40)]
    round_trip_ms: u64,
    /// Mbit/s of each link.
    #[arg(long, default_value_t = 100)]
    megabits: u32,
}

/// Of 256 blocks.
const PREFIX_TOKENS: usize = 4_096;
const NEW_TOKENS: usize = 1_000;
const SPEED: f64 = 2.0;

/// Events reach the sample, and the sample its reader.
const SAMPLE_DELAY: Duration = Duration::from_secs(3);

/// Clients during an outage, the time before it, and its length.
const CLIENTS: u64 = 8;
const BEFORE_OUTAGE: Duration = Duration::from_secs(2);
const OUTAGE: Duration = Duration::from_secs(6);

/// Requests that each cluster began to answer, and those that failed before that.
#[derive(Default)]
struct RequestsByCluster {
    served: [u64; 3],
    failed: u64,
    slowest: Duration,
}

impl RequestsByCluster {
    async fn count(&mut self, asked: impl Future<Output = Result<usize>>) -> Option<usize> {
        let began = Instant::now();
        let served = asked.await.ok();
        self.slowest = self.slowest.max(began.elapsed());
        *served.map_or(&mut self.failed, |at| &mut self.served[at]) += 1;
        served
    }

    fn add(mut self, other: Self) -> Self {
        self.served = std::array::from_fn(|at| self.served[at] + other.served[at]);
        self.failed += other.failed;
        self.slowest = self.slowest.max(other.slowest);
        self
    }

    fn write(&self, report: &mut Report, step: &str, is_right: bool) {
        let counts = self.served.iter().chain([&self.failed]).map(u64::to_string);
        let slowest = format!("{:.1}", self.slowest.as_secs_f64());
        report.row([step.to_owned()].into_iter().chain(counts).chain([slowest]));
        report.check(is_right, || step.to_owned());
    }
}

pub(crate) async fn run(args: &Args, programs: &Programs) -> Result<Vec<Report>> {
    let link = LinkQuality::Narrow {
        delay: Duration::from_millis(args.round_trip_ms) / 2,
        megabits: args.megabits,
    };
    let clusters = Clusters::start(programs, link, SPEED).await?;
    let (bytes, began) = (clusters.bytes_between(0, 1), Instant::now());
    sleep(SAMPLE_DELAY * 2).await;
    let kilobits = (clusters.bytes_between(0, 1) - bytes) as f64 / 125.0;
    let title = format!(
        "Requests that enter at paris. Two idle clusters exchange {:.0} kbit/s",
        kilobits / began.elapsed().as_secs_f64()
    );
    let columns = ["step", "paris", "frankfurt", "ohio", "failed", "slowest s"];
    let mut report = Report::new(title, &columns);
    let count = args.prefixes.div_ceil(4);
    find_prefixes(&clusters, args.prefixes, &mut report).await?;
    stay_near(&clusters, count, &mut report).await;
    confine_retries(&clusters, count, &mut report).await?;
    let _paris_is_full = clusters.each[0].fill().await?;
    avoid_full_and_far(&clusters, count, &mut report).await?;
    for (step, outage) in [("silent", LinkQuality::Held), ("reset", LinkQuality::Cut)] {
        let tally = cut_off(&clusters, outage).await;
        let step = format!("paris is full, and the links to frankfurt go {step}");
        tally.write(&mut report, &step, tally.failed == 0 && tally.served[1] > 0);
        clusters.set_links(1, link);
        clusters.each[0].reaches(2).await?;
        // A peer whose requests have failed gets single ones at first.
        sleep(SAMPLE_DELAY).await;
    }
    Ok(vec![report])
}

async fn ask(clusters: &Clusters, key: &str, tokens: usize, seed: u64) -> Result<usize> {
    let question = Clusters::question(key, tokens, seed, 1);
    Clusters::served_by(clusters.each[0].address, question).await
}

async fn find_prefixes(clusters: &Clusters, count: u64, report: &mut Report) -> Result<()> {
    let holder = |seed: u64| 1 + seed as usize % 2;
    for seed in 0..count {
        clusters.each[holder(seed)]
            .warm(PREFIX_TOKENS, seed)
            .await?;
    }
    sleep(SAMPLE_DELAY).await;
    let (mut tally, mut found) = (RequestsByCluster::default(), 0);
    for seed in 0..count {
        let asked = ask(clusters, "sk-anywhere", PREFIX_TOKENS + 100, seed);
        found += u64::from(tally.count(asked).await == Some(holder(seed)));
    }
    let step = format!("frankfurt or ohio holds 256 blocks: {found} of {count} are found");
    tally.write(report, &step, found * 100 >= count * 95);
    Ok(())
}

/// As many requests at a time as paris has engines, each to its end.
async fn stay_near(clusters: &Clusters, count: u64, report: &mut Report) {
    let client = async |first: u64| {
        let mut tally = RequestsByCluster::default();
        for seed in first..first + count {
            let question = Clusters::question("sk-anywhere", NEW_TOKENS, seed, 1);
            let asked = Clusters::served_by(clusters.each[0].address, question);
            tally.count(asked).await;
        }
        tally
    };
    let (a, b) = tokio::join!(client(1 << 20), client(2 << 20));
    let tally = a.add(b);
    let is_near = tally.served[0] * 100 >= 2 * count * 95;
    tally.write(report, "new prompts, two at a time", is_near);
}

async fn confine_retries(clusters: &Clusters, count: u64, report: &mut Report) -> Result<()> {
    let set = |fail_containing: Option<String>| {
        for engine in clusters.each[..2].iter().flat_map(|it| &it.engines) {
            let fail_containing = fail_containing.clone();
            engine.set_faults(Faults {
                fail_containing,
                ..Faults::default()
            });
        }
    };
    let arrived = || {
        let engines = clusters.each[2].engines.iter();
        engines.map(|engine| engine.stats().requests).sum::<u64>()
    };
    set(Some(String::new()));
    let (mut tally, before) = (RequestsByCluster::default(), arrived());
    for seed in (3 << 20..).take(count as usize) {
        tally.count(ask(clusters, "in-eu", NEW_TOKENS, seed)).await;
    }
    let step = "confined to eu, where every engine fails";
    tally.write(report, step, arrived() == before);
    set(None);
    // An engine stays degraded until a request succeeds there.
    for cluster in &clusters.each[..2] {
        for seed in 0..8 {
            sleep(SAMPLE_DELAY / 8).await;
            let question = Clusters::question("in-eu", 4, seed, 1);
            Clusters::served_by(cluster.address, question).await?;
        }
    }
    Ok(())
}

/// Paris is full. The prefixes are where the requests must not go.
async fn avoid_full_and_far(clusters: &Clusters, count: u64, report: &mut Report) -> Result<()> {
    let seeds = |step: u64| (step << 20..).take(count as usize);
    for (far, full) in seeds(4).zip(seeds(5)) {
        let far = clusters.each[2].warm(PREFIX_TOKENS, far);
        tokio::try_join!(far, clusters.each[1].warm(PREFIX_TOKENS, full))?;
    }
    sleep(SAMPLE_DELAY).await;
    let mut tally = RequestsByCluster::default();
    for seed in seeds(4) {
        let question = |key| Clusters::question(key, PREFIX_TOKENS, seed, 1);
        let question = match seed % 2 {
            0 => question("in-eu"),
            _ => with_header(question("sk-anywhere"), "x-kvatlas-regions", "eu"),
        };
        let asked = Clusters::served_by(clusters.each[0].address, question);
        tally.count(asked).await;
    }
    let step = "confined to eu by key or header; paris is full, and ohio holds the prefix";
    tally.write(report, step, tally.served[1] == count);
    let frankfurt_is_full = clusters.each[1].fill().await?;
    let mut tally = RequestsByCluster::default();
    for seed in seeds(5) {
        tally
            .count(ask(clusters, "sk-anywhere", PREFIX_TOKENS, seed))
            .await;
    }
    let step = "paris and frankfurt are full, and frankfurt holds the prefix";
    tally.write(report, step, tally.served[2] == count);
    drop(frankfurt_is_full);
    clusters.each[1].has_queue(0.0).await
}

async fn cut_off(clusters: &Clusters, outage: LinkQuality) -> RequestsByCluster {
    let (address, end) = (
        clusters.each[0].address,
        Instant::now() + BEFORE_OUTAGE + OUTAGE,
    );
    let client = |_| async move {
        let mut tally = RequestsByCluster::default();
        while Instant::now() < end {
            let question = Clusters::question("sk-anywhere", NEW_TOKENS, rand::random(), 16);
            tally.count(Clusters::served_by(address, question)).await;
        }
        tally
    };
    let clients = JoinSet::from_iter((0..CLIENTS).map(client));
    sleep(BEFORE_OUTAGE).await;
    clusters.set_links(1, outage);
    let tallies = clients.join_all().await.into_iter();
    tallies.fold(RequestsByCluster::default(), RequestsByCluster::add)
}
