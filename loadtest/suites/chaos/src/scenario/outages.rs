//! Scenarios in which a scorer's dependencies are down or slow, for longer than its caches and timeouts
//! last.

use std::time::Duration;

use anyhow::Result;
use loadtest_engines::{LinkQuality, Prompt};
use tokio::time::{Instant, sleep_until};

use super::ScenarioRng;
use super::processes::{maybe_restart, some_clients};
use crate::diagnosis::Cause;
use crate::links::NetworkParty;
use crate::world::World;

/// Longer than a token's review takes to be renewed and to time out, and a call's deadline.
const BEYOND_REVIEW: Duration = Duration::from_secs(66);

/// Longer than a lease, and than a route waits for the store.
pub(super) const BEYOND_LEASE: Duration = Duration::from_secs(12);

/// A link on which a scorer takes seconds to catch up.
const NARROW: LinkQuality = LinkQuality::Narrow {
    delay: Duration::from_millis(20),
    megabits: 1,
};

/// These prompts and their evictions make a backlog of about a megabyte, whatever the other load is.
const BACKLOG_PROMPTS: u32 = 180;
const BACKLOG_PROMPT_BLOCKS: u32 = 180;

/// No other unique prompts have numbers near this one.
const FIRST_BACKLOG_PROMPT: u32 = 3_000_000_000;

/// The API server closes connections, is silent, or answers after the scheduler's deadline.
pub(super) async fn api_server(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let slow = LinkQuality::Delayed(world.cluster.settings.deadline);
    let quality = [LinkQuality::Cut, LinkQuality::Held, slow][dice.below(3)];

    world.step(format!("the API server fails ({quality:?})"));
    for scorer in &world.cluster.scorers {
        world
            .cluster
            .links
            .set(scorer.member.who, NetworkParty::ApiServer, quality);
    }
    let cause = Cause::new(&["token_review_failing"]);
    world.hold_until_diagnosed(BEYOND_REVIEW, &cause).await;

    let scorer = NetworkParty::Scorer(dice.below(world.cluster.scorers.len()));
    maybe_restart(world, dice, &[scorer]).await?;
    world.recover().await
}

/// The whole store is down or frozen, while the scheduler has its peak of requests.
pub(super) async fn store_outage(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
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
    let cause = Cause::whole_store(&world.cluster);
    world.hold_until_diagnosed(BEYOND_LEASE, &cause).await;
    world.at_peak.send_replace(false);

    let clients = some_clients(world, dice);
    maybe_restart(world, dice, &clients).await?;
    world.recover().await
}

/// A scorer loses the store, and then reads its backlog over a narrow link.
pub(super) async fn lagging_scorer(world: &mut World, dice: &mut ScenarioRng) -> Result<()> {
    let scorer = NetworkParty::Scorer(dice.below(world.cluster.scorers.len()));
    let outage = if dice.coin() {
        LinkQuality::Cut
    } else {
        LinkQuality::Held
    };

    world.step(format!("{scorer} loses the store ({outage:?})"));
    set_links_to_store(world, scorer, outage);
    let cause = Cause::process(&["index_stale"], world.cluster.member(scorer)?);
    let (published, ()) = tokio::join!(
        publish_backlog(world),
        world.hold_until_diagnosed(BEYOND_LEASE, &cause)
    );
    published?;
    maybe_restart(world, dice, &[scorer]).await?;

    world.step(format!("{scorer} catches up slowly"));
    set_links_to_store(world, scorer, NARROW);
    world.hold_fault(BEYOND_LEASE).await;
    world.recover().await
}

fn set_links_to_store(world: &World, from: NetworkParty, quality: LinkQuality) {
    for id in world.cluster.node_ids() {
        world
            .cluster
            .links
            .set(from, NetworkParty::Node(id), quality);
    }
}

/// Spreads the prompts over the time of the outage.
async fn publish_backlog(world: &World) -> Result<()> {
    let began = Instant::now();
    let pause = world.fault_time(BEYOND_LEASE) / BACKLOG_PROMPTS;

    for number in 0..BACKLOG_PROMPTS {
        let prompt = Prompt::unique(FIRST_BACKLOG_PROMPT + number, BACKLOG_PROMPT_BLOCKS);
        let events = world.fleet.engine(0).await.run(&prompt).await?;
        world.findings.count("block_events", events);
        sleep_until(began + pause * (number + 1)).await;
    }
    Ok(())
}
