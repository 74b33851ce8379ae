//! Disks that are slow, or hang. All times are simulated.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use indexer_store::IndexWriter;
use proto_model::Batch;
use tokio::time::{Instant, sleep};

use super::{
    Outcome, admin, append, first_leads, highest_term, machine, node, play, ready, restart,
};
use crate::simulation::disk::HANGS;
use crate::simulation::fleet::Fleet;
use crate::simulation::host::world;
use crate::simulation::schedule::{calm, slow_all_disks};
use crate::types::NodeId;

const SECOND: Duration = Duration::from_secs(1);

fn slow_disk(id: NodeId, fsync: Duration) {
    world().fsyncs.lock().insert(machine(id), fsync);
}

/// Makes node 1 the leader, and returns its term.
async fn term_of_first(fleet: &Fleet) -> u64 {
    first_leads(fleet).await;
    highest_term(fleet)
}

/// Expects another leader than node 1 within `limit`, while the writer appends.
async fn first_is_replaced(fleet: &mut Fleet, limit: Duration) -> Outcome {
    fleet.writer.lock().limit = usize::MAX;
    let other_leads = |fleet: &Fleet| fleet.leader().is_some_and(|(index, _)| index != machine(1));
    if !fleet.wait(limit, other_leads).await? {
        return Err(format!("node 1 is not replaced within {limit:?}"));
    }
    append(fleet, 2).await
}

#[test]
fn slow_disks_cost_no_leader() {
    for (nodes, slow, fsync) in [
        (3, 1..=3, SECOND / 4),
        (3, 1..=3, SECOND),
        (3, 1..=2, SECOND),
        (3, 2..=3, SECOND),
        (3, 3..=3, HANGS),
        (5, 1..=5, SECOND),
    ] {
        play(nodes, true, async |fleet| {
            let term = term_of_first(fleet).await;

            for id in slow.clone() {
                slow_disk(id, fsync);
            }
            append(fleet, 10).await?;
            fleet.pass(SECOND * 4).await?;
            calm();
            append(fleet, 3).await?;

            assert_eq!(highest_term(fleet), term, "nodes {slow:?}, {fsync:?}");
            Ok(())
        });
    }
}

#[test]
fn appends_of_busy_callers_wait_for_one_commit_on_slow_disks() {
    play(3, true, async |fleet| {
        first_leads(fleet).await;
        slow_all_disks(fleet, SECOND);
        append(fleet, 1).await?;
        let leader = &Arc::clone(fleet.leader().expect("a leader").1);

        let appends = (0..8).map(|number| async move {
            sleep(SECOND / 10 * number).await;
            leader.append(&Batch::default()).await.expect("appended");
            sleep(SECOND / 100).await;

            let began_at = Instant::now();
            leader.append(&Batch::default()).await.expect("appended");
            began_at.elapsed()
        });
        let times = join_all(appends).await;

        // A commit takes two fsyncs, and a purge of the log may add one.
        assert!(times.iter().all(|time| *time < SECOND * 7 / 2), "{times:?}");
        assert!(leader.status().fsync_ms >= 1000);
        Ok(())
    });
}

#[test]
fn heartbeats_do_not_overtake_entries_to_a_slow_follower() {
    play(3, true, async |fleet| {
        first_leads(fleet).await;
        fleet.pass(SECOND).await?;
        slow_disk(3, SECOND);
        fleet.writer.lock().limit += 8;

        let overlaps = |_: &Fleet| world().network.lock().open_appends(machine(3)) > 1;
        assert!(!fleet.wait(SECOND * 3, overlaps).await?);
        Ok(())
    });
}

#[test]
fn log_is_purged_while_a_follower_is_slower_than_the_writer() {
    play(3, true, async |fleet| {
        first_leads(fleet).await;
        slow_disk(3, SECOND / 2);
        append(fleet, 200).await?;

        let leader = Arc::clone(fleet.leader().expect("a leader").1);
        let applied = leader.status().applied.expect("it has applied entries");
        leader.node.machine.request_snapshot();

        let kept = fleet.settings.log_keep_entries;
        let is_purged = |_: &Fleet| leader.status().purged >= Some(applied - kept);
        assert!(fleet.wait(SECOND * 3, is_purged).await?);
        Ok(())
    });
}

#[test]
fn killed_leader_is_replaced_by_one_election_on_slow_disks() {
    for nodes in [3, 5] {
        play(nodes, true, async |fleet| {
            let term = term_of_first(fleet).await;
            fleet.pass(SECOND).await?;

            slow_all_disks(fleet, SECOND);
            fleet.kill(machine(1), None);
            first_is_replaced(fleet, SECOND * 12).await?;

            assert_eq!(highest_term(fleet), term + 1);
            Ok(())
        });
    }
}

#[test]
fn killed_leader_is_replaced_within_an_election_timeout_on_fast_disks() {
    play(3, true, async |fleet| {
        first_leads(fleet).await;
        fleet.pass(SECOND).await?;

        fleet.kill(machine(1), None);
        let limit = fleet.settings.tuning.election_timeout_max + SECOND / 10;
        first_is_replaced(fleet, limit).await
    });
}

#[test]
fn leader_gives_way_if_only_its_disk_is_slow_or_hangs() {
    for (nodes, fsync, limit) in [
        (3, SECOND / 4, SECOND * 7),
        (3, SECOND, SECOND * 12),
        (5, SECOND, SECOND * 12),
        (3, SECOND * 28 / 10, SECOND * 25),
        (3, HANGS, SECOND * 4),
    ] {
        play(nodes, true, async |fleet| {
            first_leads(fleet).await;

            slow_disk(1, fsync);
            first_is_replaced(fleet, limit).await?;
            let term = highest_term(fleet);

            calm();
            fleet.pass(SECOND * 3).await?;
            ready(fleet, 1).await?;
            assert_eq!(highest_term(fleet), term, "node 1 unseats its successor");
            Ok(())
        });
    }
}

#[test]
fn leader_with_a_hung_disk_refuses_appends_at_once() {
    play(3, true, async |fleet| {
        first_leads(fleet).await;
        slow_disk(1, HANGS);
        first_is_replaced(fleet, SECOND * 4).await?;
        fleet.pass(SECOND * 3).await?;

        let hung = node(fleet, 1).expect("it runs");
        let answer = hung.append(&Batch::default()).await;

        assert!(answer.is_err_and(|error| error.to_string().contains("fsync")));
        Ok(())
    });
}

#[test]
fn node_with_a_fast_disk_succeeds_a_killed_leader() {
    play(5, true, async |fleet| {
        first_leads(fleet).await;
        for id in [1, 3, 4, 5] {
            slow_disk(id, SECOND / 2);
        }
        append(fleet, 5).await?;
        fleet.pass(SECOND * 3).await?;

        fleet.kill(machine(1), None);
        first_is_replaced(fleet, SECOND * 8).await?;

        assert!(node(fleet, 2).expect("it runs").leads());
        Ok(())
    });
}

#[test]
fn leadership_transfer_takes_one_election_on_slow_disks() {
    play(3, true, async |fleet| {
        let term = term_of_first(fleet).await;
        slow_all_disks(fleet, SECOND);
        append(fleet, 2).await?;

        admin(fleet, 1)
            .transfer(Some(2))
            .await
            .expect("node 2 leads");
        append(fleet, 2).await?;

        assert!(node(fleet, 2).expect("it runs").leads());
        assert_eq!(highest_term(fleet), term + 1);
        Ok(())
    });
}

#[test]
fn store_restarts_on_slow_disks_without_its_last_leader() {
    play(3, true, async |fleet| {
        first_leads(fleet).await;
        slow_all_disks(fleet, SECOND);

        fleet.kill(machine(1), None);
        for id in [2, 3] {
            restart(fleet, id).await?;
        }
        first_is_replaced(fleet, SECOND * 15).await
    });
}
