//! Leaders that lose their majority, and leaders that only seem to.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{admin, append, expect, first_leads, machine, node, play, ready, restart};
use crate::member_findings::expired_lease;
use crate::simulation::disk::HANGS;
use crate::simulation::fleet::Fleet;
use crate::simulation::host::world;
use crate::simulation::liveness::expect_appends;
use crate::simulation::schedule::calm;
use crate::store::RaftStore;
use crate::types::NodeId;

/// Nothing gets from the first node of each pair to the second.
fn cut(links: &[(NodeId, NodeId)]) {
    let cuts = links
        .iter()
        .map(|(from, to)| (machine(*from), machine(*to)));
    world().network.lock().cuts = cuts.collect();
}

fn machines(ids: &[NodeId]) -> BTreeSet<usize> {
    ids.iter().map(|id| machine(*id)).collect()
}

#[test]
fn a_leader_that_reaches_one_of_four_lets_the_majority_elect() {
    play(5, true, async |fleet| {
        first_leads(fleet).await;
        fleet.kill(machine(5), None);
        cut(&[(1, 3), (3, 1), (1, 4), (4, 1)]);
        expect_appends(fleet, &machines(&[2, 3, 4])).await
    });
}

#[test]
fn leader_on_slow_links_reports_its_expired_lease_until_writes_resume() {
    play(3, true, async |fleet| {
        first_leads(fleet).await;
        let is_expired = |fleet: &Fleet| node(fleet, 1).expect("it runs").status().lease_expired;

        world().network.lock().latency = Duration::from_millis(250);
        append(fleet, 2).await?;
        assert!(!fleet.wait(Duration::from_secs(15), is_expired).await?);

        world().network.lock().latency = Duration::from_millis(450);
        expect(fleet, "the lease is reported", is_expired).await?;
        let status = node(fleet, 1).expect("it runs").cluster_status().await;
        let found = expired_lease(&status).expect("a finding");
        assert!(found.fix.contains("store.raft.election_timeout_min"));

        world().network.lock().latency = Duration::ZERO;
        expect(fleet, "the report ends", |fleet| !is_expired(fleet)).await
    });
}

#[test]
fn leader_that_can_send_but_not_receive_is_replaced() {
    play(3, true, async |fleet| {
        first_leads(fleet).await;
        cut(&[(2, 1), (3, 1)]);
        expect_appends(fleet, &machines(&[2, 3])).await
    });
}

#[test]
fn a_leader_that_resigned_does_not_unseat_its_successor() {
    play(3, true, async |fleet| {
        first_leads(fleet).await;
        cut(&[(1, 2), (2, 1), (1, 3), (3, 1)]);
        expect(fleet, "node 1 resigns", |fleet| {
            !node(fleet, 1).is_some_and(RaftStore::leads)
        })
        .await?;
        append(fleet, 2).await?;
        let (successor, store) = fleet.leader().expect("a leader");
        let term = store.status().term;

        cut(&[]);
        fleet.pass(Duration::from_secs(12)).await?;
        ready(fleet, 1).await?;

        let (leader, store) = fleet.leader().expect("a leader");
        assert_eq!((leader, store.status().term), (successor, term));
        Ok(())
    });
}

#[test]
fn restarted_leader_does_not_unseat_its_successor() {
    play(3, true, async |fleet| {
        // Of two votes in one term, that of the higher node id wins.
        admin(fleet, 3).transfer(Some(3)).await.expect("it leads");
        fleet.kill(machine(3), None);
        append(fleet, 2).await?;
        let (successor, store) = fleet.leader().expect("a leader");
        let term = store.status().term;

        restart(fleet, 3).await?;
        ready(fleet, 3).await?;

        let (leader, store) = fleet.leader().expect("a leader");
        assert_eq!((leader, store.status().term), (successor, term));
        Ok(())
    });
}

#[test]
fn restarted_only_voter_leads_without_an_election_timeout() {
    play(1, false, async |fleet| {
        restart(fleet, 1).await?;

        let limit = fleet.settings.tuning.election_timeout_min / 2;
        assert!(fleet.wait(limit, |fleet| fleet.leader().is_some()).await?);
        Ok(())
    });
}

#[test]
fn a_leader_with_a_bare_majority_stays() {
    play(3, true, async |fleet| {
        first_leads(fleet).await;
        let term = node(fleet, 1).expect("it runs").status().term;

        cut(&[(1, 3), (3, 1)]);
        fleet.pass(Duration::from_secs(10)).await?;

        let leader = node(fleet, 1).expect("it runs");
        assert!(leader.leads());
        assert_eq!(leader.status().term, term);
        Ok(())
    });
}

/// Acknowledgements cease like this while the voters install a long snapshot.
#[test]
fn a_leader_stays_while_its_voters_answer_without_acknowledging() {
    play(3, true, async |fleet| {
        first_leads(fleet).await;
        let clusters = [1, 2, 3].map(|id| node(fleet, id).expect("it runs").node.cluster.clone());
        let [leader, followers @ ..] = &clusters;

        // A node that refuses appends does not campaign.
        for follower in followers {
            follower.health.pause_appends();
        }
        world()
            .fsyncs
            .lock()
            .extend([(machine(2), HANGS), (machine(3), HANGS)]);
        fleet.writer.lock().limit += 1;
        fleet.pass(Duration::from_secs(10)).await?;

        assert!(leader.health.quorum_age_ms() > Some(5_000));
        assert!(leader.leads());
        calm();
        Ok(())
    });
}
