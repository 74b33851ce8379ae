//! One fault that lasts until `kvatlas doctor` names it. Other scenarios end these faults within
//! seconds, because they look for races in the recovery.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use loadtest_engines::{Engine, LinkQuality};

use super::ScenarioRng;
use super::nodes::cut_off;
use crate::diagnosis::{BEYOND_GRACE, Cause};
use crate::links::NetworkParty;
use crate::world::World;
use crate::{Backend, name};

/// The only engine behind a proxy. A proxy would accept connections in place of a dead engine.
pub(crate) const CUT_OFF_ENGINE: usize = 0;
const DEAD_ENGINE: usize = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LastingFault {
    /// One of two.
    DeadIngestor,
    DeadIngestors,
    /// One of two.
    FrozenIngestor,
    FrozenIngestors,
    DeadScorer,
    FrozenScorer,
    DeadEngine,
    CutOffEngine,
    DeadNode,
    FrozenNode,
    CutOffNode,
    LostMajority,
}

impl LastingFault {
    pub(crate) fn fits(self, backend: Backend) -> bool {
        match self {
            Self::DeadNode | Self::FrozenNode | Self::CutOffNode | Self::LostMajority => {
                backend == Backend::Raft
            }
            _ => true,
        }
    }

    /// Consecutive seeds take the faults in turn.
    pub(super) fn of_seed(seed: u64, backend: Backend) -> Self {
        let all = Self::value_variants().iter().copied();
        let fitting = Vec::from_iter(all.filter(|fault| fault.fits(backend)));
        fitting[(seed % fitting.len() as u64) as usize]
    }
}

pub(super) async fn run(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let drawn = LastingFault::of_seed(dice.seed, world.backend());
    let fault = world.cluster.settings.fault.unwrap_or(drawn);
    world.step(name(&fault));

    let ingestor = NetworkParty::Ingestor(dice.below(world.cluster.ingestors.len()));
    let scorer = NetworkParty::Scorer(dice.below(world.cluster.scorers.len()));
    let cause = match fault {
        LastingFault::DeadIngestor => kill(world, ingestor).await?,
        LastingFault::DeadIngestors => kill_ingestors(world).await?,
        LastingFault::FrozenIngestor => freeze(world, ingestor)?,
        LastingFault::FrozenIngestors => freeze_ingestors(world)?,
        LastingFault::DeadScorer => kill(world, scorer).await?,
        LastingFault::FrozenScorer => freeze(world, scorer)?,
        LastingFault::DeadEngine => return stop_engine_until_diagnosed(world).await,
        LastingFault::CutOffEngine => cut_off_engine(world),
        LastingFault::DeadNode => kill(world, any_node(world, dice)?).await?,
        LastingFault::FrozenNode => freeze(world, any_node(world, dice)?)?,
        LastingFault::CutOffNode => cut_off_node(world, dice),
        LastingFault::LostMajority => kill_majority(world, dice).await?,
    };

    world.hold_until_diagnosed(BEYOND_GRACE, &cause).await;
    Ok(())
}

fn any_node(world: &World, dice: &mut ScenarioRng) -> Result<NetworkParty> {
    let nodes = &world.cluster.nodes;
    let node = nodes.get(dice.below(nodes.len())).context("no nodes")?;
    Ok(node.member.who)
}

async fn kill(world: &mut World, who: NetworkParty) -> Result<Cause> {
    world.cluster.member(who)?.kill().await?;
    missing(world, who)
}

fn freeze(world: &mut World, who: NetworkParty) -> Result<Cause> {
    world.cluster.member(who)?.freeze()?;
    missing(world, who)
}

fn missing(world: &mut World, who: NetworkParty) -> Result<Cause> {
    let vanished = &["process_vanished"];
    Ok(match who {
        NetworkParty::Node(id) => Cause::store_node(id),
        NetworkParty::Scorer(index) => Cause::scorer(vanished, &world.cluster.scorers[index]),
        _ => Cause::process(vanished, world.cluster.member(who)?),
    })
}

async fn kill_ingestors(world: &mut World) -> Result<Cause> {
    for ingestor in &mut world.cluster.ingestors {
        ingestor.kill().await?;
    }
    Ok(no_ingestor())
}

fn freeze_ingestors(world: &World) -> Result<Cause> {
    for ingestor in &world.cluster.ingestors {
        ingestor.freeze()?;
    }
    Ok(no_ingestor())
}

fn no_ingestor() -> Cause {
    Cause::new(&["no_ingestor"])
}

async fn stop_engine_until_diagnosed(world: &World) -> Result<()> {
    let cause = missing_engine(world, DEAD_ENGINE);

    // The first restart closes the engine's sockets, and is cancelled during its downtime.
    tokio::select! {
        restarted = world.fleet.restart(DEAD_ENGINE, Duration::MAX) => restarted?,
        () = world.hold_until_diagnosed(BEYOND_GRACE, &cause) => {}
    }
    world.fleet.restart(DEAD_ENGINE, Duration::ZERO).await
}

/// A held link would go unnoticed: the simulated engines have no ZMTP heartbeats, and the proxy's host
/// answers TCP's keep-alive probes.
fn cut_off_engine(world: &World) -> Cause {
    let engine = NetworkParty::Engine(CUT_OFF_ENGINE);
    let links = &world.cluster.links;
    for ingestor in &world.cluster.ingestors {
        links.set(ingestor.who, engine, LinkQuality::Cut);
    }
    missing_engine(world, CUT_OFF_ENGINE)
}

/// The engines are in no pool, so KVAtlas knows them only by their KV events.
fn missing_engine(world: &World, number: usize) -> Cause {
    let socket = &world.cluster.event_sockets[number];
    Cause::about(&["engine_unheard"], &Engine::address_of(number))
        .or(Cause::about(&["not_connected"], socket))
}

fn cut_off_node(world: &World, dice: &mut ScenarioRng) -> Cause {
    let nodes = world.cluster.node_ids();
    let victim = nodes[dice.below(nodes.len())];

    cut_off(world, victim, dice.below(2), LinkQuality::Held);
    Cause::store_node(victim)
}

async fn kill_majority(world: &mut World, dice: &mut ScenarioRng) -> Result<Cause> {
    let mut nodes = world.cluster.node_ids();
    dice.shuffle(&mut nodes);

    for id in nodes.into_iter().skip(1) {
        world.cluster.node(id)?.member.kill().await?;
    }
    Ok(Cause::new(&["store_no_majority"]))
}
