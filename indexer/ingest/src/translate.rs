//! Translates engine events to changes of the replicated state, in two steps.
//!
//! ```text
//!  payload ─ PayloadReader ─▶ ReceivedMessage ─ Translator ─▶ PendingMessage
//!            connection's task: decode, hash      driver: one publisher's groups,
//!                                                 key spaces, hash check
//! ```
//!
//! Some KV-cache groups, such as a sliding window, do not hold whole prefixes. Their blocks reach
//! the state only as *markers*: index entries which say that the group has a block. Only the GPU's
//! `BlockStored` events are translated here, and those of offload tiers in [`tiers`].

mod clears;
mod early;
mod engine;
mod groups;
mod hash_check;
mod hash_settings;
mod hashed;
mod lmcache;
mod markers;
pub(crate) mod models;
mod offloaded;
pub(crate) mod pending;
mod placement;
mod report;
mod tier_findings;
mod tiers;
mod unknown_fields;

use std::sync::Arc;

use common_server::finding::FindingKind;
use engine::{KeySpaceInterner, ObservedEngineBehavior};
use groups::{GroupClassifier, GroupEventAction};
use hash_check::EngineHashVerifier;
use hash_settings::FirstBlockHashes;
pub(crate) use hash_settings::HashSettingsProbe;
use hashed::{HashedEvent, HashedStoreEvent, StoreEventAttributes, StoredBlocks};
pub(crate) use hashed::{PayloadDecodeSettings, PayloadReader, ReceivedMessage};
use models::ModelRules;
use offloaded::OffloadedBlocks;
pub(crate) use offloaded::OffloadedLimits;
use parking_lot::Mutex;
use proto_model::{Change, EngineHash, Extras, Medium, Publisher};
use unknown_fields::UnknownFieldLog;

use crate::findings::Findings;
use crate::metrics::IngestMetrics;
use crate::translate::pending::PendingMessage;

/// Digests kept per publisher to check hashes of later blocks.
const DIGESTS: usize = 8192;

/// What all publishers of an ingestor share.
#[derive(Debug, Clone)]
pub(crate) struct TranslateContext {
    pub(crate) findings: Findings,
    pub(crate) metrics: IngestMetrics,
    /// No engine then has a CPU tier of its own, whatever its events look like; see [`clears`].
    pub(crate) is_cpu_tier_shared: bool,
    first_blocks: Arc<Mutex<FirstBlockHashes>>,
    unknown_fields: Arc<UnknownFieldLog>,
    pub(crate) probe: Arc<HashSettingsProbe>,
    offloaded: OffloadedLimits,
}

impl TranslateContext {
    pub(crate) fn new(
        findings: Findings,
        metrics: IngestMetrics,
        probe: HashSettingsProbe,
        offloaded: OffloadedLimits,
    ) -> Self {
        Self {
            findings,
            metrics,
            is_cpu_tier_shared: false,
            first_blocks: Arc::default(),
            unknown_fields: Arc::default(),
            probe: Arc::new(probe),
            offloaded,
        }
    }

    /// Drops a publisher's findings, and stops comparing other engines' hashes with its own.
    pub(crate) fn forget(&self, publisher: &Publisher) {
        self.findings.forget(&publisher.to_string());
        self.first_blocks.lock().forget(publisher);
    }
}

/// Translates the messages of one publisher.
#[derive(Debug)]
pub(crate) struct Translator {
    publisher: Arc<Publisher>,
    /// The publisher's name in findings.
    subject: String,
    model: Arc<ModelRules>,
    groups: GroupClassifier,
    check: Option<EngineHashVerifier>,
    spaces: KeySpaceInterner,
    tiers: tiers::ObservedOffloadTiers,
    cpu_tier: clears::ObservedCpuTier,
    engine: ObservedEngineBehavior,
    offloaded: OffloadedBlocks,
    early: early::EarlyOffloadedBlocks,
    /// Whether another publisher has a different hash for the same first block.
    hashes_differ: bool,
    /// Whether a first block of the engine's current run has had the expected hash.
    hashes_verified: bool,
    unreadable: u64,
}

impl Translator {
    pub(crate) fn new(publisher: Arc<Publisher>, model: Arc<ModelRules>) -> Self {
        let hasher = model.hasher.clone();
        Self {
            subject: publisher.to_string(),
            publisher,

            model,
            groups: GroupClassifier::default(),
            check: hasher.map(|hasher| EngineHashVerifier::new(hasher, DIGESTS)),
            spaces: KeySpaceInterner::default(),
            tiers: tiers::ObservedOffloadTiers::default(),
            cpu_tier: clears::ObservedCpuTier::default(),
            engine: ObservedEngineBehavior::default(),
            offloaded: OffloadedBlocks::default(),
            early: early::EarlyOffloadedBlocks::default(),
            hashes_differ: false,
            hashes_verified: false,
            unreadable: 0,
        }
    }

    /// Marks this translator as the successor of `other`, after the publisher's model has changed.
    pub(crate) fn replacing(mut self, other: &Self) -> Self {
        self.engine = ObservedEngineBehavior::replacement();
        self.unreadable = other.unreadable;
        self
    }

    /// Takes reloaded settings, and withdraws the findings about those that have changed.
    pub(crate) fn set_model(&mut self, model: Arc<ModelRules>, context: &TranslateContext) {
        if model.block_size != self.model.block_size {
            context
                .findings
                .clear(FindingKind::BlockSize, &self.subject);
        }
        if !model.hashes_like(&self.model) || model.profile != self.model.profile {
            context
                .findings
                .clear(FindingKind::OtherHashes, &self.subject);
            self.hashes_verified = false;
        }
        if !model.hashes_like(&self.model) {
            context
                .findings
                .clear(FindingKind::HashMismatch, &self.subject);
            let hasher = model.hasher.clone();
            self.check = hasher.map(|hasher| EngineHashVerifier::new(hasher, DIGESTS));
            self.spaces = KeySpaceInterner::default();
        }

        if model.indexes_like(&self.model) {
            self.model = model;
        } else {
            context.findings.clear(FindingKind::OddTier, &self.subject);
            *self = Self::new(Arc::clone(&self.publisher), model).replacing(self);
        }
    }

    pub(crate) fn model(&self) -> &Arc<ModelRules> {
        &self.model
    }

    /// The number of messages that could not be read, in whole or in part.
    pub(crate) fn unreadable(&self) -> u64 {
        self.unreadable
    }

    pub(crate) fn translate(
        &mut self,
        received: ReceivedMessage,
        context: &TranslateContext,
    ) -> PendingMessage {
        let mut pending = PendingMessage::new(&received, Arc::clone(&self.model.name));
        let metrics = &context.metrics;

        let mut message = match received.content {
            Ok(message) => message,
            Err(problem) => {
                metrics.decode_errors.add("payload", 1);
                self.report_unreadable(&problem, context);
                pending.make_unreadable();
                return pending;
            }
        };
        metrics
            .unknown_fields
            .inc_by(u64::from(message.unknown_fields.count));
        context
            .unknown_fields
            .note(&self.subject, &message.unknown_fields);
        metrics
            .decode_errors
            .add("event", message.errors.len() as u64);

        self.engine.follow(received.sequence, &message);
        if self.engine.unchained {
            self.report_too_old(context);
            pending.make_unreadable();
            return pending;
        }

        self.tiers.follow(received.sequence, &message);
        self.early.follow(received.sequence, &message.events);
        let was_short = self.offloaded.exceeded_share().is_some();
        if received.sequence == 0 {
            self.groups.note_start();
            self.hashes_verified = false;
            self.offloaded = OffloadedBlocks::default();
            context.findings.clear(FindingKind::OddTier, &self.subject);
        }

        // The removals of expired blocks precede the message's own changes.
        let now = received.timestamp;
        pending.message.changes = self
            .offloaded
            .expire(received.sequence, now, &context.offloaded);
        pending.message.changes.reserve_exact(message.events.len());
        markers::move_behind_blocks(&mut message.events);
        let is_external = message.by_external_cache || context.is_cpu_tier_shared;
        self.cpu_tier.begin_message(received.sequence, is_external);
        for event in message.events {
            self.translate_event(event, &mut pending, context);
        }
        self.cpu_tier.end_message(received.sequence);
        self.translate_errors(&message.errors, &mut pending, context);

        self.offloaded
            .follow(&pending.message.changes, now, &context.offloaded);
        self.report_early_expiry(was_short, context);

        pending.other_engine = self.engine.take_replaced();
        pending
    }

    fn translate_event(
        &mut self,
        event: HashedEvent,
        pending: &mut PendingMessage,
        context: &TranslateContext,
    ) {
        let metrics = &context.metrics.events;
        let ignored = |medium: Medium| self.model.gpu_only && medium != Medium::Gpu;

        match event {
            HashedEvent::Stored(HashedStoreEvent { kind, events, .. }) if ignored(kind.medium) => {
                metrics.add("dropped_medium", events);
            }
            HashedEvent::Removed { medium, events, .. } if ignored(medium) => {
                metrics.add("dropped_medium", events);
            }
            HashedEvent::Stored(store) if store.kind.medium != Medium::Gpu => {
                self.complete_clear(&store, pending);
                self.translate_offloaded(store, pending, context);
            }
            HashedEvent::Stored(store) => self.translate_store(store, pending, context),
            HashedEvent::Removed { group, events, .. } if !self.groups.has_kept(group.number) => {
                metrics.add("dropped_group", events);
            }
            HashedEvent::Removed {
                medium,
                group,
                hashes,
                events,
            } => {
                metrics.add("removed", events);
                self.offloaded.note_eviction(medium);
                pending.message.changes.push(Change::Removed {
                    medium,
                    group: group.number,
                    hashes,
                });
            }
            HashedEvent::Cleared { medium } => {
                metrics.add("cleared", 1);
                self.translate_clear(medium, pending);
            }
        }
    }

    fn translate_store(
        &mut self,
        store: HashedStoreEvent,
        pending: &mut PendingMessage,
        context: &TranslateContext,
    ) {
        let metrics = &context.metrics.events;
        // For an ingestor that joins late, an empty store may be the only sign of a sparse group.
        let group_kind = store.kind.group.kind.as_ref();
        if store.blocks.is_empty() && group_kind.is_none_or(|kind| kind.is_prefix_complete()) {
            return metrics.add("empty", store.events);
        }

        let complete = !matches!(store.blocks, StoredBlocks::Incomplete(_));
        match self.groups.stored(&store.kind.group, complete) {
            GroupEventAction::Index => self.translate_blocks(store, pending, context),
            GroupEventAction::Mark(needs) => self.translate_markers(store, needs, pending, context),
            GroupEventAction::Exclude(needs) => {
                metrics.add("excluded_group", 1);
                let group = store.kind.group.number;
                pending
                    .message
                    .changes
                    .push(Change::GroupExcluded { group });
                self.translate_markers(store, needs, pending, context);
            }
        }
    }

    /// Stores the blocks of a group that holds whole prefixes.
    fn translate_blocks(
        &mut self,
        store: HashedStoreEvent,
        pending: &mut PendingMessage,
        context: &TranslateContext,
    ) {
        let metrics = &context.metrics.events;
        let HashedStoreEvent {
            mut kind,
            blocks,
            parent,
            events,
            first_tokens,
            original,
        } = store;

        let mut blocks = match blocks {
            StoredBlocks::Hashed(blocks) => blocks,
            StoredBlocks::ByHash(hashes) => {
                let named_size = (kind.block_size > 0).then_some(kind.block_size);
                let assumed = named_size
                    .or(self.model.block_size)
                    .map(|size| (size, Extras::default()));
                let Some(format) = self.gpu_group(kind.group.number).or(assumed) else {
                    let outcome = self.early.keep(kind, hashes);
                    return metrics.add(outcome, events);
                };

                (kind.block_size, kind.extras) = format;
                metrics.add("stored_by_hash", events);
                return self.push_by_hash(&kind, hashes, pending);
            }
            StoredBlocks::Incomplete(_) => {
                metrics.add("unclear", events);
                return pending.message.changes.push(Change::Unreadable);
            }
        };

        if let Some(number) = kind.lora_id
            && let Some(name) = &kind.lora_name
        {
            self.engine.note_adapter(number, name);
        }
        self.groups.note_format(&kind, blocks.len());
        if self.groups.block_size() == Some(kind.block_size) {
            self.compare_block_size(kind.block_size, context);
            self.store_early_copies(&kind, pending);
        }

        metrics.add("stored", events);
        let space = self.spaces.of(&self.model, &kind);
        if !first_tokens.is_empty()
            && let Some(block) = blocks.first()
        {
            self.compare_first_block(&space, *block, &first_tokens, context);
            self.check_sglang_hash(block.hash, &first_tokens, context);
        }
        if let Some(original) = original {
            self.check_hashes(&original, &mut blocks, context);
        }

        self.remove_previous_copies(&kind, blocks.iter().map(|block| block.hash), pending);
        let space = pending.space_index(space);
        pending.message.changes.push(Change::Stored {
            space,
            medium: kind.medium,
            group: kind.group.number,
            parent,
            blocks,
        });
    }

    /// The block size and extras with which the GPU's events of a group are stored.
    fn gpu_group(&self, number: u16) -> Option<(u32, Extras)> {
        self.groups.format(number)
    }

    fn push_by_hash(
        &mut self,
        kind: &StoreEventAttributes,
        hashes: Vec<EngineHash>,
        pending: &mut PendingMessage,
    ) {
        self.remove_previous_copies(kind, hashes.iter().copied(), pending);
        let space = pending.space_index(self.spaces.of(&self.model, kind));
        pending.message.changes.push(Change::StoredByHash {
            medium: kind.medium,
            group: kind.group.number,
            space,
            hashes,
        });
    }

    /// If the engine announces reused blocks again, removes the blocks before the next change
    /// stores them. Otherwise each announcement would count as another copy.
    fn remove_previous_copies(
        &self,
        kind: &StoreEventAttributes,
        hashes: impl Iterator<Item = EngineHash>,
        pending: &mut PendingMessage,
    ) {
        if self.model.reports_reuse {
            pending.message.changes.push(Change::Removed {
                medium: kind.medium,
                group: kind.group.number,
                hashes: hashes.collect(),
            });
        }
    }
}

#[cfg(test)]
mod tests;
