//! Liveness under a lasting partition: if the voters of a majority all reach each other, the store
//! has a leader and acknowledges appends, whatever the other links do, and with fsyncs of up to 1 s.
//!
//! A majority that is connected only through one node is excluded on purpose. Raft cannot elect that
//! node while its log is behind.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;

use super::Violation;
use super::fleet::Fleet;
use super::healing::has_majority;
use super::host::world;
use super::network::cut_links;
use super::schedule::slow_all_disks;

/// A resignation and a few elections take less, in simulated time.
const LIMIT: Duration = Duration::from_secs(15);

/// Slow disks add the fsyncs of a resignation, two elections and the appends.
const LIMIT_FSYNCS: u32 = 20;

/// Time for the leader to record the addresses of members that have moved.
const SETTLING: Duration = Duration::from_secs(3);

/// Draws a majority of a healed store, and damages links outside that majority.
pub(super) async fn run(fleet: &mut Fleet) -> Result<(), Violation> {
    fleet.pass(SETTLING).await?;
    let members = &fleet.checks.committed;
    let voters = members.voter_ids();
    let mut voters: Vec<usize> = voters
        .filter_map(|id| fleet.machine_of(members, id))
        .collect();

    // The hard cases have the leader outside the majority.
    let leader = fleet.leader().map(|(index, _)| index);
    voters.shuffle(&mut fleet.random);
    if fleet.random.random_ratio(3, 4) {
        voters.sort_by_key(|index| Some(*index) == leader);
    }
    voters.truncate(voters.len() / 2 + 1);
    let majority = BTreeSet::from_iter(voters);

    let mut cuts = cut_links(fleet.machines.len(), 0.5, &mut fleet.random);
    cuts.retain(|(from, to)| !majority.contains(from) || !majority.contains(to));
    world().record(
        "partition around a connected majority",
        format_args!("machines {majority:?}, cuts {cuts:?}"),
    );
    world().network.lock().cuts = cuts;

    if fleet.random.random_ratio(1, 3) {
        let fsync = world().millis(100..=1000);
        world().record("slow disks in that partition", format_args!("{fsync:?}"));
        slow_all_disks(fleet, fsync);
    }

    expect_appends(fleet, &majority).await
}

/// Expects appends to be acknowledged while the machines of `majority` reach each other.
pub(super) async fn expect_appends(
    fleet: &mut Fleet,
    majority: &BTreeSet<usize>,
) -> Result<(), Violation> {
    // The first of the two may have been committed before the partition.
    let messages = fleet.writer.lock().acknowledged.len() + 2;
    fleet.writer.lock().limit = messages;
    let appended = |fleet: &Fleet| fleet.writer.lock().acknowledged.len() == messages;
    let fsync = world().fsyncs.lock().values().copied().max();
    let limit = LIMIT + fsync.unwrap_or_default() * LIMIT_FSYNCS;
    if fleet.wait(limit, appended).await? {
        return Ok(());
    }

    // A node that joined meanwhile may have made the majority too small.
    let is_still_majority = fleet
        .running()
        .filter(|(index, _)| majority.contains(index))
        .all(|(_, store)| has_majority(fleet, &store.node.cluster.membership(), majority));
    if is_still_majority {
        return Err(format!(
            "the machines {majority:?} are a connected majority, and no append is acknowledged"
        ));
    }
    Ok(())
}
