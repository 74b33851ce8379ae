//! The system under test with its load: processes, engines, writers, checkers, schedulers.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use loadtest_testbed::{LIMIT, retry};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::sync::{Mutex, RwLock, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::chains::PublisherChainRecords;
use crate::checker::ScorerInvariantChecker;
use crate::client::Client;
use crate::cluster::Cluster;
use crate::compare::compare;
use crate::findings::FindingsRecorder;
use crate::fleet::{ANCHOR_BLOCKS, Fleet};
use crate::incarnations::ObservedIncarnations;
use crate::revisions::RevisionTimeline;
use crate::scheduler::{self, SchedulerClient};
use crate::second_name::{self, ComparedScorer};
use crate::warm::WarmEngine;
use crate::writer::{ChainWriter, SharedAckTracker};
use crate::{Backend, Settings, recovery};

/// Concurrent writers, each with a publisher of its own.
const WRITERS: u32 = 4;

pub(crate) struct World {
    /// Comes first, so that the callers are dropped before the processes.
    tasks: JoinSet<()>,
    pub(crate) cluster: Cluster,
    pub(crate) fleet: Fleet,
    pub(crate) findings: FindingsRecorder,
    pub(crate) last_ack: SharedAckTracker,
    pub(crate) chains: Vec<PublisherChainRecords>,
    /// Whether the schedulers have their peak of requests.
    pub(crate) at_peak: watch::Sender<bool>,
    revisions: RevisionTimeline,
    warm: Arc<Mutex<WarmEngine>>,
    writing: watch::Sender<bool>,
    in_flight: Arc<RwLock<()>>,
}

impl World {
    /// On return all processes are ready and the load is paused.
    pub(crate) async fn start(
        settings: &Settings,
        dir: &Path,
        seed: u64,
        findings: &FindingsRecorder,
    ) -> Result<Self> {
        let fleet = Fleet::start(seed, settings, findings).await?;
        let mut warm = WarmEngine::start(seed, settings).await?;
        let mut cluster = Cluster::prepare(settings, dir, &fleet, warm.ports).await?;
        cluster.start().await?;
        for scorer in &cluster.scorers {
            warm.scorers.push(Client::new(scorer.grpc)?);
        }

        let mut world = Self {
            cluster,
            fleet,
            findings: findings.clone(),
            last_ack: SharedAckTracker::default(),
            chains: Vec::new(),
            at_peak: watch::Sender::new(false),
            revisions: RevisionTimeline::default(),
            warm: Arc::new(Mutex::new(warm)),
            writing: watch::channel(false).0,
            in_flight: Arc::default(),
            tasks: JoinSet::new(),
        };
        if settings.has_writers() {
            world.start_writers();
        }
        world.wait_for_anchor().await?;
        world.start_checkers(seed)?;
        world.start_schedulers()?;
        if settings.backend != Backend::Standalone {
            world.start_comparing_scorers().await?;
        }

        let warm = Arc::clone(&world.warm);
        let working = world.writing.subscribe();
        let driver = WarmEngine::drive(warm, working, settings.pause_factor, findings.clone());
        world.tasks.spawn(driver);
        Ok(world)
    }

    /// Waits until every scorer has the anchor's blocks. From then on no answer may lack them.
    async fn wait_for_anchor(&self) -> Result<()> {
        for (index, scorer) in self.cluster.scorers.iter().enumerate() {
            let mut client = Client::new(scorer.grpc)?;
            retry(LIMIT, async || match client.anchor_blocks().await {
                Ok(ANCHOR_BLOCKS) => Ok(()),
                held => bail!("scorer {index} says {held:?} of the anchor's prompt"),
            })
            .await?;
        }
        Ok(())
    }

    fn start_writers(&mut self) {
        for publisher in 0..WRITERS {
            let chains = PublisherChainRecords::new(publisher);
            self.chains.push(chains.clone());
            let writer = ChainWriter {
                chains,
                addresses: self.cluster.addresses(),
                certificates: self.cluster.certificates.clone(),
                working: self.writing.subscribe(),
                in_flight: Arc::clone(&self.in_flight),
                last: self.last_ack.clone(),
                revisions: self.revisions.clone(),
                pause_factor: self.cluster.settings.pause_factor,
                findings: self.findings.clone(),
            };
            self.tasks.spawn(writer.run());
        }
    }

    fn start_checkers(&mut self, seed: u64) -> Result<()> {
        let incarnations = ObservedIncarnations::new(self.fleet.incarnations.len());
        for (index, scorer) in self.cluster.scorers.iter().enumerate() {
            let checker = ScorerInvariantChecker {
                name: format!("scorer {index}"),
                client: Client::new(scorer.grpc)?,
                starts: Arc::clone(&scorer.member.starts),
                uptime: scorer.member.uptime.clone(),
                engine_incarnations: Arc::clone(&self.fleet.incarnations),
                incarnations: incarnations.clone(),
                chains: self.chains.clone(),
                findings: self.findings.clone(),
                random: SmallRng::seed_from_u64(seed ^ 0x00c4_ec4e ^ index as u64),
                pause_factor: self.cluster.settings.pause_factor,
            };
            self.tasks.spawn(checker.run());
        }
        Ok(())
    }

    fn start_schedulers(&mut self) -> Result<()> {
        for scorer in &self.cluster.scorers {
            let scheduler = SchedulerClient {
                name: scorer.member.who.to_string(),
                client: Client::new(scorer.grpc)?,
                uptime: scorer.member.uptime.clone(),
                revisions: self.revisions.clone(),
                deadline: self.cluster.settings.deadline,
                has_durable_store: self.backend() != Backend::Standalone,
                pause: scheduler::PAUSE * self.cluster.settings.pause_factor,
                at_peak: self.at_peak.subscribe(),
                working: self.writing.subscribe(),
                findings: self.findings.clone(),
            };
            self.tasks.spawn(Arc::new(scheduler).run());
        }
        Ok(())
    }

    async fn start_comparing_scorers(&mut self) -> Result<()> {
        let mut scorers = Vec::new();
        for scorer in &self.cluster.scorers {
            let name = scorer.member.who.to_string();
            let uptime = scorer.member.uptime.clone();
            scorers.push(ComparedScorer::new(name, Client::new(scorer.grpc)?, uptime).await?);
        }

        let pause = scheduler::PAUSE * self.cluster.settings.pause_factor;
        let comparing = second_name::compare(scorers, pause, self.findings.clone());
        self.tasks.spawn(comparing);
        Ok(())
    }

    /// Starts or resumes the engines and writers.
    pub(crate) fn resume(&self) {
        self.fleet.resume();
        self.writing.send_replace(true);
    }

    /// Pauses the engines, writers and routes. Returns whether they were working.
    pub(crate) async fn pause_load(&self) -> bool {
        self.fleet.pause().await;
        self.writing.send_replace(false)
    }

    /// Pauses the load, and waits for appends in flight. One that is never
    /// acknowledged is a violation.
    pub(crate) async fn pause(&self) {
        self.pause_load().await;
        let limit = self.cluster.settings.settle_limit;
        if timeout(limit, self.in_flight.write()).await.is_err() {
            let what = format!("an append has not been acknowledged for {limit:?}");
            self.findings.violation("hang", what);
        }
    }

    /// How long a long fault lasts, given `--fault-seconds`.
    pub(crate) fn fault_time(&self, wanted: Duration) -> Duration {
        wanted.min(self.cluster.settings.fault_limit.unwrap_or(wanted))
    }

    pub(crate) async fn hold_fault(&self, wanted: Duration) {
        sleep(self.fault_time(wanted)).await;
    }

    /// Ends all faults: heals the links, and waits until every process works again.
    pub(crate) async fn recover(&mut self) -> Result<()> {
        self.step("recover");
        self.cluster.links.heal();
        for member in self.cluster.members() {
            member.thaw()?;
            member.spawn()?;
        }

        let began = Instant::now();
        recovery::wait(self).await.context("I27 recovery")?;
        self.findings.measure("recovered after", began.elapsed());
        Ok(())
    }

    /// Pauses the load and compares every scorer with the engines.
    pub(crate) async fn compare(&mut self) -> Result<()> {
        self.step("compare");
        self.check_exits();
        self.pause().await;
        if self.cluster.settings.forget_unheard {
            self.fleet.engine(0).await.cache.clear();
        }
        for (index, scorer) in self.cluster.scorers.iter().enumerate() {
            compare(self, &format!("scorer {index}"), Client::new(scorer.grpc)?).await;
        }
        Ok(())
    }

    /// Gives only the warm engine prompts, until the index has its cache.
    pub(crate) async fn await_convergence(&self) {
        self.step("learn the warm engine's cache");
        let limit = self.cluster.settings.settle_limit;
        self.warm
            .lock()
            .await
            .await_convergence(limit, &self.findings)
            .await;
    }

    /// A process that has exited by itself is a violation.
    pub(crate) fn check_exits(&mut self) {
        for member in self.cluster.members() {
            if let Some(status) = member.server.take_exit() {
                let log = member.server.log_end();
                let what = format!("{} ended with {status}{log}", member.who);
                self.findings.violation("exit", what);
            }
        }
    }

    pub(crate) fn backend(&self) -> Backend {
        self.cluster.settings.backend
    }

    pub(crate) fn step(&self, step: impl Into<String>) {
        self.findings.step(step.into());
    }

    /// Measures the time from `since` until an append sent after it is acknowledged. A timeout is a
    /// violation and returns false.
    pub(crate) async fn writes_resume(&self, since: Instant) -> bool {
        let limit = self.cluster.settings.settle_limit;
        let resumed = timeout(limit, self.last_ack.after(since)).await;
        match &resumed {
            Ok(resumed) => self.findings.measure("writes resumed after", *resumed),
            Err(_) => {
                let what = format!("no append was acknowledged for {limit:?}");
                self.findings.violation("hang", what);
            }
        }
        resumed.is_ok()
    }

    pub(crate) fn measure_write_gap(&self) {
        let gap = self.last_ack.longest_gap();
        self.findings.measure("longest write gap", gap);
    }
}
