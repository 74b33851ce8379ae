//! The router's view of the engines' caches: the real state and index, fed as in production.

use std::collections::BTreeMap;
use std::time::Duration;

use indexer_state::{State, StateLimits};
use proto_api::v1;
use proto_model::{
    BlockKey, Change, Command, ContentChain, Delta, Endpoint, EngineHash, EventsCommand, Extras,
    Holder, KeySpace, LocalHash, Medium, Message, Profile, Publisher, Rank, RouteKind,
    RouteRecorded, Source, StoredBlock, TextSpace, Timestamp,
};
use scorer_index::{IndexLimits, PrefixIndex, Scratch};
use simulator::engine::{CacheEvent, Link};

use crate::fleet::pickers::{BYTES_PER_TOKEN, Held, Index, Lookup, MODEL, Query};

/// Large enough that the TTL, not the capacity, limits an endpoint's speculative keys.
const SPECULATIVE_CAPACITY: u32 = 1 << 20;

/// State and index, and the engine of each holder.
pub(crate) struct Caches {
    state: State,
    index: PrefixIndex,
    scratch: Scratch,
    deltas: Vec<Delta>,
    publishers: Vec<Publisher>,
    engines: BTreeMap<Publisher, usize>,
    holders: BTreeMap<Holder, (usize, Source)>,
    sequences: Vec<u64>,
    space: KeySpace,
    /// The prompt that is being routed.
    pub(crate) prompt: Vec<u32>,
}

impl Caches {
    pub(crate) fn new(engines: usize, block_size: u32) -> Self {
        let publishers: Vec<_> = (0..engines).map(publisher).collect();
        let engines = publishers.iter().cloned().zip(0..).collect();
        Self {
            state: State::new(StateLimits::default()),
            index: PrefixIndex::new(IndexLimits::default()),
            scratch: Scratch::new(),
            deltas: Vec::new(),
            sequences: vec![0; publishers.len()],
            publishers,
            engines,
            holders: BTreeMap::new(),
            prompt: Vec::new(),
            space: KeySpace {
                profile: Profile::Content,
                model: MODEL.to_owned(),
                lora: None,
                block_size,
                extras: Extras::Published,
            },
        }
    }

    /// The keys of a prompt's whole blocks.
    fn token_keys(&self, prompt: &[u32]) -> Vec<BlockKey> {
        let (scope, mut chain) = (self.space.scope(), ContentChain::root());
        let blocks = prompt.chunks_exact(self.space.block_size as usize);
        let key = |block| scope.key(chain.push(LocalHash::of(block, &[])));
        blocks.map(key).collect()
    }

    /// The keys of a prompt's text, in which a token stands for four bytes.
    fn text_keys(prompt: &[u32], block_bytes: u32, max_blocks: usize) -> Vec<BlockKey> {
        let bytes = prompt.iter().flat_map(|token| token.to_le_bytes());
        let text: Vec<u8> = bytes.collect();
        let space = TextSpace {
            model: MODEL,
            lora: None,
            salt: None,
            block_bytes,
        };
        let mut keys = Vec::new();
        space.keys(&text, max_blocks, &mut keys);
        keys
    }

    /// Applies one message of an engine.
    pub(crate) fn published(&mut self, engine: usize, now: Duration, events: &[CacheEvent]) {
        let sequence = self.sequences[engine];
        self.sequences[engine] += 1;
        let changes = events.iter().map(|event| self.change(event)).collect();
        let command = EventsCommand {
            publisher: self.publishers[engine].clone(),
            model: MODEL.to_owned(),
            spaces: vec![self.space.clone()],
            messages: vec![Message {
                sequence,
                timestamp: timestamp(now),
                stream: None,
                changes,
            }],
        };
        self.apply(&Command::Events(command));
    }

    /// Removes expired routes.
    pub(crate) fn expire(&mut self, now: Duration) {
        let until = timestamp(now);
        self.apply(&Command::Expire { until });
    }

    /// What each engine holds of a prompt, from its first block on.
    fn held(&mut self, keys: &[BlockKey]) -> Vec<Held> {
        let mut held = vec![Held::default(); self.publishers.len()];
        for found in self.index.lookup(keys, &mut self.scratch, None).iter() {
            if let Some((engine, source)) = self.holders.get(&found.holder) {
                let held = &mut held[*engine];
                match source {
                    Source::Confirmed => held.on_gpu = found.blocks,
                    Source::Speculative | Source::Estimated => held.routed = found.blocks,
                }
            }
        }
        held
    }

    fn apply(&mut self, command: &Command) {
        self.deltas.clear();
        let outcome = self.state.apply(command, &mut self.deltas);
        debug_assert!(
            outcome.refused.is_none() && outcome.gap.is_none(),
            "messages come in order, within every limit: {outcome:?}"
        );
        for delta in &self.deltas {
            match delta {
                Delta::HolderBegan {
                    holder,
                    publisher,
                    source,
                } => {
                    let engine = self.engines[publisher];
                    self.holders.insert(*holder, (engine, *source));
                }
                Delta::HolderEnded { holder } => {
                    self.holders.remove(holder);
                }
                _ => {}
            }
            self.index.apply(delta);
        }
    }

    fn change(&self, event: &CacheEvent) -> Change {
        let hash = |link: &Link| EngineHash(link.published());
        match event {
            CacheEvent::Stored(stored) => {
                let size = self.space.block_size as usize;
                let blocks = stored.links.iter().zip(stored.tokens.chunks(size));
                let block = |(link, tokens): (&Link, &[u32])| StoredBlock {
                    hash: hash(link),
                    local: LocalHash::of(tokens, &[]),
                };
                Change::Stored {
                    space: 0,
                    medium: Medium::Gpu,
                    group: 0,
                    parent: stored.parent.as_ref().map(hash),
                    blocks: blocks.map(block).collect(),
                }
            }
            CacheEvent::Removed(link) => Change::Removed {
                medium: Medium::Gpu,
                group: 0,
                hashes: vec![hash(link)],
            },
            CacheEvent::Cleared => Change::Cleared { medium: None },
            CacheEvent::Offloaded(..) | CacheEvent::RemovedFromCpu(_) => {
                unreachable!("these engines have no CPU tier")
            }
        }
    }
}

impl Index for Caches {
    fn lookup(&mut self, _: Duration, query: &Query) -> Lookup {
        let (keys, block_tokens) = match query.by_text {
            Some(text) => (
                Self::text_keys(&self.prompt, text.block_bytes, text.max_blocks as usize),
                text.block_bytes / BYTES_PER_TOKEN as u32,
            ),
            None => (self.token_keys(&self.prompt), self.space.block_size),
        };

        Lookup {
            prompt_tokens: self.prompt.len() as u32,
            block_tokens,
            held: self.held(&keys),
            keys: keys.iter().map(|key| key.0).collect(),
            at_peers: Vec::new(),
        }
    }

    fn record(&mut self, now: Duration, engine: usize, route: v1::RecordRouteRequest) {
        let end = timestamp(now + Duration::from_millis(route.lifetime_ms.into()));
        let (kind, expires_at, capacity) = match route.kind() {
            v1::RouteKind::Estimated => (RouteKind::Estimated, None, route.capacity),
            _ => (RouteKind::Speculative, Some(end), SPECULATIVE_CAPACITY),
        };

        self.apply(&Command::RouteRecorded(RouteRecorded {
            publisher: self.publishers[engine].clone(),
            kind,
            recorded_at: timestamp(now),
            expires_at,
            capacity,
            keys: route.keys.into_iter().map(BlockKey).collect(),
        }));
    }
}

fn publisher(engine: usize) -> Publisher {
    let [_, high, middle, low] = (engine as u32).to_be_bytes();
    let address = format!("10.{high}.{middle}.{low}:8000");
    Publisher {
        endpoint: Endpoint::new("fleet", &address).expect("digits, dots and a colon"),
        rank: Rank(0),
    }
}

/// The simulation begins a year after the epoch: no time may be 0.
fn timestamp(now: Duration) -> Timestamp {
    Timestamp::from_seconds(31_536_000.0 + now.as_secs_f64())
}
