//! The structures under measurement, each used as its authors use it.

use std::collections::HashMap;
use std::sync::{Mutex, RwLock};

use dynamo_kv_router::ConcurrentRadixTreeCompressed;
use dynamo_kv_router::indexer::{SyncIndexer, ThreadPoolIndexer};
use dynamo_kv_router::protocols::{
    ExternalSequenceBlockHash, KvCacheEvent, KvCacheEventData, KvCacheRemoveData, KvCacheStoreData,
    KvCacheStoredBlockData, LocalBlockHash, RouterEvent,
};
use futures_executor::block_on;
use kv_index::{ChainBlockMap, ContentHash, SequenceHash, ShardedChainIndex, StoredBlock};
use proto_model::{BlockKey, Delta, Endpoint, Holder, Medium, Publisher, Rank, Source};
use radix_tree::{Config, HolderId, Overlap, OverlapScratch, RadixTree};
use scorer_index::{IndexLimits, PrefixIndex, Scratch};

use crate::trace::{Block, BlockEventKind, Event, Trace};

/// `convert` and `ask` prepare what the structure takes, outside the measured time; `apply`
/// and `look` are measured.
pub(crate) trait BenchmarkedIndex: Sync {
    /// An event in the structure's own form.
    type Event: Send;
    /// What a reading thread keeps between lookups, its question included.
    type Reader: Default;

    /// Empty, with all endpoints known.
    fn new(trace: &Trace) -> Self;
    /// Called in the order of the events.
    fn convert(&mut self, trace: &Trace, event: &Event, out: &mut Vec<Self::Event>);
    /// Returns when the events have been applied.
    fn apply(&self, events: Vec<Self::Event>);
    /// The upkeep that its authors do in quiet moments.
    fn rest(&self) {}
    /// Puts a prompt's hashes where the next lookup reads them.
    fn ask<'a>(reader: &mut Self::Reader, prompt: impl Iterator<Item = &'a Block>);
    /// The number of endpoints that match. The answer is complete before it is dropped.
    fn look(&self, reader: &mut Self::Reader) -> usize;
    /// Endpoints and matched blocks, in any order.
    fn answer(&self, reader: &mut Self::Reader) -> Vec<(u32, u32)>;
}

/// KVAtlas: one writer, any number of readers.
pub(crate) struct KvatlasIndex {
    index: PrefixIndex,
    /// How often each endpoint has begun.
    begun: Vec<u32>,
}

impl KvatlasIndex {
    fn holder(&self, endpoint: u32) -> Holder {
        Holder(self.begun[endpoint as usize] * self.begun.len() as u32 + endpoint)
    }

    fn began(&self, endpoint: u32) -> Delta {
        let [_, a, b, c] = endpoint.to_be_bytes();
        let address = format!("10.{a}.{b}.{c}:8000");
        Delta::HolderBegan {
            holder: self.holder(endpoint),
            publisher: Publisher {
                endpoint: Endpoint::new("peers", &address).expect("a valid address"),
                rank: Rank(0),
            },
            source: Source::Confirmed,
        }
    }
}

impl BenchmarkedIndex for KvatlasIndex {
    type Event = Delta;
    type Reader = (Vec<BlockKey>, Scratch);

    fn new(trace: &Trace) -> Self {
        let ours = Self {
            index: PrefixIndex::new(IndexLimits {
                max_bytes: usize::MAX,
            }),
            begun: vec![0; trace.endpoints as usize],
        };
        (0..trace.endpoints).for_each(|endpoint| ours.index.apply(&ours.began(endpoint)));
        ours
    }

    fn convert(&mut self, trace: &Trace, event: &Event, out: &mut Vec<Delta>) {
        let (holder, medium) = (self.holder(event.endpoint), Medium::Gpu);
        let key = |block: &Block| BlockKey(block.chained);
        match event.act {
            BlockEventKind::Stored { part, from, to } => out.push(Delta::Stored {
                holder,
                medium,
                keys: trace.blocks(part, from, to).iter().map(key).collect(),
            }),
            BlockEventKind::Removed { part, from, to } => out.push(Delta::Removed {
                holder,
                medium,
                keys: trace.blocks(part, from, to).iter().rev().map(key).collect(),
            }),
            BlockEventKind::Restarted => {
                out.push(Delta::HolderEnded { holder });
                self.begun[event.endpoint as usize] += 1;
                out.push(self.began(event.endpoint));
            }
        }
    }

    fn apply(&self, events: Vec<Delta>) {
        events.iter().for_each(|event| self.index.apply(event));
    }

    fn rest(&self) {
        while self.index.purge(65_536) {}
    }

    fn ask<'a>((keys, _): &mut Self::Reader, prompt: impl Iterator<Item = &'a Block>) {
        keys.clear();
        keys.extend(prompt.map(|block| BlockKey(block.chained)));
    }

    fn look(&self, (keys, scratch): &mut Self::Reader) -> usize {
        self.index.lookup(keys, scratch, None).len()
    }

    fn answer(&self, (keys, scratch): &mut Self::Reader) -> Vec<(u32, u32)> {
        let endpoints = self.begun.len() as u32;
        let found = self.index.lookup(keys, scratch, None).iter();
        found
            .map(|found| (found.holder.0 % endpoints, found.blocks))
            .collect()
    }
}

/// `kv-index`: runs of blocks, with a map per endpoint that its writer owns.
pub(crate) struct KvIndexAdapter {
    index: ShardedChainIndex,
    /// The crate's number of every endpoint, and back.
    numbers: Vec<u32>,
    endpoints: HashMap<u32, u32>,
    maps: Mutex<Vec<ChainBlockMap>>,
}

/// An endpoint and what it did.
pub(crate) type ChainEvent = (usize, KvIndexEvent);

pub(crate) enum KvIndexEvent {
    Stored(Vec<StoredBlock>, Option<SequenceHash>),
    Removed(Vec<SequenceHash>),
    Cleared,
}

impl BenchmarkedIndex for KvIndexAdapter {
    type Event = ChainEvent;
    type Reader = (Vec<ContentHash>, Vec<(u32, u32)>);

    fn new(trace: &Trace) -> Self {
        let endpoints = trace.endpoints as usize;
        // One shard holds 1,024 endpoints, by the crate's documentation.
        let shards = endpoints.div_ceil(1_024);
        let index = ShardedChainIndex::new(shards, endpoints.div_ceil(shards));
        let name = |endpoint| format!("http://10.0.0.1:{endpoint}");
        let intern = |endpoint| index.intern_worker(&name(endpoint)).expect("room for all");
        let numbers: Vec<u32> = (0..endpoints).map(intern).collect();
        Self {
            endpoints: numbers.iter().copied().zip(0..).collect(),
            numbers,
            maps: Mutex::new((0..endpoints).map(|_| ChainBlockMap::new()).collect()),
            index,
        }
    }

    fn convert(&mut self, trace: &Trace, event: &Event, out: &mut Vec<ChainEvent>) {
        let stored = |block: &Block| StoredBlock {
            seq_hash: SequenceHash(block.chained),
            content_hash: ContentHash(block.local),
        };
        let act = match event.act {
            BlockEventKind::Stored { part, from, to } => KvIndexEvent::Stored(
                trace.blocks(part, from, to).iter().map(stored).collect(),
                trace.before(part, from).map(SequenceHash),
            ),
            BlockEventKind::Removed { part, from, to } => {
                let blocks = trace.blocks(part, from, to).iter().rev();
                KvIndexEvent::Removed(blocks.map(|block| SequenceHash(block.chained)).collect())
            }
            BlockEventKind::Restarted => KvIndexEvent::Cleared,
        };
        out.push((event.endpoint as usize, act));
    }

    fn apply(&self, events: Vec<ChainEvent>) {
        let mut maps = self.maps.lock().expect("no writer panicked");
        for (endpoint, act) in events {
            let (number, map) = (self.numbers[endpoint], &mut maps[endpoint]);
            match act {
                KvIndexEvent::Stored(blocks, parent) => self
                    .index
                    .apply_stored(number, &blocks, parent, map)
                    .expect("an engine stores after what it holds"),
                KvIndexEvent::Removed(hashes) => self.index.apply_removed(number, &hashes, map),
                KvIndexEvent::Cleared => self.index.apply_cleared(number, map),
            }
        }
    }

    fn ask<'a>((keys, _): &mut Self::Reader, prompt: impl Iterator<Item = &'a Block>) {
        keys.clear();
        keys.extend(prompt.map(|block| ContentHash(block.local)));
    }

    fn look(&self, (keys, scores): &mut Self::Reader) -> usize {
        scores.clear();
        let report = |endpoint, blocks| scores.push((endpoint, blocks));
        self.index.score_into(keys, |key| key.0, false, report);
        scores.len()
    }

    fn answer(&self, reader: &mut Self::Reader) -> Vec<(u32, u32)> {
        self.look(reader);
        let scores = reader.1.iter();
        scores
            .map(|(number, blocks)| (self.endpoints[number], *blocks))
            .collect()
    }
}

/// Dynamo's concurrent tree behind its thread pool, here of one thread: events go to that
/// thread, lookups run on the caller's.
pub(crate) struct DynamoRadixAdapter {
    pool: ThreadPoolIndexer<ConcurrentRadixTreeCompressed>,
    events: u64,
}

impl BenchmarkedIndex for DynamoRadixAdapter {
    type Event = RouterEvent;
    type Reader = Vec<LocalBlockHash>;

    fn new(trace: &Trace) -> Self {
        let tree = ConcurrentRadixTreeCompressed::new();
        Self {
            pool: ThreadPoolIndexer::new(tree, 1, trace.block_size),
            events: 0,
        }
    }

    fn convert(&mut self, trace: &Trace, event: &Event, out: &mut Vec<RouterEvent>) {
        let stored = |block: &Block| KvCacheStoredBlockData {
            block_hash: ExternalSequenceBlockHash(block.chained),
            tokens_hash: LocalBlockHash(block.local),
            mm_extra_info: None,
        };
        let data = match event.act {
            BlockEventKind::Stored { part, from, to } => {
                KvCacheEventData::Stored(KvCacheStoreData {
                    parent_hash: trace.before(part, from).map(ExternalSequenceBlockHash),
                    start_position: None,
                    blocks: trace.blocks(part, from, to).iter().map(stored).collect(),
                })
            }
            BlockEventKind::Removed { part, from, to } => {
                let blocks = trace.blocks(part, from, to).iter().rev();
                let hash = |block: &Block| ExternalSequenceBlockHash(block.chained);
                KvCacheEventData::Removed(KvCacheRemoveData {
                    block_hashes: blocks.map(hash).collect(),
                })
            }
            BlockEventKind::Restarted => KvCacheEventData::Cleared,
        };
        self.events += 1;
        let event_id = self.events;
        let cache_event = KvCacheEvent {
            event_id,
            data,
            dp_rank: 0,
        };
        out.push(RouterEvent::new(u64::from(event.endpoint), cache_event));
    }

    fn apply(&self, events: Vec<RouterEvent>) {
        for event in events {
            self.pool.enqueue_event(event).expect("its thread runs");
        }
        block_on(self.pool.flush_and_wait()).expect("its thread runs");
    }

    fn rest(&self) {
        self.pool.backend().run_cleanup_task();
    }

    fn ask<'a>(reader: &mut Self::Reader, prompt: impl Iterator<Item = &'a Block>) {
        reader.clear();
        reader.extend(prompt.map(|block| LocalBlockHash(block.local)));
    }

    fn look(&self, reader: &mut Self::Reader) -> usize {
        self.pool.backend().find_matches(reader, false).scores.len()
    }

    fn answer(&self, reader: &mut Self::Reader) -> Vec<(u32, u32)> {
        let found = self.pool.backend().find_matches(reader, false);
        let scores = found.scores.iter();
        scores
            .map(|(endpoint, blocks)| (endpoint.worker_id as u32, *blocks))
            .collect()
    }
}

/// `smg-radix-tree`, which leaves locking to its user. The writer takes the lock for each event.
pub(crate) struct SmgRadix {
    tree: RwLock<RadixTree>,
    holders: Vec<HolderId>,
}

pub(crate) enum SmgEvent {
    Stored(Vec<(u64, u64)>, Option<u64>),
    Removed(Vec<u64>),
    Cleared,
}

impl BenchmarkedIndex for SmgRadix {
    type Event = (HolderId, SmgEvent);
    type Reader = (Vec<u64>, OverlapScratch, Vec<Overlap>);

    fn new(trace: &Trace) -> Self {
        let mut tree = RadixTree::new(Config::default());
        let holders =
            (0..trace.endpoints).map(|endpoint| tree.create_holder(&endpoint.to_string()));
        Self {
            holders: holders.collect(),
            tree: RwLock::new(tree),
        }
    }

    fn convert(&mut self, trace: &Trace, event: &Event, out: &mut Vec<Self::Event>) {
        let act = match event.act {
            BlockEventKind::Stored { part, from, to } => {
                let blocks = trace.blocks(part, from, to).iter();
                let blocks = blocks.map(|block| (block.chained, block.local));
                SmgEvent::Stored(blocks.collect(), trace.before(part, from))
            }
            BlockEventKind::Removed { part, from, to } => {
                let blocks = trace.blocks(part, from, to).iter().rev();
                SmgEvent::Removed(blocks.map(|block| block.chained).collect())
            }
            BlockEventKind::Restarted => SmgEvent::Cleared,
        };
        out.push((self.holders[event.endpoint as usize], act));
    }

    fn apply(&self, events: Vec<Self::Event>) {
        for (holder, act) in events {
            let mut tree = self.tree.write().expect("no writer panicked");
            match act {
                SmgEvent::Stored(blocks, parent) => {
                    tree.store(holder, parent, &blocks)
                        .expect("an engine stores after what it holds");
                }
                SmgEvent::Removed(keys) => {
                    tree.remove(holder, &keys);
                }
                SmgEvent::Cleared => tree.clear(holder),
            }
        }
    }

    fn ask<'a>((hashes, ..): &mut Self::Reader, prompt: impl Iterator<Item = &'a Block>) {
        hashes.clear();
        hashes.extend(prompt.map(|block| block.local));
    }

    fn look(&self, (hashes, scratch, found): &mut Self::Reader) -> usize {
        let tree = self.tree.read().expect("no writer panicked");
        tree.overlap(hashes, scratch, found);
        found.len()
    }

    /// The tree numbers its holders in the order of their creation.
    fn answer(&self, reader: &mut Self::Reader) -> Vec<(u32, u32)> {
        self.look(reader);
        let found = reader.2.iter();
        found
            .map(|found| (found.holder.parts().0, found.depth))
            .collect()
    }
}
