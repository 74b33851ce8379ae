//! Faults of the store's nodes and of the links between them.

use std::time::Duration;

use anyhow::Result;
use loadtest_engines::LinkQuality;
use tokio::time::Instant;

use super::ScenarioRng;
use super::processes::maybe_restart;
use crate::Backend;
use crate::links::NetworkParty;
use crate::world::World;

/// The delay of a slow link: an eighth of the shortest election timeout.
const SLOW: Duration = Duration::from_millis(100);

/// SIGKILL of the leader. Appends must resume at another node before it is restarted.
pub(super) async fn leader_kill(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    if world.backend() != Backend::Raft {
        return power_loss(world, dice).await;
    }
    let leader = world.cluster.leader().await?;
    world.step(format!("kill the leader, node {leader}"));
    let killed = Instant::now();
    world.cluster.node(leader)?.member.kill().await?;
    world.writes_resume(killed).await;
    dice.wait(0..300).await;
    world.step(format!("start node {leader}"));
    world.cluster.node(leader)?.member.start().await
}

/// SIGKILL of all nodes at once.
pub(super) async fn power_loss(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    world.step("kill all nodes");
    let killed = Instant::now();
    for node in &mut world.cluster.nodes {
        // Each takes well under a millisecond.
        node.member.kill().await?;
    }
    dice.wait(0..500).await;
    world.step("start all nodes");
    world.cluster.start_nodes().await?;
    if world.backend() == Backend::Raft {
        world.writes_resume(killed).await;
    }
    Ok(())
}

/// Cuts a node off for a while, in one of five ways.
pub(super) async fn partition(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let leader = world.cluster.leader().await?;
    let victim = if dice.coin() {
        leader
    } else {
        world.cluster.follower(dice.below(2)).await?
    };
    let quality = if dice.coin() {
        LinkQuality::Held
    } else {
        LinkQuality::Cut
    };
    let began = Instant::now();
    let kind = dice.below(5);
    if kind == 4 {
        return lagging(world, dice, leader).await;
    }
    cut_off(world, victim, kind, quality);
    if victim == leader && kind != 3 {
        world.writes_resume(began).await;
    }
    dice.wait(500..2500).await;
    maybe_restart(world, dice, &[NetworkParty::Node(victim)]).await?;
    world.step("heal");
    world.cluster.links.heal();
    Ok(())
}

/// A follower falls behind and then becomes the only node that scorers reach. Scorers must not go
/// back to its older state.
async fn lagging(world: &mut World, dice: &mut ScenarioRng, leader: u64) -> Result<()> {
    let behind = world.cluster.follower(dice.below(2)).await?;
    let links = world.cluster.links.clone();
    let others = other_nodes(world, behind);
    let step = format!("node {behind} falls behind; the leader is node {leader}");
    world.step(step);
    for other in &others {
        links.set_both(NetworkParty::Node(behind), *other, LinkQuality::Held);
    }
    dice.wait(500..1000).await;
    world.step(format!("scorers reach node {behind} only"));
    for scorer in 0..world.cluster.scorers.len() {
        for other in &others {
            links.set(NetworkParty::Scorer(scorer), *other, LinkQuality::Cut);
        }
    }
    dice.wait(1000..2500).await;
    world.step("heal");
    links.heal();
    Ok(())
}

pub(super) fn cut_off(world: &World, victim: u64, kind: usize, quality: LinkQuality) {
    let links = &world.cluster.links;
    let node = NetworkParty::Node(victim);
    let (how, both_ways, quality) = match kind {
        // Clients still reach the node.
        0 => ("from the nodes", true, quality),
        // Clients do not reach the node either.
        1 => ("from everybody", true, quality),
        // Only the node's outgoing connections fail.
        2 => ("in what it says", false, quality),
        _ => ("by delay", true, LinkQuality::Delayed(SLOW)),
    };
    for other in other_nodes(world, victim) {
        links.set(node, other, quality);
        if both_ways {
            links.set(other, node, quality);
        }
    }
    if kind == 1 {
        let ingestors = (0..world.cluster.ingestors.len()).map(NetworkParty::Ingestor);
        let scorers = (0..world.cluster.scorers.len()).map(NetworkParty::Scorer);
        for client in ingestors.chain(scorers).chain([NetworkParty::Suite]) {
            links.set(client, node, quality);
        }
    }
    world.step(format!("cut node {victim} off {how} ({quality:?})"));
}

fn other_nodes(world: &World, except: u64) -> Vec<NetworkParty> {
    let ids = world.cluster.node_ids().into_iter();
    ids.filter(|id| *id != except)
        .map(NetworkParty::Node)
        .collect()
}
