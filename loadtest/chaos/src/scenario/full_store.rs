//! One more engine stores more blocks than the store's memory holds.
//!
//! No process may end, and the store must go on taking events. That engine holds far more than the
//! others, so it alone gives way, and all other checks stay in force.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use loadtest_engines::LosslessPublisher;
use loadtest_testbed::Port;
use simulator::engine::{CacheEvent, ChainedBlockHash, StoredBlockRun, VllmVersion};
use simulator::{event_batch, unix_time};
use tokio::time::{Instant, sleep};

use super::processes::restart_each;
use super::{SHORTAGE_RULE, ScenarioRng};
use crate::client::Client;
use crate::links::NetworkParty;
use crate::world::ChaosTestbed;

const MODEL: &str = "chaos-large";

const NODE_MEMORY_BYTES: u64 = 256 << 20;
const REDIS_MEMORY: [&str; 2] = ["--maxmemory", "64mb"];

/// Too many for either store, and few enough for the scorers.
const BLOCKS: u64 = 6_000_000;

const MESSAGE_BLOCKS: u64 = 5_000;

/// After so many messages the engine waits for the index, so that no queue overflows.
const MESSAGES_IN_FLIGHT: u64 = 10;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) async fn run(world: &mut ChaosTestbed, dice: &mut ScenarioRng) -> Result<()> {
    world.recover().await?;
    restart_store(world, dice, true).await?;

    world.step("store more blocks than fit");
    let mut engine = LargeEngine::connect(world).await?;
    engine.fill(world).await.context(SHORTAGE_RULE)?;

    world.step("clear the large engine's cache");
    engine.publish(CacheEvent::Cleared).await?;
    engine.wait_for_index(world).await.context(SHORTAGE_RULE)?;

    restart_store(world, dice, false).await
}

/// As on Kubernetes, another limit comes with a restart.
async fn restart_store(
    world: &mut ChaosTestbed,
    dice: &mut ScenarioRng,
    is_limited: bool,
) -> Result<()> {
    world.step(if is_limited {
        "limit the store's memory"
    } else {
        "lift the store's limit"
    });
    let is_redis = world.backend().is_redis();

    for id in world.cluster.node_ids() {
        let node = &mut world.cluster.node(id)?.member;
        node.terminate().await?;

        if is_redis {
            node.server
                .program
                .args
                .retain(|arg| !REDIS_MEMORY.contains(&arg.as_str()));
            if is_limited {
                node.server.args(REDIS_MEMORY);
            }
        } else {
            node.cgroup()?
                .limit_memory(is_limited.then_some(NODE_MEMORY_BYTES))?;
            restart_each(world, dice, &[NetworkParty::Node(id)], None).await?;
        }
    }
    world.recover().await
}

/// Its blocks have one token, which makes them cheap to send.
struct LargeEngine {
    feed: LosslessPublisher,
    scorer: Client,
}

impl LargeEngine {
    async fn connect(world: &ChaosTestbed) -> Result<Self> {
        // Runs share a store, which remembers the engines of earlier ones.
        static NEXT_NUMBER: AtomicUsize = AtomicUsize::new(10_000);

        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        let ingestor = world.cluster.ingestors[0].server.url(Port::Events);
        Ok(Self {
            feed: LosslessPublisher::connect(&ingestor, number, MODEL).await?,
            scorer: Client::new(world.cluster.scorers[0].grpc)?,
        })
    }

    async fn fill(&mut self, world: &mut ChaosTestbed) -> Result<()> {
        let began = Instant::now();
        for first in (1..BLOCKS).step_by(MESSAGE_BLOCKS as usize) {
            let hashes = (first..first + MESSAGE_BLOCKS)
                .map(|block| block.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            let stored = StoredBlockRun {
                links: hashes.clone().map(ChainedBlockHash::from).collect(),
                parent: None,
                tokens: hashes.map(|hash| (hash >> 40) as u32).collect(),
                extras: Arc::default(),
            };
            self.publish(CacheEvent::Stored(stored)).await?;
            world.findings.count("large_engine_blocks", MESSAGE_BLOCKS);

            if self.feed.sequence.is_multiple_of(MESSAGES_IN_FLIGHT) {
                self.wait_for_index(world).await?;
            }
            if began.elapsed() > world.fault_time(Duration::MAX) {
                break;
            }
        }
        Ok(())
    }

    async fn publish(&mut self, event: CacheEvent) -> Result<()> {
        let message = event_batch(
            VllmVersion::V0_32,
            unix_time().as_secs_f64(),
            0,
            1,
            &[event],
        )?;
        self.feed.publish(message.into()).await
    }

    async fn wait_for_index(&mut self, world: &mut ChaosTestbed) -> Result<()> {
        let began = Instant::now();
        let limit = world.cluster.settings.settle_limit;

        while self.indexed_messages().await != Some(self.feed.sequence) {
            for member in world.cluster.members() {
                member.server.ensure_running()?;
            }
            ensure!(
                began.elapsed() < limit,
                "the full store has indexed nothing for {limit:?}"
            );
            sleep(POLL_INTERVAL).await;
        }

        world
            .findings
            .measure("full store indexed after", began.elapsed());
        Ok(())
    }

    async fn indexed_messages(&mut self) -> Option<u64> {
        let (endpoints, _) = self.scorer.endpoints().await.ok()?;
        let own = endpoints
            .iter()
            .find(|row| row.address == self.feed.address)?;
        Some(own.next_sequence)
    }
}
