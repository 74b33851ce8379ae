//! Generates the index changes that a store would send to a scorer, for a fleet like the benchmarks'
//! reference cluster.

use anyhow::{Result, ensure};
use proto_model::{
    BlockKey, Cursor, Delta, Extras, Holder, Incarnation, KeySpace, Medium, Profile, Publisher,
    PublisherStatus, Rank, Source, SpaceAnnounced, Timestamp, Trust,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::publishers::{MODEL, now_micros};

const ENGINE_BLOCKS: usize = 77_000;

/// The messages that the reference cluster sends within the default `ingest.batch_delay`.
const REVISION_MESSAGES: usize = 60;

/// One prompt in this many is computed by two engines.
const SHARED_EVERY: usize = 8;

/// The defaults are those of the reference cluster: 1,400 block events in 60 messages.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(in crate::compare) struct PromptShape {
    /// Blocks that a request stores in `scorer-event`. It evicts as many.
    #[arg(long, default_value_t = 700)]
    request_blocks: usize,
    /// How many of these blocks are decoded, each with a message of its own.
    #[arg(long, default_value_t = 59)]
    decoded_blocks: usize,
}

pub(super) struct DeltaGenerator {
    shape: PromptShape,
    prompts_held: usize,
    engines: Vec<EnginePublishProgress>,
    messages: usize,
    block_events: u64,
    random: SmallRng,
}

struct EnginePublishProgress {
    publisher: Publisher,
    messages: u64,
    /// The number of the prompt that is being stored, and its blocks so far.
    prompt: usize,
    stored: usize,
}

impl DeltaGenerator {
    pub(super) fn new(memberships: usize, shape: PromptShape) -> Result<Self> {
        ensure!(
            shape.decoded_blocks < shape.request_blocks,
            "--decoded-blocks ({}) must be less than --request-blocks ({})",
            shape.decoded_blocks,
            shape.request_blocks
        );

        let mut engines = Vec::new();
        for number in 0..memberships.div_ceil(ENGINE_BLOCKS) {
            let address = format!("10.0.{}.{}:8000", number / 256, number % 256);
            engines.push(EnginePublishProgress {
                publisher: Publisher {
                    endpoint: address.parse()?,
                    rank: Rank(0),
                },
                messages: 0,
                prompt: 0,
                stored: 0,
            });
        }

        Ok(Self {
            shape,
            prompts_held: memberships.div_ceil(engines.len() * shape.request_blocks),
            engines,
            messages: 0,
            block_events: 0,
            random: SmallRng::seed_from_u64(1),
        })
    }

    /// The memberships of full caches.
    pub(super) fn memberships(&self) -> u64 {
        (self.engines.len() * self.prompts_held * self.shape.request_blocks) as u64
    }

    pub(super) fn block_events(&self) -> u64 {
        self.block_events
    }

    pub(super) fn is_full(&self) -> bool {
        self.messages >= self.engines.len() * self.prompts_held
    }

    /// The first revision, in which the engines begin.
    pub(super) fn announcements(&self) -> Vec<Delta> {
        let space = KeySpace {
            profile: Profile::Content,
            model: MODEL.to_owned(),
            lora: None,
            block_size: 16,
            extras: Extras::Published,
        };

        let mut deltas = Vec::new();
        for (number, engine) in (0..).zip(&self.engines) {
            deltas.push(Delta::HolderBegan {
                holder: Holder(number),
                publisher: engine.publisher.clone(),
                source: Source::Confirmed,
            });
            deltas.push(Delta::Space(SpaceAnnounced {
                publisher: engine.publisher.clone(),
                space: space.clone(),
            }));
        }
        deltas
    }

    /// Engines fill their caches in turn, with whole prompts. After that they send in random order.
    pub(super) fn next_revision(&mut self) -> Vec<Delta> {
        let now = Timestamp(now_micros());
        let mut deltas = Vec::new();
        for _ in 0..REVISION_MESSAGES {
            let number = if self.is_full() {
                self.random.random_range(0..self.engines.len())
            } else {
                self.messages % self.engines.len()
            };
            self.push_blocks(number, &mut deltas);
            deltas.push(self.engines[number].end_message(now));
            self.messages += 1;
        }
        deltas
    }

    /// Adds the removal and the store of an engine's next message.
    fn push_blocks(&mut self, number: usize, deltas: &mut Vec<Delta>) {
        let length = self.shape.request_blocks;
        let engine = &mut self.engines[number];
        let oldest = engine.prompt.checked_sub(self.prompts_held);
        let end = match (oldest, engine.stored) {
            (None, _) => length,
            (Some(_), 0) => length - self.shape.decoded_blocks,
            (Some(_), stored) => stored + 1,
        };
        let blocks = engine.stored..end;
        let holder = Holder(number as u32);

        // Engines free a prompt's last block first.
        if let Some(oldest) = oldest {
            let evicted = blocks.clone().map(|block| length - 1 - block);
            self.block_events += blocks.len() as u64;
            deltas.push(Delta::Removed {
                holder,
                medium: Medium::Gpu,
                keys: keys(number, oldest, evicted),
            });
        }

        self.block_events += blocks.len() as u64;
        deltas.push(Delta::Stored {
            holder,
            medium: Medium::Gpu,
            keys: keys(number, engine.prompt, blocks),
        });
        engine.prompt += end / length;
        engine.stored = end % length;
    }
}

impl EnginePublishProgress {
    fn end_message(&mut self, timestamp: Timestamp) -> Delta {
        self.messages += 1;
        Delta::Status(PublisherStatus {
            publisher: self.publisher.clone(),
            model: MODEL.to_owned(),
            cursor: Cursor {
                incarnation: Incarnation(1),
                next: self.messages,
                timestamp,
                trust: Trust::Exact,
            },
            parked: 0,
            lost: 0,
            markers: [0; _],
            has_split_groups: false,
        })
    }
}

/// The keys of some blocks of an engine's prompt: distinct numbers, mixed as in SplitMix64.
fn keys(engine: usize, prompt: usize, blocks: impl Iterator<Item = usize>) -> Vec<BlockKey> {
    let is_shared = prompt.is_multiple_of(SHARED_EVERY);
    let owner = if is_shared { engine & !1 } else { engine };
    let first = (owner as u64) << 48 | (prompt as u64) << 24;

    let key = |block: usize| {
        let number = first + block as u64;
        let mixed = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        BlockKey(mixed ^ (mixed >> 31))
    };
    blocks.map(key).collect()
}
