//! What a scorer depends on is away or slow, for longer than the caches and timers involved.

use std::time::Duration;

use anyhow::Result;
use loadtest_engines::Quality;

use super::Dice;
use crate::links::Who;
use crate::world::World;

/// Longer than the minute for which a scorer keeps a token's review, and a call's deadline.
const BEYOND_REVIEW: Duration = Duration::from_secs(66);

/// Longer than a lease, and than a route waits for the store.
pub(super) const BEYOND_LEASE: Duration = Duration::from_secs(12);

/// A link on which a scorer takes seconds to catch up.
const NARROW: Quality = Quality::Narrow {
    delay: Duration::from_millis(20),
    megabits: 1,
};

/// The API server closes connections, is silent, or answers after the scheduler's deadline.
pub(super) async fn api_server(world: &mut World, dice: &mut Dice) -> Result<()> {
    let slow = Quality::Delayed(world.cluster.settings.deadline);
    let quality = [Quality::Cut, Quality::Held, slow][dice.below(3)];

    world.step(format!("the API server fails ({quality:?})"));
    for scorer in &world.cluster.scorers {
        world
            .cluster
            .links
            .set(scorer.member.who, Who::ApiServer, quality);
    }
    world.hold_fault(BEYOND_REVIEW).await;
    world.recover().await
}

/// The whole store is down or frozen, while the scheduler has its peak of requests.
pub(super) async fn store_outage(world: &mut World, dice: &mut Dice) -> Result<()> {
    if dice.coin() {
        world.step("the store is down");
        for node in &mut world.cluster.nodes {
            node.member.kill().await?;
        }
    } else {
        world.step("the store is frozen");
        for node in &world.cluster.nodes {
            node.member.freeze()?;
        }
    }

    world.at_peak.send_replace(true);
    world.hold_fault(BEYOND_LEASE).await;
    world.at_peak.send_replace(false);
    world.recover().await
}

/// A scorer loses the store, and then reads its backlog over a narrow link.
pub(super) async fn lagging_scorer(world: &mut World, dice: &mut Dice) -> Result<()> {
    let scorer = Who::Scorer(dice.below(world.cluster.scorers.len()));
    let outage = if dice.coin() {
        Quality::Cut
    } else {
        Quality::Held
    };

    for (step, quality) in [("loses the store", outage), ("catches up slowly", NARROW)] {
        world.step(format!("{scorer} {step}"));
        for id in world.cluster.node_ids() {
            world.cluster.links.set(scorer, Who::Node(id), quality);
        }
        world.hold_fault(BEYOND_LEASE).await;
    }
    world.recover().await
}
