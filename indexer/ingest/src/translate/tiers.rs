//! Translates the `BlockStored` events of KV offloading tiers, such as CPU memory and disk.
//!
//! Groups, block sizes, adapters and hash settings are learned from the GPU's events alone. A tier's
//! event is read in that light, or it is left out with a finding. It never lowers the trust.
//!
//! | the event has | it is stored as |
//! |---|---|
//! | no tokens, or the GPU's block size and no extra keys | copies of the GPU's blocks or markers, by hash |
//! | the GPU's block size and extra keys | blocks in the GPU's key space |
//! | another block size | chunks in a key space of their own |

use proto_model::{Change, EngineHash, Extras, GroupNeeds, Medium, MediumSet, Profile};

use super::hashed::{HashedMessage, HashedStoreEvent, StoreEventAttributes, StoredBlocks};
use super::lmcache::UNNAMED_PARENT;
use super::tier_findings::TierProblem;
use super::{TranslateContext, Translator};
use crate::decode::EventError;
use crate::translate::pending::PendingMessage;

/// The most chunk sizes of one tier. Scorers compute a prompt's keys once for each size.
const SIZES_MAX: usize = 4;

/// LMCache's default. A partial chunk of this size or more is unlikely.
const LMCACHE_CHUNK_TOKENS: u32 = 256;

/// After so many messages with an unknown medium and no GPU store, that medium may be the GPU itself.
const UNKNOWN_MEDIUM_MESSAGES: u64 = 8;

/// What one publisher's offload tiers have shown of themselves.
#[derive(Debug, Default)]
pub(super) struct ObservedOffloadTiers {
    chunk_sizes: [Vec<u32>; Medium::ALL.len()],
    /// Media whose hashes are not the GPU's, whatever their block size is.
    own_hashes: MediumSet,
    messages_with_unknown_medium: u64,
}

/// The outcome for the metric of events, or why the event is left out.
type Translated = Result<&'static str, TierProblem>;

impl ObservedOffloadTiers {
    pub(super) fn follow(&mut self, sequence: u64, message: &HashedMessage) {
        if sequence == 0 {
            *self = Self::default();
        }
        self.own_hashes = self.own_hashes.union(message.by_lmcache);
    }

    /// Whether a store has whole chunks. The size of a partial last chunk is its number of tokens,
    /// so a lone chunk of a new size counts only if that size is round and the largest so far.
    fn are_whole(
        &mut self,
        kind: &StoreEventAttributes,
        chunks: usize,
        gpu_size: Option<u32>,
    ) -> Result<bool, TierProblem> {
        let size = kind.block_size;
        let sizes = &mut self.chunk_sizes[kind.medium as usize];
        if gpu_size == Some(size) && sizes.is_empty() {
            sizes.push(size);
        }
        if gpu_size == Some(size) || sizes.contains(&size) {
            return Ok(true);
        }

        // Blocks that name their group's kind are vLLM's own, and its smaller ones are tails.
        if kind.group.kind.is_some() && gpu_size.is_some_and(|gpu| size < gpu) {
            return Ok(false);
        }

        let is_large = size >= LMCACHE_CHUNK_TOKENS;
        let is_round = size.is_power_of_two()
            || (is_large && gpu_size.is_some_and(|gpu| size.is_multiple_of(gpu)));
        let is_largest = sizes.iter().all(|known| *known < size);
        let leaves_room = is_large || sizes.len() + 1 < SIZES_MAX;
        if chunks == 1 && kind.group.kind.is_none() && !(is_round && is_largest && leaves_room) {
            return Ok(false);
        }

        if sizes.len() == SIZES_MAX {
            return Err(TierProblem::TooManySizes);
        }
        sizes.push(size);
        Ok(true)
    }
}

impl Translator {
    pub(super) fn translate_offloaded(
        &mut self,
        store: HashedStoreEvent,
        pending: &mut PendingMessage,
        context: &TranslateContext,
    ) {
        let kind = store.kind.clone();
        let events = store.events;

        let translated = match self.gpu_group(kind.group.number) {
            _ if store.blocks.is_empty() => Ok("empty"),
            Some((size, extras)) => self.store_beside_gpu(store, size, extras, pending),
            None => self.store_before_gpu(store, pending),
        };
        let outcome = translated.unwrap_or_else(|problem| {
            self.report_odd_store(&kind, problem, context);
            "unclear"
        });
        context.metrics.events.add(outcome, events);
    }

    /// Appends what follows from a message's invalid events. A tier that may have removed blocks is
    /// emptied, so that the index lists none in error.
    pub(super) fn translate_errors(
        &mut self,
        errors: &[EventError],
        pending: &mut PendingMessage,
        context: &TranslateContext,
    ) {
        let changes = &mut pending.message.changes;
        let mut emptied = MediumSet::EMPTY;
        for error in errors {
            let Some(tier) = error.tier.filter(|_| !self.model.gpu_only) else {
                continue;
            };
            self.report_invalid_event(error, tier, context);

            if let Some(medium) = tier.medium
                && !tier.is_store
                && !emptied.contains(medium)
            {
                emptied = emptied.with(medium);
                self.early.close(medium);
                changes.push(Change::Cleared {
                    medium: Some(medium),
                });
            }
        }

        let is_unknown = |error: &EventError| error.tier.is_some_and(|tier| tier.medium.is_none());
        if errors.iter().any(is_unknown) {
            self.tiers.messages_with_unknown_medium += 1;
        }
        let is_gpu_missing = self.tiers.messages_with_unknown_medium >= UNKNOWN_MEDIUM_MESSAGES
            && self.gpu_group(0).is_none();

        let may_be_gpus =
            |error: &&EventError| error.tier.is_none() || (is_gpu_missing && is_unknown(error));
        if let Some(error) = errors.iter().find(may_be_gpus) {
            self.report_unreadable(error, context);
            changes.push(Change::Unreadable);
        }
    }

    /// Stores blocks of a group that the GPU keeps with this block size and these extras.
    fn store_beside_gpu(
        &mut self,
        store: HashedStoreEvent,
        block_size: u32,
        extras: Extras,
        pending: &mut PendingMessage,
    ) -> Translated {
        let kind = &store.kind;
        let has_gpu_hashes =
            kind.block_size == block_size && !self.tiers.own_hashes.contains(kind.medium);
        let has_no_tokens = matches!(store.blocks, StoredBlocks::ByHash(_));
        let mut copy = StoreEventAttributes {
            block_size,
            extras,
            ..kind.clone()
        };

        if let Extras::Group(group) = extras {
            if group.needs == GroupNeeds::Unknown {
                return Ok("dropped_group");
            }
            if !has_no_tokens && !has_gpu_hashes && !is_sparse(kind) {
                return Err(TierProblem::ChunksOfHybridModel);
            }

            copy.lora_name = None;
            copy.lora_id = None;
            self.push_by_hash(&copy, store.blocks.into_hashes(), pending);
            return Ok("marked");
        }

        let has_other_lookahead =
            matches!(kind.extras, Extras::Lookahead(_)) && kind.extras != extras;
        if is_sparse(kind) || has_other_lookahead {
            return Err(TierProblem::OtherLayout);
        }

        let hides_extras =
            kind.extras == Extras::Hidden && matches!(store.blocks, StoredBlocks::Hashed(_));
        if has_no_tokens || (has_gpu_hashes && hides_extras) {
            self.push_by_hash(&copy, store.blocks.into_hashes(), pending);
            return Ok("stored_by_hash");
        }
        self.store_by_tokens(store, Some(block_size), pending)
    }

    /// Stores blocks of a group that no GPU event has shown. Only the first group surely exists.
    fn store_before_gpu(
        &mut self,
        store: HashedStoreEvent,
        pending: &mut PendingMessage,
    ) -> Translated {
        if self.gpu_group(0).is_some() {
            return Err(TierProblem::UnknownGroup);
        }
        if store.kind.group.number != 0 || is_sparse(&store.kind) {
            return Ok(self.early.keep(store.kind, store.blocks.into_hashes()));
        }

        match (store.blocks, self.model.block_size) {
            (StoredBlocks::ByHash(hashes), _) => self.store_unsized(store.kind, hashes, pending),
            (blocks, Some(size)) if store.kind.extras == Extras::Hidden => {
                let store = HashedStoreEvent { blocks, ..store };
                self.store_beside_gpu(store, size, Extras::default(), pending)
            }
            (blocks, size) => {
                self.store_by_tokens(HashedStoreEvent { blocks, ..store }, size, pending)
            }
        }
    }

    /// Stores copies by hash while the GPU's block size is unknown.
    fn store_unsized(
        &mut self,
        mut kind: StoreEventAttributes,
        hashes: Vec<EngineHash>,
        pending: &mut PendingMessage,
    ) -> Translated {
        let named_size = (kind.block_size > 0).then_some(kind.block_size);
        let block_size = self.model.block_size.or(named_size);

        let has_keys = self.model.profile == Profile::Engine && block_size.is_some();
        if self.publisher.endpoint.is_storage() && !has_keys {
            return Err(TierProblem::StorageWithoutKeys);
        }
        let Some(block_size) = block_size else {
            return Ok(self.early.keep(kind, hashes));
        };

        kind.block_size = block_size;
        kind.extras = Extras::default();
        self.push_by_hash(&kind, hashes, pending);
        Ok("stored_by_hash")
    }

    fn store_by_tokens(
        &mut self,
        store: HashedStoreEvent,
        gpu_size: Option<u32>,
        pending: &mut PendingMessage,
    ) -> Translated {
        let kind = store.kind;
        let StoredBlocks::Hashed(blocks) = store.blocks else {
            return Err(TierProblem::TokenCount);
        };
        if store.parent == Some(UNNAMED_PARENT) {
            return Err(TierProblem::UnnamedParent);
        }
        if !self.tiers.are_whole(&kind, blocks.len(), gpu_size)? {
            return Ok("partial_chunk");
        }

        self.remove_previous_copies(&kind, blocks.iter().map(|block| block.hash), pending);
        let space = pending.space_index(self.spaces.of(&self.model, &kind));
        pending.message.changes.push(Change::Stored {
            space,
            medium: kind.medium,
            group: kind.group.number,
            parent: store.parent,
            blocks,
        });
        Ok("stored")
    }
}

/// Whether the event says that its group need not hold every block.
fn is_sparse(kind: &StoreEventAttributes) -> bool {
    let named = kind.group.kind.as_ref();
    named.is_some_and(|named| !named.is_prefix_complete())
}
