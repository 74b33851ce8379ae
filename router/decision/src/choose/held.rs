//! Merges the index, recorded routes and the picker's memory into what each endpoint holds.

use std::time::Instant;

use router_cost::Candidate;
use router_monitor::Engine;

use crate::Decider;
use crate::choose::ranks::{Slot, Target};
use crate::history::memory::{CONFIRMED_TTL, Recall, Recalled};
use crate::prefix::scored::ScoredPrompt;
use crate::request::prompt_hashes::STEP_PARTS;

/// All that is known of one prompt at one endpoint.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Evidence {
    /// By the engine's events and speculative routes.
    pub(crate) indexed: Held,
    /// The tokens of `indexed` that only a speculative route predicts.
    pub(crate) speculative_tokens: u32,
    /// The share of the prompt's text that estimated routes have.
    pub(crate) estimated: f64,
    /// The index has all that the endpoint holds, except for the newest prompts.
    pub(crate) is_complete: bool,
    pub(crate) recalled: Recalled,
    /// Prompt tokens that the endpoint has yet to compute.
    pub(crate) pending_tokens: u64,
}

/// The part of a prompt that an endpoint need not compute.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Held {
    pub(crate) tokens: u32,
    /// Weighted by medium: 0 to 1.
    pub(crate) share: f64,
}

impl Evidence {
    fn estimated(&self) -> f64 {
        if self.is_complete {
            0.0
        } else {
            self.estimated
        }
    }
}

impl Decider {
    /// Sets the prefix of each target's candidate.
    pub(crate) fn set_prefixes(
        &self,
        scored: &ScoredPrompt,
        targets: &[Target<'_>],
        candidates: &mut [Candidate],
    ) {
        let mut evidence: Vec<_> = targets.iter().map(|at| scored.evidence(at.slot)).collect();
        let recalls = targets.iter().zip(&evidence).map(|(target, known)| Recall {
            engine: target.engine,
            slot: target.slot,
            age_max: if known.is_complete {
                self.settings.speculation
            } else {
                CONFIRMED_TTL
            },
        });
        let recalled = self.memory.recall(&scored.hashes, recalls, Instant::now());
        for ((known, recalled), candidate) in evidence.iter_mut().zip(recalled).zip(&*candidates) {
            (known.recalled, known.pending_tokens) = (recalled, candidate.in_flight.prefill_tokens);
        }
        let held = merge(scored.prompt_tokens, scored.threshold(), &evidence);
        for (candidate, held) in candidates.iter_mut().zip(held) {
            (candidate.reusable_tokens, candidate.prefix) = (held.tokens, held.share);
        }
    }

    /// Whether the next turn can find the prompt if the engine chooses among its `ranks`.
    pub(crate) fn events_tell_rank(
        &self,
        scored: &ScoredPrompt,
        engine: &Engine,
        mut ranks: impl Iterator<Item = Slot>,
    ) -> bool {
        let (slot, age_max) = (Slot::whole(engine.id), self.settings.speculation);
        let whole = std::iter::once(Recall {
            engine,
            slot,
            age_max,
        });
        // A prompt that is on its way to a rank of the engine's choice is in no index yet.
        let sent = self.memory.recall(&scored.hashes, whole, Instant::now())[0].share;
        let is_followed = sent > scored.evidence(slot).indexed.share + 0.5;
        let is_indexed =
            scored.fallback.is_none() && ranks.all(|at| scored.evidence(at).is_complete);
        (is_indexed && !is_followed)
            || (scored.hashes.prefixes.is_empty() && scored.hashes.id.is_none())
    }
}

/// The longer of an endpoint's indexed prefix and its match by text. Matches by text count if the
/// best one exceeds `threshold`.
///
/// Where nothing matches anywhere, the endpoint of the conversation's last turn gets the whole share,
/// unless its index knows better. It gets no tokens, so the prompt counts as work there, and a burst with one id spreads.
fn merge(prompt_tokens: u32, threshold: f64, evidence: &[Evidence]) -> Vec<Held> {
    let best = |share: fn(&Evidence) -> f64| evidence.iter().map(share).fold(0.0, f64::max);
    let most_indexed = best(|at| at.indexed.share);
    let counts_text = best(|at| at.estimated().max(at.recalled.share)) > threshold;
    let held_at = |at: &Evidence| {
        let mut held = at.indexed;
        if at.recalled.has_refused && at.speculative_tokens > 0 {
            let tokens = held.tokens.saturating_sub(at.speculative_tokens);
            held.share *= f64::from(tokens) / f64::from(held.tokens.max(1));
            held.tokens = tokens;
        }
        // A shared prefix ends between two hashes. While an endpoint computes its copy, the index
        // of another tells where. Otherwise each request of a burst would seem to compute the
        // difference again, and too many would queue at the endpoint that the index names.
        let mut sent = at.recalled.share;
        let unannounced = (sent - held.share) * f64::from(prompt_tokens);
        let is_copying = unannounced > 0.0 && unannounced <= at.pending_tokens as f64;
        if is_copying && (sent..sent + sent / STEP_PARTS as f64).contains(&most_indexed) {
            sent = most_indexed;
        }
        let by_text = if counts_text {
            sent.max(at.estimated())
        } else {
            0.0
        };
        Held {
            tokens: held.tokens.max((by_text * f64::from(prompt_tokens)) as u32),
            share: held.share.max(by_text),
        }
    };
    let mut held: Vec<_> = evidence.iter().map(held_at).collect();
    if held.iter().all(|at| at.share == 0.0) {
        let ages = evidence.iter().zip(0_usize..);
        let ages = ages.filter_map(|(at, index)| Some((at.recalled.id_age?, index)));
        if let Some((_, last)) = ages.min().filter(|(_, at)| !evidence[*at].is_complete) {
            held[last].share = 1.0;
        }
    }
    held
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Such as `indexed=500 sent=250`, in tokens of a prompt of 1,000.
    fn evidence(words: &str) -> Evidence {
        let mut at = Evidence::default();
        for (name, number) in words.split(' ').filter_map(|word| word.split_once('=')) {
            let tokens: u32 = number.parse().unwrap();
            let share = f64::from(tokens) / 1000.0;
            match name {
                "indexed" => at.indexed = Held { tokens, share },
                "speculative" => at.speculative_tokens = tokens,
                "estimated" => at.estimated = share,
                "sent" => at.recalled.share = share,
                "id_age" => at.recalled.id_age = Some(Duration::from_secs(tokens.into())),
                "refused" => at.recalled.has_refused = true,
                "complete" => at.is_complete = true,
                "pending" => at.pending_tokens = tokens.into(),
                _ => panic!("{name}"),
            }
        }
        at
    }

    #[test]
    fn every_rule_of_the_merge() {
        #[rustfmt::skip]
        let table = [
            // The longest prefix counts, whoever knows it.
            (0.0, ["indexed=500 sent=250", "indexed=125 sent=750"], [(500, 500), (750, 750)]),
            (0.0, ["estimated=500 sent=250", ""], [(500, 500), (0, 0)]),
            // Events overrule estimated routes.
            (0.0, ["estimated=500 indexed=125 complete=1", ""], [(125, 125), (0, 0)]),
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
