//! An engine that ran before KVAtlas did, and whose short replay cannot repair an outage.
//!
//! It never announces its system prompts again, so the index must learn them from the prompts that
//! scorers see. After the faults the index must converge on its cache (I21).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use loadtest_engines::{Cache, Engine, Population, Ports, Prompt};
use loadtest_testbed::{free_ports, retry, retry_promptly};
use proto_api::v1::{EndpointInfo, Trust};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::Settings;
use crate::client::{Client, matched};
use crate::findings::FindingsRecorder;
use crate::fleet::FLEET_MAX;

pub(crate) const MODEL: &str = "chaos-warm";

/// The engine's number, after those of the fleet.
const NUMBER: usize = FLEET_MAX;

/// In blocks. Every prompt adds a block, so as many of the last prompts cover the cache.
const CAPACITY: usize = 48;
const REPLAY_STEPS: usize = 8;

/// Two system prompts, and users who hardly ever return.
const POPULATION: Population = Population {
    customers: 3,
    users: u32::MAX,
    context_blocks: 4,
    tail_blocks: 6,
};

/// Prompts that replace the cache about once.
const TURNOVER_PROMPTS: usize = 12;

/// Between two prompts.
const PAUSE: Duration = Duration::from_millis(20);

/// The engine gets its prompt after this time, also if the scorer is frozen.
const SCORE_LIMIT: Duration = Duration::from_millis(500);

pub(crate) struct WarmEngine {
    pub(crate) ports: Ports,
    pub(crate) scorers: Vec<Client>,
    engine: Engine,
    recent: VecDeque<Prompt>,
    /// The share of messages that are lost for good while faults are injected.
    loss: f64,
    random: SmallRng,
}

impl WarmEngine {
    /// With an even seed only the faults lose messages, so that no other gap hides an unnoticed one.
    /// Nor does the engine lose any where `doctor` must name a single fault.
    pub(crate) async fn start(seed: u64, settings: &Settings) -> Result<Self> {
        let is_lossless = seed.is_multiple_of(2) || settings.diagnoses_faults();
        let [events, replay] = free_ports().await?;
        let ports = Ports { events, replay };
        let mut engine = Engine::bind(ports, NUMBER, MODEL, CAPACITY, REPLAY_STEPS).await?;
        engine.cache = Cache::with_vllm_hashes(CAPACITY);

        let mut warm = Self {
            ports,
            scorers: Vec::new(),
            engine,
            recent: VecDeque::new(),
            loss: if is_lossless { 0.0 } else { 0.02 },
            random: SmallRng::seed_from_u64(seed),
        };
        for _ in 0..CAPACITY {
            warm.serve(0.0).await?;
        }
        Ok(warm)
    }

    pub(crate) fn address() -> String {
        Engine::address_of(NUMBER)
    }

    /// Serves prompts while `working` is true, until it is aborted.
    pub(crate) async fn drive(
        warm: Arc<Mutex<Self>>,
        mut working: watch::Receiver<bool>,
        pause_factor: u32,
        findings: FindingsRecorder,
    ) {
        while working.wait_for(|working| *working).await.is_ok() {
            let mut warm = warm.lock().await;
            let loss = warm.loss;
            if let Err(error) = warm.serve(loss).await {
                findings.log(&format!("warm engine: {error:#}"));
            }
            drop(warm);
            sleep(PAUSE * pause_factor).await;
        }
    }

    /// Serves prompts until every scorer has exactly the engine's cache.
    ///
    /// Stale entries stay until there are enough for a sweep. So once all predictions are right,
    /// an outage adds more.
    pub(crate) async fn await_convergence(&mut self, limit: Duration, findings: &FindingsRecorder) {
        let began = Instant::now();
        let converged = retry_promptly(limit, async || {
            for _ in 0..TURNOVER_PROMPTS {
                self.serve(0.0).await?;
                sleep(PAUSE).await;
            }
            findings.count("turnovers_to_heal", 1);

            for mut scorer in self.scorers.clone() {
                let stale_entries = self.compare(&mut scorer, limit).await?;
                if stale_entries > 0 {
                    for _ in 0..TURNOVER_PROMPTS {
                        self.serve(1.0).await?;
                    }
                    bail!("the index lists {stale_entries} blocks more than the engine has");
                }
            }
            Ok(())
        });

        match converged.await {
            Ok(()) => findings.measure("healed after", began.elapsed()),
            Err(error) => findings.violation("I21", format!("{}: {error:#}", Self::address())),
        }
    }

    /// Scores a new prompt as a scheduler would, and runs it.
    async fn serve(&mut self, loss: f64) -> Result<()> {
        let prompt = POPULATION.draw(&mut self.random);
        if !self.scorers.is_empty() {
            self.scorers.rotate_left(1);
            // The scorer may be down.
            let _ = timeout(SCORE_LIMIT, self.scorers[0].score_tokens(MODEL, &prompt)).await;
        }

        self.recent.push_front(prompt);
        self.recent.truncate(CAPACITY);
        self.engine.loses_messages = self.random.random_bool(loss);
        self.engine.run(&prompt).await.map(drop)
    }

    /// Returns the number of stale entries. The error is a difference that learning may still remove.
    async fn compare(&self, scorer: &mut Client, limit: Duration) -> Result<u64> {
        let sent = self.engine.sequence();
        let listed = retry(limit, async || {
            let listed = listing(scorer).await?;
            let seen = listed.next_sequence;
            ensure!(seen == sent, "the index is at {seen}, the engine at {sent}");
            Ok(listed)
        })
        .await?;

        let trust = listed.trust();
        ensure!(
            trust == Trust::Partial,
            "trust is {trust:?}, expected partial"
        );

        for prompt in &self.recent {
            // Hashes teach the scorer no tokens.
            let answer = scorer.score_hashes(MODEL, prompt).await?;
            let seen = matched(&answer, &self.engine.address) as usize;
            let held = self.engine.holds(prompt);
            ensure!(
                seen == held,
                "the warm engine holds {held} blocks of {prompt:?}, the index says {seen}"
            );
        }

        let seen = listed.blocks.unwrap_or_default().gpu;
        let held = self.engine.cache.len() as u64;
        seen.checked_sub(held)
            .with_context(|| format!("the index has {seen} blocks, the engine {held}"))
    }
}

/// What the scorer lists of the warm engine.
async fn listing(scorer: &mut Client) -> Result<EndpointInfo> {
    let (listed, _) = scorer.endpoints().await?;
    let found = listed
        .into_iter()
        .find(|row| row.address == WarmEngine::address());
    found.context("the warm engine is not listed")
}
