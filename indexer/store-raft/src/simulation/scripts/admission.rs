//! Nodes that ask for admission by themselves.

use std::time::Duration;

use super::{Outcome, append, expect, first_leads, lose_disk, machine, play, ready, restart};
use crate::settings::MemberPattern;
use crate::simulation::fleet::Fleet;
use crate::types::NodeId;

/// Starts an empty node that knows the store's nodes, and that their `peers` do not name. Returns
/// the index of its machine.
async fn start_stray(fleet: &mut Fleet, id: NodeId) -> Result<usize, String> {
    let index = fleet.add(id);
    fleet.machines[index].abandoned = true;
    fleet.pass(Duration::ZERO).await?;
    Ok(index)
}

async fn expect_refusal(fleet: &mut Fleet, index: usize, text: &str) -> Outcome {
    expect(fleet, text, |fleet| {
        let process = fleet.machines[index].process.as_ref();
        let reason = process.and_then(|process| process.store.unready());
        reason.is_some_and(|reason| reason.contains(text))
    })
    .await
}

fn votes(fleet: &Fleet, index: usize) -> bool {
    let process = fleet.machines[index].process.as_ref();
    process.is_some_and(|process| {
        process.store.node.cluster.is_voter() && process.store.unready().is_none()
    })
}

async fn expect_vote(fleet: &mut Fleet, index: usize) -> Outcome {
    expect(fleet, "the node votes", |fleet| votes(fleet, index)).await
}

#[test]
fn new_node_joins_only_once_listed_in_members_peers() {
    play(3, true, async |fleet| {
        let index = start_stray(fleet, 4).await?;
        expect_refusal(fleet, index, "does not name node 4").await?;
        assert_eq!(fleet.checks.committed.nodes().count(), 3);

        fleet.machines[index].abandoned = false;
        fleet.announce_peers();
        expect_vote(fleet, index).await
    });
}

#[test]
fn a_stray_node_does_not_replace_a_member_that_restarts() {
    play(3, true, async |fleet| {
        first_leads(fleet).await;
        // The leader's time in office must not count as the member's silence.
        fleet.pass(Duration::from_secs(25)).await?;
        let stray = start_stray(fleet, 2).await?;

        fleet.kill(machine(2), None);
        expect_refusal(fleet, stray, "may only be restarting").await?;
        fleet.pass(Duration::from_secs(10)).await?;
        restart(fleet, 2).await?;

        expect_vote(fleet, machine(2)).await?;
        assert!(!votes(fleet, stray));
        Ok(())
    });
}

#[test]
fn a_member_that_stays_silent_is_replaced_at_any_address() {
    play(3, true, async |fleet| {
        first_leads(fleet).await;
        fleet.kill(machine(2), None);
        let index = start_stray(fleet, 2).await?;
        expect_vote(fleet, index).await
    });
}

#[test]
fn member_pattern_lets_a_store_grow_shrink_and_grow_again() {
    play(3, true, async |fleet| {
        fleet.settings.member_pattern = Some(MemberPattern("host-{id}:7400".to_owned()));
        for id in 1..=3 {
            restart(fleet, id).await?;
            ready(fleet, id).await?;
        }
        let index = start_stray(fleet, 4).await?;
        expect_vote(fleet, index).await?;

        // The removed node stays out for as long as it has its directory.
        let admin = first_leads(fleet).await;
        admin.remove(4).await.expect("removed");
        append(fleet, 3).await?;
        restart(fleet, 4).await?;
        expect_refusal(fleet, index, "was removed").await?;
        fleet.pass(Duration::from_secs(5)).await?;
        assert_eq!(fleet.checks.committed.nodes().count(), 3);

        lose_disk(fleet, 4).await?;
        expect_vote(fleet, index).await?;

        let elsewhere = start_stray(fleet, 9).await?;
        expect_refusal(fleet, elsewhere, "does not name node 9").await
    });
}
