//! Faults of processes: killed, frozen, slow, restarted, with a false time or without their data.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use loadtest_engines::LinkQuality;
use tokio::time::{Instant, sleep};

use super::ScenarioRng;
use super::outages::BEYOND_LEASE;
use crate::Backend;
use crate::client::Client;
use crate::fleet::{ANCHOR_BLOCKS, ENGINES};
use crate::links::NetworkParty;
use crate::world::World;

pub(super) const CATCH_UP_LIMIT: Duration = Duration::from_secs(60);

/// SIGSTOP and SIGCONT of any process, or of the leader twice in a row. A leader that returns,
/// perhaps by a snapshot, may then have to lead again.
pub(super) async fn freeze(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let raft = world.backend() == Backend::Raft;
    if !raft || dice.coin() {
        return freeze_any(world, dice).await;
    }
    for _ in 0..2 {
        let leader = world.cluster.leader().await?;
        world.step(format!("freeze the leader, node {leader}"));
        let began = Instant::now();
        world.cluster.node(leader)?.member.freeze()?;
        if !world.writes_resume(began).await {
            break;
        }
        dice.wait(500..3000).await;
        thaw(world).await?;
        dice.wait(100..1000).await;
    }
    Ok(())
}

async fn freeze_any(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let chosen = any_member(world, dice)?;
    world.step(format!("freeze {chosen}"));
    world.cluster.member(chosen)?.freeze()?;
    dice.wait(500..3000).await;
    thaw(world).await?;
    dice.wait(100..500).await;
    Ok(())
}

/// A process runs for a tenth of the time, as under a low CPU limit. Each stop is shorter than an
/// election timeout.
pub(super) async fn slow_process(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let chosen = any_member(world, dice)?;
    let stop = dice.milliseconds(100..700);
    world.step(format!("throttle {chosen}, with stops of {stop:?}"));

    let end = Instant::now() + world.fault_time(BEYOND_LEASE);
    let member = world.cluster.member(chosen)?;
    while Instant::now() < end {
        member.freeze()?;
        sleep(stop).await;
        member.thaw()?;
        sleep(stop / 9).await;
    }
    Ok(())
}

pub(super) fn any_member(world: &mut World, dice: &mut ScenarioRng) -> Result<NetworkParty> {
    let members: Vec<_> = world.cluster.members().map(|member| member.who).collect();
    let chosen = members.get(dice.below(members.len()));
    chosen.copied().context("there are no processes")
}

/// In every other run, a supervisor restarts these processes while a fault lasts. The other runs show
/// that they recover without a restart.
pub(super) async fn maybe_restart(
    world: &mut World,
    dice: &mut ScenarioRng,
    processes: &[NetworkParty],
) -> Result<()> {
    if dice.coin() {
        return Ok(());
    }

    for &who in processes {
        world.step(format!("restart {who} while the fault lasts"));
        let member = world.cluster.member(who)?;
        member.kill().await?;
        member.spawn()?;
        // The new process owes no answer until the fault has ended.
        member.uptime.freeze();
    }
    world.hold_fault(dice.milliseconds(1000..3000)).await;
    Ok(())
}

/// One ingestor and one scorer.
pub(super) fn some_clients(world: &World, dice: &mut ScenarioRng) -> [NetworkParty; 2] {
    [
        NetworkParty::Ingestor(dice.below(world.cluster.ingestors.len())),
        NetworkParty::Scorer(dice.below(world.cluster.scorers.len())),
    ]
}

async fn restart_engine(world: &World, number: usize, downtime: Duration) -> Result<()> {
    world.findings.count("engine_restarts", 1);
    let restarted = world.fleet.restart(number, downtime).await;
    restarted.with_context(|| format!("restart engine {number}"))
}

async fn thaw(world: &mut World) -> Result<()> {
    world.step("thaw");
    for member in world.cluster.members() {
        member.thaw()?;
    }
    Ok(())
}

/// Processes' wall clocks jump by hours in either direction while engines restart. The machine's
/// clock and timeouts are not affected. Redis keeps its clock, because it does not start under libfaketime.
pub(super) async fn clock_jump(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let members = world.cluster.members();
    let clocks: Vec<_> = members
        .filter_map(|member| Some((member.who, member.clock()?.to_owned())))
        .collect();

    for _ in 0..3 {
        let drawn = clocks.get(dice.below(clocks.len()));
        let (chosen, clock) = drawn.context("no false clock")?;
        let hours = dice.below(9) as i64 - 4;
        world.step(format!("set the clock of {chosen} by {hours} h"));
        fs::write(clock, format!("{:+}", hours * 3600))?;
        restart_engine(world, dice.below(ENGINES), dice.milliseconds(0..100)).await?;
        dice.wait(200..600).await;
    }

    // A process may also start with a wrong clock.
    let chosen = any_member(world, dice)?;
    world.step(format!("restart {chosen}"));
    let member = world.cluster.member(chosen)?;
    member.kill().await?;
    member.start().await
}

/// SIGTERM and a new start for every process, under load.
pub(super) async fn rolling_restart(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    world.last_ack.begin_gap();
    restart_all(world, dice, None).await?;
    if world.backend() == Backend::Raft {
        world.measure_write_gap();
    }
    Ok(())
}

/// Restarts every process in random order, with `binary` if given.
pub(super) async fn restart_all(
    world: &mut World,
    dice: &mut ScenarioRng,
    binary: Option<&Path>,
) -> Result<()> {
    let order = restart_order(world, dice);
    restart_each(world, dice, &order, binary).await
}

pub(super) fn restart_order(world: &mut World, dice: &mut ScenarioRng) -> Vec<NetworkParty> {
    // Redis is left out: it has no replica here.
    let raft = world.backend() == Backend::Raft;
    let members = world.cluster.members().map(|member| member.who);
    let mut order: Vec<_> = members
        .filter(|who| raft || !matches!(who, NetworkParty::Node(_)))
        .collect();
    dice.shuffle(&mut order);
    order
}

pub(super) async fn restart_each(
    world: &mut World,
    dice: &mut ScenarioRng,
    order: &[NetworkParty],
    binary: Option<&Path>,
) -> Result<()> {
    for &who in order {
        world.check_exits();
        world.step(format!("stop {who}"));
        world.cluster.member(who)?.terminate().await?;
        world.step(format!("start {who}"));
        let member = world.cluster.member(who)?;
        if let Some(binary) = binary {
            binary.clone_into(&mut member.server.program.binary);
        }
        member.start().await?;
        if matches!(who, NetworkParty::Node(_)) {
            world.cluster.caught_up(CATCH_UP_LIMIT).await?;
        }
        dice.wait(100..300).await;
    }
    Ok(())
}

/// One of two ingestors on the same engines dies while an engine restarts.
pub(super) async fn active_active(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    for _ in 0..2 {
        let chosen = dice.below(world.cluster.ingestors.len());
        world.step(format!("kill ingestor {chosen}"));
        world.cluster.ingestors[chosen].kill().await?;
        restart_engine(world, dice.below(ENGINES), dice.milliseconds(0..200)).await?;
        dice.wait(100..400).await;
        world.step(format!("start ingestor {chosen}"));
        world.cluster.ingestors[chosen].spawn()?;
        if dice.coin() {
            world.cluster.ingestors[chosen].server.ready().await?;
        }
        dice.wait(100..400).await;
    }
    Ok(())
}

/// A scorer dies and starts empty. Its first answer after readiness must be complete.
pub(super) async fn cold_start(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let chosen = dice.below(world.cluster.scorers.len());
    world.step(format!("kill scorer {chosen}"));
    world.cluster.scorers[chosen].member.kill().await?;
    dice.wait(0..400).await;
    restart_engine(world, dice.below(ENGINES), dice.milliseconds(0..100)).await?;
    world.step(format!("start scorer {chosen}"));
    let scorer = &mut world.cluster.scorers[chosen];
    scorer.member.start().await?;
    let port = scorer.grpc;
    if world.backend() != Backend::Standalone {
        let held = Client::new(port)?.anchor_blocks().await;
        if !matches!(held, Ok(ANCHOR_BLOCKS)) {
            let what =
                format!("scorer {chosen} is ready, but says {held:?} of the anchor's prompt");
            world.findings.violation("decision without an index", what);
        }
    }
    Ok(())
}

/// Engines restart, some twice before any message arrives, some with their clocks set by an hour.
pub(super) async fn engine_restarts(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    for _ in 0..4 {
        let engine = dice.below(ENGINES);
        if dice.below(4) == 0 {
            let hours = if dice.coin() { 1.0 } else { -1.0 };
            world.step(format!("set the clock of engine {engine} by {hours} h"));
            world.fleet.engine(engine).await.clock_offset += hours * 3600.0;
        }
        world.step(format!("restart engine {engine}"));
        restart_engine(world, engine, dice.milliseconds(0..300)).await?;
        dice.wait(0..400).await;
    }
    Ok(())
}

/// Redis is killed and starts empty. The index must be rebuilt from the engines' replays.
pub(super) async fn store_lost(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    world.step("kill Redis and delete its data");
    world.findings.set_history_lost();
    let node = world.cluster.nodes.first_mut().context("no Redis")?;
    node.member.kill().await?;
    fs::remove_dir_all(&node.data)?;
    fs::create_dir_all(&node.data)?;
    dice.wait(0..300).await;
    world.step("start Redis with nothing");
    let node = world.cluster.nodes.first_mut().context("no Redis")?;
    node.member.start().await?;
    // Ingestors notice that the store lost an engine only with that engine's next message.
    world.fleet.publish_everywhere().await?;
    dice.wait(500..1000).await;
    Ok(())
}

/// Drops an engine's packets for a while, events and replays alike, also for an ingestor that
/// restarts meanwhile.
pub(super) async fn silent_engines(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    for _ in 0..3 {
        let engine = dice.below(ENGINES);
        world.step(format!("drop the packets of engine {engine}"));
        let standalone = world.cluster.ingestors.is_empty();
        let ingestor = if standalone {
            NetworkParty::Scorer(0)
        } else {
            NetworkParty::Ingestor(0)
        };
        let links = world.cluster.links.clone();
        links.set(ingestor, NetworkParty::Engine(engine), LinkQuality::Held);
        if dice.coin() {
            let member = world.cluster.member(ingestor)?;
            member.kill().await?;
            member.spawn()?;
        }
        dice.wait(500..3000).await;
        world.step("heal");
        links.heal();
        dice.wait(100..500).await;
    }
    Ok(())
}
