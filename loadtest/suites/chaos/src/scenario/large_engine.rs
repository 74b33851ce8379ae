//! An engine with millions of blocks. They have one token each, which makes them cheap to send.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use loadtest_engines::Feed;
use loadtest_testbed::Port;
use simulator::engine::{CacheEvent, ChainedBlockHash, StoredBlockRun, VllmVersion};
use simulator::{event_batch, unix_time};
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::world::World;

pub(crate) const MODEL: &str = "chaos-large";

pub(super) const PROMPT_BLOCKS: u64 = 5_000;

/// After so many messages the engine waits for the index, so that no queue overflows.
const MESSAGES_IN_FLIGHT: u64 = 10;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct LargeEngine {
    feed: Feed,
    scorer: Client,
    /// The numbers of the cached prompts, oldest first.
    cached: VecDeque<u64>,
}

impl LargeEngine {
    pub(super) async fn connect(world: &World) -> Result<Self> {
        // Runs share a store, which remembers the engines of earlier ones.
        static NEXT_NUMBER: AtomicUsize = AtomicUsize::new(10_000);

        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        let ingestor = world.cluster.ingestors[0].server.url(Port::Events);
        Ok(Self {
            feed: Feed::connect(&ingestor, number, MODEL).await?,
            scorer: Client::new(world.cluster.scorers[0].grpc)?,
            cached: VecDeque::new(),
        })
    }

    /// Caches a new prompt. It replaces the oldest one if the cache would exceed `cache_blocks`.
    pub(super) async fn serve(&mut self, world: &mut World, cache_blocks: u64) -> Result<()> {
        let mut events = Vec::new();
        let blocks_needed = (self.cached.len() as u64 + 1) * PROMPT_BLOCKS;
        if blocks_needed > cache_blocks
            && let Some(oldest) = self.cached.pop_front()
        {
            let evicted = hashes_of(oldest).rev();
            events.extend(evicted.map(|hash| CacheEvent::Removed(hash.into())));
        }

        let prompt = self.feed.sequence;
        self.cached.push_back(prompt);
        events.push(CacheEvent::Stored(StoredBlockRun {
            links: hashes_of(prompt).map(ChainedBlockHash::from).collect(),
            parent: None,
            tokens: hashes_of(prompt).map(|hash| (hash >> 40) as u32).collect(),
            extras: Arc::default(),
        }));

        self.publish(&events).await?;
        world.findings.count("large_engine_blocks", PROMPT_BLOCKS);
        if self.feed.sequence.is_multiple_of(MESSAGES_IN_FLIGHT) {
            self.wait_for_index(world).await?;
        }
        Ok(())
    }

    pub(super) async fn clear(&mut self, world: &mut World) -> Result<()> {
        self.cached.clear();
        self.publish(&[CacheEvent::Cleared]).await?;
        self.wait_for_index(world).await
    }

    async fn publish(&mut self, events: &[CacheEvent]) -> Result<()> {
        let message = event_batch(VllmVersion::V0_32, unix_time().as_secs_f64(), 0, 1, events)?;
        self.feed.publish(message.into()).await
    }

    pub(super) async fn wait_for_index(&mut self, world: &mut World) -> Result<()> {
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

fn hashes_of(prompt: u64) -> impl DoubleEndedIterator<Item = u64> {
    let first = 1 + prompt * PROMPT_BLOCKS;
    (first..first + PROMPT_BLOCKS).map(|block| block.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}
