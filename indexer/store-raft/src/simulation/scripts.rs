//! Simulations with a fixed sequence of faults, for cases that random ones seldom reach. Node `n`
//! runs on machine `n - 1`.

mod admission;
mod partitions;
mod slow_disks;
mod two_stores;

use std::sync::Arc;
use std::time::Duration;

use proto_model::{Command, Trust};

use super::fleet::Fleet;
use super::host::world;
use super::schedule::form;
use super::{Violation, simulate};
use crate::admin::{AdminClient, AdminError, RefusalReason};
use crate::store::RaftStore;
use crate::types::NodeId;

const LIMIT: Duration = Duration::from_secs(30);

type Outcome = Result<(), Violation>;

/// Plays a script on a new store, once with a log that is purged and once with a whole one.
fn play(nodes: NodeId, with_peers: bool, script: impl AsyncFn(&mut Fleet) -> Outcome) {
    for (seed, log_bytes) in [(0, 2_000), (1, 1 << 30)] {
        let run = simulate(seed, async |fleet| {
            fleet.with_peers = with_peers;
            fleet.settings.tuning.log_bytes.0 = log_bytes;
            fleet.settings.entries_per_message = 4;
            fleet.settings.log_keep_entries = 2;
            fleet.writer.lock().limit = 0;
            fleet.writer.lock().pause_ms = 20;
            form(fleet, nodes).await?;
            append(fleet, 12).await?;
            script(fleet).await?;
            append(fleet, 1).await
        });
        if let Err(violation) = run.result {
            panic!("{}\n{violation}", run.trace.join("\n"));
        }
    }
}

async fn expect(fleet: &mut Fleet, what: &str, done: impl Fn(&Fleet) -> bool) -> Outcome {
    let done = fleet.wait(LIMIT, done).await?;
    done.then_some(()).ok_or_else(|| format!("never: {what}"))
}

async fn append(fleet: &mut Fleet, messages: usize) -> Outcome {
    let limit = fleet.writer.lock().acknowledged.len() + messages;
    fleet.writer.lock().limit = limit;
    let appended = |fleet: &Fleet| fleet.writer.lock().acknowledged.len() >= limit;
    expect(fleet, "appends are acknowledged", appended).await
}

fn node(fleet: &Fleet, id: NodeId) -> Option<&RaftStore> {
    let found = fleet.running().find(|(index, _)| *index == machine(id));
    found.map(|(_, store)| &**store)
}

async fn ready(fleet: &mut Fleet, id: NodeId) -> Outcome {
    let serves = |fleet: &Fleet| node(fleet, id).is_some_and(|store| store.unready().is_none());
    expect(fleet, &format!("node {id} serves"), serves).await
}

fn highest_term(fleet: &Fleet) -> u64 {
    let terms = fleet.running().map(|(_, store)| store.status().term);
    terms.max().expect("a node runs")
}

fn machine(id: NodeId) -> usize {
    id as usize - 1
}

fn admin(fleet: &Fleet, id: NodeId) -> AdminClient {
    AdminClient::new(&fleet.machines[machine(id)].address, None)
}

async fn restart(fleet: &mut Fleet, id: NodeId) -> Outcome {
    fleet.kill(machine(id), Some(Duration::ZERO));
    fleet.pass(Duration::ZERO).await
}

async fn lose_disk(fleet: &mut Fleet, id: NodeId) -> Outcome {
    fleet.kill(machine(id), None);
    fleet.machines[machine(id)].empty();
    restart(fleet, id).await
}

/// Makes node 1 the leader, and returns a client of it.
async fn first_leads(fleet: &Fleet) -> AdminClient {
    let admin = admin(fleet, 1);
    admin.transfer(Some(1)).await.expect("node 1 leads");
    admin
}

async fn join_and_promote(fleet: &Fleet, id: NodeId) {
    let admin = admin(fleet, 1);
    let address = &fleet.machines[machine(id)].address;
    admin.join(id, address).await.expect("joined");
    admin.promote(id).await.expect("promoted");
}

fn refusal(result: Result<(), AdminError>) -> RefusalReason {
    match result {
        Err(AdminError::Refused { reason, .. }) => reason,
        other => panic!("not refused: {other:?}"),
    }
}

#[test]
fn leadership_transfers_among_five_voters_take_one_term_each() {
    play(5, true, async |fleet| {
        first_leads(fleet).await;
        let first_term = highest_term(fleet);

        for id in (1..=5).cycle().skip(1).take(24) {
            let transfer = admin(fleet, 1).transfer(Some(id)).await;
            transfer.expect("the node leads");
            append(fleet, 1).await?;
        }

        assert_eq!(highest_term(fleet), first_term + 24);
        Ok(())
    });
}

#[test]
fn a_dead_learner_is_not_promoted() {
    play(1, false, async |fleet| {
        let admin = admin(fleet, 1);
        let index = fleet.add(2);
        fleet.pass(Duration::ZERO).await?;
        let address = &fleet.machines[index].address;
        admin.join(2, address).await.expect("joined");
        ready(fleet, 2).await?;
        fleet.kill(index, None);
        assert_eq!(refusal(admin.promote(2).await), RefusalReason::NotCaughtUp);
        admin.remove(2).await.expect("removed");
        Ok(())
    });
}

#[test]
fn election_succeeds_with_a_voter_that_missed_a_membership_change() {
    play(3, false, async |fleet| {
        let admin = first_leads(fleet).await;
        fleet.kill(machine(3), None);
        fleet.add(4);
        fleet.pass(Duration::ZERO).await?;
        join_and_promote(fleet, 4).await;
        admin.remove(2).await.expect("removed");
        fleet.kill(machine(2), None);
        fleet.kill(machine(1), None);
        restart(fleet, 3).await?;
        ready(fleet, 3).await
    });
}

#[test]
fn restarted_node_follows_a_leader_whose_disk_was_replaced_meanwhile() {
    play(5, true, async |fleet| {
        let admin = first_leads(fleet).await;
        fleet.kill(machine(5), None);
        lose_disk(fleet, 2).await?;
        ready(fleet, 2).await?;
        admin.transfer(Some(2)).await.expect("node 2 leads");
        restart(fleet, 5).await?;
        ready(fleet, 5).await?;
        assert!(node(fleet, 2).is_some_and(RaftStore::leads));
        Ok(())
    });
}

#[test]
fn cluster_survives_successive_disk_losses_once_each_node_is_ready_again() {
    play(3, true, async |fleet| {
        for id in [1, 2, 3, 1] {
            lose_disk(fleet, id).await?;
            ready(fleet, id).await?;
        }
        Ok(())
    });
}

#[test]
fn manual_remove_and_rejoin_succeed_after_automatic_disk_recovery() {
    play(3, true, async |fleet| {
        let admin = first_leads(fleet).await;
        lose_disk(fleet, 3).await?;
        ready(fleet, 3).await?;
        admin.remove(3).await.expect("removed");
        join_and_promote(fleet, 3).await;
        ready(fleet, 3).await
    });
}

#[test]
fn removed_node_stays_out_after_log_compaction() {
    play(3, true, async |fleet| {
        let admin = first_leads(fleet).await;
        admin.remove(3).await.expect("removed");
        append(fleet, 12).await?;

        for id in [1, 2] {
            restart(fleet, id).await?;
        }
        lose_disk(fleet, 3).await?;

        expect(fleet, "node 3 is refused", |fleet| {
            let reason = node(fleet, 3).and_then(RaftStore::unready);
            reason.is_some_and(|reason| reason.contains("node 3 was removed"))
        })
        .await
    });
}

#[test]
fn status_shows_joint_consensus_until_the_leader_completes_it() {
    play(3, false, async |fleet| {
        let admin = first_leads(fleet).await;

        // The command's first step is in the leader's log when its caller and its majority go.
        let leader = Arc::clone(&node(fleet, 1).expect("it runs").node);
        world().network.lock().cuts = [(machine(1), machine(3))].into();
        let change = leader.membership.change_voters([1, 3].into());
        let change = tokio::time::timeout(Duration::from_millis(300), Box::pin(change));
        assert!(change.await.is_err(), "committed without node 3");

        let joint = admin.status().await.expect("an answer").joint;
        let voters = joint.map(|joint| (joint.old_voters, joint.new_voters));
        assert_eq!(voters, Some((vec![1, 2, 3], vec![1, 3])));

        world().network.lock().cuts.clear();
        expect(fleet, "the change is completed", |fleet| {
            let voters = fleet.checks.committed.membership().get_joint_config();
            *voters == [[1, 3].into()]
        })
        .await
    });
}

/// Changes the node's state behind its log, as a bit that flips would.
fn falsify(fleet: &mut Fleet, id: NodeId) {
    fleet.checks.corrupted = Some(id);
    let watched = &node(fleet, id).expect("runs").node.machine.watched;
    let (revision, mut state) = watched.state();
    let publisher = state.publishers().next().expect("one").clone();
    let cursor = state.cursor(&publisher).expect("known");

    let gap = Command::Gap {
        publisher,
        incarnation: Some(cursor.incarnation),
        next: cursor.next,
    };
    state.apply(&gap, &mut Vec::new());
    watched.replace(state, revision);
}

fn all_are_exact(fleet: &Fleet) -> bool {
    let is_exact = |store: &RaftStore| {
        let (_, state) = store.node.machine.watched.state();
        let mut cursors = state.publishers().filter_map(|name| state.cursor(name));
        store.unready().is_none() && cursors.all(|cursor| cursor.trust == Trust::Exact)
    };
    fleet.running().filter(|(_, store)| is_exact(store)).count() == 3
}

#[test]
fn diverged_node_durably_adopts_the_majoritys_state() {
    for (wrong, is_busy) in [(1, true), (2, true), (2, false)] {
        play(3, true, async |fleet| {
            first_leads(fleet).await;
            fleet.pass(Duration::from_secs(3)).await?;

            falsify(fleet, wrong);
            assert!(!all_are_exact(fleet));

            if is_busy {
                fleet.writer.lock().pause_ms = 200;
                fleet.writer.lock().limit = 150;
            }
            expect(fleet, "all states are right", all_are_exact).await?;
            fleet.checks.corrupted = None;

            append(fleet, 3).await?;
            fleet.pass(Duration::from_secs(1)).await?;
            restart(fleet, wrong).await?;
            expect(fleet, "it is right after a restart", all_are_exact).await
        });
    }
}
