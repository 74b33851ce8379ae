//! The cost of a request at one endpoint: seconds of delay for the request itself and for the other
//! requests there.

mod fetch;
pub(crate) mod peer;
mod pool_means;

use std::fmt;

use crate::adapters::AdapterState;
use crate::candidate::{Ask, Candidate, share};
use crate::cost::pool_means::PoolMeans;
use crate::policy::Policy;
use crate::speed::work;

/// The share of pending prefill that always counts as remaining, however long ago it was sent: the
/// prediction may be wrong.
const PREFILL_LEFT_MIN: f64 = 0.2;

/// A second copy is computed now, and takes room that makes another prefix be computed again.
const COPY_WEIGHT: f64 = 2.0;

/// The weight of a second of decoding, relative to a second before the first token.
const REPLY_SHARE: f64 = 0.5;

/// The context for which `sequence_delay_us` is given.
const DELAY_CONTEXT_TOKENS: f64 = 7_000.0;

/// What a sequence adds to a step beside its context, in tokens of context.
const SEQUENCE_TOKENS: f64 = 500.0;

/// Above this share of the KV cache a prompt may have to wait for room, because replies grow.
const FULL: f64 = 0.85;

/// Replies' times until a whole cache is free again.
const TURNOVER_REPLIES: f64 = 1.6;

/// The weight of the room that a copy, and that any prompt, takes from other requests.
const COPY_ROOM: f64 = 1.25;
const PROMPT_ROOM: f64 = 0.125;

/// The most requests that count as waiting for a copy's room. More would keep a crowded endpoint
/// from ever giving a prefix away.
const WAITING_FOR_ROOM_MAX: f64 = 12.0;

/// At this multiple of the pool's crowding, every second evicted token is of a live conversation.
const CROWDED: f64 = 1.5;

/// The weight of each further use of a token that evicts a live conversation.
const EVICTION_WEIGHT: f64 = 3.0;

/// The share of a fetched copy that counts as displacing other contexts even in an empty CPU tier.
const FETCHED_DISPLACES_MIN: f64 = 0.025;

/// How steeply that share rises as live contexts fill the tier. It is a half when the tier is full.
const FULL_TIER_EXPONENT: i32 = 8;

/// Seconds that a request costs at an endpoint, by their cause.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Cost {
    /// Until its prompt is begun: earlier prompts, room in the KV cache, its adapter, the way there,
    /// the transfer of its prefix.
    pub wait: f64,
    /// The part of its prompt that the endpoint does not hold, and the replies that stall meanwhile.
    pub compute: f64,
    /// Decoding in a larger batch.
    pub decode: f64,
    /// The room in the KV cache that it takes from other conversations and requests.
    pub displace: f64,
}

impl Cost {
    pub fn total(&self) -> f64 {
        self.wait + self.compute + self.decode + self.displace
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:.3}s (wait {:.3}, compute {:.3}, decode {:.3}, displace {:.3})",
            self.total(),
            self.wait,
            self.compute,
            self.decode,
            self.displace
        )
    }
}

/// What fetching saves of the cost of computing the same tokens.
#[derive(Default)]
struct FetchSaving {
    compute_seconds: f64,
    /// The computing time of those tokens that displace nothing.
    harmless_seconds: f64,
}

/// The costs of one request.
pub(crate) struct CostModel<'a> {
    policy: &'a Policy,
    pub(crate) candidates: &'a [Candidate],
    /// If the prompt's length is unknown, the longest match at any endpoint.
    prompt_tokens: f64,
    /// By candidate: tokens of the prompt that must be computed there.
    missing: Vec<f64>,
    /// Some candidate fetches. Slower media then cost a share of a transfer instead of a share of
    /// computing, or a fetch would seem cheaper than the same blocks in the engine's own host memory.
    has_source: bool,
    /// The least of `missing`: tokens that no endpoint holds.
    new_tokens: f64,
    pool: PoolMeans,
}

impl<'a> CostModel<'a> {
    pub(crate) fn new(policy: &'a Policy, ask: &Ask, candidates: &'a [Candidate]) -> Self {
        let held = candidates.iter().map(|c| c.reusable_tokens);
        let prompt_tokens = f64::from(match ask.prompt_tokens {
            0 => held.max().unwrap_or(0),
            known => known,
        });
        let has_source = candidates.iter().any(|c| c.fetched_tokens > 0);
        let missing = |candidate: &Candidate| {
            if policy.is_by_load_alone() {
                prompt_tokens
            } else if has_source {
                (prompt_tokens - f64::from(candidate.reusable_tokens)).max(0.0)
            } else if ask.prompt_tokens > 0 {
                prompt_tokens * (1.0 - share(candidate.prefix))
            } else {
                prompt_tokens - f64::from(candidate.reusable_tokens)
            }
        };
        let missing: Vec<f64> = candidates.iter().map(missing).collect();
        Self {
            policy,
            candidates,
            prompt_tokens,
            new_tokens: missing.iter().copied().fold(f64::INFINITY, f64::min),
            missing,
            has_source,
            pool: PoolMeans::of(policy, candidates, prompt_tokens),
        }
    }

    /// The cost at each candidate.
    pub(crate) fn costs(&self) -> Vec<Cost> {
        let copies = self.copy_seconds().into_iter().enumerate();
        copies.map(|(at, copy)| self.cost(at, copy)).collect()
    }

    /// Tokens of the prompt that a candidate must compute or fetch.
    pub(crate) fn missing(&self, at: usize) -> f64 {
        self.missing[at]
    }

    /// Fewer tokens than this make no difference between two endpoints.
    pub(crate) fn near_tie_tokens(&self) -> f64 {
        self.policy.near_tie * self.prompt_tokens
    }

    /// The time to compute the last `tokens` of the prompt.
    pub(crate) fn seconds(&self, tokens: f64) -> f64 {
        work(self.prompt_tokens - tokens, self.prompt_tokens) * self.pool.token_seconds
    }

    /// By candidate: the time for the tokens that it lacks and others hold, each divided by its
    /// number of holders. A prefix that many endpoints hold is popular, so many requests share the
    /// cost of one more copy.
    fn copy_seconds(&self) -> Vec<f64> {
        let missing = &self.missing;
        let mut order: Vec<usize> = (0..missing.len()).collect();
        order.sort_unstable_by(|a, b| missing[*a].total_cmp(&missing[*b]));
        let mut copies = vec![0.0; missing.len()];
        for (holders, pair) in (1u32..).zip(order.windows(2)) {
            let more = self.seconds(missing[pair[1]]) - self.seconds(missing[pair[0]]);
            copies[pair[1]] = copies[pair[0]] + more.max(0.0) / f64::from(holders);
        }
        copies
    }

    fn cost(&self, at: usize, copy_seconds: f64) -> Cost {
        let (candidate, policy, pool) = (&self.candidates[at], self.policy, &self.pool);
        let pace = pool.pace(policy, candidate);
        let requests = pool.requests_at(candidate);
        let others = requests - f64::from(candidate.in_flight.requests);
        let contexts = candidate.in_flight.context_tokens as f64 + others * pool.context_tokens;
        // Only the cache's usage shows what the replies have grown to.
        let contexts = contexts.max(pool.kv_tokens(candidate) * candidate.remaining_usage());

        // Prompts are computed in the steps in which the engine decodes, so they stall every reply.
        let compute = self.seconds(self.new_tokens) + COPY_WEIGHT * copy_seconds;
        let saving = self.fetch_saving(at, copy_seconds);
        let compute = compute - saving.compute_seconds;
        let stalled = 1.0 + policy.others_share * requests;

        // Each step reads every context. Two replies overlap for half of their length.
        let read = (contexts + requests * self.prompt_tokens) / 2.0 + requests * SEQUENCE_TOKENS;
        let delay = read / DELAY_CONTEXT_TOKENS * f64::from(policy.sequence_delay_us) / 1e6;
        let decode = pool.reply_tokens / 2.0 * delay * (REPLY_SHARE + policy.others_share);
        let fixed = candidate.delay.as_secs_f64() + self.adapter_seconds(candidate.adapter);
        let room = pace * self.room_seconds(candidate, contexts);
        Cost {
            wait: self.queue_seconds(candidate, pace)
                + room
                + fixed
                + candidate.fetch_seconds
                + self.loading_seconds(candidate),
            compute: pace * compute * stalled,
            decode: pace * decode,
            displace: pace * (self.eviction_seconds(at, &saving) + self.crowding_seconds(at)),
        }
    }

    /// A fetched copy is not computed. In a full CPU tier it displaces as much as a computed one.
    fn fetch_saving(&self, at: usize, copy_seconds: f64) -> FetchSaving {
        let (candidate, missing) = (&self.candidates[at], self.missing[at]);
        let tokens = f64::from(candidate.fetched_tokens).min(missing);
        if tokens == 0.0 {
            return FetchSaving::default();
        }
        let [all, rest, new] =
            [missing, missing - tokens, self.new_tokens].map(|it| self.seconds(it));
        // What only a drained engine holds is new to all candidates.
        let of_new = (new - rest).max(0.0);
        let of_copy = copy_seconds * share((all - rest - of_new) / (all - new));
        let fullness = self
            .pool
            .tier_share(self.policy, candidate, self.prompt_tokens);
        let odds = fullness.powi(FULL_TIER_EXPONENT);
        let harmless = (1.0 - FETCHED_DISPLACES_MIN) * share(1.0 / (1.0 + odds));
        FetchSaving {
            compute_seconds: of_new + of_copy * (1.0 + (COPY_WEIGHT - 1.0) * harmless),
            harmless_seconds: harmless * (all - rest),
        }
    }

    /// Loading from slower media, if that has not been counted as computing.
    fn loading_seconds(&self, candidate: &Candidate) -> f64 {
        if !self.has_source {
            return 0.0;
        }
        let weighted = self.prompt_tokens * share(candidate.prefix);
        let slower = (f64::from(candidate.reusable_tokens) - weighted).max(0.0);
        self.policy.transfer_seconds(slower)
    }

    /// The prompts that are computed before this one.
    fn queue_seconds(&self, candidate: &Candidate, pace: f64) -> f64 {
        let (own, token_seconds) = (&candidate.in_flight, pace * self.pool.token_seconds);
        let sent = own.prefill_work as f64 * token_seconds;
        let left = (sent - own.prefill_time.as_secs_f64()).max(PREFILL_LEFT_MIN * sent);
        left + self.pool.others_waiting_at(candidate) * self.pool.uncached_tokens * token_seconds
    }

    /// A prompt that does not fit into the KV cache waits for replies to end.
    fn room_seconds(&self, candidate: &Candidate, contexts: f64) -> f64 {
        let load = candidate.load.unwrap_or_default();
        let usage = candidate
            .load
            .map_or(self.pool.kv_usage, |it| share(it.kv_usage));
        let (own, capacity) = (&candidate.in_flight, self.pool.kv_tokens(candidate));
        // The sample's usage lacks the requests that wait, and those that were sent after it.
        let others = candidate.others_waiting();
        let outside = f64::from(load.waiting) - others + f64::from(own.since_scrape);
        let outside = share(outside / f64::from(own.prefills)) * own.prefill_context_tokens as f64;
        let outside = (outside + others * self.pool.context_tokens).max(own.prefill_tokens as f64);
        // The sum of the contexts is newer than the sample, but counts shared prefixes repeatedly.
        let used = (usage * capacity + outside).min(contexts);
        let lacking = ((used + self.prompt_tokens) / capacity - FULL).max(0.0);
        lacking * TURNOVER_REPLIES * self.pool.reply_seconds
    }

    /// New tokens evict the contexts of paused conversations, the more likely the more crowded the
    /// endpoint is. They stay for as long as they are used again.
    fn eviction_seconds(&self, at: usize, saving: &FetchSaving) -> f64 {
        let odds = (self.pool.crowding(&self.candidates[at]) / CROWDED).powi(3);
        let chance = share(odds / (1.0 + odds));
        let seconds = self.seconds(self.missing[at]) - saving.harmless_seconds;
        EVICTION_WEIGHT * self.pool.reuses * chance * seconds
    }

    /// Where the pool's caches are full of running requests, the room that a prompt takes makes
    /// others wait. Requests share the room of a common prefix, so a copy takes more.
    fn crowding_seconds(&self, at: usize) -> f64 {
        let (candidate, pool) = (&self.candidates[at], &self.pool);
        let waiting = pool.requests.min(WAITING_FOR_ROOM_MAX);
        let copied = COPY_ROOM * (self.missing[at] - self.new_tokens) * waiting;
        let own = PROMPT_ROOM * self.prompt_tokens * pool.requests_at(candidate);
        (copied + own) / pool.kv_tokens(candidate) * pool.kv_usage.powi(4) * pool.reply_seconds
    }

    fn adapter_seconds(&self, state: AdapterState) -> f64 {
        let load = f64::from(self.policy.adapter_load_ms) / 1e3;
        match state {
            AdapterState::Ready => 0.0,
            AdapterState::Absent => load,
            AdapterState::NoSlot => load + self.pool.reply_seconds / 2.0,
        }
    }
}

pub(crate) fn mean(values: impl Iterator<Item = f64>) -> f64 {
    let (mut count, mut sum) = (0u32, 0.0);
    for value in values {
        count += 1;
        sum += value;
    }
    sum / f64::from(count.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cost_says_what_it_is_made_of() {
        let cost = Cost {
            wait: 0.5,
            compute: 0.25,
            decode: 0.125,
            displace: 0.0,
        };
        assert_eq!(
            cost.to_string(),
            "0.875s (wait 0.500, compute 0.250, decode 0.125, displace 0.000)"
        );
    }
}
