//! Queries one scorer all the time, and checks what must hold of every answer under any fault.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use loadtest_engines::Engine;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::chains::{self, PublisherChainRecords};
use crate::client::{Client, is_transport_error, matched};
use crate::findings::FindingsRecorder;
use crate::fleet::{self, FLEET_MIN, POPULATION, UNIQUE_PROMPTS, unique};
use crate::incarnations::{IncarnationsShownByScorer, ObservedIncarnations};
use crate::uptime::ProcessUptimeTracker;

/// Between two queries. The answers of a larger fleet are longer, and so is the pause.
const PAUSE: Duration = Duration::from_millis(4);

/// How many incarnations before the current one are queried.
const EARLIER_INCARNATIONS: u32 = 4;

pub(crate) struct ScorerInvariantChecker {
    pub(crate) name: String,
    pub(crate) client: Client,
    /// How often the scorer has been started.
    pub(crate) starts: Arc<AtomicU64>,
    pub(crate) uptime: ProcessUptimeTracker,
    pub(crate) engine_incarnations: Arc<[AtomicU32]>,
    pub(crate) incarnations: ObservedIncarnations,
    pub(crate) chains: Vec<PublisherChainRecords>,
    pub(crate) findings: FindingsRecorder,
    pub(crate) random: SmallRng,
    pub(crate) pause_factor: u32,
}

/// What one process of the scorer has reported so far.
struct LastScorerReport {
    starts: u64,
    revision: u64,
    incarnations: IncarnationsShownByScorer,
    /// Incarnation and next sequence, by endpoint.
    positions: HashMap<String, (u64, u64)>,
}

impl ScorerInvariantChecker {
    /// Runs until aborted.
    pub(crate) async fn run(mut self) {
        let mut seen = self.new_process();
        let pause = PAUSE * self.pause_factor * (self.engine_incarnations.len() / FLEET_MIN) as u32;
        loop {
            tokio::time::sleep(pause).await;
            if self.starts.load(Ordering::SeqCst) != seen.starts {
                seen = self.new_process();
            }
            let sent = Instant::now();
            let checked = match self.random.random_range(0..10) {
                0..3 => self.check_prompt(&mut seen).await,
                3..6 => self.check_incarnation(&mut seen).await,
                6..9 => self.check_chain(&mut seen).await,
                _ => self.check_list(&mut seen).await,
            };
            match checked {
                Ok(()) => self.findings.count("checks", 1),
                Err(status) if is_wrong_answer(&status) => {
                    let what = format!("{}: {status}", self.name);
                    self.findings.violation("answer", what);
                }
                Err(status) if is_refusal(&status) && !self.uptime.may_fail(sent, &status) => {
                    self.violation("I26 availability", &format!("refuses a query: {status}"));
                }
                Err(_) => self.findings.count("checks_unanswered", 1),
            }
        }
    }

    fn new_process(&self) -> LastScorerReport {
        LastScorerReport {
            starts: self.starts.load(Ordering::SeqCst),
            revision: 0,
            incarnations: self.incarnations.process(),
            positions: HashMap::new(),
        }
    }

    fn violation(&self, rule: &str, what: &str) {
        self.findings
            .violation(rule, format!("{} {what}", self.name));
    }

    /// False if the scorer restarted during the call. Otherwise checks the first half of I4: the
    /// revision does not go back. A scorer would follow a whole store that runs on older copies of its
    /// disks, but no fault here causes that.
    fn same_process(&self, seen: &mut LastScorerReport, revision: u64) -> bool {
        if self.starts.load(Ordering::SeqCst) != seen.starts {
            return false;
        }
        if revision < seen.revision {
            let what = format!("reports revision {revision} after {}", seen.revision);
            self.violation("I4", &what);
        }
        seen.revision = seen.revision.max(revision);
        seen.incarnations.reported(revision);
        true
    }

    async fn check_prompt(&mut self, seen: &mut LastScorerReport) -> Result<(), Status> {
        let prompt = POPULATION.draw(&mut self.random);
        let answer = self.client.score_tokens(fleet::MODEL, &prompt).await?;
        if !self.same_process(seen, answer.revision) {
            return Ok(());
        }
        for endpoint in &answer.endpoints {
            let (matched, blocks) = (endpoint.matched_blocks as usize, prompt.blocks());
            if matched > blocks {
                let what = format!("matches {matched} blocks of a prompt that has {blocks}");
                self.violation("answer", &what);
            }
        }
        let mut names: Vec<_> = answer
            .endpoints
            .iter()
            .map(|endpoint| &endpoint.address)
            .collect();
        names.sort();
        names.dedup();
        if names.len() != answer.endpoints.len() {
            self.violation("I2", &format!("lists an endpoint twice: {names:?}"));
        }
        Ok(())
    }

    async fn check_incarnation(&mut self, seen: &mut LastScorerReport) -> Result<(), Status> {
        let engine = self.random.random_range(0..FLEET_MIN);
        let current = self.engine_incarnations[engine].load(Ordering::Acquire);
        let back = self.random.random_range(0..=EARLIER_INCARNATIONS);
        let incarnation = current.saturating_sub(back).max(1);
        let which = self.random.random_range(0..UNIQUE_PROMPTS);
        let prompt = unique(engine, incarnation, which);
        let answer = self.client.score_hashes(fleet::MODEL, &prompt).await?;
        let (owner, revision) = (Engine::address_of(engine), answer.revision);
        if !self.same_process(seen, revision) {
            return Ok(());
        }
        for endpoint in answer
            .endpoints
            .iter()
            .filter(|endpoint| endpoint.matched_blocks > 0)
        {
            if endpoint.address != owner {
                let what = format!(
                    "scores {} for a prompt that only {owner} ran",
                    endpoint.address
                );
                self.violation("I9", &what);
            } else if let Some(wrong) = seen.incarnations.scored(engine, incarnation, revision) {
                let what = format!("{}: {wrong}", self.name);
                self.findings.violation("I8", what);
            }
        }
        Ok(())
    }

    async fn check_chain(&mut self, seen: &mut LastScorerReport) -> Result<(), Status> {
        if self.chains.is_empty() {
            return self.check_prompt(seen).await;
        }
        let chains = &self.chains[self.random.random_range(0..self.chains.len())];
        let len = chains.len();
        if len == 0 {
            return Ok(());
        }
        // Recently stored and recently removed chains are the likeliest to be wrong.
        let number = len - 1 - self.random.random_range(0..len.min(chains::WINDOW * 2));
        let prompt = chains.prompt(number);
        let answer = self.client.score_hashes(chains::MODEL, &prompt).await?;
        let (address, revision) = (chains.address(), answer.revision);
        if !self.same_process(seen, revision) {
            return Ok(());
        }
        let held = matched(&answer, &address) == chains::BLOCKS;
        let chain = chains.get(number).unwrap_or_default();
        self.findings.count("chain_checks", 1);
        if !chain.allows(revision, held) {
            let held = if held { "there" } else { "not there" };
            let what = format!(
                "at revision {revision} says that chain {number} of {address} is {held}, \
                 but it is {chain:?}"
            );
            self.violation("I4", &what);
        }
        Ok(())
    }

    async fn check_list(&mut self, seen: &mut LastScorerReport) -> Result<(), Status> {
        let (endpoints, revision) = self.client.endpoints().await?;
        if !self.same_process(seen, revision) {
            return Ok(());
        }
        for endpoint in endpoints {
            let position = (endpoint.incarnation, endpoint.next_sequence);
            let before = seen.positions.insert(endpoint.address.clone(), position);
            if before > Some(position) && !self.findings.positions_may_go_back() {
                let what = format!(
                    "lists {} at incarnation and sequence {position:?} after {before:?}",
                    endpoint.address
                );
                self.violation("I4", &what);
            }
        }
        Ok(())
    }
}

/// The scheduler judges all failures, but it calls too seldom to meet every short one.
fn is_refusal(status: &Status) -> bool {
    status.code() == Code::Unavailable && !is_transport_error(status)
}

/// A scorer may be down, starting or frozen. It must not reject a valid query or fail internally.
fn is_wrong_answer(status: &Status) -> bool {
    let wrong = [Code::InvalidArgument, Code::Internal, Code::Unimplemented];
    wrong.contains(&status.code()) && !is_transport_error(status)
}
