//! One more engine stores more blocks than the store's memory holds. Then it keeps the store nearly
//! full, and processes crash just before or after a snapshot.
//!
//! No process may end by itself, and the store must go on taking events. That engine holds far more
//! than the others, so it alone gives way, and all other checks stay in force.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use loadtest_testbed::ResidentMemory;
use tokio::time::Instant;

use super::large_engine::{LargeEngine, PROMPT_BLOCKS};
use super::processes::{maybe_restart, restart_each};
use super::{SHORTAGE_RULE, ScenarioRng};
use crate::diagnosis::Cause;
use crate::links::NetworkParty;
use crate::world::World;

const OVERFILLED_NODE_BYTES: u64 = 256 << 20;

/// A smaller node has so short a log that a restart could keep all of it in memory.
const CRASHING_NODE_BYTES: u64 = 512 << 20;

/// By so much a node's peak of memory in a restart may exceed its peak before.
const RESTART_SLACK_MIB: u64 = 64;

const REDIS_MEMORY: [&str; 2] = ["--maxmemory", "64mb"];

/// Too many for either store, and few enough for the scorers.
const TOO_MANY_BLOCKS: u64 = 6_000_000;

/// Nearly the limits on blocks of a crashing node and of Redis.
const NODE_CACHE_BLOCKS: u64 = 4_875_000;
const REDIS_CACHE_BLOCKS: u64 = 650_000;

/// A node cuts its log at four snapshots.
const LONG_LOG_SNAPSHOTS: f64 = 3.6;

/// A turnover of the cache lengthens the log by more than one snapshot.
const TURNOVERS_MAX: u64 = 8;
const STEPS_PER_TURNOVER: u64 = 25;

pub(super) async fn run(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    world.recover().await?;
    restart_store(world, dice, Some(OVERFILLED_NODE_BYTES)).await?;

    world.step("store more blocks than fit");
    let mut engine = LargeEngine::connect(world).await?;
    let overfilled = serve(world, &mut engine, TOO_MANY_BLOCKS, TOO_MANY_BLOCKS).await;
    overfilled.context(SHORTAGE_RULE)?;
    let cause = Cause::new(&[
        "store_full",
        "store_nearly_full",
        "redis_full",
        "redis_nearly_full",
    ]);
    world.hold_until_diagnosed(Duration::ZERO, &cause).await;

    let nodes = Vec::from_iter(world.cluster.nodes.iter().map(|node| node.member.who));
    maybe_restart(world, dice, &nodes).await?;
    world.recover().await?;
    engine.clear(world).await.context(SHORTAGE_RULE)?;

    if !world.backend().is_redis() {
        restart_store(world, dice, Some(CRASHING_NODE_BYTES)).await?;
    }
    let churned = churn(world, dice, &mut engine).await;
    churned.context(SHORTAGE_RULE)?;

    let running_mib = first_node_peak_mib(world)?;
    crash(world, dice).await?;
    let restart_mib = first_node_peak_mib(world)?;
    ensure!(
        world.backend().is_redis() || restart_mib <= running_mib + RESTART_SLACK_MIB,
        "{SHORTAGE_RULE}: a node ran in {running_mib} MiB, and its restart took {restart_mib}"
    );

    world.step("clear the large engine's cache");
    engine.clear(world).await.context(SHORTAGE_RULE)?;

    restart_store(world, dice, None).await
}

/// The engine caches so many new blocks, or as many as `--fault-seconds` allows.
async fn serve(
    world: &mut World,
    engine: &mut LargeEngine,
    cache_blocks: u64,
    new_blocks: u64,
) -> Result<()> {
    let began = Instant::now();
    for _ in 0..new_blocks / PROMPT_BLOCKS {
        engine.serve(world, cache_blocks).await?;
        if began.elapsed() > world.fault_time(Duration::MAX) {
            break;
        }
    }
    engine.wait_for_index(world).await
}

/// Nearly fills the store, and replaces blocks until the log is in the state that the seed draws.
async fn churn(world: &mut World, dice: &mut ScenarioRng, engine: &mut LargeEngine) -> Result<()> {
    world.step("keep the store nearly full");
    if world.backend().is_redis() {
        // Redis writes a checkpoint about once a turnover.
        let tenths = 20 + dice.below(10) as u64;
        let new_blocks = REDIS_CACHE_BLOCKS / 10 * tenths;
        return serve(world, engine, REDIS_CACHE_BLOCKS, new_blocks).await;
    }

    serve(world, engine, NODE_CACHE_BLOCKS, NODE_CACHE_BLOCKS).await?;

    let wants_long_log = dice.coin();
    let began = Instant::now();
    let mut was_cut = false;
    let mut log = log_in_snapshots(world).await?;
    for _ in 0..TURNOVERS_MAX * STEPS_PER_TURNOVER {
        let new_blocks = NODE_CACHE_BLOCKS / STEPS_PER_TURNOVER;
        serve(world, engine, NODE_CACHE_BLOCKS, new_blocks).await?;

        let before = std::mem::replace(&mut log, log_in_snapshots(world).await?);
        was_cut |= log < before;
        let is_as_drawn = was_cut && (!wants_long_log || log >= LONG_LOG_SNAPSHOTS);
        if is_as_drawn || began.elapsed() > world.fault_time(Duration::MAX) {
            break;
        }
    }

    world.step(format!("the log has {log:.1} times a snapshot's size"));
    Ok(())
}

async fn log_in_snapshots(world: &World) -> Result<f64> {
    let metrics = world.cluster.nodes[0].member.server.metrics().await?;
    let bytes = |name| metrics.sum(name, &[]);
    Ok(bytes("kvatlas_store_raft_log_bytes") / bytes("kvatlas_store_raft_snapshot_bytes").max(1.0))
}

fn first_node_peak_mib(world: &World) -> Result<u64> {
    let process = world.cluster.nodes[0].member.server.id()?;
    Ok(ResidentMemory::of(process)?.peak_bytes >> 20)
}

/// Kills a scorer, and the first node or the whole Raft store.
async fn crash(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let mut nodes = world.cluster.node_ids();
    if world.backend().is_redis() {
        nodes.clear();
    } else if dice.coin() {
        nodes.truncate(1);
    }
    let scorer = NetworkParty::Scorer(dice.below(world.cluster.scorers.len()));

    for who in nodes.into_iter().map(NetworkParty::Node).chain([scorer]) {
        world.step(format!("kill {who}"));
        world.cluster.member(who)?.kill().await?;
    }
    world.recover().await
}

/// As on Kubernetes, another limit comes with a restart. Redis gets its own limit in place of
/// `node_bytes`.
async fn restart_store(
    world: &mut World,
    dice: &mut ScenarioRng,
    node_bytes: Option<u64>,
) -> Result<()> {
    let is_limited = node_bytes.is_some();
    world.step(if is_limited {
        "limit the store's memory"
    } else {
        "lift the store's limit"
    });
    let is_redis = world.backend().is_redis();

    for id in world.cluster.node_ids() {
        let node = &mut world.cluster.node(id)?.member;
        node.terminate().await?;

        if is_redis {
            node.server
                .program
                .args
                .retain(|arg| !REDIS_MEMORY.contains(&arg.as_str()));
            if is_limited {
                node.server.args(REDIS_MEMORY);
            }
        } else {
            node.cgroup()?.limit_memory(node_bytes)?;
            restart_each(world, dice, &[NetworkParty::Node(id)], None).await?;
        }
    }
    world.recover().await
}
