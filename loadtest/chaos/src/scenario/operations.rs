//! What operators do to a store that serves: move it, renew it, go on from what is left.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};

use super::Dice;
use super::processes::{LEVEL_LIMIT, restart_all};
use crate::world::World;

/// How long nodes may take to read a certificate again.
const RELOAD: Duration = Duration::from_secs(12);

/// Two of three nodes come back under other addresses, one after the other. Ingestors and scorers
/// are not told: one address that answers is enough for them.
pub(super) async fn new_addresses(world: &mut World, dice: &mut Dice) -> Result<()> {
    let mut nodes: Vec<_> = world.cluster.nodes.iter().map(|node| node.id).collect();
    dice.shuffle(&mut nodes);
    world.last_ack.begin_gap();
    for id in nodes.into_iter().take(2) {
        world.step(format!("node {id} gets another address"));
        world.cluster.node(id)?.member.terminate().await?;
        world.cluster.relocate(id).await?;
        world.cluster.node(id)?.member.start_ready().await?;
        world.cluster.caught_up(LEVEL_LIMIT).await?;
        dice.wait(100..500).await;
    }
    world.measure_write_gap();
    Ok(())
}

/// Two of three nodes are lost for good. The third has everything, becomes a store of its own, and
/// gets two new nodes.
pub(super) async fn one_survivor(world: &mut World, dice: &mut Dice) -> Result<()> {
    let mut nodes: Vec<_> = world.cluster.nodes.iter().map(|node| node.id).collect();
    dice.shuffle(&mut nodes);
    let survivor = nodes.pop().context("no nodes")?;
    // What only the lost nodes have would be lost with them.
    world.pause().await;
    world.cluster.level(LEVEL_LIMIT).await?;
    world.step(format!("only node {survivor} is left of the store"));
    for id in &nodes {
        world.cluster.node(*id)?.member.kill().await?;
    }
    world.resume();
    dice.wait(500..1500).await;
    world.step(format!("recover node {survivor}"));
    let node = world.cluster.node(survivor)?;
    node.member.kill().await?;
    let old = node.data.with_extension("old");
    fs::rename(&node.data, &old)?;
    let (from, config) = (
        old.display().to_string(),
        node.member.program.args[2].clone(),
    );
    let recover = ["recover", "--from", &from, "--config", &config];
    world.cluster.store_command(&recover).await?;
    world.cluster.node(survivor)?.member.start_ready().await?;
    for lost in nodes {
        world.step(format!("replace node {lost}"));
        world.cluster.replace(lost, survivor).await?;
    }
    Ok(())
}

/// Another authority, another certificate, and the end of the old ones, under load. The restarts at
/// the end make the processes that still run connect with the new files.
pub(super) async fn new_certificates(world: &mut World, dice: &mut Dice) -> Result<()> {
    let certificates = world.cluster.certificates.clone().context("no TLS")?;
    certificates.trust_new_authority()?;
    tokio::time::sleep(RELOAD).await;
    certificates.renew()?;
    tokio::time::sleep(RELOAD).await;
    certificates.distrust_older()?;
    tokio::time::sleep(RELOAD).await;
    restart_all(world, dice, |_| {}).await?;
    Ok(())
}

/// Every process becomes one of another release, one at a time and in any order, and then one of
/// this release again.
pub(super) async fn upgrade(world: &mut World, dice: &mut Dice) -> Result<()> {
    let settings = world.cluster.settings.clone();
    let other = settings.other_release.context("no other release")?;
    for binary in [other, settings.kvatlas] {
        let change = |member: &mut crate::member::Member| {
            member.program.binary.clone_from(&binary);
        };
        restart_all(world, dice, change).await?;
    }
    Ok(())
}
