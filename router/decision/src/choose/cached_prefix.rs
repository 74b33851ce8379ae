//! The part of a prompt that each candidate need not compute.
//!
//! Three kinds of evidence are merged: the index's match by tokens, its match by text, and this picker's
//! memory of where it has sent prefixes. The memory is read here, under the lock of the comparison, so
//! that it includes the request that was chosen a moment ago.
//!
//! Tokens outweigh text. Where the index is complete, the memory's match by text counts only as far as
//! the keys of the remembered prompts do not contradict it. Elsewhere the longest match counts, but that
//! of a `suspect` index gives way to a sure one of nearly its length.
//!
//! With a hybrid model, keys do not overrule the text. They are only those of this picker's prompts, and no
//! speculative route stands in for the prompts of other pickers. Each picker would compute a burst anew.

use std::iter;
use std::num::NonZeroU32;
use std::time::Duration;

use common_openai::{PromptHashes, STEP_PARTS};
use pool_monitor::Engine;
use proto_api::{SUSPECT_WEIGHT, v1};
use router_cost::Candidate;
use tokio::time::Instant;

use super::ranks::EngineOrRank;
use crate::memory::Placement;
use crate::memory::prefixes::{
    PrefixLookupEndpoint, PrefixMemory, PromptKeys, RememberedMatch, SentKeys,
};
use crate::prefix::ScoredPrompt;

/// A prompt counts as under way if the memory has this much more of it than the index.
const UNINDEXED_SHARE_MIN: f64 = 0.5;

/// The events of a computed prompt usually reach the store within this time.
const EVENT_DELAY: Duration = Duration::from_millis(250);

pub(super) struct CachedPrefixEstimator<'a> {
    prompt: &'a ScoredPrompt,
    hashes: &'a PromptHashes,
    memory: &'a PrefixMemory,
}

/// All that is known of one prompt at one endpoint.
#[derive(Debug, Clone, Copy, Default)]
struct PrefixEvidence {
    /// By the engine's events and speculative routes.
    indexed: ReusablePrefix,
    /// The tokens of `indexed` that only a speculative route predicts.
    speculative_tokens: u32,
    /// The tokens after `indexed` of which a hybrid model's engine holds only the attention blocks.
    attention_only_tokens: u32,
    /// The share of the prompt's text that estimated routes have, where events cannot tell.
    estimated: f64,
    /// The index has all that the endpoint holds, except for the newest prompts.
    is_complete: bool,
    /// The blocks that events have announced may be gone.
    is_suspect: bool,
    /// Set if the prompt's tokens and the endpoint's blocks are both known.
    block_size: Option<NonZeroU32>,
    recalled: RememberedMatch,
    /// What was sent there by the prompts' keys. If they can tell, this replaces `recalled.share`.
    sent_by_keys: Option<ReusablePrefix>,
    /// Tokens of other requests' prompts that the endpoint has yet to compute.
    pending_tokens: u64,
}

/// The part of a prompt that an endpoint need not compute.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct ReusablePrefix {
    tokens: u32,
    /// Weighted by cache tier: 0 to 1.
    share: f64,
}

impl<'a> CachedPrefixEstimator<'a> {
    pub(super) fn new(
        prompt: &'a ScoredPrompt,
        hashes: &'a PromptHashes,
        memory: &'a PrefixMemory,
    ) -> Self {
        Self {
            prompt,
            hashes,
            memory,
        }
    }

    /// Sets the prefix of each target's candidate.
    pub(super) fn apply(&self, targets: &[EngineOrRank<'_>], candidates: &mut [Candidate]) {
        let scored = |target: &EngineOrRank<'_>| self.scorer_evidence(target.placement());
        let mut evidence: Vec<_> = targets.iter().map(scored).collect();

        // Where the index is complete, the memory only bridges the time until the engine's events come. If
        // events have announced the prompt, and it was evicted or left no state, only a newer request counts.
        let evicted_middle = self.middle_of_evicted();
        let bridged = |known: &PrefixEvidence| {
            if evicted_middle.is_some() || known.attention_only_tokens > 0 {
                EVENT_DELAY + self.prompt.index_age
            } else {
                self.memory.speculation()
            }
        };
        let recalls = targets
            .iter()
            .zip(&evidence)
            .map(|(target, known)| PrefixLookupEndpoint {
                engine: target.engine,
                placement: target.remembered_at(),
                computed_within: known.is_complete.then(|| bridged(known)),
            });
        let recalled = self.memory.recall(self.hashes, recalls, Instant::now());

        for (position, known) in evidence.iter_mut().enumerate() {
            known.recalled = recalled[position];
            known.pending_tokens = candidates[position].in_flight.prefill_tokens;
            if !known.is_complete {
                continue;
            }

            if evicted_middle.is_some_and(|share| known.recalled.share < share) {
                known.indexed = known.announced();
                known.speculative_tokens = 0;
            } else if !self.prompt.trace.hybrid
                && known.recalled.share > known.without_refused_speculation().share
            {
                known.sent_by_keys = self.sent_by_keys(&targets[position]);
            }
        }

        let held = merge(
            self.prompt.prompt_tokens,
            self.prompt.text_threshold(),
            &evidence,
        );
        for (position, candidate) in candidates.iter_mut().enumerate() {
            let prompt_tokens = self.prompt.tokens_at(targets[position].engine.id);
            candidate.reusable_tokens = held[position].tokens.min(prompt_tokens);
            candidate.prefix = held[position].share;

            candidate.is_hybrid = self.prompt.trace.hybrid;
            let attention_tokens = evidence[position].attention_tokens().min(prompt_tokens);
            candidate.attention_only_tokens =
                attention_tokens.saturating_sub(candidate.reusable_tokens);
        }
    }

    pub(super) fn keys_to_remember(&self, placement: Placement) -> Option<SentKeys> {
        let keys = self.keys(placement).and_then(PromptKeys::to_remember);
        keys.or_else(|| self.prompt.is_exact().then(SentKeys::default))
    }

    /// The hit that the engine should report: by the index, or by the keys of a prompt that it has yet to
    /// compute. Unlike the candidate's figure, it rests on no match by text.
    pub(super) fn predicted_tokens(&self, target: &EngineOrRank<'_>, candidate: &Candidate) -> u32 {
        let evidence = self.scorer_evidence(target.placement());
        let indexed = evidence.indexed.tokens;
        if !evidence.is_complete {
            return indexed;
        }
        if candidate.reusable_tokens <= indexed {
            return candidate.reusable_tokens;
        }

        // A computed prompt that the index lacks may have been evicted. Pending ones have no age.
        if self.sent_within(target.engine, target.remembered_at(), Duration::ZERO)
            <= evidence.indexed.share
        {
            return indexed;
        }

        let sent = self.sent_by_keys(target).unwrap_or_default();
        sent.tokens.clamp(indexed, candidate.reusable_tokens)
    }

    /// The cached tokens by the index alone.
    fn indexed_tokens(&self, placement: Placement) -> u32 {
        self.scorer_evidence(placement).indexed.tokens
    }

    /// The cached tokens at an engine that is being learnt, once the prompt's beginning is linked there.
    /// Events have then announced the rest, so the index predicts the hit better than a match by text.
    pub(super) fn linked_tokens(&self, placement: Placement) -> Option<u32> {
        let score = self.prompt.holdings.of(placement)?;
        let is_linked = self.prompt.is_exact()
            && score.learning() == v1::LearningPhase::Linking
            && !score.has_suspect_blocks()
            && score.reusable_tokens > score.speculative_tokens;
        is_linked.then(|| self.indexed_tokens(placement))
    }

    /// The cached tokens that the engine's events have announced.
    pub(super) fn announced_tokens(&self, placement: Placement) -> u32 {
        let evidence = self.scorer_evidence(placement);
        let speculative_tokens = evidence.speculative_tokens;
        evidence.indexed.tokens.saturating_sub(speculative_tokens)
    }

    /// Whether the next turn can find the prompt if the engine chooses among its `ranks`.
    pub(super) fn events_tell_rank(
        &self,
        engine: &Engine,
        mut ranks: impl Iterator<Item = Placement>,
    ) -> bool {
        let has_nothing_to_find = self.hashes.prefixes.is_empty() && self.hashes.id.is_none();
        if has_nothing_to_find {
            return true;
        }

        // A prompt that is on its way to a rank of the engine's choice is in no index yet.
        let whole = Placement::whole(engine.id);
        let sent_share = self.sent_within(engine, whole, self.memory.speculation());
        let indexed_share = self.scorer_evidence(whole).indexed.share;
        let is_under_way = sent_share > indexed_share + UNINDEXED_SHARE_MIN;

        !is_under_way
            && self.prompt.fallback.is_none()
            && ranks.all(|rank| self.scorer_evidence(rank).is_complete)
    }

    /// The share of the prompt that is pending at an endpoint, or was confirmed there within `age_max`.
    fn sent_within(&self, engine: &Engine, placement: Placement, age_max: Duration) -> f64 {
        let recall = PrefixLookupEndpoint {
            engine,
            placement,
            computed_within: Some(age_max),
        };
        self.memory
            .recall(self.hashes, iter::once(recall), Instant::now())[0]
            .share
    }

    /// The middle of the blocks that engines have had and none holds, as a share of the prompt. A request that
    /// reaches it brings these blocks back. Their ends would not do, because shares of text and tokens differ.
    fn middle_of_evicted(&self) -> Option<f64> {
        let trace = &self.prompt.trace;
        let middle = trace.held_tokens.midpoint(trace.past_tokens);
        (trace.past_tokens > trace.held_tokens)
            .then(|| f64::from(middle) / f64::from(self.prompt.prompt_tokens.max(1)))
    }

    /// The prefix that recent prompts bring to an endpoint before its events announce it. `None` if the
    /// keys cannot tell.
    fn sent_by_keys(&self, target: &EngineOrRank<'_>) -> Option<ReusablePrefix> {
        let placement = target.placement();
        let keys = self.keys(placement)?;
        let blocks = self
            .memory
            .shared_blocks(target.remembered_at(), self.hashes, keys)?;
        if blocks <= keys.announced_blocks {
            return Some(ReusablePrefix::default());
        }

        // An engine always computes the last token.
        let prompt_tokens = self.prompt.tokens_at(placement.engine).max(1);
        let block_size = keys.list.block_size;
        let tokens = (blocks as u32).min((prompt_tokens - 1) / block_size) * block_size;
        Some(ReusablePrefix {
            tokens,
            share: f64::from(tokens) / f64::from(prompt_tokens),
        })
    }

    fn keys(&self, placement: Placement) -> Option<PromptKeys<'a>> {
        let holdings = &self.prompt.holdings;
        let list = holdings.keys(placement)?;
        let blocks = self
            .prompt
            .tokens_at(placement.engine)
            .checked_div(list.block_size)?;
        let announced_blocks = holdings.of(placement).map_or(0, |score| {
            let on_gpu = score
                .by_medium
                .map_or(score.reusable_tokens, |tokens| tokens.gpu);
            let offloaded = score.reusable_tokens.saturating_sub(on_gpu);
            score.matched_blocks.saturating_sub(
                score.speculative_tokens.saturating_add(offloaded) / list.block_size,
            )
        });

        Some(PromptKeys {
            list,
            blocks: blocks as usize,
            announced_blocks: announced_blocks as usize,
        })
    }

    fn scorer_evidence(&self, placement: Placement) -> PrefixEvidence {
        let prompt = self.prompt;
        let mut evidence = PrefixEvidence::default();

        if let Some(text_match) = &prompt.text_match {
            evidence.estimated = text_match.share(placement, self.hashes);
        }

        if let Some(score) = prompt.holdings.of(placement) {
            let counted_share =
                f64::from(prompt.counted_tokens) / f64::from(prompt.prompt_tokens.max(1));
            evidence.indexed = ReusablePrefix {
                tokens: score.reusable_tokens.min(prompt.prompt_tokens),
                // A broken scorer's NaN becomes 0 too.
                share: (score.score * counted_share).max(0.0),
            };
            evidence.speculative_tokens = score.speculative_tokens;
            evidence.attention_only_tokens = self.attention_only_tokens(score, placement);
            evidence.is_complete = self.is_complete(score, placement);
            evidence.is_suspect = score.has_suspect_blocks();
            evidence.block_size = NonZeroU32::new(score.block_size).filter(|_| prompt.is_exact());
        }
        evidence
    }

    /// Without the block of the prompt's last token, which no state would make reusable.
    fn attention_only_tokens(&self, score: &v1::EndpointScore, placement: Placement) -> u32 {
        let tokens = score.attention_only_tokens();
        if tokens > 0 && score.matched_tokens >= self.prompt.tokens_at(placement.engine) {
            tokens.saturating_sub(score.block_size)
        } else {
            tokens
        }
    }

    /// Whether a score says all that there is to know.
    fn is_complete(&self, score: &v1::EndpointScore, placement: Placement) -> bool {
        // Tokens end at a picture. What follows is reusable only if all before it is cached.
        let lacking = self
            .prompt
            .counted_tokens_at(placement.engine)
            .saturating_sub(score.reusable_tokens);
        score.is_proven_complete()
            && self.prompt.is_current(score)
            && (self.prompt.fallback.is_none() || lacking > score.block_size)
    }
}

/// For each endpoint, the longer of its indexed prefix and its match by text. Matches by text count
/// only if the best one exceeds `threshold`.
fn merge(prompt_tokens: u32, threshold: f64, evidence: &[PrefixEvidence]) -> Vec<ReusablePrefix> {
    let best = |share: fn(&PrefixEvidence) -> f64| evidence.iter().map(share).fold(0.0, f64::max);
    let most_indexed = best(|known| known.indexed.share);
    let counts_text = best(|known| known.estimated_share().max(known.recalled.share)) > threshold;

    let with_sent = |known: &PrefixEvidence, indexed: ReusablePrefix| match known.sent_by_keys {
        Some(sent) => indexed.max(sent),
        None if counts_text => {
            let sent_share = known.sent_share(indexed.share, most_indexed, prompt_tokens);
            let share = sent_share.max(known.estimated_share());
            let tokens = known.tokens_of_share(share, prompt_tokens);
            indexed.max(ReusablePrefix { tokens, share })
        }
        None => indexed,
    };
    let sure = |known: &PrefixEvidence| {
        if known.is_unsure() {
            with_sent(known, ReusablePrefix::default())
        } else {
            with_sent(known, known.without_refused_speculation())
        }
    };
    let mut all_held: Vec<_> = evidence.iter().map(sure).collect();

    // Only a part of the unsure blocks counts. If that part beats every sure match, all count, or
    // conversations would scatter whenever all engines are suspect.
    let best_sure = all_held.iter().map(|held| held.share).fold(0.0, f64::max);
    for (held, known) in all_held.iter_mut().zip(evidence) {
        if known.is_unsure() {
            let listed = held.max(known.without_refused_speculation());
            let expected = held.with_unsure(listed);
            *held = if expected.share > best_sure {
                listed
            } else {
                expected
            };
        }
    }

    // Session affinity, where nothing matches anywhere. The endpoint gets no tokens, so the prompt counts
    // as work there, and a burst with one id spreads.
    if all_held.iter().all(|held| held.share == 0.0)
        && let Some(last) = last_turn(evidence)
        && !evidence[last].is_complete
    {
        all_held[last].share = 1.0;
    }
    all_held
}

/// A prefix of which the memory has `share` ends before this share, because no two keys are further apart.
fn one_step_longer(share: f64) -> f64 {
    share + share / STEP_PARTS as f64
}

/// The position of the endpoint that had the conversation's id last.
fn last_turn(evidence: &[PrefixEvidence]) -> Option<usize> {
    let with_age =
        |(position, known): (usize, &PrefixEvidence)| Some((known.recalled.id_age?, position));
    let (_, position) = evidence.iter().enumerate().filter_map(with_age).min()?;
    Some(position)
}

impl ReusablePrefix {
    fn max(self, other: Self) -> Self {
        Self {
            tokens: self.tokens.max(other.tokens),
            share: self.share.max(other.share),
        }
    }

    /// This sure prefix, plus the worth of the further blocks of `listed`, which may be gone.
    fn with_unsure(self, listed: Self) -> Self {
        let expected =
            |sure: f64, listed: f64| (1.0 - SUSPECT_WEIGHT) * sure + SUSPECT_WEIGHT * listed;
        Self {
            tokens: expected(f64::from(self.tokens), f64::from(listed.tokens)) as u32,
            share: expected(self.share, listed.share),
        }
    }
}

impl PrefixEvidence {
    /// Whether the indexed prefix may be gone, and no recent request has brought it there again.
    fn is_unsure(&self) -> bool {
        let is_routed = self.speculative_tokens > 0 && !self.recalled.has_refused;
        self.is_suspect && !is_routed && self.indexed.share > one_step_longer(self.recalled.share)
    }

    /// Where the attention blocks end, if that is after the hit; otherwise 0. Only a part counts if they
    /// may be gone.
    fn attention_tokens(&self) -> u32 {
        if self.attention_only_tokens == 0 {
            return 0;
        }

        let tokens = self.indexed.tokens;
        let tokens = tokens.saturating_add(self.attention_only_tokens);
        if self.is_suspect {
            (SUSPECT_WEIGHT * f64::from(tokens)) as u32
        } else {
            tokens
        }
    }

    /// An engine reuses only whole blocks, and always computes the last token.
    fn tokens_of_share(&self, share: f64, prompt_tokens: u32) -> u32 {
        let tokens = (share * f64::from(prompt_tokens)) as u32;
        let Some(block_size) = self.block_size else {
            return tokens;
        };

        let whole_blocks = tokens.min(prompt_tokens.saturating_sub(1)) / block_size;
        whole_blocks * block_size.get()
    }

    /// The memory's rule for forgetting overrules estimated routes. A route that is clearly longer than the
    /// expired prefix is of a later turn, which this picker has not heard of.
    fn estimated_share(&self) -> f64 {
        if self.estimated <= one_step_longer(self.recalled.expired_share) {
            0.0
        } else {
            self.estimated
        }
    }

    /// A speculative route stays in the index even if the engine has refused its request.
    fn without_refused_speculation(&self) -> ReusablePrefix {
        if self.recalled.has_refused {
            self.announced()
        } else {
            self.indexed
        }
    }

    /// The indexed prefix by events alone.
    fn announced(&self) -> ReusablePrefix {
        let indexed = self.indexed;
        if self.speculative_tokens == 0 {
            return indexed;
        }

        let tokens = indexed.tokens.saturating_sub(self.speculative_tokens);
        let kept = f64::from(tokens) / f64::from(indexed.tokens.max(1));
        ReusablePrefix {
            tokens,
            share: indexed.share * kept,
        }
    }

    /// The share of the prompt that was sent there, by the memory.
    ///
    /// A shared prefix ends between two hashes, so the memory underrates it. While the endpoint computes
    /// its copy, the index of another tells the true end. Otherwise each request of a burst would seem to
    /// compute the difference again, and too many would queue at the endpoint that the index names.
    fn sent_share(&self, indexed_share: f64, most_indexed: f64, prompt_tokens: u32) -> f64 {
        let sent = self.recalled.share;
        let unannounced_tokens = (sent - indexed_share) * f64::from(prompt_tokens);
        let is_copying =
            unannounced_tokens > 0.0 && unannounced_tokens <= self.pending_tokens as f64;

        let until_next_step = sent..one_step_longer(sent);
        if is_copying && until_next_step.contains(&most_indexed) {
            most_indexed
        } else {
            sent
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Such as `indexed=500 sent=250`, in tokens of a prompt of 1,000.
    fn evidence(words: &str) -> PrefixEvidence {
        let mut at = PrefixEvidence::default();
        for (name, number) in words.split(' ').filter_map(|word| word.split_once('=')) {
            let tokens: u32 = number.parse().unwrap();
            let share = f64::from(tokens) / 1000.0;
            match name {
                "indexed" => at.indexed = ReusablePrefix { tokens, share },
                "speculative" => at.speculative_tokens = tokens,
                "estimated" => at.estimated = share,
                "sent" => at.recalled.share = share,
                "expired" => at.recalled.expired_share = share,
                "by_keys" => at.sent_by_keys = Some(ReusablePrefix { tokens, share }),
                "id_age" => at.recalled.id_age = Some(Duration::from_secs(tokens.into())),
                "refused" => at.recalled.has_refused = true,
                "complete" => at.is_complete = true,
                "suspect" => at.is_suspect = true,
                "pending" => at.pending_tokens = tokens.into(),
                _ => panic!("{name}"),
            }
        }
        at
    }

    #[test]
    fn a_match_by_text_is_whole_blocks_where_their_size_is_known() {
        let known = PrefixEvidence {
            block_size: NonZeroU32::new(16),
            ..evidence("sent=1000")
        };
        for (prompt_tokens, reusable) in [(1_091, 1_088), (1_088, 1_072)] {
            assert_eq!(merge(prompt_tokens, 0.0, &[known])[0].tokens, reusable);
        }
    }

    #[test]
    fn prefix_evidence_is_merged_by_length_and_trust() {
        #[rustfmt::skip]
        let table = [
            // The longest prefix counts, whoever knows it.
            (0.0, ["indexed=500 sent=250", "indexed=125 sent=750"], [(500, 500), (750, 750)]),
            (0.0, ["estimated=500 sent=250", ""], [(500, 500), (0, 0)]),
            // An estimated route expires with its prompt, but not with an earlier turn.
            (0.0, ["estimated=500 expired=475", "estimated=500 expired=250"], [(0, 0), (500, 500)]),
            // Keys overrule the text that was sent.
            (0.0, ["indexed=125 sent=750 by_keys=0", "sent=750 by_keys=250"], [(125, 125), (250, 250)]),
            // The threshold is for the best match by text.
            (0.5, ["estimated=500", "sent=250 indexed=125"], [(0, 0), (125, 125)]),
            (0.5, ["estimated=250", "sent=750"], [(250, 250), (750, 750)]),
            // A refusal takes speculation back, and nothing else.
            (0.0, ["indexed=1000 speculative=750 refused=1", "sent=875"], [(250, 250), (875, 875)]),
            (0.0, ["indexed=1000 speculative=750", "indexed=500 refused=1"], [(1000, 1000), (500, 500)]),
            // A copy in the making ends where the original does, if that is before the next hash.
            (0.0, ["indexed=750", "sent=700 pending=800"], [(750, 750), (750, 750)]),
            (0.0, ["indexed=750", "sent=625 pending=800"], [(750, 750), (625, 625)]),
            (0.0, ["indexed=750", "sent=700"], [(750, 750), (700, 700)]),
            // An unsure match gives way to a sure one of nearly its length, but not to a short one.
            (0.0, ["indexed=1000 suspect=1", "indexed=750 complete=1"], [(500, 500), (750, 750)]),
            (0.0, ["indexed=1000 suspect=1", "estimated=750 suspect=1"], [(500, 500), (750, 750)]),
            (0.0, ["indexed=1000 suspect=1", "indexed=250 complete=1"], [(1000, 1000), (250, 250)]),
            // Nor to a system prompt that its own engine has too.
            (0.0, ["indexed=1000 sent=750 suspect=1", "indexed=750"], [(1000, 1000), (750, 750)]),
            // A prompt that any picker has sent there is a sure match.
            (0.0, ["indexed=950 sent=875 suspect=1", "indexed=925"], [(950, 950), (925, 925)]),
            (0.0, ["indexed=875 estimated=875 suspect=1", "indexed=750"], [(875, 875), (750, 750)]),
            (0.0, ["indexed=875 speculative=125 suspect=1", "indexed=750"], [(875, 875), (750, 750)]),
            // An id leads to its last endpoint, unless the prompt matches anywhere.
            (0.0, ["id_age=9", "id_age=2"], [(0, 0), (0, 1000)]),
            (0.0, ["sent=250", "id_age=2"], [(250, 250), (0, 0)]),
            (0.0, ["id_age=9", "id_age=2 complete=1"], [(0, 0), (0, 0)]),
        ];

        for (threshold, known, expected) in table {
            let held = merge(1000, threshold, &known.map(evidence)).into_iter();
            let held = held.map(|at| (at.tokens, (at.share * 1000.0).round() as u32));
            assert_eq!(held.collect::<Vec<_>>(), expected, "{known:?}");
        }
    }
}
