//! Operations on a running store: new addresses, recovery from one node, new certificates,
//! upgrades.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};

use super::Dice;
use super::processes::{CATCH_UP_LIMIT, restart_all};
use crate::world::World;

/// How long nodes may take to read a certificate again.
const RELOAD: Duration = Duration::from_secs(12);

/// Two of three nodes return under other addresses, one after the other. Ingestors and scorers keep
/// their configuration: one address that answers is enough for them.
pub(super) async fn new_addresses(world: &mut World, dice: &mut Dice) -> Result<()> {
    let mut nodes = world.cluster.node_ids();
    dice.shuffle(&mut nodes);
    world.last_ack.begin_gap();
    for id in nodes.into_iter().take(2) {
        world.step(format!("node {id} gets another address"));
        world.cluster.node(id)?.member.terminate().await?;
        world.cluster.relocate(id).await?;
        world.cluster.node(id)?.member.start_ready().await?;
        world.cluster.caught_up(CATCH_UP_LIMIT).await?;
        dice.wait(100..500).await;
    }
    world.measure_write_gap();
    Ok(())
}

/// Two of three nodes are lost for good. The third is recovered as a store of its own, and two new
/// nodes join it.
pub(super) async fn one_survivor(world: &mut World, dice: &mut Dice) -> Result<()> {
    let mut nodes = world.cluster.node_ids();
    dice.shuffle(&mut nodes);
    let survivor = nodes.pop().context("no nodes")?;
    // The survivor must have every acknowledged append.
    world.pause().await;
    world.cluster.in_sync(CATCH_UP_LIMIT).await?;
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
    let from = old.display().to_string();
    let config = node.member.program.args[2].clone();
    let recover = ["recover", "--from", &from, "--config", &config];
    world.cluster.store_command(&recover).await?;
    world.cluster.node(survivor)?.member.start_ready().await?;
    for lost in nodes {
        world.step(format!("replace node {lost}"));
        world.cluster.replace(lost, survivor).await?;
    }
    Ok(())
}

/// Adds an authority, renews the certificate and drops the old authority, under load. The rolling
/// restart at the end makes the running processes connect with the new files.
pub(super) async fn new_certificates(world: &mut World, dice: &mut Dice) -> Result<()> {
    let certificates = world.cluster.certificates.clone().context("no TLS")?;
    certificates.trust_new_authority()?;
    tokio::time::sleep(RELOAD).await;
    certificates.renew()?;
    tokio::time::sleep(RELOAD).await;
    certificates.distrust_older()?;
    tokio::time::sleep(RELOAD).await;
    restart_all(world, dice, None).await
}

/// A rolling upgrade to the other release in random order, and back.
pub(super) async fn upgrade(world: &mut World, dice: &mut Dice) -> Result<()> {
    let settings = world.cluster.settings.clone();
    let other = settings.other_release.context("no other release")?;
    for binary in [other, settings.kvatlas] {
        restart_all(world, dice, Some(&binary)).await?;
    }
    Ok(())
}
