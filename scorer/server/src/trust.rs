//! Decides an engine's trust level, which says how reliably its index entries predict cache hits,
//! and gives the reason for a lowered level.
//!
//! [`TrustEvaluator::of`] decides that for `Score`, for the listing and for the metrics. The commands
//! and the dashboard only show the result.

use std::sync::Arc;

use proto_api::ReplicaState;
use proto_api::v1::{Trust, TrustReason};
use proto_model::LearningPhase;
use scorer_prompt::Engine;
use scorer_replica::{InexactLayoutReason, KnownPublisher, PublisherDirectory, ReplicaContent};
use tokio::time::Instant;

use crate::engines::{APIS, Engines, EnginesWithUnknownHashes, PublishersWithUnreportedBlocks};
use crate::upper_bound::UpperBoundScoreCheck;
use crate::view::{DirectoryReadGuards, IndexReadView, Warnings};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EngineTrust {
    pub(crate) level: Trust,
    pub(crate) reason: TrustReason,
    /// Since an ingestor last heard the engine; 0 while one does.
    pub(crate) unheard_ms: u64,
}

/// The facts about a model's engines that the index does not have.
pub(crate) struct EngineTrustEvidence<'a> {
    engines: &'a Engines,
    /// The name of the model's settings.
    base: &'a str,
    /// The stored name.
    model: &'a str,
    has_other_tokens: bool,
    upper_bounds: Option<UpperBoundScoreCheck>,
    unreported: Arc<PublishersWithUnreportedBlocks>,
    other_hashes: Option<Arc<EnginesWithUnknownHashes>>,
    now: Instant,
}

/// Judges the publishers of one store, and looks up only once what they have in common.
pub(crate) struct TrustEvaluator<'a> {
    basis: &'a EngineTrustEvidence<'a>,
    content: &'a ReplicaContent,
    directory: &'a PublisherDirectory,
    has_overflowed: bool,
    expected_groups: Vec<u16>,
    /// The last publisher whose leases were read, with its `unheard_ms`.
    last_heard: Option<(&'a KnownPublisher, u64)>,
}

impl<'a> EngineTrustEvidence<'a> {
    /// `has_other_tokens`: the engines disagree with the scorer about the prompts that are scored.
    pub(crate) fn new(
        engines: &'a Engines,
        base: &'a str,
        model: &'a str,
        has_other_tokens: bool,
    ) -> Self {
        Self {
            engines,
            base,
            model,
            has_other_tokens,
            upper_bounds: UpperBoundScoreCheck::of(engines, base),
            unreported: engines.unreported_blocks(),
            other_hashes: engines.other_hashes(model),
            now: Instant::now(),
        }
    }

    /// For a query by keys, whose caller has hashed the prompt itself.
    pub(crate) fn ignore_other_hashes(&mut self) {
        self.other_hashes = None;
    }

    /// An engine with other hashes matches nothing, so most answers have no score to show its trust.
    pub(crate) fn warn(&self, warnings: &mut Warnings) {
        if self.other_hashes.is_some() {
            warnings.push(
                "the model's settings do not reproduce the block hashes of some engines, whose \
                 matches are missing; see kvatlas doctor",
            );
        }
    }

    fn has_other_hashes(&self, known: &KnownPublisher) -> bool {
        self.other_hashes
            .as_ref()
            .is_some_and(|found| found.publishers.contains(&known.name))
    }

    fn is_sglang(&self, known: &KnownPublisher) -> bool {
        let address = known.name.endpoint.address();
        matches!(self.engines.rules_at(self.base, address), Engine::Sglang(_))
    }

    pub(crate) fn in_store(
        &'a self,
        content: &'a ReplicaContent,
        directory: &'a PublisherDirectory,
    ) -> TrustEvaluator<'a> {
        TrustEvaluator {
            basis: self,
            content,
            directory,
            has_overflowed: content.has_overflowed(),
            expected_groups: directory.expected_groups(self.model),
            last_heard: None,
        }
    }
}

impl<'a> TrustEvaluator<'a> {
    pub(crate) fn of(&mut self, known: &'a KnownPublisher) -> EngineTrust {
        let Some(status) = &known.status else {
            return EngineTrust::NO_EVENTS;
        };
        let of_events = Trust::from(status.cursor.trust);
        let phase = known.learning.map(|learning| learning.phase);
        let unheard_ms = self.unheard_ms(known);
        let layout_gap = known.layout_gap(self.basis.model, &self.expected_groups);
        let of_counters = self.basis.unreported.trust_max(known);

        let is_unheard = unheard_ms > 0;
        let is_partial = of_events == Trust::Partial;
        let is_swept = known
            .learning
            .is_some_and(|learning| !learning.sweeping.is_empty());
        let is_upper_bound = self
            .basis
            .upper_bounds
            .as_ref()
            .is_some_and(|bounds| bounds.applies_to(known.name.endpoint.address()));
        // SGLang never announces a group.
        let lacks_group = layout_gap == Some(InexactLayoutReason::MissingGroup)
            && !is_upper_bound
            && !self.basis.is_sglang(known);

        // The lowest trust counts, with the first reason. Pickers take `UpperBound` and `WholeBlocks` to
        // mean that none of the reasons above them applies.
        #[rustfmt::skip]
        let limits = [
            (Trust::Suspect, TrustReason::Stale,        is_unheard && self.is_stale()),
            (Trust::Suspect, TrustReason::Unheard,      is_unheard),
            (Trust::Suspect, TrustReason::UnreportedBlocks, of_counters == Trust::Suspect),
            (Trust::Suspect, TrustReason::TooManyBlocks, is_swept && status.lost == 0),
            (Trust::Suspect, TrustReason::LostEvents,   of_events == Trust::Suspect),
            (Trust::Suspect, TrustReason::IndexFull,    self.has_overflowed),
            (Trust::Suspect, TrustReason::OtherHashes,  self.basis.has_other_hashes(known)),
            (Trust::Suspect, TrustReason::OtherTokens,  self.basis.has_other_tokens),
            (Trust::Suspect, TrustReason::UnknownGroup, layout_gap == Some(InexactLayoutReason::UnknownGroup)),
            (Trust::Suspect, TrustReason::MissingGroup, lacks_group),
            (Trust::Partial, TrustReason::MissedEvents, is_partial && phase.is_none()),
            (Trust::Suspect, TrustReason::UpperBound,   is_upper_bound),
            (Trust::Partial, TrustReason::UnreportedBlocks, of_counters == Trust::Partial),
            (Trust::Partial, TrustReason::Learning,     is_partial && phase != Some(LearningPhase::Done)),
            (Trust::Partial, TrustReason::WaitingChunks, known.has_waiting_chunks()),
            (Trust::Partial, TrustReason::WholeBlocks,  layout_gap == Some(InexactLayoutReason::WholeBlocksOnly)),
            (Trust::Partial, TrustReason::Learned,      is_partial),
        ];

        let mut trust = EngineTrust {
            level: of_events,
            reason: TrustReason::Unspecified,
            unheard_ms,
        };
        for &(level, reason, applies) in limits.iter().rev() {
            if applies {
                trust.limit(level, reason);
            }
        }
        trust
    }

    fn unheard_ms(&mut self, known: &'a KnownPublisher) -> u64 {
        if let Some((last, unheard_ms)) = self.last_heard
            && known.has_leases_of(last)
        {
            return unheard_ms;
        }

        let unheard_ms = self.directory.unheard_ms(known.slot, self.basis.now);
        self.last_heard = Some((known, unheard_ms));
        unheard_ms
    }

    /// A scorer that is cut off from a store sees none of its leases renewed.
    fn is_stale(&self) -> bool {
        self.basis.engines.replicas.iter().any(|replica| {
            replica.state() == ReplicaState::Stale
                && std::ptr::eq(&*replica.content(), self.content)
        })
    }
}

impl EngineTrust {
    pub(crate) const NO_EVENTS: Self = Self {
        level: Trust::Estimated,
        reason: TrustReason::Unspecified,
        unheard_ms: 0,
    };

    /// The lowest trust that `Score` gives a publisher of the `store`, whatever the request, before the
    /// reasons that concern only one match.
    pub(crate) fn of_listed(
        engines: &Engines,
        view: &IndexReadView,
        directories: &DirectoryReadGuards<'_>,
        store: usize,
        known: &KnownPublisher,
    ) -> Self {
        let model = known.model();
        let address = known.name.endpoint.address();
        let served = engines.served();
        let base = engines.tokenizer_name(served.names.base_at(model, address), model);

        let rendering = engines.rendering_at(base, address);
        let agreement = &engines.agreement;
        let has_other_tokens = APIS
            .iter()
            .any(|api| agreement.is_suspect(base, rendering, api));

        let basis = EngineTrustEvidence::new(engines, base, model, has_other_tokens);
        let mut trust = basis
            .in_store(&view.contents()[store], &directories[store])
            .of(known);
        if engines.replicas.may_share_names() && directories.count_named(&known.name).by_events > 1
        {
            trust.note_shared_name();
        }
        trust
    }

    /// For a match that may have blocks of the adapter's old version.
    pub(crate) fn note_replaced_adapter(&mut self) {
        if self.level > Trust::Suspect || self.reason == TrustReason::UpperBound {
            self.limit(Trust::Suspect, TrustReason::ReplacedAdapter);
        }
    }

    /// For a match with blocks in a tier that publishes no removals. Every other reason comes first.
    pub(crate) fn note_unreported_removals(&mut self) {
        if self.level == Trust::Exact {
            self.limit(Trust::Partial, TrustReason::UnreportedRemovals);
        }
    }

    /// The one reason that a single store cannot show.
    pub(crate) fn note_shared_name(&mut self) {
        self.limit(Trust::Suspect, TrustReason::SharedName);
    }

    fn limit(&mut self, level: Trust, reason: TrustReason) {
        if self.level != Trust::Estimated {
            self.level = self.level.min(level);
            self.reason = reason;
        }
    }
}
