//! The store's pods restart at other addresses, and DNS follows late.

use std::ops::Range;

use anyhow::Result;
use loadtest_testbed::{free_port, loopback};
use tokio::net::TcpListener;

use super::ScenarioRng;
use super::processes::{maybe_restart, some_clients};
use crate::diagnosis::Cause;
use crate::links::NetworkParty;
use crate::world::World;

const STALE_DNS_MS: Range<u64> = 4000..8000;

/// Two or three nodes take each other's addresses. One of the old addresses may stay unused.
pub(super) async fn reused_addresses(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let mut moved = world.cluster.node_ids();
    dice.shuffle(&mut moved);
    moved.truncate(2 + dice.below(2));

    let mut ports = Vec::new();
    for id in &moved {
        ports.push(world.cluster.node(*id)?.port());
    }
    if dice.coin() {
        ports[0] = free_port().await?;
    }
    ports.rotate_left(1);

    world.step(format!("nodes {moved:?} restart at each other's addresses"));
    let records: Vec<_> = moved.into_iter().zip(ports).collect();
    let late = restart_with_stale_dns(world, dice, &records).await?;

    // A client may reach the leader at another node's address, so there need not be a finding.
    world.hold_fault(dice.milliseconds(STALE_DNS_MS)).await;
    refresh_dns(world, dice, late).await
}

/// All nodes, or the Redis, get addresses that nobody had. The old ones are silent for good.
pub(super) async fn late_dns(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let silent = TcpListener::bind(loopback(0)).await?;
    let port = silent.local_addr()?.port();

    world.step("all nodes restart at new addresses");
    let ids = world.cluster.node_ids();
    let records: Vec<_> = ids.into_iter().map(|id| (id, port)).collect();
    let late = restart_with_stale_dns(world, dice, &records).await?;

    let time = dice.milliseconds(STALE_DNS_MS);
    let cause = Cause::whole_store(&world.cluster);
    world.hold_until_diagnosed(time, &cause).await;
    refresh_dns(world, dice, late).await
}

/// A record has a node, and the port to which its old address leads. Returns the processes
/// whose DNS caches have these records.
async fn restart_with_stale_dns(
    world: &mut World,
    dice: &mut ScenarioRng,
    records: &[(u64, u16)],
) -> Result<Vec<NetworkParty>> {
    let links = world.cluster.links.clone();
    let mut late: Vec<_> = world.cluster.members().map(|member| member.who).collect();
    if dice.coin() {
        // The store is then healthy, and only its clients are misled.
        late.retain(|who| !matches!(who, NetworkParty::Node(_)));
    }
    dice.shuffle(&mut late);

    for &(id, port) in records {
        world.cluster.node(id)?.member.kill().await?;
        for &who in &late {
            links.set_stale_dns(who, NetworkParty::Node(id), port);
        }
    }
    for node in &mut world.cluster.nodes {
        node.member.spawn()?;
    }
    Ok(late)
}

/// The processes' DNS caches expire one by one. Some clients may start before that.
async fn refresh_dns(
    world: &mut World,
    dice: &mut ScenarioRng,
    late: Vec<NetworkParty>,
) -> Result<()> {
    let clients = some_clients(world, dice);
    maybe_restart(world, dice, &clients).await?;

    for who in late {
        world.step(format!("DNS is right for {who}"));
        world.cluster.links.refresh_dns(who);
        dice.wait(0..300).await;
    }

    // A later fault could restart a stuck process, and so hide it.
    world.recover().await
}
