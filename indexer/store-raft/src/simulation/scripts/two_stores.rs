//! Simulations of a split brain, in which a second Raft store runs beside the first.

use std::sync::Arc;
use std::time::Duration;

use super::{Outcome, admin, append, expect, machine, node, play};
use crate::admin::AdminClient;
use crate::simulation::fleet::Fleet;
use crate::store::RaftStore;
use crate::types::NodeId;

/// Makes a store of the empty machines with these indices. The fleet neither checks nor restarts
/// its nodes, and the writer does not know them.
async fn second_store(fleet: &mut Fleet, indices: &[usize]) -> Result<Vec<Arc<RaftStore>>, String> {
    // The first revision comes from the real clock, which must have moved for a younger store.
    std::thread::sleep(Duration::from_millis(2));
    let with_peers = std::mem::replace(&mut fleet.with_peers, false);

    let mut nodes = Vec::new();
    let mut members = Vec::new();
    for index in indices {
        fleet.start(*index).await?;
        fleet.writer.lock().nodes.pop();
        let machine = &mut fleet.machines[*index];
        machine.starts_at = None;
        nodes.push(machine.process.take().expect("started").store);
        members.push((machine.id, machine.address.clone()));
    }
    fleet.with_peers = with_peers;

    let made = AdminClient::new(&members[0].1, None).init(&members).await;
    made.map_err(|error| error.to_string())?;
    expect_ready(fleet, &nodes).await?;
    Ok(nodes)
}

async fn expect_ready(fleet: &mut Fleet, nodes: &[Arc<RaftStore>]) -> Outcome {
    let ready = |_: &Fleet| nodes.iter().all(|node| node.unready().is_none());
    expect(fleet, "the second store is ready", ready).await
}

async fn expect_yielding(fleet: &mut Fleet, nodes: &[Arc<RaftStore>]) -> Outcome {
    let yields = |node: &Arc<RaftStore>| {
        let reason = node.unready();
        reason.is_some_and(|reason| reason.contains("has met the older store"))
    };
    expect(fleet, "the second store yields", |_| {
        nodes.iter().all(yields)
    })
    .await
}

fn assert_ready(fleet: &Fleet, ids: &[NodeId]) {
    for id in ids {
        assert_eq!(node(fleet, *id).expect("it runs").unready(), None);
    }
}

#[test]
fn younger_store_at_a_members_address_is_unready_until_older_store_is_gone() {
    play(3, true, async |fleet| {
        for id in 1..=3 {
            fleet.kill(machine(id), None);
        }
        fleet.machines[machine(1)].empty();
        let unknown = fleet.add(8);
        fleet.machines[unknown].abandoned = true;
        let younger = second_store(fleet, &[machine(1), unknown]).await?;

        let start_older = |fleet: &mut Fleet| {
            for id in [2, 3] {
                fleet.kill(machine(id), Some(Duration::ZERO));
            }
        };
        start_older(fleet);
        expect_yielding(fleet, &younger).await?;
        append(fleet, 2).await?;
        assert_ready(fleet, &[2, 3]);

        // A short outage of the older store changes nothing.
        for id in [2, 3] {
            fleet.kill(machine(id), None);
        }
        fleet.pass(Duration::from_secs(15)).await?;
        assert!(younger.iter().all(|node| node.unready().is_some()));

        expect_ready(fleet, &younger).await?;
        start_older(fleet);
        Ok(())
    });
}

#[test]
fn the_younger_store_yields_whichever_names_the_other_in_its_peers() {
    for is_named_by_older in [true, false] {
        play(3, true, async |fleet| {
            let index = fleet.add(4);
            let younger = second_store(fleet, &[index]).await?;

            if is_named_by_older {
                fleet.announce_peers();
            } else {
                younger[0].set_peers(fleet.addresses().into_iter().collect());
            }

            expect_yielding(fleet, &younger).await?;
            assert_ready(fleet, &[1, 2, 3]);
            Ok(())
        });
    }
}

#[test]
fn a_mistyped_join_stops_no_store() {
    play(3, true, async |fleet| {
        let index = fleet.add(4);
        let younger = second_store(fleet, &[index]).await?;

        let address = fleet.machines[index].address.clone();
        admin(fleet, 1)
            .join(4, &address)
            .await
            .expect_err("refused");

        let stops = |_: &Fleet| younger[0].unready().is_some();
        assert!(!fleet.wait(Duration::from_secs(10), stops).await?);
        Ok(())
    });
}
