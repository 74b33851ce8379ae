//! Operations on a running store: new addresses, recovery from one node, new certificates,
//! upgrades.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use loadtest_testbed::Certificates;
use proto_model::Rules;

use super::ScenarioRng;
use super::processes::{CATCH_UP_LIMIT, restart_all, restart_each, restart_order};
use crate::diagnosis::Cause;
use crate::links::NetworkParty;
use crate::world::World;

/// Longer than a Raft leader takes to notice that all nodes are upgraded.
const NEGOTIATION: Duration = Duration::from_secs(5);

/// Longer than processes on Redis take to challenge older ones, and than their offers last.
const CHALLENGE: Duration = Duration::from_secs(35);

/// How long nodes may take to read a certificate again.
const RELOAD: Duration = Duration::from_secs(12);

/// Two of three nodes return under other addresses, one after the other. Ingestors and scorers keep
/// their configuration: one address that answers is enough for them.
pub(super) async fn new_addresses(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let mut nodes = world.cluster.node_ids();
    dice.shuffle(&mut nodes);
    world.last_ack.begin_gap();
    for id in nodes.into_iter().take(2) {
        world.step(format!("node {id} gets another address"));
        world.cluster.node(id)?.member.terminate().await?;
        world.cluster.relocate(id).await?;
        world.cluster.node(id)?.member.start().await?;
        world.cluster.caught_up(CATCH_UP_LIMIT).await?;
        dice.wait(100..500).await;
    }
    world.measure_write_gap();
    Ok(())
}

/// Two of three nodes are lost for good. The third is recovered as a store of its own, and two new
/// nodes join it.
pub(super) async fn one_survivor(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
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
    if world.diagnoses_faults() {
        diagnose_lost_disks(world, &nodes).await?;
    }

    world.step(format!("recover node {survivor}"));
    let node = world.cluster.node(survivor)?;
    node.member.kill().await?;
    let old = node.data.with_extension("old");
    fs::rename(&node.data, &old)?;
    let from = old.display().to_string();
    let config = node.member.server.settings_file().display().to_string();
    let recover = ["recover", "--from", &from, "--config", &config];
    world.cluster.store_command(&recover).await?;
    let node = world.cluster.node(survivor)?;
    node.forget_peers();
    node.member.start().await?;
    for lost in nodes {
        world.step(format!("replace node {lost}"));
        world.cluster.replace(lost, survivor).await?;
    }
    Ok(())
}

/// The lost nodes return with empty disks, as pods with new volumes do, and are then stopped again.
async fn diagnose_lost_disks(world: &mut World, lost: &[u64]) -> Result<()> {
    world.step(format!("nodes {lost:?} return with empty disks"));
    for id in lost {
        let node = world.cluster.node(*id)?;
        fs::remove_dir_all(&node.data)?;
        node.member.spawn()?;
    }

    let cause = Cause::new(&["store_no_majority"]);
    world.hold_until_diagnosed(Duration::ZERO, &cause).await;

    for id in lost {
        world.cluster.node(*id)?.member.kill().await?;
    }
    Ok(())
}

/// Adds an authority, renews the certificate and drops the old authority, under load. The rolling
/// restart at the end makes the running processes connect with the new files.
pub(super) async fn new_certificates(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let certificates = world.cluster.certificates.clone().context("no TLS")?;
    certificates.trust_new_authority()?;
    tokio::time::sleep(RELOAD).await;
    certificates.issue(Certificates::NODE)?;
    tokio::time::sleep(RELOAD).await;
    certificates.distrust_older()?;
    tokio::time::sleep(RELOAD).await;
    restart_all(world, dice, None).await
}

/// The system begins with the older release. All processes but one that holds the state are
/// upgraded, in random order, and rolled back. Then all are upgraded, and the new format comes on,
/// if there is one.
pub(super) async fn upgrade(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let settings = world.cluster.settings.clone();
    let older = settings.other_release.context("no other release")?;
    // The older release takes a moment to put its own rules in force.
    tokio::time::sleep(NEGOTIATION).await;
    let older_rules = world.cluster.rules_version().await;

    let mut order = restart_order(world, dice);
    let holds_state = |who: &NetworkParty| match who {
        NetworkParty::Scorer(_) => settings.backend.is_redis(),
        other => matches!(other, NetworkParty::Node(_)),
    };
    order.remove(order.iter().position(holds_state).context("no state")?);
    restart_each(world, dice, &order, Some(&settings.kvatlas)).await?;
    world.step("one process of the older release is left");
    tokio::time::sleep(if settings.backend.is_redis() {
        CHALLENGE
    } else {
        NEGOTIATION
    })
    .await;
    ensure!(
        world.cluster.rules_version().await == older_rules,
        "the new format is on too early"
    );
    dice.shuffle(&mut order);
    restart_each(world, dice, &order, Some(&older)).await?;
    world.compare().await?;
    world.resume();
    restart_all(world, dice, Some(&settings.kvatlas)).await?;
    world.step("wait for the new format");
    let upgraded = Instant::now();
    while world.cluster.rules_version().await < Some(Rules::NEWEST.0) {
        ensure!(
            upgraded.elapsed() < 4 * CHALLENGE,
            "the new format stays off"
        );
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    world
        .findings
        .measure("new format after", upgraded.elapsed());
    // Scorers on Redis compare their copies with the first checkpoint.
    tokio::time::sleep(NEGOTIATION).await;
    Ok(())
}
