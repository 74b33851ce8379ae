//! Explains a request's cache miss: assigns a cause to each prompt token that the engine computed.
//!
//! ```text
//!  | cached | held elsewhere, hybrid state | evicted | rewritten, not cacheable, unexplained | changed, new |
//!           ^ the engine's                 ^ in the  ^ once in                               ^ sent before,
//!             hit                            index     the index                               by its text
//! ```
//! The scorer traces the prompt's blocks through the index when the request is routed. Beyond them
//! only the text is known, from [`SentPrefixHistory`].

use std::time::Instant;

use proto_api::PromptCheckpoint;
use proto_api::v1::prefix_trace::Obstacle;
use proto_api::v1::{
    Causes, ConsideredEndpoint, Decision, DecisionResult, PrefixTrace, RequestTokens,
};

use super::hits::HitCountBasis;
use super::reasons::{CacheMissCategory, CacheMissReason};
use super::sent_prompts::{PrefixUsage, SentPrefixHistory, SentPrefixMatch};
use super::tally::{SavingsCounterKind, SavingsSums, SavingsTally};
use crate::counters::CountedAndRoutedSums;

/// The block size that is assumed where the engines' is unknown.
const BLOCK_TOKENS: u32 = 64;

/// Fewer tokens than this in a partial block count as new, because the text tells no exact length.
const PARTIAL_BLOCK_TOKENS_MIN: u32 = 64;

/// A scorer may have forgotten this many times the mean gap between the blocks that it remembers.
const FORGOTTEN_GAPS: u32 = 3;

/// A request that an engine has answered. The numbers are tokens from the start of the prompt.
struct AnsweredRequest<'a> {
    decision: &'a Decision,
    result: &'a DecisionResult,
    serving: &'a ConsideredEndpoint,
    tokens: RequestTokens,
    /// Empty if the prompt's tokens were not compared with the index.
    trace: PrefixTrace,
}

/// The computed tokens of one request, which get their reasons from the first to the last.
struct ComputedTokenReasons {
    by_reason: [u32; CacheMissReason::ALL.len()],
    /// The tokens before this position are cached, or have their reason.
    end: u32,
    prompt: u32,
    unused_ms: Option<u32>,
    changed_at: Option<String>,
    /// The size of the block that the tokens of [`CacheMissReason::PartialBlock`] did not fill.
    partial_block_size: Option<u32>,
}

impl SentPrefixHistory {
    /// Counts a request that an engine of this cluster has answered, explains it, and remembers its
    /// packed `checkpoints`. `is_counted` says whether the engine's own counters are read too.
    pub(crate) fn explain(
        &mut self,
        decision: &Decision,
        checkpoints: &[u8],
        model: &str,
        is_counted: bool,
        tally: &SavingsTally,
        now: Instant,
    ) -> Option<Causes> {
        let request = AnsweredRequest::of(decision)?;
        let tokens = request.tokens;
        let cached = tokens.cached?;
        let mut explanation = ComputedTokenReasons::new(cached, tokens.prompt);

        let checkpoints = PromptCheckpoint::unpack(checkpoints);
        let own_use =
            PrefixUsage::of_request(decision, request.result, tokens, request.trace.obstacle());
        match self.compare(&checkpoints, own_use) {
            Some(comparison) => {
                request.explain_by_index(&mut explanation);
                request.explain_sent_text(&comparison, &mut explanation);
                request.explain_partial_block(&comparison, &mut explanation);
                self.explain_rest(&comparison, request.block_size(), &mut explanation);
                self.remember(&comparison, now);
            }
            None => explanation.up_to(tokens.prompt, CacheMissReason::NotCompared),
        }

        let causes = explanation.causes();
        tally.add(model, now, |sums| {
            sums[SavingsCounterKind::Requests] += 1;
            HitCountBasis::of(tokens).count(sums, tokens.prompt, cached);
            if is_counted {
                sums.add_counters(CountedAndRoutedSums::of_request(tokens));
            }
            explanation.count(sums, &decision.request_id);
            sums.requesters.add_request(decision, &causes);
        });
        Some(causes)
    }

    /// After the prefix that was sent before, known text is changed and all other text is new.
    fn explain_rest(
        &self,
        comparison: &SentPrefixMatch<'_>,
        block_size: u32,
        explanation: &mut ComputedTokenReasons,
    ) {
        let changed = self.repeated(comparison, explanation.end);
        if changed >= block_size {
            explanation.up_to(explanation.end + changed, comparison.changed_part());
        }
        explanation.up_to(explanation.prompt, CacheMissReason::New);

        if explanation.tokens_of(CacheMissCategory::Changed) > 0 {
            explanation.changed_at = comparison.describe_change();
        }
        if explanation.tokens_of(CacheMissCategory::Evicted) > 0 {
            explanation.unused_ms = comparison.unused_ms();
        }
    }
}

impl<'a> AnsweredRequest<'a> {
    /// `None` also for a request that a peer has answered.
    fn of(decision: &'a Decision) -> Option<Self> {
        let serving = decision.serving_endpoint();
        Some(Self {
            decision,
            result: decision.result.as_ref()?,
            serving: serving.filter(|serving| serving.peer.is_none())?,
            tokens: decision.count_tokens()?,
            trace: decision.prefix_trace(),
        })
    }

    /// Explains the tokens that an engine held when the request was routed, or had held before.
    fn explain_by_index(&self, explanation: &mut ComputedTokenReasons) {
        let trace = &self.trace;
        if trace.obstacle() == Obstacle::PromptLogprobs {
            return;
        }
        self.explain_copies(explanation);

        // What is left of the held prefix was on the engine that has computed it.
        if self.tokens.reported {
            let reason = if self.decision.held_prefix_removed {
                CacheMissReason::Removed
            } else if self.decision.upper_bound {
                CacheMissReason::HybridState
            } else if self.decision.learning {
                CacheMissReason::Learning
            } else if self.has_waited_at_exact_engine() {
                CacheMissReason::Removed
            } else {
                CacheMissReason::MissedHit
            };
            explanation.up_to(trace.held_tokens, reason);
        }

        explanation.up_to(self.end_of_missing_state(), CacheMissReason::HybridState);
        explanation.up_to(trace.past_tokens, self.reason_of_eviction());
    }

    /// The end of the attention blocks that an engine held without a state or a window, or 0.
    fn end_of_missing_state(&self) -> u32 {
        let trace = &self.trace;

        // The prefix's end was evicted, and with it the state that may have been there.
        let is_evicted = trace.past_tokens > trace.attention_tokens;
        let may_have_unknown_state = self.decision.learning && !self.tokens.reported;

        if is_evicted || may_have_unknown_state {
            0
        } else {
            trace.attention_tokens
        }
    }

    /// An exact index was right when the request was routed, so the prompts ahead of it have evicted its prefix.
    fn has_waited_at_exact_engine(&self) -> bool {
        let has_waited = self.serving.requests > 0 && self.serving.wait > 0.0;
        has_waited && self.decision.has_exact_events && self.decision.prefill.is_none()
    }

    /// Explains the tokens that other engines or ranks held.
    fn explain_copies(&self, explanation: &mut ComputedTokenReasons) {
        let decision = self.decision;
        let held_anywhere = self.trace.held_tokens;

        // The index lists the blocks of an engine that has ended until that engine is forgotten.
        let unless_ended = |reason| {
            if decision.holders_ended {
                CacheMissReason::EngineEnded
            } else {
                reason
            }
        };

        if decision.prefill.is_some() {
            if held_anywhere > self.result.predicted_tokens.unwrap_or(0) {
                explanation.up_to(held_anywhere, unless_ended(CacheMissReason::OtherPrefill));
            }
            return;
        }

        let expected = self.held_by(self.serving);
        if decision.fetched_tokens > 0 {
            let with_fetched = expected.saturating_add(decision.fetched_tokens);
            explanation.up_to(with_fetched, CacheMissReason::NotFetched);
        }

        let prediction = decision.prediction.as_ref();
        if let Some(prediction) = prediction.filter(|prediction| prediction.several_ranks) {
            explanation.up_to(prediction.confirmed_tokens, CacheMissReason::OtherRank);
        }

        let at_other_candidate = self.held_by_other_candidate();
        let is_retry = decision.endpoints[0].address != self.result.served_by;
        let confirmed = prediction.map_or(self.serving.cached_tokens, |it| it.confirmed_tokens);
        if is_retry {
            explanation.up_to(
                held_anywhere,
                unless_ended(CacheMissReason::IneligibleHolder),
            );
        } else if held_anywhere > confirmed {
            explanation.up_to(
                at_other_candidate.min(held_anywhere),
                CacheMissReason::BusyHolder,
            );
            explanation.up_to(
                held_anywhere,
                unless_ended(CacheMissReason::IneligibleHolder),
            );
        }

        // The picker expects a hit wherever it has just sent the prefix, but events show a missing state.
        if at_other_candidate > expected.max(self.end_of_missing_state()) {
            explanation.up_to(at_other_candidate, CacheMissReason::SentElsewhere);
        }
    }

    /// Explains the tokens whose text was sent before, but whose blocks the index does not know.
    fn explain_sent_text(
        &self,
        comparison: &SentPrefixMatch<'_>,
        explanation: &mut ComputedTokenReasons,
    ) {
        let start = explanation.end;
        let is_start_exact = self.decision.has_exact_events
            || (self.tokens.reported && Some(start) == self.tokens.cached);
        let sent = comparison.sent_before(start, self.block_size(), is_start_exact);
        let sent = self
            .known_block_size()
            .map_or(sent, |size| sent - sent % size);
        if sent <= start {
            return;
        }

        let reason = self.reason_of_sent_text(comparison, start, sent);
        let end = match reason {
            CacheMissReason::Template
            | CacheMissReason::Truncated
            | CacheMissReason::PromptLogprobs => comparison.end_of_known_text(start),
            _ => sent,
        };
        explanation.up_to(end, reason);
    }

    /// Explains the tokens whose text was sent before, if that text ends before their block does.
    fn explain_partial_block(
        &self,
        comparison: &SentPrefixMatch<'_>,
        explanation: &mut ComputedTokenReasons,
    ) {
        let Some(block_size) = self.known_block_size() else {
            return;
        };
        let start = explanation.end;
        let sent = comparison.known_tokens();

        let is_notable = sent.saturating_sub(start) >= PARTIAL_BLOCK_TOKENS_MIN;
        let fills_no_block = sent / block_size == start / block_size;
        if is_notable && fills_no_block && !comparison.differs_after_tools() {
            explanation.up_to(sent, CacheMissReason::PartialBlock);
            explanation.partial_block_size = Some(block_size);
        }
    }

    fn reason_of_sent_text(
        &self,
        comparison: &SentPrefixMatch<'_>,
        start: u32,
        sent: u32,
    ) -> CacheMissReason {
        let trace = &self.trace;
        match trace.obstacle() {
            Obstacle::PromptLogprobs => return CacheMissReason::PromptLogprobs,
            Obstacle::Truncated => return CacheMissReason::Truncated,
            Obstacle::SeveralPrompts => return CacheMissReason::SeveralPrompts,
            Obstacle::Unspecified => {}
        }

        // Tools are hashed first, but many templates put them after the system text.
        if comparison.differs_after_tools() {
            return CacheMissReason::SystemText;
        }
        if comparison.is_running_elsewhere() {
            return CacheMissReason::SentElsewhere;
        }

        // The scorer may have forgotten the last blocks of an evicted prefix.
        let age_ms = comparison.age_ms();
        let forgotten = self.forgotten_tokens(age_ms);
        if trace.past_tokens > 0 && sent.saturating_sub(trace.past_tokens) <= forgotten {
            return self.reason_of_eviction();
        }

        if comparison.was_computed_while_learning() {
            return self.reason_while_learning(comparison);
        }
        if trace.block_size == 0 || !self.decision.is_by_tokens() || !comparison.was_indexed() {
            return CacheMissReason::NoEvents;
        }

        // An engine has announced the blocks of this text, and the index never had this prompt's.
        let has_other_tokens = comparison.had_time_for_events()
            && age_ms <= trace.intact_ms
            && trace.unseen_tokens.min(sent - start) > forgotten;
        if has_other_tokens && comparison.is_chat() {
            CacheMissReason::Template
        } else {
            CacheMissReason::NoEvidence
        }
    }

    /// The index is to blame only if it was asked, knew of no longer prefix than the hit, and the
    /// request then went to another engine than before.
    fn reason_while_learning(&self, comparison: &SentPrefixMatch<'_>) -> CacheMissReason {
        let known = self.trace.held_tokens.max(self.trace.past_tokens);
        let was_unknown = self.decision.is_by_tokens() && known <= self.tokens.cached.unwrap_or(0);

        if was_unknown && comparison.was_sent_elsewhere() {
            CacheMissReason::NotIndexed
        } else {
            CacheMissReason::Learning
        }
    }

    fn reason_of_eviction(&self) -> CacheMissReason {
        if self.trace.engine_ended {
            CacheMissReason::EngineEnded
        } else {
            CacheMissReason::Removed
        }
    }

    /// The longest run of tokens that the scorer may have forgotten after `age_ms`.
    fn forgotten_tokens(&self, age_ms: u32) -> u32 {
        let windows = self
            .trace
            .window_ages_ms
            .partition_point(|age| *age <= age_ms);
        let mean_gap = 2_u32.saturating_pow(windows as u32) / 2;
        mean_gap
            .saturating_mul(FORGOTTEN_GAPS)
            .saturating_mul(self.block_size())
    }

    fn held_by(&self, endpoint: &ConsideredEndpoint) -> u32 {
        self.decision.tokens_held_by(endpoint, self.tokens.prompt)
    }

    fn held_by_other_candidate(&self) -> u32 {
        let endpoints = self
            .decision
            .endpoints
            .iter()
            .filter(|endpoint| *endpoint != self.serving);
        let held = endpoints.map(|endpoint| self.held_by(endpoint));
        held.max().unwrap_or(0)
    }

    /// By the engines' events, or else by the metrics of the engine that computed the prompt.
    fn known_block_size(&self) -> Option<u32> {
        let sizes = [self.trace.block_size, self.decision.block_size];
        sizes.into_iter().find(|size| *size > 0)
    }

    /// The unit of estimates from the text.
    fn block_size(&self) -> u32 {
        match self.trace.block_size {
            0 => BLOCK_TOKENS,
            known => known,
        }
    }
}

impl ComputedTokenReasons {
    fn new(cached: u32, prompt: u32) -> Self {
        Self {
            by_reason: [0; CacheMissReason::ALL.len()],
            end: cached,
            prompt,
            unused_ms: None,
            changed_at: None,
            partial_block_size: None,
        }
    }

    /// Gives the tokens before `end` that have no reason yet this one.
    fn up_to(&mut self, end: u32, reason: CacheMissReason) {
        let end = end.clamp(self.end, self.prompt);
        self.by_reason[reason as usize] += end - self.end;
        self.end = end;
    }

    fn reasons(&self) -> impl Iterator<Item = (CacheMissReason, u32)> {
        let all = CacheMissReason::ALL.into_iter();
        all.map(|reason| (reason, self.by_reason[reason as usize]))
            .filter(|(_, tokens)| *tokens > 0)
    }

    fn tokens_of(&self, kind: CacheMissCategory) -> u32 {
        let of_kind = self
            .reasons()
            .filter(|(reason, _)| reason.text().cause == kind);
        of_kind.map(|(_, tokens)| tokens).sum()
    }

    fn causes(&self) -> Causes {
        let reasons = self
            .reasons()
            .map(|(reason, _)| reason.text())
            .filter(|text| text.detail.is_some())
            .map(|text| text.name.to_owned());

        Causes {
            new: self.tokens_of(CacheMissCategory::New),
            held_elsewhere: self.tokens_of(CacheMissCategory::HeldElsewhere),
            evicted: self.tokens_of(CacheMissCategory::Evicted),
            changed: self.tokens_of(CacheMissCategory::Changed),
            rewritten: self.tokens_of(CacheMissCategory::Rewritten),
            not_cacheable: self.tokens_of(CacheMissCategory::NotCacheable),
            not_indexed: self.tokens_of(CacheMissCategory::NotIndexed),
            unexplained: self.tokens_of(CacheMissCategory::Unexplained),
            unused_ms: self.unused_ms,
            changed_at: self.changed_at.clone(),
            reasons: reasons.collect(),
        }
    }

    /// Adds the tokens, and makes the request the example of its largest reason.
    fn count(&self, sums: &mut SavingsSums, request_id: &str) {
        let largest = self.by_reason.into_iter().max();
        for (reason, tokens) in self.reasons() {
            sums[reason] += u64::from(tokens);
            if Some(tokens) == largest {
                request_id.clone_into(&mut sums.examples[reason as usize]);
            }
        }

        if let Some(block_size) = self.partial_block_size {
            sums[SavingsCounterKind::PartialBlocks] += 1;
            sums[SavingsCounterKind::PartialBlockSizes] += u64::from(block_size);
        }

        if let Some(unused_ms) = self.unused_ms {
            let removed = u64::from(self.by_reason[CacheMissReason::Removed as usize]);
            sums[SavingsCounterKind::UnusedTokens] += removed;
            sums[SavingsCounterKind::UnusedTokenSeconds] += removed * u64::from(unused_ms) / 1000;
        }
    }
}
