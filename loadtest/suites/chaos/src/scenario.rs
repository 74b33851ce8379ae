//! The scenarios, and the course of one run.

mod addresses;
mod disks;
mod failover;
mod full_store;
mod large_engine;
mod lasting;
mod mixed;
mod nodes;
mod operations;
mod outages;
mod overload;
mod processes;

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::ValueEnum;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

pub(crate) use self::large_engine::MODEL as LARGE_MODEL;
pub(crate) use self::lasting::{CUT_OFF_ENGINE, LastingFault};
use crate::world::World;
use crate::{Backend, fleet};

const SHORTAGE_RULE: &str = "I28 shortage";

/// Which faults, in which order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Scenario {
    /// SIGKILL of the store's leader (or of the Redis) under load.
    LeaderKill,
    /// SIGKILL of all nodes at once.
    PowerLoss,
    /// SIGTERM and a new start for every process, one at a time, under load.
    RollingRestart,
    /// Nodes cut off from each other, one way or both; slow links.
    Partition,
    /// SIGSTOP and SIGCONT of any process.
    Freeze,
    /// No room on a node's disk, or on all. Needs the right to mount.
    DiskFull,
    /// A node's files damaged while it is down; the node is replaced.
    DamagedDisk,
    /// Each node in turn loses its disk, and serves again without a command.
    LostDisks,
    /// Two ingestors on the same engines; either dies, engines restart.
    ActiveActive,
    /// A scorer dies and starts with nothing.
    ColdStart,
    /// Engines restart, clear their caches, have their clocks set.
    EngineRestart,
    /// Clocks of all processes jump, each its own way. Needs libfaketime.
    ClockJump,
    /// The Redis comes back empty.
    StoreLost,
    /// The machine of Redis's master goes silent, with its Sentinel.
    SilentMaster,
    /// An operator orders a failover of Redis.
    PlannedFailover,
    /// Store nodes return under other addresses.
    NewAddresses,
    /// Two of three store nodes are lost for good.
    OneSurvivor,
    /// The store's authority and certificates are replaced under load.
    NewCertificates,
    /// Engines' packets are dropped, those of replays too.
    SilentEngines,
    /// From `--other-release` to this one: half-way and back, then all the way.
    Upgrade,
    /// Any process gets a tenth of its time.
    SlowProcess,
    /// Store nodes restart at each other's addresses, and DNS follows late.
    ReusedAddresses,
    /// The store restarts at new addresses, and DNS follows late.
    LateDns,
    /// The whole store is down or frozen while many routes are recorded.
    StoreOutage,
    /// A scorer loses the store, and catches up over a narrow link.
    LaggingScorer,
    /// The Kubernetes API server is away or slow for over a minute.
    ApiServer,
    /// A scorer gets three times the calls that it can answer. Needs cgroups.
    Overload,
    /// Any process gets a CPU limit of a few hundredths of a core. Needs cgroups.
    CpuLimit,
    /// The index outgrows the memory of Redis, or of the nodes. Then processes of a nearly full store
    /// crash. Raft needs cgroups.
    StoreFull,
    /// Every fsync of the nodes takes up to half a second. Needs cc.
    SlowDisks,
    /// Each file operation of a start, a restore or a recovery fails, or kills the process. Covers
    /// nodes and standalones. Needs cc.
    InterruptedStarts,
    /// A process or an engine stays dead, frozen or cut off until doctor names it.
    LastingFault,
    /// Three faults of the other scenarios, as the seed has it.
    Mixed,
    /// Nothing fails: millions of events, exact answers, flat memory.
    Churn,
}

impl Scenario {
    /// Whether the scenario applies to this backend.
    pub(crate) fn fits(self, backend: Backend) -> bool {
        match self {
            Self::SilentMaster | Self::PlannedFailover => backend.is_replicated_redis(),
            _ if backend.is_replicated_redis() => false,
            Self::Partition
            | Self::DamagedDisk
            | Self::LostDisks
            | Self::SlowDisks
            | Self::InterruptedStarts
            | Self::ReusedAddresses
            | Self::NewAddresses
            | Self::OneSurvivor
            | Self::NewCertificates => backend == Backend::Raft,
            Self::DiskFull => !backend.is_redis(),
            Self::StoreLost => backend.is_redis(),
            Self::Churn => backend == Backend::Standalone,
            Self::LeaderKill
            | Self::PowerLoss
            | Self::LateDns
            | Self::StoreOutage
            | Self::StoreFull
            | Self::LaggingScorer
            | Self::ActiveActive
            | Self::RollingRestart
            | Self::LastingFault
            | Self::Upgrade => backend != Backend::Standalone,
            Self::ClockJump
            | Self::Freeze
            | Self::SlowProcess
            | Self::Overload
            | Self::CpuLimit
            | Self::ApiServer
            | Self::SilentEngines
            | Self::ColdStart
            | Self::EngineRestart
            | Self::Mixed => true,
        }
    }

    /// The faults that `mixed` draws from, or else the scenario itself.
    pub(crate) fn faults(self, backend: Backend) -> Vec<Self> {
        match self {
            Self::Mixed => mixed::FAULTS
                .into_iter()
                .filter(|fault| fault.fits(backend))
                .collect(),
            _ => vec![self],
        }
    }

    pub(crate) fn needs_cgroups(self, backend: Backend) -> bool {
        match self {
            Self::Overload | Self::CpuLimit => true,
            Self::StoreFull => backend == Backend::Raft,
            _ => false,
        }
    }

    pub(crate) fn ingestors(self) -> usize {
        match self {
            Self::ActiveActive
            | Self::RollingRestart
            | Self::NewCertificates
            | Self::Upgrade
            | Self::LastingFault
            | Self::Mixed => 2,
            _ => 1,
        }
    }

    /// Whether the scenario has one fault at a time that `doctor` must find.
    pub(crate) fn has_lasting_fault(self) -> bool {
        matches!(
            self,
            Self::LastingFault
                | Self::DiskFull
                | Self::DamagedDisk
                | Self::OneSurvivor
                | Self::LateDns
                | Self::StoreOutage
                | Self::LaggingScorer
                | Self::ApiServer
                | Self::Overload
                | Self::CpuLimit
                | Self::StoreFull
                | Self::SlowDisks
        )
    }

    /// Whether the runs of a series may share one system under test.
    pub(crate) fn may_share(self) -> bool {
        // After a lost store no endpoint is exact. After all nodes have moved or been replaced,
        // ingestors and scorers would need new addresses. A failover needs the first master.
        !matches!(
            self,
            Self::StoreLost
                | Self::SilentMaster
                | Self::PlannedFailover
                | Self::Upgrade
                | Self::DamagedDisk
                | Self::NewAddresses
                | Self::OneSurvivor
        )
    }

    /// Injects the faults, heals, and compares. After a diagnosed fault, all findings must end.
    pub(crate) async fn run(self, world: &mut World, seed: u64) -> Result<()> {
        let dice = &mut ScenarioRng::new(seed);
        world.step("work");
        world.resume();
        if world.diagnoses_faults() {
            world.await_steady_state().await?;
        }
        dice.wait(150..400).await;
        self.inject(world, dice).await?;

        world.recover().await?;
        dice.wait(100..300).await;
        // An index learns of an engine's restart from its next message.
        tokio::time::sleep(2 * fleet::PAUSE * world.cluster.settings.pause_factor).await;

        world.compare().await?;
        world.await_convergence().await;
        if world.diagnoses_faults() {
            world.await_no_findings().await;
        }
        Ok(())
    }

    async fn inject(self, world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
        match self {
            Self::LeaderKill => nodes::leader_kill(world, dice).await?,
            Self::PowerLoss => nodes::power_loss(world, dice).await?,
            Self::RollingRestart => processes::rolling_restart(world, dice).await?,
            Self::Partition => nodes::partition(world, dice).await?,
            Self::DiskFull => disks::disk_full(world, dice).await?,
            Self::DamagedDisk => disks::damaged_disk(world, dice).await?,
            Self::LostDisks => disks::lost_disks(world, dice).await?,
            Self::Freeze => processes::freeze(world, dice).await?,
            Self::ActiveActive => processes::active_active(world, dice).await?,
            Self::ColdStart => processes::cold_start(world, dice).await?,
            Self::EngineRestart => processes::engine_restarts(world, dice).await?,
            Self::ClockJump => processes::clock_jump(world, dice).await?,
            Self::StoreLost => processes::store_lost(world, dice).await?,
            Self::SilentMaster => failover::silent_master(world, dice).await?,
            Self::PlannedFailover => failover::planned_failover(world, dice).await?,
            Self::NewAddresses => operations::new_addresses(world, dice).await?,
            Self::OneSurvivor => operations::one_survivor(world, dice).await?,
            Self::NewCertificates => operations::new_certificates(world, dice).await?,
            Self::SilentEngines => processes::silent_engines(world, dice).await?,
            Self::Upgrade => operations::upgrade(world, dice).await?,
            Self::SlowProcess => processes::slow_process(world, dice).await?,
            Self::ReusedAddresses => addresses::reused_addresses(world, dice).await?,
            Self::LateDns => addresses::late_dns(world, dice).await?,
            Self::StoreOutage => outages::store_outage(world, dice).await?,
            Self::LaggingScorer => outages::lagging_scorer(world, dice).await?,
            Self::ApiServer => outages::api_server(world, dice).await?,
            Self::Overload => overload::overloaded_scorer(world, dice).await?,
            Self::CpuLimit => overload::cpu_limit(world, dice).await?,
            Self::StoreFull => full_store::run(world, dice).await?,
            Self::SlowDisks => disks::slow_disks(world, dice).await?,
            Self::LastingFault => lasting::run(world, dice).await?,
            Self::Mixed => mixed::run(world, dice).await?,
            Self::Churn | Self::InterruptedStarts => bail!("{self:?} has a system of its own"),
        }
        Ok(())
    }
}

/// The source of all random choices of a schedule.
struct ScenarioRng {
    seed: u64,
    random: SmallRng,
}

impl ScenarioRng {
    fn new(seed: u64) -> Self {
        let random = SmallRng::seed_from_u64(seed);
        Self { seed, random }
    }

    fn below(&mut self, count: usize) -> usize {
        self.random.random_range(0..count)
    }

    fn coin(&mut self) -> bool {
        self.random.random()
    }

    fn milliseconds(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.random.random_range(range))
    }

    fn shuffle<T>(&mut self, values: &mut [T]) {
        values.shuffle(&mut self.random);
    }

    async fn wait(&mut self, milliseconds: Range<u64>) {
        tokio::time::sleep(self.milliseconds(milliseconds)).await;
    }
}
