//! Ends the faults, and checks that the store heals.
//!
//! 1. Any majority of the voters elects a leader and acknowledges an append, while the other voters
//!    are down.
//! 2. With all machines up, every member serves, at one revision and with all acknowledged messages.
//!    No joint configuration is left, and the highest of the members' limits is in force.
//! 3. With `peers`, every node that was never to be removed votes, without a command. A removed node
//!    is no member.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::seq::SliceRandom;

use super::Violation;
use super::fleet::{Fleet, Members};
use super::host::world;
use super::operator::{Command, NodeRemovalStatus};
use super::schedule::calm;
use crate::admin::AdminClient;
use crate::types::NodeId;

/// How long each stage may take, in simulated time.
const LIMIT: Duration = Duration::from_secs(40);

/// How long the operator waits before looking for wrong addresses.
const PATIENCE: Duration = Duration::from_secs(8);

pub(super) async fn run(fleet: &mut Fleet) -> Result<(), Violation> {
    let idle = |fleet: &Fleet| !fleet.operator.is_busy();
    fleet.wait(LIMIT * 10, idle).await?;
    for machine in &mut fleet.machines {
        machine.trap = None;
        if let Some(process) = &machine.process {
            *process.mount.trap.lock() = None;
        }
    }

    leave_a_bare_majority(fleet).await?;
    let messages = fleet.writer.lock().acknowledged.len() + 2;
    fleet.writer.lock().limit = messages;
    let appended = |fleet: &Fleet| fleet.writer.lock().acknowledged.len() == messages;
    if !await_with_addresses(fleet, appended).await? {
        return Err("a majority of the voters acknowledges no append".to_owned());
    }

    world().record("healing: all nodes", "");
    start_all(fleet).await?;
    if !fleet.with_peers {
        replace_lost_members(fleet).await?;
    }
    await_with_addresses(fleet, |fleet| healed(fleet).is_ok()).await?;
    healed(fleet)?;

    let acknowledged = fleet.writer.lock().acknowledged.clone();
    let mut checks = std::mem::take(&mut fleet.checks);
    let mut running = fleet.running();
    running.try_for_each(|(index, store)| checks.check_state(index, store, &acknowledged))
}

async fn start_all(fleet: &mut Fleet) -> Result<(), Violation> {
    let current = fleet.current();
    for index in current.values() {
        if !fleet.running().any(|(running, _)| running == *index) {
            fleet.kill(*index, Some(Duration::ZERO));
        }
    }
    fleet.pass(Duration::ZERO).await
}

/// Heals the network, and kills voters for as long as a majority is left, the leader first.
async fn leave_a_bare_majority(fleet: &mut Fleet) -> Result<(), Violation> {
    let leader = fleet.leader().map(|(index, _)| index);
    // Nodes that are down show their memberships, but learn nothing meanwhile.
    calm();
    let machines = 0..fleet.machines.len();
    let pairs = machines
        .clone()
        .flat_map(|from| machines.clone().map(move |to| (from, to)));
    world().network.lock().cuts = pairs.collect();
    fleet.pass(Duration::from_secs(2)).await?;
    start_all(fleet).await?;
    fleet.pass(Duration::from_millis(50)).await?;

    // Any membership after the committed one may yet be the one that counts.
    let committed = fleet.checks.committed.clone();
    let effective = fleet
        .running()
        .map(|(_, store)| store.node.cluster.membership());
    let newer = effective.filter(|members| members.log_id() > committed.log_id());
    let mut possible: Vec<Members> = newer.map(|members| Members::clone(&members)).collect();
    possible.push(committed);

    let mut order: Vec<usize> = fleet.current().into_values().collect();
    order.shuffle(&mut fleet.random);
    order.sort_by_key(|index| Some(*index) != leader);
    let mut up: BTreeSet<usize> = order.iter().copied().collect();
    for index in order {
        let id = fleet.machines[index].id;
        let votes = |members: &Members| members.membership().voter_ids().any(|voter| voter == id);
        up.remove(&index);
        let enough = |members: &Members| has_majority(fleet, members, &up);
        if possible.iter().any(votes) && possible.iter().all(enough) {
            fleet.kill(index, None);
        } else {
            up.insert(index);
        }
    }

    world().record("healing: a bare majority", format_args!("machines {up:?}"));
    calm();
    Ok(())
}

pub(super) fn has_majority(fleet: &Fleet, members: &Members, up: &BTreeSet<usize>) -> bool {
    let mut configs = members.membership().get_joint_config().iter();
    configs.all(|voters| {
        let machines = voters
            .iter()
            .filter_map(|id| fleet.machine_of(members, *id));
        machines.filter(|index| up.contains(index)).count() > voters.len() / 2
    })
}

/// Waits until `done`. If that takes long, gives the nodes the addresses that they lack.
async fn await_with_addresses(
    fleet: &mut Fleet,
    done: impl Fn(&Fleet) -> bool,
) -> Result<bool, Violation> {
    if fleet.wait(PATIENCE, &done).await? {
        return Ok(true);
    }

    let addresses = fleet.addresses();
    if fleet.with_peers {
        let peers = addresses.into_iter().collect();

        let running = fleet.running();
        let outdated = running.filter(|(_, store)| store.node.cluster.peers() != peers);
        for index in outdated.map(|(index, _)| index).collect::<Vec<_>>() {
            world().record("restart with new peers", format_args!("machine {index}"));
            fleet.kill(index, Some(Duration::ZERO));
        }
        return fleet.wait(LIMIT, done).await;
    }

    let running = fleet
        .running()
        .map(|(index, store)| (index, store.node.cluster.addresses()));
    for (index, known) in running.collect::<Vec<_>>() {
        let moved = |(id, address): &&(NodeId, String)| {
            known.get(id).is_some_and(|in_use| in_use != address)
        };
        for (id, address) in addresses.iter().filter(moved) {
            let client = AdminClient::new(&fleet.machines[index].address, None);
            if client.update(*id, address).await.is_ok() {
                world().record("update: done", format_args!("node {id} at machine {index}"));
            }
        }
    }
    fleet.wait(LIMIT, done).await
}

/// Follows the manual for each member whose disk is lost.
async fn replace_lost_members(fleet: &mut Fleet) -> Result<(), Violation> {
    for (id, address) in fleet.addresses() {
        for _ in 0..4 {
            let members = &fleet.checks.committed;
            let member = members.membership().get_node(&id).is_some();
            if !member || fleet.machine_of(members, id).is_some() {
                break;
            }

            let join = Command::Join(id, address.clone());
            let script = vec![Command::Remove(id), join, Command::Promote(id)];
            let nodes = fleet.addresses();
            fleet.operator.begin(nodes, script);
            let idle = |fleet: &Fleet| !fleet.operator.is_busy();
            fleet.wait(LIMIT * 10, idle).await?;
        }
    }
    Ok(())
}

fn healed(fleet: &Fleet) -> Result<(), Violation> {
    let (_, leader) = fleet.leader().ok_or("all nodes run, and none leads")?;
    let members = leader.node.cluster.membership();
    if members.membership().get_joint_config().len() > 1 {
        return Err("a joint configuration is left".to_owned());
    }

    let asked = members.nodes().filter_map(|(id, _)| {
        let machine = fleet.machine_of(&members, *id);
        let (_, store) = fleet.running().find(|(index, _)| Some(*index) == machine)?;
        Some(store.node.cluster.settings.state.offer().blocks)
    });
    let limit = leader
        .node
        .machine
        .watched
        .configuration()
        .map(|configuration| configuration.blocks);
    if limit != asked.max() {
        return Err(format!(
            "the limit is {limit:?}, not the highest of the members"
        ));
    }

    let last = fleet.writer.lock().acknowledged.last().copied();
    let voters = leader.node.cluster.voters();
    let removals = fleet.operator.removals.lock();
    for id in fleet.current().into_keys() {
        let member = members.membership().get_node(&id).is_some();
        match removals.get(&id) {
            Some(NodeRemovalStatus::Done) if member => {
                return Err(format!("removed node {id} is back"));
            }
            None if fleet.with_peers && !voters.contains(&id) => {
                return Err(format!("node {id} of the peers does not vote"));
            }
            _ if !member => continue,
            _ => {}
        }

        let machine = fleet.machine_of(&members, id);
        let node = fleet.running().find(|(index, _)| Some(*index) == machine);
        let (_, store) = node.ok_or_else(|| format!("member {id} does not run"))?;
        let revision = store.stats().revision;
        let current = revision == leader.stats().revision && Some(revision) >= last;
        if store.unready().is_some() || !current {
            return Err(format!("member {id} does not serve the leader's revision"));
        }
    }
    Ok(())
}
