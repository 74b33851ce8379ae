//! The simulated engines and their workload.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Result;
use loadtest_engines::{Engine, Population, Ports, Prompt};
use loadtest_testbed::free_ports;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Mutex, MutexGuard, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::Settings;
use crate::findings::FindingsRecorder;
use crate::second_name::serve_names;

pub(crate) const MODEL: &str = "chaos";

/// Engines that run prompts and restart. One more, the anchor, has the number `ENGINES`. It runs
/// one prompt at the start and then stays idle. Only the anchor has an HTTP port.
pub(crate) const ENGINES: usize = 6;

/// The bounds of `--engines`. The engines after the anchor are nearly idle, and never restart.
pub(crate) const FLEET_MIN: usize = ENGINES + 1;
pub(crate) const FLEET_MAX: usize = 1000;

/// Between two steps of a nearly idle engine, on average.
const IDLE_PAUSE: Duration = Duration::from_secs(30);

/// Blocks that an engine's cache holds.
const CAPACITY: usize = 192;

/// Between two steps of one engine, on average.
pub(crate) const PAUSE: Duration = Duration::from_millis(8);

/// How much of a delay an engine with a given rate makes up for.
const BACKLOG: Duration = Duration::from_secs(1);

/// Messages kept for replays. No incarnation sends more, so every gap can be repaired.
const REPLAY_STEPS: usize = 100_000;

/// Prompts that are unique to one incarnation of one engine. One more is reserved for
/// [`Fleet::publish_everywhere`].
pub(crate) const UNIQUE_PROMPTS: u32 = 3;
const UNIQUE_BLOCKS: u32 = 3;

/// Blocks of the prompt that the anchor holds for the whole run.
pub(crate) const ANCHOR_BLOCKS: u32 = 8;

/// Small, so that engines share prefixes and evict them all the time.
pub(crate) const POPULATION: Population = Population {
    customers: 24,
    users: 4,
    context_blocks: 12,
    tail_blocks: 12,
};

/// All vectors are by engine number, and include the anchor.
pub(crate) struct Fleet {
    pub(crate) ports: Vec<Ports>,
    /// Readable without the engine's lock.
    pub(crate) incarnations: Arc<[AtomicU32]>,
    engines: Vec<Arc<Mutex<Engine>>>,
    working: watch::Sender<bool>,
    drivers: JoinSet<()>,
}

impl Fleet {
    /// The engines start paused.
    pub(crate) async fn start(
        seed: u64,
        settings: &Settings,
        findings: &FindingsRecorder,
    ) -> Result<Self> {
        let mut fleet = Self {
            ports: Vec::new(),
            incarnations: (0..settings.engines).map(|_| AtomicU32::new(1)).collect(),
            engines: Vec::new(),
            working: watch::Sender::new(false),
            drivers: JoinSet::new(),
        };
        for number in 0..settings.engines {
            let [events, replay] = free_ports().await?;
            let ports = Ports { events, replay };
            let engine = Engine::bind(ports, number, MODEL, CAPACITY, REPLAY_STEPS).await?;
            fleet.ports.push(ports);
            fleet.engines.push(Arc::new(Mutex::new(engine)));
        }
        let with_names = serve_names(&mut fleet.drivers).await?;
        fleet.engine(ENGINES).await.address = with_names.to_string();
        fleet.engine(ENGINES).await.run(&anchor()).await?;

        let mut random = SmallRng::seed_from_u64(seed);
        for number in FLEET_MIN..settings.engines {
            let first_prompt = POPULATION.draw(&mut random);
            fleet.engine(number).await.run(&first_prompt).await?;
        }

        for number in (0..settings.engines).filter(|number| *number != ENGINES) {
            let (engine, working) = (
                Arc::clone(&fleet.engines[number]),
                fleet.working.subscribe(),
            );
            let pace = match settings.events_per_second {
                _ if number > ENGINES => EngineWorkRate::MeanPause(IDLE_PAUSE),
                Some(all) => EngineWorkRate::EventsPerSecond(all as f64 / ENGINES as f64),
                None => EngineWorkRate::MeanPause(PAUSE * settings.pause_factor),
            };
            let driver = drive(engine, number, seed, pace, working, findings.clone());
            fleet.drivers.spawn(driver);
        }
        Ok(fleet)
    }

    pub(crate) fn size(&self) -> usize {
        self.engines.len()
    }

    pub(crate) fn resume(&self) {
        self.working.send_replace(true);
    }

    /// On return no engine publishes any more.
    pub(crate) async fn pause(&self) {
        self.working.send_replace(false);
        for engine in &self.engines {
            drop(engine.lock().await);
        }
    }

    /// The engine runs no prompts while the guard is held.
    pub(crate) async fn engine(&self, number: usize) -> MutexGuard<'_, Engine> {
        self.engines[number].lock().await
    }

    /// Makes every engine publish a message, the anchor too.
    pub(crate) async fn publish_everywhere(&self) -> Result<()> {
        for number in 0..self.size() {
            let mut engine = self.engine(number).await;
            let prompt = unique(number, engine.incarnation, UNIQUE_PROMPTS);
            if engine.holds(&prompt) == prompt.blocks() {
                engine.clear().await?;
            }
            engine.run(&prompt).await?;
        }
        Ok(())
    }

    pub(crate) async fn restart(&self, number: usize, downtime: Duration) -> Result<()> {
        let mut engine = self.engine(number).await;
        engine.restart(downtime).await?;
        self.incarnations[number].store(engine.incarnation, Ordering::Release);
        Ok(())
    }
}

/// How fast one engine works.
#[derive(Clone, Copy)]
enum EngineWorkRate {
    EventsPerSecond(f64),
    MeanPause(Duration),
}

/// Runs random prompts on one engine while the fleet is working.
async fn drive(
    engine: Arc<Mutex<Engine>>,
    number: usize,
    seed: u64,
    pace: EngineWorkRate,
    mut working: watch::Receiver<bool>,
    findings: FindingsRecorder,
) {
    let mut random = SmallRng::seed_from_u64(seed ^ (number as u64) << 32);
    let mut due = Instant::now();
    while working.wait_for(|working| *working).await.is_ok() {
        let mut engine = engine.lock().await;
        let mut events = 0;
        // The fleet may have been paused while this task waited for the lock.
        if *working.borrow() {
            match step(&mut engine, number, &mut random).await {
                Ok(published) => events = published,
                Err(error) => findings.log(&format!("engine: {error:#}")),
            }
        }
        drop(engine);
        findings.count("block_events", events);
        let now = Instant::now();
        due = match pace {
            EngineWorkRate::EventsPerSecond(rate) => {
                due.max(now - BACKLOG) + Duration::from_secs_f64(events as f64 / rate)
            }
            EngineWorkRate::MeanPause(pause) => now + pause.mul_f64(random.random_range(0.2..1.8)),
        };
        // A timer takes a millisecond even if it is due.
        match due > now {
            true => tokio::time::sleep_until(due).await,
            false => tokio::task::yield_now().await,
        }
    }
}

/// Returns the number of block events.
async fn step(engine: &mut Engine, number: usize, random: &mut SmallRng) -> Result<u64> {
    // Unique prompts at every engine of a large fleet would make the comparison slow.
    if number < ENGINES && random.random_ratio(1, 8) {
        let which = random.random_range(0..UNIQUE_PROMPTS);
        engine.run(&unique(number, engine.incarnation, which)).await
    } else if random.random_ratio(1, 500) {
        engine.clear().await.map(|()| 1)
    } else {
        engine.run(&POPULATION.draw(random)).await
    }
}

/// A prompt that only this incarnation of this engine runs.
pub(crate) fn unique(engine: usize, incarnation: u32, which: u32) -> Prompt {
    let number = engine as u32 * 1_000_000 + incarnation * (UNIQUE_PROMPTS + 1) + which;
    Prompt::unique(number, UNIQUE_BLOCKS)
}

/// The prompt that the anchor holds.
pub(crate) fn anchor() -> Prompt {
    Prompt::unique(4_000_000_000, ANCHOR_BLOCKS)
}
