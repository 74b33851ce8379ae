//! Forms a store, and draws faults and commands for it. Faults last, so several overlap.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};
use tokio::time::Instant;

use super::Violation;
use super::disk::{HANGS, PendingDiskFault};
use super::fleet::Fleet;
use super::host::world;
use super::network::cut_links;
use super::operator::Command;
use crate::admin::AdminClient;
use crate::types::NodeId;

const STEPS: usize = 14;

/// The highest node id.
const NODES_MAX: NodeId = 7;

#[derive(Debug, Clone, Copy)]
enum Step {
    Kill,
    PowerFailure,
    Drain,
    Trap,
    LoseDisk,
    ReviveAbandoned,
    Move,
    MoveAll,
    Partition,
    CutLinks,
    BadNetwork,
    Stalls,
    SlowDisks,
    SlowDisk,
    HungDisk,
    Calm,
    Grow,
    Remove,
    Rejoin,
    Transfer,
}

/// Each step with its weight.
const STEPS_DRAWN: [(Step, u32); 20] = [
    (Step::Kill, 8),
    (Step::PowerFailure, 1),
    (Step::Drain, 2),
    (Step::Trap, 10),
    (Step::LoseDisk, 10),
    (Step::ReviveAbandoned, 3),
    (Step::Move, 2),
    (Step::MoveAll, 1),
    (Step::Partition, 6),
    (Step::CutLinks, 2),
    (Step::BadNetwork, 2),
    (Step::Stalls, 2),
    (Step::SlowDisks, 3),
    (Step::SlowDisk, 2),
    (Step::HungDisk, 2),
    (Step::Calm, 8),
    (Step::Grow, 6),
    (Step::Remove, 6),
    (Step::Rejoin, 6),
    (Step::Transfer, 2),
];

/// Makes a store of the nodes 1 to `nodes`.
pub(super) async fn form(fleet: &mut Fleet, nodes: NodeId) -> Result<(), Violation> {
    for id in 1..=nodes {
        fleet.add(id);
    }
    fleet.pass(Duration::ZERO).await?;

    let members = fleet.addresses();
    let made = AdminClient::new(&members[0].1, None).init(&members).await;
    made.map_err(|error| format!("no store is made: {error}"))?;
    fleet.pass(Duration::from_secs(1)).await
}

pub(super) async fn run(fleet: &mut Fleet) -> Result<(), Violation> {
    let nodes = *[1, 3, 3, 3, 5].choose(&mut fleet.random).expect("some");
    form(fleet, nodes).await?;

    for _ in 0..STEPS {
        let cut = !world().network.lock().cuts.is_empty();
        if cut || fleet.running().count() < fleet.current().len() {
            world().count("step during another fault");
        }

        let drawn = STEPS_DRAWN.choose_weighted(&mut fleet.random, |(_, weight)| *weight);
        take(fleet, drawn.expect("weights").0).await;

        let longest = *[30, 1500, 6000].choose(&mut fleet.random).expect("some");
        let pause = Duration::from_millis(fleet.random.random_range(0..=longest));
        fleet.pass(pause).await?;
    }
    Ok(())
}

async fn take(fleet: &mut Fleet, step: Step) {
    let world = world();
    let index = victim(fleet);
    let id = fleet.machines[index].id;
    let address = fleet.machines[index].address.clone();
    let node = format!("node {id}, machine {index}");

    // A third of the machines that go down stay down until the healing.
    let down = Duration::from_millis(fleet.random.random_range(0..=8000));
    let down = fleet.random.random_ratio(2, 3).then_some(down);

    match step {
        Step::Kill => {
            world.record("kill", node);
            fleet.kill(index, down);
        }
        Step::PowerFailure => {
            world.record("power failure of all nodes", "");
            for index in fleet.current().into_values() {
                fleet.kill(index, Some(world.millis(0..=2000)));
            }
        }
        Step::Drain => {
            world.record("drain", node);
            if let Some(process) = &fleet.machines[index].process {
                process.store.drain(Duration::from_secs(5)).await;
            }
            fleet.kill(index, down);
        }
        Step::Trap => set_trap(fleet, index),
        Step::LoseDisk if may_lose(fleet, id) => lose_disk(fleet, index),
        Step::ReviveAbandoned => revive_abandoned(fleet),
        Step::Move => {
            world.record("new address", node);
            relocate(fleet, index);
        }
        Step::MoveAll => {
            world.record("new addresses of all nodes", "");
            for index in fleet.current().into_values() {
                relocate(fleet, index);
            }
        }
        Step::Partition => partition(fleet, index),
        Step::CutLinks => {
            let cuts = cut_links(fleet.machines.len(), 0.3, &mut fleet.random);
            world.record("links cut in any direction", format_args!("{cuts:?}"));
            world.network.lock().cuts = cuts;
        }
        Step::BadNetwork => {
            world.record("lost and late messages", "");
            world.network.lock().loss = fleet.random.random_range(0.01..0.15);
        }
        Step::SlowDisks => {
            let fsync = world.millis(50..=1200);
            world.record("slow disks", format_args!("{fsync:?}"));
            slow_all_disks(fleet, fsync);
        }
        Step::SlowDisk => {
            let fsync = world.millis(50..=4000);
            world.record("one slow disk", format_args!("{node}, {fsync:?}"));
            world.fsyncs.lock().insert(index, fsync);
        }
        Step::HungDisk => {
            world.record("hung disk", node);
            world.fsyncs.lock().insert(index, HANGS);
        }
        Step::Stalls => {
            world.record("stalls of blocking work", "");
            *world.stalls.lock() = fleet.random.random_range(0.01..0.1);
        }
        Step::Calm => calm(),
        _ if fleet.operator.is_busy() => {}
        Step::Grow => grow(fleet, id),
        Step::Remove => command(fleet, vec![Command::Remove(id)]),
        Step::Transfer => command(fleet, vec![Command::Transfer(id)]),
        Step::Rejoin | Step::LoseDisk => {
            command(
                fleet,
                vec![Command::Join(id, address), Command::Promote(id)],
            );
        }
    }
}

pub(super) fn slow_all_disks(fleet: &Fleet, fsync: Duration) {
    let machines = 0..fleet.machines.len();
    *world().fsyncs.lock() = machines.map(|index| (index, fsync)).collect();
}

/// Ends the faults of the network, and slow disks.
pub(super) fn calm() {
    let world = world();
    world.record("calm", "");
    *world.stalls.lock() = 0.0;
    world.fsyncs.lock().clear();
    let mut network = world.network.lock();
    network.loss = 0.0;
    network.cuts.clear();
}

/// A machine, more often the leader's than another.
fn victim(fleet: &mut Fleet) -> usize {
    let leader = fleet.leader().map(|(index, _)| index);
    let leader = leader.filter(|index| !fleet.machines[*index].abandoned);
    let any = fleet.current().into_values().choose(&mut fleet.random);

    if let Some(leader) = leader
        && fleet.random.random_ratio(1, 5)
    {
        return leader;
    }
    any.expect("there are machines")
}

fn command(fleet: &mut Fleet, script: Vec<Command>) {
    let nodes = fleet.addresses();
    fleet.operator.begin(nodes, script);
}

fn set_trap(fleet: &mut Fleet, index: usize) {
    let in_snapshot = fleet.random.random_bool(0.5);
    let steps_max = if in_snapshot { 3 } else { 40 };
    let trap = Some(PendingDiskFault {
        after: fleet.random.random_range(0..=steps_max),
        in_snapshot,
        at_sync: world().chance(0.4),
        crashes: fleet.random.random_ratio(4, 5),
    });

    let machine = &mut fleet.machines[index];
    match &machine.process {
        Some(process) => *process.mount.trap.lock() = trap,
        None => machine.trap = trap,
    }
}

/// Whether a majority keeps its disks, whatever becomes of the changes under way. No store survives
/// more.
fn may_lose(fleet: &Fleet, id: NodeId) -> bool {
    let members = &fleet.checks.committed;
    let settled = fleet.leader().is_some_and(|(_, leader)| {
        let effective = leader.node.cluster.membership();
        effective.log_id() == members.log_id()
    });

    let survives = |voters: &BTreeSet<NodeId>| {
        let others = voters.iter().filter(|other| **other != id);
        let kept = others.filter(|other| fleet.machine_of(members, **other).is_some());
        kept.count() > voters.len() / 2
    };
    let mut configs = members.membership().get_joint_config().iter();
    let majority = configs.all(|voters| survives(voters) && survives(&(voters | &[id].into())));
    settled && majority && !fleet.operator.is_busy()
}

/// An empty disk takes the place of a node's, in its machine or in another one.
fn lose_disk(fleet: &mut Fleet, mut index: usize) {
    let id = fleet.machines[index].id;
    fleet.kill(index, Some(world().millis(0..=3000)));
    if fleet.random.random_ratio(1, 3) {
        world().record("machine lost", format_args!("node {id}, machine {index}"));
        let lost = &mut fleet.machines[index];
        lost.abandoned = true;
        lost.starts_at = None;
        index = add_machine(fleet, id);
    } else {
        world().record("disk lost", format_args!("node {id}, machine {index}"));
        fleet.machines[index].empty();
    }

    if fleet.random.random_bool(0.5) {
        set_trap(fleet, index);
    }

    // Nodes with peers need no command, but scripts may still give them.
    let script_chance = if fleet.with_peers { 0.2 } else { 0.8 };
    if fleet.random.random_bool(script_chance) {
        let join = Command::Join(id, fleet.machines[index].address.clone());
        command(fleet, vec![Command::Remove(id), join, Command::Promote(id)]);
    }
}

/// The running nodes' `peers` mostly name a new machine at once. Otherwise they do after a restart.
fn add_machine(fleet: &mut Fleet, id: NodeId) -> usize {
    let index = fleet.add(id);
    if fleet.with_peers && fleet.random.random_ratio(3, 4) {
        fleet.announce_peers();
    }
    index
}

/// A machine that was thought lost returns with its data, after its node was replaced.
fn revive_abandoned(fleet: &mut Fleet) {
    let members = fleet.checks.committed.membership();
    for (index, machine) in fleet.machines.iter_mut().enumerate() {
        let member = members.get_node(&machine.id);
        let replaced = member.is_some_and(|member| Some(member.directory) != machine.directory);
        let waits = machine.abandoned && machine.starts_at.is_none();
        // One that was never a member would be a second new node with this id.
        let has_data = fleet.checks.directories.contains(&machine.directory);
        if waits && replaced && has_data {
            world().record("replaced machine returns", format_args!("machine {index}"));
            machine.starts_at = Some(Instant::now());
        }
    }
}

fn relocate(fleet: &mut Fleet, index: usize) {
    fleet.kill(index, Some(world().millis(0..=2000)));
    fleet.machines[index].address = fleet.new_address();
}

/// Cuts a machine and some others off the rest: both ways, either way, or single links only.
fn partition(fleet: &mut Fleet, index: usize) {
    let machines = 0..fleet.machines.len();
    let random = &mut fleet.random;
    let inside = |other: &usize| *other == index || random.random_ratio(1, 5);
    let (mut inside, mut outside): (Vec<_>, Vec<_>) = machines.partition(inside);
    if random.random_bool(0.5) {
        std::mem::swap(&mut inside, &mut outside);
    }

    let (kind, both_ways, share) = match random.random_range(0..4) {
        0 => ("partition in one direction", false, 1.0),
        1 => ("partition of some links", true, 0.5),
        _ => ("partition", true, 1.0),
    };
    let mut cuts = BTreeSet::new();
    for &from in &inside {
        for &to in &outside {
            if random.random_bool(share) {
                cuts.insert((from, to));
                if both_ways {
                    cuts.insert((to, from));
                }
            }
        }
    }
    world().record(kind, format_args!("machines {cuts:?}"));
    world().network.lock().cuts = cuts;
}

/// Adds a node with a new id. Half of the time it then takes the place of the node `other`.
fn grow(fleet: &mut Fleet, other: NodeId) {
    let id = fleet.current().len() as NodeId + 1;
    if id > NODES_MAX {
        return;
    }

    world().record("new node", id);
    let index = add_machine(fleet, id);
    if fleet.random.random_bool(0.5) {
        set_trap(fleet, index);
    }

    let mut script = Vec::new();
    if !fleet.with_peers {
        let join = Command::Join(id, fleet.machines[index].address.clone());
        script.extend([join, Command::Promote(id)]);
    }
    if fleet.random.random_bool(0.5) {
        script.push(Command::Remove(other));
    }
    command(fleet, script);
}
