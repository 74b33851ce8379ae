//! Fetching a prefix from another engine, where that is faster than computing it.

use pool_load::{Policy, work};

use crate::candidate::Candidate;

/// vLLM handles the messages of a fetch between two steps. So a fetch waits for three steps of its
/// P2P source, and for one step of the engine that fetches.
const SOURCE_STEPS: f64 = 3.0;

/// The tokens of a prompt that one step computes.
const STEP_TOKENS: f64 = 8_192.0;

impl Candidate {
    /// Another engine can send the prompt's first `source_tokens`, and has prompts of `source_work`
    /// ([`InFlightLoad::prefill_work`](pool_load::InFlightLoad::prefill_work)) to compute. Sets `fetched_tokens`, so
    /// call it when `reusable_tokens` and `in_flight` are known.
    pub fn offer_source(&mut self, policy: &Policy, source_tokens: u32, source_work: u64) {
        let tokens = source_tokens.saturating_sub(self.reusable_tokens);
        let from = f64::from(self.reusable_tokens);
        let to = f64::from(source_tokens);
        let token_seconds = self.in_flight.speed.token_seconds(policy);

        // Computing also stalls the replies there.
        let stalled = 1.0 + policy.others_share * self.requests();
        let computing = work(from, from + f64::from(tokens)) * token_seconds * stalled;

        // The P2P source's steps are longer while it computes prompts.
        let work_ahead = (source_work as f64).min(SOURCE_STEPS * work(to, to + STEP_TOKENS));
        let fetching = (SOURCE_STEPS + 1.0) * f64::from(policy.step_us) / 1e6
            + work_ahead * token_seconds
            + policy.transfer_seconds(tokens.into());

        if fetching < computing {
            self.fetched_tokens = tokens;
            self.fetch_seconds = fetching;
        } else {
            self.fetched_tokens = 0;
            self.fetch_seconds = 0.0;
        }
    }

    /// Tokens of the prompt that are held or fetched there.
    pub fn cached_tokens(&self) -> u32 {
        self.reusable_tokens.saturating_add(self.fetched_tokens)
    }
}

#[cfg(test)]
mod tests {
    use pool_load::InFlightLoad;

    use super::*;
    use crate::{SelectionReason, SelectionRequest, SentRequest, select};

    const PROMPT: u32 = 20_000;
    const HELD: u32 = 19_000;

    /// The holder has `queued` tokens to compute, and its prefix in a cache tier of this `weight`.
    fn pool(queued: u64, weight: f64, source_tokens: u32) -> [Candidate; 2] {
        let holder = Candidate {
            reusable_tokens: HELD,
            prefix: weight * f64::from(HELD) / f64::from(PROMPT),
            in_flight: InFlightLoad {
                prefill_work: queued,
                ..InFlightLoad::default()
            },
            ..Candidate::default()
        };
        let mut idle = Candidate::default();
        idle.offer_source(&Policy::default(), source_tokens, 0);
        [holder, idle]
    }

    fn reason(pool: &[Candidate]) -> SelectionReason {
        reason_with(&Policy::default(), pool)
    }

    fn reason_with(policy: &Policy, pool: &[Candidate]) -> SelectionReason {
        let request = SelectionRequest {
            prompt_tokens: PROMPT,
            priority: 0,
            seed: 1,
            choices: 1,
            others: 0.0,
        };
        select(policy, &request, pool).unwrap().reason
    }

    #[test]
    fn kv_fetch_makes_a_spill_cheaper_but_not_free() {
        assert_eq!(reason(&pool(20_000, 1.0, 0)), SelectionReason::Prefix);
        assert_eq!(
            reason(&pool(20_000, 1.0, HELD)),
            SelectionReason::Spill { from: 0 }
        );
        assert_eq!(reason(&pool(2_000, 1.0, HELD)), SelectionReason::Prefix);
    }

    #[test]
    fn kv_fetch_moves_a_conversation_only_if_the_offload_tier_has_room() {
        let mut pool = pool(40_000, 1.0, HELD);
        for candidate in &mut pool {
            candidate.in_flight.live_tokens = 300e3;
            candidate.in_flight.recent_tokens = 100.0;
            candidate.in_flight.repeated_tokens = 95.0;
        }
        let with_tier = |tier_tokens| Policy {
            tier_tokens,
            ..Policy::default()
        };

        assert_eq!(
            reason_with(&with_tier(1_200_000), &pool),
            SelectionReason::Spill { from: 0 }
        );
        assert_eq!(
            reason_with(&with_tier(300_000), &pool),
            SelectionReason::Prefix
        );
    }

    #[test]
    fn busy_kv_source_is_used_only_for_a_long_prefix() {
        let fetched = |source_tokens, source_work| {
            let mut candidate = Candidate::default();
            candidate.offer_source(&Policy::default(), source_tokens, source_work);
            candidate.fetched_tokens
        };
        assert_eq!(fetched(5_000, 0), 5_000);
        assert_eq!(fetched(5_000, 1_000_000), 0);
        assert_eq!(fetched(100_000, 1_000_000), 100_000);
    }

    #[test]
    fn blocks_in_the_own_host_memory_are_cheaper_than_fetching_them() {
        assert_eq!(reason(&pool(0, 0.8, HELD)), SelectionReason::Prefix);
    }

    #[test]
    fn kv_fetch_takes_only_missing_tokens_and_only_if_faster_than_prefill() {
        let fetched = |fetch_rate, reusable_tokens, source_tokens| {
            let mut candidate = Candidate {
                reusable_tokens,
                ..Candidate::default()
            };
            let policy = Policy {
                fetch_rate,
                ..Policy::default()
            };

            candidate.offer_source(&policy, source_tokens, 0);
            candidate.fetched_tokens
        };

        assert_eq!(fetched(47_000, 1_000, 5_000), 4_000);
        assert_eq!(fetched(47_000, 5_000, 1_000), 0);
        assert_eq!(fetched(47_000, 1_000, 1_032), 0);
        assert_eq!(fetched(1_000, 1_000, 5_000), 0);
    }

    #[test]
    fn fetched_tokens_are_not_counted_as_pending_work() {
        let request = SentRequest {
            prompt_tokens: PROMPT,
            ..SentRequest::default()
        };
        let sent = request.to(1, &pool(0, 1.0, 18_000), u64::from);
        assert_eq!((sent.cached_tokens, sent.fetched_tokens), (18_000, 18_000));
    }
}
