//! The first half of the translation: a payload's events with their blocks hashed.
//!
//! This step runs in the connection's task, so that hashing, which is most of the work, spreads
//! over the cores. Only the events that the second half must hash keep their tokens. Consecutive events
//! that differ only in their blocks are joined, because vLLM sends an event for each evicted block.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use proto_model::engine::hash_of_tokens;
use proto_model::{
    EngineHash, Extras, LocalHash, Medium, MediumSet, StoredBlock, StreamId, Timestamp, TokenId,
    event_extras,
};

use super::lmcache;
use crate::decode::{
    BatchError, BlockRemoved, BlockStored, BlockWithTokens, CacheSpecKind, DecodeLimits,
    DecodedItem, EventError, ExtraKeys, ScratchBuffers, UnknownFields, decode_batch, payload_time,
};

/// A numbered message, read as far as possible.
#[derive(Debug)]
pub(crate) struct ReceivedMessage {
    pub(crate) sequence: u64,
    /// 0 if the payload has no readable timestamp.
    pub(crate) timestamp: Timestamp,
    pub(crate) stream: Option<StreamId>,
    pub(crate) content: Result<HashedMessage, BatchError>,
}

impl ReceivedMessage {
    /// The data-parallel rank that the payload names; the outer `None` if it cannot be read.
    pub(crate) fn rank(&self) -> Option<Option<u32>> {
        self.content.as_ref().ok().map(|message| message.rank)
    }
}

#[derive(Debug, Default)]
pub(crate) struct HashedMessage {
    pub(crate) rank: Option<u32>,
    /// The events that could not be used.
    pub(crate) errors: Vec<EventError>,
    pub(crate) unknown_fields: UnknownFields,
    /// Whether an event has a form that only SGLang uses.
    pub(crate) by_sglang: bool,
    /// See [`BlockStored::by_external_cache`].
    pub(crate) by_external_cache: bool,
    /// Media with an event of a form that only LMCache uses.
    pub(crate) by_lmcache: MediumSet,
    /// Whether a prompt's first block is named by its tokens alone, as SGLang up to 0.5.5 names
    /// every block. `None` if no prompt begins here.
    pub(crate) unchained: Option<bool>,
    pub(crate) events: Vec<HashedEvent>,
}

/// One event, or several that were joined; `events` says how many.
#[derive(Debug)]
pub(crate) enum HashedEvent {
    Stored(HashedStoreEvent),
    Removed {
        medium: Medium,
        group: EventCacheGroup,
        hashes: Vec<EngineHash>,
        events: u64,
    },
    Cleared {
        medium: Option<Medium>,
    },
}

#[derive(Debug)]
pub(crate) struct HashedStoreEvent {
    pub(crate) kind: StoreEventAttributes,
    pub(crate) blocks: StoredBlocks,
    /// The block before the first.
    pub(crate) parent: Option<EngineHash>,
    pub(crate) events: u64,
    /// The tokens of the first block, if it begins a prompt and depends on nothing else.
    pub(crate) first_tokens: Vec<TokenId>,
    /// The event as it came, if hashes are checked or its blocks have to be placed.
    pub(crate) original: Option<Box<BlockStored>>,
}

/// What stores must have in common to be joined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoreEventAttributes {
    pub(crate) medium: Medium,
    pub(crate) group: EventCacheGroup,
    pub(crate) block_size: u32,
    pub(crate) lora_name: Option<Box<str>>,
    pub(crate) lora_id: Option<i64>,
    /// What blocks depend on besides their own tokens, and whether the engine says it.
    pub(crate) extras: Extras,
}

/// The KV-cache group of an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EventCacheGroup {
    /// 0 where the engine names none.
    pub(crate) number: u16,
    pub(crate) kind: Option<CacheSpecKind>,
    /// Tokens of its sliding window, where stores name it.
    pub(crate) window: Option<u32>,
}

#[derive(Debug)]
pub(crate) enum StoredBlocks {
    /// Without tokens: an offload tier's.
    ByHash(Vec<EngineHash>),
    /// Hashes and tokens do not agree in number, so these are only some of the blocks.
    Incomplete(Vec<EngineHash>),
    Hashed(Vec<StoredBlock>),
}

impl StoredBlocks {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::ByHash(hashes) | Self::Incomplete(hashes) => hashes.len(),
            Self::Hashed(blocks) => blocks.len(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn into_hashes(self) -> Vec<EngineHash> {
        match self {
            Self::ByHash(hashes) | Self::Incomplete(hashes) => hashes,
            Self::Hashed(blocks) => blocks.iter().map(|block| block.hash).collect(),
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct PayloadDecodeSettings {
    pub(crate) limits: DecodeLimits,
    /// Whether to keep stores as they came, for the hash check. It changes with the models.
    pub(crate) keep_originals: Arc<AtomicBool>,
}

/// Reads the payloads of one connection.
#[derive(Debug)]
pub(crate) struct PayloadReader {
    settings: PayloadDecodeSettings,
}

thread_local! {
    /// A thread's connections share these vectors, which therefore stay in the processor's cache.
    static SPARE: RefCell<ScratchBuffers> = RefCell::default();
}

impl PayloadReader {
    pub(crate) fn new(settings: PayloadDecodeSettings) -> Self {
        Self { settings }
    }

    pub(crate) fn read(
        &mut self,
        sequence: u64,
        mut stream: Option<StreamId>,
        payload: &[u8],
    ) -> ReceivedMessage {
        let mut message = HashedMessage::default();
        let PayloadDecodeSettings {
            limits,
            keep_originals,
        } = &self.settings;

        let keep_originals = keep_originals.load(Ordering::Relaxed);
        let visit = |visit: DecodedItem<'_>| message.visit(visit, keep_originals);
        let decoded = SPARE.with_borrow_mut(|spare| decode_batch(payload, limits, spare, visit));
        let (timestamp, content) = match decoded {
            Ok(summary) => {
                stream = stream.or(summary.stream);
                message.rank = summary.data_parallel_rank;
                message.errors = summary.errors;
                message.unknown_fields = summary.unknown_fields;
                (summary.timestamp, Ok(message))
            }
            Err(error) => (payload_time(payload).unwrap_or_default(), Err(error)),
        };

        ReceivedMessage {
            sequence,
            timestamp,
            stream,
            content,
        }
    }
}

impl HashedMessage {
    /// An estimate of the memory for its events, if their originals are not kept.
    pub(crate) fn bytes(&self) -> usize {
        let lists = self.events.iter().map(|event| match event {
            HashedEvent::Stored(store) => {
                store.blocks.len() * size_of::<StoredBlock>() + size_of_val(&store.first_tokens[..])
            }
            HashedEvent::Removed { hashes, .. } => size_of_val(&hashes[..]),
            HashedEvent::Cleared { .. } => 0,
        });
        size_of_val(&self.events[..]) + size_of_val(&self.errors[..]) + lists.sum::<usize>()
    }

    pub(crate) fn visit(&mut self, visit: DecodedItem<'_>, keep_originals: bool) {
        match visit {
            // Most messages join into one removal and one store.
            DecodedItem::Begin(_) => self.events = Vec::with_capacity(2),
            DecodedItem::Stored(event) if event.medium != Medium::Gpu => self.offloaded(event),
            // llm-d's simulator gives a prompt's first block the parent 0.
            DecodedItem::Stored(event) if event.parent_block_hash == Some(EngineHash(0)) => {
                let first = BlockStored {
                    parent_block_hash: None,
                    ..event.clone()
                };
                self.stored(&first, keep_originals);
            }
            DecodedItem::Stored(event) => self.stored(event, keep_originals),
            DecodedItem::Removed(event) => self.removed(event, 1),
            DecodedItem::RemovedEach(event) => self.removed(event, event.block_hashes.len() as u64),
            DecodedItem::Cleared { medium } => self.events.push(HashedEvent::Cleared { medium }),
        }
    }

    fn removed(&mut self, event: &BlockRemoved, count: u64) {
        let group = EventCacheGroup::new(event.group_idx, event.spec_kind.as_ref(), None);
        if let Some(HashedEvent::Removed {
            medium,
            group: last_group,
            hashes,
            events,
        }) = self.events.last_mut()
            && *medium == event.medium
            && *last_group == group
        {
            hashes.extend_from_slice(&event.block_hashes);
            *events += count;
            return;
        }

        // Unlike a clone, this leaves room for the few hashes that a decode step adds.
        let mut hashes = Vec::new();
        hashes.extend_from_slice(&event.block_hashes);
        self.events.push(HashedEvent::Removed {
            medium: event.medium,
            group,
            hashes,
            events: count,
        });
    }

    fn offloaded(&mut self, event: &BlockStored) {
        let repaired = lmcache::repaired(event);
        if repaired.is_some() {
            self.by_lmcache = self.by_lmcache.with(event.medium);
        }
        self.stored(repaired.as_ref().unwrap_or(event), false);
    }

    fn stored(&mut self, event: &BlockStored, keep_originals: bool) {
        self.by_sglang |= event.by_sglang;
        self.by_external_cache |= event.by_external_cache;
        let kind = StoreEventAttributes::of(event);

        let mut first_tokens = Vec::new();
        let blocks = match event.chunks() {
            _ if event.token_ids.is_empty() => StoredBlocks::ByHash(event.block_hashes.clone()),
            None => StoredBlocks::Incomplete(event.block_hashes.clone()),
            Some(chunks) => {
                let hashed = hash_blocks(chunks, event.lora_name.as_deref());
                // A run of blocks equals one store per block, each the child of the previous one.
                if let Some(HashedEvent::Stored(last)) = self.events.last_mut()
                    && let StoredBlocks::Hashed(blocks) = &mut last.blocks
                    && !keep_originals
                    && event.parent_block_hash.is_some()
                    && event.parent_block_hash == blocks.last().map(|block| block.hash)
                    && last.kind == kind
                {
                    blocks.extend(hashed);
                    last.events += 1;
                    return;
                }

                first_tokens = self.first_block(event);
                StoredBlocks::Hashed(hashed.collect())
            }
        };

        let is_sparse = event.medium == Medium::Gpu
            && matches!(&blocks, StoredBlocks::Incomplete(hashes) if !hashes.is_empty());
        self.events.push(HashedEvent::Stored(HashedStoreEvent {
            kind,
            blocks,
            parent: event.parent_block_hash,
            events: 1,
            first_tokens,
            original: (keep_originals || is_sparse).then(|| Box::new(event.clone())),
        }));
    }

    /// Records what a prompt's first block reveals about the engine. Returns the block's tokens if
    /// it depends on nothing else.
    fn first_block(&mut self, event: &BlockStored) -> Vec<TokenId> {
        if event.parent_block_hash.is_some() {
            return Vec::new();
        }
        let Some(first) = event.chunks().and_then(|mut chunks| chunks.next()) else {
            return Vec::new();
        };

        let hidden = event.extra_keys == ExtraKeys::NotPublished;
        if event.medium == Medium::Gpu {
            self.unchained = Some(hidden && first.hash == hash_of_tokens(first.tokens));
        }

        let is_plain = !hidden
            && event.lora_name.is_none()
            && event.lora_id.is_none()
            && first.lookahead.is_empty()
            && first.extras.is_empty();
        if is_plain {
            first.tokens.to_vec()
        } else {
            Vec::new()
        }
    }
}

/// Hashes each block's own tokens with everything else that it depends on but the adapter.
pub(super) fn hash_blocks<'a>(
    chunks: impl ExactSizeIterator<Item = BlockWithTokens<'a>>,
    lora_name: Option<&str>,
) -> impl ExactSizeIterator<Item = StoredBlock> {
    // A block and the tokens after it, where it depends on them.
    let mut window = Vec::new();
    chunks.map(move |chunk| {
        let mut tokens = chunk.tokens;
        if !chunk.lookahead.is_empty() {
            window.clear();
            window.extend_from_slice(chunk.tokens);
            window.extend_from_slice(chunk.lookahead);
            tokens = &window;
        }
        StoredBlock {
            hash: chunk.hash,
            local: LocalHash::of(tokens, event_extras(chunk.extras, lora_name)),
        }
    })
}

impl EventCacheGroup {
    fn new(number: Option<u16>, kind: Option<&CacheSpecKind>, window: Option<u32>) -> Self {
        Self {
            number: number.unwrap_or(0),
            kind: kind.cloned(),
            window,
        }
    }
}

impl StoreEventAttributes {
    fn of(event: &BlockStored) -> Self {
        let kind = event.spec_kind.as_ref();
        Self {
            medium: event.medium,
            group: EventCacheGroup::new(event.group_idx, kind, event.sliding_window),
            block_size: event.block_size,
            lora_name: event.lora_name.as_deref().map(Box::from),
            lora_id: event.lora_id,
            extras: match event.extra_keys {
                ExtraKeys::Published(_) => Extras::published(event.lookahead_tokens),
                ExtraKeys::NotPublished => Extras::Hidden,
            },
        }
    }
}
