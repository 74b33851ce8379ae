//! Failovers of Redis under Sentinel and in a Redis Cluster.

use anyhow::{Context, Result, bail, ensure};
use loadtest_engines::Engine;
use loadtest_testbed::retry_promptly;
use tokio::time::Instant;

use super::ScenarioRng;
use crate::Backend;
use crate::client::Client;
use crate::world::World;

/// The master's machine goes silent, and stays so until the scorers have been compared.
pub(super) async fn silent_master(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    world.findings.set_tail_lost();
    world.step("silence the master's machine");
    for process in world.cluster.redis.iter().filter(|it| it.machine == 1) {
        process.member.freeze()?;
    }
    events_resume(world).await?;
    dice.wait(200..1000).await;
    world.compare().await?;
    world.resume();
    Ok(())
}

/// An operator moves the master. Under Sentinel the old one goes on taking writes.
pub(super) async fn planned_failover(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    world.findings.set_tail_lost();
    world.step("order a failover");
    let command = match world.backend() {
        Backend::RedisSentinel => "SENTINEL FAILOVER main",
        _ => "CLUSTER FAILOVER",
    };
    let last = world.cluster.redis.last().context("no Redis")?;
    last.until(command, "+OK").await?;
    events_resume(world).await?;
    dice.wait(0..1000).await;
    // Idle engines cannot reveal by a gap what the old master took last.
    world.pause().await;
    world.step("wait until the old master is a replica");
    world.cluster.redis[0].until("INFO", "role:slave").await?;
    Ok(())
}

/// Measures the time from a replica's promotion until it has an ingestor's append, and until every
/// scorer has caught up with the messages before the promotion.
async fn events_resume(world: &World) -> Result<()> {
    let limit = world.cluster.settings.settle_limit;
    world.step("wait for another master");
    let master = retry_promptly(limit, async || {
        for process in &world.cluster.redis {
            let candidate = process.machine != 1 && !process.is_sentinel();
            // The other masters of a Redis Cluster have no keys.
            if candidate
                && let Ok(info) = process
                    .ask("INFO replication keyspace", "role:master")
                    .await
                && info.contains("keys=")
            {
                return Ok(process);
            }
        }
        bail!("Redis does not fail over")
    })
    .await?;
    let (promoted, sent) = (Instant::now(), world.fleet.engine(0).await.sequence());
    world.step("wait for an append");
    let address = Engine::address_of(0);
    let version = format!("HGET {{kvatlas}}:headers:default/{address} v");
    let before = master.until(&version, "$").await?;
    retry_promptly(limit, async || {
        ensure!(master.ask(&version, "$").await? != before, "no append");
        Ok(())
    })
    .await?;
    let findings = &world.findings;
    findings.measure("appends resumed after", promoted.elapsed());
    world.step("wait for events");
    for scorer in &world.cluster.scorers {
        let mut client = Client::new(scorer.grpc)?;
        retry_promptly(limit, async || {
            let (listed, _) = client.endpoints().await?;
            let row = listed.iter().find(|row| row.address == address);
            ensure!(
                row.is_some_and(|row| row.next_sequence > sent),
                "no later message arrives"
            );
            Ok(())
        })
        .await?;
    }
    findings.measure("scorers caught up after", promoted.elapsed());
    Ok(())
}
