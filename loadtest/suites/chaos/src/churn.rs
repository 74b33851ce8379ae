//! A day's worth of events. Engines that evict and restart publish to one standalone as fast as it
//! accepts. At every checkpoint the index must equal the caches, and memory must not have grown.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use loadtest_engines::{Engine, Population};
use loadtest_testbed::{Port, ResidentMemory, Role, Testbed, retry};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::Settings;
use crate::client::{Client, matched};

const MODEL: &str = "churn";
const ENGINES: usize = 64;

/// Blocks that each engine's cache holds.
const CAPACITY: usize = 8_192;

const POPULATION: Population = Population {
    customers: 400,
    users: 20,
    context_blocks: 96,
    tail_blocks: 64,
};

/// Block events between checkpoints.
const CHECKPOINT: u64 = 5_000_000;

/// Prompts compared at each checkpoint.
const SAMPLES: usize = 200;

/// One engine restart per this many messages, on average.
const RESTART_EVERY: u32 = 20_000;

/// Checkpoints in which caches and histories fill up.
const WARM_UP: u64 = 3;

/// How much more memory a later checkpoint may use than the warm-up did.
const GROWTH_LIMIT: f64 = 1.15;

/// How long the index may take to catch up.
const SETTLE_LIMIT: Duration = Duration::from_secs(120);

#[expect(clippy::print_stdout, reason = "the report is this program's output")]
pub(crate) async fn run(settings: &Settings) -> Result<()> {
    let bed = Testbed::new(&settings.kvatlas)?;
    let mut standalone = bed.server("standalone", Role::Standalone).await?;
    standalone.args(["--set=telemetry.log_level=warn"]);
    // Its warnings are part of the report.
    standalone.program.log = None;
    standalone.start().await?;

    let mut client = Client::new(standalone.address(Port::Grpc).port())?;
    let subscriber = standalone.url(Port::Events);
    let mut engines = Vec::new();
    for number in 0..ENGINES {
        engines.push(Engine::connect(&subscriber, number, MODEL, CAPACITY).await?);
    }
    let mut random = SmallRng::seed_from_u64(settings.seed);
    let mut warm = 0;
    println!("checkpoint  memberships  events/s      RSS");
    for checkpoint in 1..=settings.runs {
        let (started, mut sent) = (Instant::now(), 0);
        while sent < CHECKPOINT {
            let engine = &mut engines[random.random_range(0..ENGINES)];
            if engine.sequence() > 0 && random.random_ratio(1, RESTART_EVERY) {
                engine.restart(Duration::ZERO).await?;
            }
            sent += engine.run(&POPULATION.draw(&mut random)).await?;
        }
        let held = settle(&mut client, &engines).await?;
        let rate = sent as f64 / started.elapsed().as_secs_f64();
        for _ in 0..SAMPLES {
            let prompt = POPULATION.draw(&mut random);
            let answer = client.score_tokens(MODEL, &prompt).await.context("Score")?;
            for engine in &engines {
                let (truth, said) = (engine.holds(&prompt), matched(&answer, &engine.address));
                let address = &engine.address;
                ensure!(
                    truth == said as usize,
                    "{address} holds {truth} blocks of {prompt:?}, the index says {said}"
                );
            }
        }
        let resident = ResidentMemory::of(standalone.id()?)?.bytes;
        println!(
            "{checkpoint:>10} {held:>12} {rate:>9.0} {:>5} MB",
            resident >> 20
        );
        if checkpoint <= WARM_UP {
            warm = resident.max(warm);
        } else if resident as f64 > warm as f64 * GROWTH_LIMIT {
            bail!("memory grew from {warm} to {resident} bytes: not flat");
        }
    }
    println!("equal to the caches at every checkpoint; memory flat");
    Ok(())
}

/// Waits until every engine's last message is in the index, then compares the number
/// of memberships, and returns it.
async fn settle(client: &mut Client, engines: &[Engine]) -> Result<u64> {
    retry(SETTLE_LIMIT, async || {
        let (listed, _) = client.endpoints().await?;
        let behind = engines.iter().filter(|engine| {
            let mut listed = listed.iter();
            let found = listed.find(|endpoint| endpoint.address == engine.address);
            found.map_or(0, |endpoint| endpoint.next_sequence) != engine.sequence()
        });
        let behind = behind.count();
        ensure!(
            behind == 0,
            "{behind} engines' last messages are not in the index"
        );
        Ok(())
    })
    .await?;
    let held: u64 = engines.iter().map(|engine| engine.cache.len() as u64).sum();
    let seen = client.stats().await?.memberships;
    if seen != held {
        bail!("the engines hold {held} blocks, the index {seen}");
    }
    Ok(held)
}
