//! The cost of a request at one candidate: seconds of delay for the request itself and for the other
//! requests there. The cost is a sum of terms, each a method of [`CandidateCostCalculator`], and [`CandidateCostCalculator::sum`] adds
//! them up.
//!
//! # Adding a term
//!
//! 1. Write a method of [`CandidateCostCalculator`] that returns seconds. The result must be finite and at least 0 for
//!    any input, because engines report nonsense too: [`share`] clamps a ratio and turns NaN into 0.
//!    Multiply by `self.pace` if a slower engine takes longer for it.
//! 2. Add the method to one of the four parts in [`CandidateCostCalculator::sum`]. Use `wait` only for a delay of the
//!    first token, because that part also decides whether a request leaves for a peer or is refused. A price
//!    that delays nobody fits `displace` best, and `kvatlas why` shows it under that name. A fifth
//!    part would change `routes.proto`, `kvatlas why` and the dashboard.
//! 3. Name the term in the table "The cost" of `docs/concepts/routing.md`, and add a case to `tests/suite/rules.rs`.
//!
//! That is all, unless the term needs an input that [`CandidateCostCalculator`] cannot reach yet:
//!
//! | new input | what else to touch |
//! |---|---|
//! | a weight that operators set | A field of `Policy` in `policy.rs`, with its default, and its range in `validate` and `in_range`. Then `KVATLAS_WRITE_GOLDEN=1 cargo test -p kvatlas --test architecture` writes it into the docs |
//! | a fact about the endpoint, such as a label | A field of `Candidate` in `candidate.rs`, whose default costs nothing. Set it in `Comparison::candidates` of `router/decision/src/choose/comparison.rs` |
//! | a metric of the engine | A field of `Load` in `load.rs`, read in `pool/monitor`. Pickers send `Load` to each other in postcard, so raise `FORMAT` in that crate's `sharing.rs` |
//! | a count of the requests in flight | A field of `InFlightLoad` in `load.rs`, kept in `sent.rs`, and divided among a peer's ranks in `cost/peer.rs`. A new field of `SentRequest` also goes into `news.proto` |
//! | a mean over the pool | A field of `PoolMeans` in `cost/pool_means.rs` |
//! | a fact about the request | A field of `SelectionRequest` in `select.rs`, copied in [`RequestCostModel::new`] |
//!
//! The fleet study (`docs/benchmarks/README.md`) shows whether a term helps. Its figures for a seed depend
//! on the order of the floating-point operations, so add a new term at the end of its sum.

mod attention;
mod fetch;
pub(crate) mod peer;
mod pool_means;
mod popular;

use std::fmt;

use pool_load::{AdapterAvailability, Policy, cache_seconds, share, work};

use self::pool_means::PoolMeans;
use self::popular::PopularPrefix;
use crate::candidate::Candidate;
use crate::request::SelectionRequest;

/// A second copy of a prefix costs twice: it is computed now, and it evicts another prefix that is
/// computed again later.
const COPY_WEIGHT: f64 = 2.0;

/// A hybrid model's engine computes a shared prefix once more before its copy gives hits.
const HYBRID_COPY_WEIGHT: f64 = 1.0;

/// The context for which `sequence_delay_us` is given.
const DELAY_CONTEXT_TOKENS: f64 = 7_000.0;

/// What a sequence adds to a step beside its context, in tokens of context.
const SEQUENCE_TOKENS: f64 = 500.0;

/// The most requests that count as waiting for the capacity of a copy. More would keep a crowded
/// endpoint from ever giving a prefix away.
const WAITING_FOR_CAPACITY_MAX: f64 = 12.0;

/// The weight of each further use of a token that evicts a live conversation.
const EVICTION_WEIGHT: f64 = 3.0;

/// The share of a fetched copy that counts as displacing other contexts even in an empty CPU tier.
const FETCHED_DISPLACES_MIN: f64 = 0.025;

/// How steeply that share rises as live contexts fill the tier. It is a half when the tier is full.
const FULL_TIER_EXPONENT: i32 = 8;

/// Seconds that a request costs at an endpoint, by their cause.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Cost {
    /// The time until the engine begins the prompt: earlier prompts, room in the batch and the KV cache,
    /// the adapter, the way to a peer, and the transfer of the prefix.
    pub wait: f64,
    /// The part of the prompt that the endpoint does not hold, and the replies that stall meanwhile.
    pub compute: f64,
    /// Decoding in a larger batch.
    pub decode: f64,
    /// The KV capacity that the request takes from other conversations and requests. With a hybrid model,
    /// also the hits that later requests lose because the engine with the attention blocks keeps no state.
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

/// One request at one candidate: everything that a term can read.
struct CandidateCostCalculator<'a> {
    policy: &'a Policy,
    pool: &'a PoolMeans,
    /// What is the same at all candidates, such as the prompt's length.
    model: &'a RequestCostModel<'a>,
    candidate: &'a Candidate,
    /// The candidate's entry of [`RequestCostModel::missing`].
    missing_tokens: f64,
    /// The tokens for which it takes new blocks. These include attention blocks that it computes again.
    stored_tokens: f64,
    /// The candidate's entry of [`RequestCostModel::copy_seconds`].
    copy_seconds: f64,
    fetch_saving: FetchSaving,
    /// How much slower than the pool's mean the engine is; 1: as fast.
    pace: f64,
    /// The requests of all pickers at the candidate.
    requests: f64,
    /// The tokens of those requests' contexts.
    context_tokens: f64,
}

impl CandidateCostCalculator<'_> {
    fn sum(&self) -> Cost {
        Cost {
            wait: self.turn_seconds()
                + self.fixed_seconds()
                + self.candidate.fetch_seconds
                + self.loading_seconds(),
            compute: self.prefill_seconds() + self.stalled_batch_seconds(),
            decode: self.decode_seconds(),
            displace: self.pace * (self.eviction_seconds() + self.crowding_seconds()),
        }
    }

    /// The wait at the engine's limits. Places in the batch become free while earlier prompts are computed.
    fn turn_seconds(&self) -> f64 {
        let seconds = self.queue_seconds() + self.kv_capacity_seconds();
        match &self.candidate.load {
            Some(load) => seconds.max(load.batch_seconds(self.requests, self.pool.reply_seconds)),
            None => seconds,
        }
    }

    /// The engine computes earlier prompts before this one.
    fn queue_seconds(&self) -> f64 {
        let in_flight = &self.candidate.in_flight;
        let token_seconds = self.pace * self.pool.token_seconds;

        let sent = in_flight.prefill_work as f64 * token_seconds;
        let own_prompts = (sent - in_flight.prefill_time.as_secs_f64()).max(0.0);

        let others_waiting = self.pool.others_waiting_at(self.candidate);
        let waiting_tokens = self
            .pool
            .uncached_tokens
            .max(f64::from(self.policy.waiting_tokens));
        own_prompts + others_waiting * waiting_tokens * token_seconds
    }

    /// A prompt that does not fit into the KV cache waits for replies to end.
    fn kv_capacity_seconds(&self) -> f64 {
        let capacity = self.pool.kv_tokens(self.candidate);
        let usage = match self.candidate.load {
            Some(load) => share(load.kv_usage),
            None => self.pool.kv_usage,
        };

        // The sum of the contexts is newer than the sample, but counts shared prefixes repeatedly.
        let used = (usage * capacity + self.unsampled_tokens()).min(self.context_tokens);
        let with_prompt = (used + self.model.prompt_tokens) / capacity;

        self.pace * cache_seconds(with_prompt, self.pool.reply_seconds)
    }

    /// The tokens that the sampled KV usage lacks: those of the requests that waited at the time,
    /// and of those that were sent afterwards.
    fn unsampled_tokens(&self) -> f64 {
        let load = self.candidate.load.unwrap_or_default();
        let in_flight = &self.candidate.in_flight;

        let others_waiting = self.candidate.others_waiting();
        let own_requests =
            f64::from(load.queued()) - others_waiting + f64::from(in_flight.since_scrape);
        let own_tokens = share(own_requests / f64::from(in_flight.prefills))
            * in_flight.prefill_context_tokens as f64;

        (own_tokens + others_waiting * self.pool.context_tokens)
            .max(in_flight.prefill_tokens as f64)
    }

    /// The way to a peer and the loading of an adapter do not depend on the prompt.
    fn fixed_seconds(&self) -> f64 {
        let load_seconds = f64::from(self.policy.adapter_load_ms) / 1e3;
        let adapter_seconds = match self.candidate.adapter {
            AdapterAvailability::Ready => 0.0,
            AdapterAvailability::Absent => load_seconds,
            AdapterAvailability::NoSlot => load_seconds + self.pool.reply_seconds / 2.0,
        };

        self.candidate.delay.as_secs_f64() + adapter_seconds
    }

    /// Blocks on slower cache tiers have to be loaded. Without a P2P source that counts as computing.
    fn loading_seconds(&self) -> f64 {
        if !self.model.has_p2p_source {
            return 0.0;
        }

        let weighted_tokens = self.model.prompt_tokens * share(self.candidate.prefix);
        let slower_tokens = (f64::from(self.candidate.reusable_tokens) - weighted_tokens).max(0.0);
        self.policy.transfer_seconds(slower_tokens)
    }

    /// The engine computes the tokens that it lacks. It does so in the steps in which it decodes, so
    /// every reply there stalls meanwhile. Prompts that share a step all get their first token at its end,
    /// so each pending prompt waits too.
    fn prefill_seconds(&self) -> f64 {
        let seconds = self.model.seconds(self.model.new_tokens)
            + self.model.copy_weight * self.copy_seconds
            - self.fetch_saving.compute_seconds;
        self.delay_of_computing(seconds)
    }

    /// The delay of all requests there, if an engine of mean pace computes for `seconds`.
    fn delay_of_computing(&self, seconds: f64) -> f64 {
        let pending_prompts = f64::from(self.candidate.in_flight.prefills);
        let delayed = 1.0 + pending_prompts + self.policy.others_share * self.requests;

        self.pace * seconds * delayed
    }

    /// The request prolongs a stall that earlier prompts have begun, which counts for up to one step of each
    /// reply. The other terms grow with the batch, so without this one a few requests more in a large batch
    /// would outweigh a queue.
    fn stalled_batch_seconds(&self) -> f64 {
        let stall = (self.policy.others_share * self.queue_seconds()).min(self.pool.step_seconds);
        stall * self.requests
    }

    /// Each step reads every context, so one more sequence slows all of them. Two replies overlap
    /// for half of their length.
    fn decode_seconds(&self) -> f64 {
        let read_tokens = (self.context_tokens + self.requests * self.model.prompt_tokens) / 2.0
            + self.requests * SEQUENCE_TOKENS;
        let step_delay =
            read_tokens / DELAY_CONTEXT_TOKENS * f64::from(self.policy.sequence_delay_us) / 1e6;

        self.pace * (self.pool.reply_tokens / 2.0 * step_delay)
    }

    /// New tokens evict the contexts of paused conversations, the more likely the more crowded the
    /// endpoint is. They stay for as long as they are used again.
    fn eviction_seconds(&self) -> f64 {
        let chance = self.pool.eviction_chance(self.candidate);
        let seconds = self.model.seconds(self.stored_tokens) - self.fetch_saving.harmless_seconds;
        let own_seconds = (seconds - self.model.paid_by_others(self.stored_tokens)).max(0.0);

        EVICTION_WEIGHT * self.pool.reuses * chance * own_seconds
    }

    /// Requests share the blocks of a common prefix, so a copy takes KV capacity. Where the pool's caches
    /// are full of running requests, that makes others wait.
    fn crowding_seconds(&self) -> f64 {
        let waiting = self.pool.requests.min(WAITING_FOR_CAPACITY_MAX);
        let copied = (self.missing_tokens - self.model.new_tokens) * waiting;

        let cache_share = copied / self.pool.kv_tokens(self.candidate);
        cache_share * self.pool.kv_usage.powi(4) * self.pool.reply_seconds
    }
}

/// What fetching saves of the cost of computing the same tokens.
#[derive(Default)]
struct FetchSaving {
    compute_seconds: f64,
    /// The computing time of those tokens that displace nothing.
    harmless_seconds: f64,
}

/// One request at all candidates: the figures that are computed once, before any term.
pub(crate) struct RequestCostModel<'a> {
    policy: &'a Policy,
    pub(crate) candidates: &'a [Candidate],
    /// If the prompt's length is unknown, the longest match at any endpoint.
    prompt_tokens: f64,
    /// By candidate: tokens of the prompt that must be computed or fetched there, less the
    /// [worth of a hybrid model's attention blocks](attention).
    missing: Vec<f64>,
    /// Some candidate fetches. Slower tiers then cost a share of a transfer instead of a share of
    /// computing, or a fetch would seem cheaper than the same blocks in the engine's own host memory.
    has_p2p_source: bool,
    /// The least of `missing`: tokens that no endpoint holds.
    new_tokens: f64,
    /// What a copy costs, as a multiple of the time to compute it.
    copy_weight: f64,
    popular: Option<PopularPrefix>,
    pool: PoolMeans,
}

impl<'a> RequestCostModel<'a> {
    pub(crate) fn new(
        policy: &'a Policy,
        request: &SelectionRequest,
        candidates: &'a [Candidate],
    ) -> Self {
        let held = candidates.iter().map(|candidate| candidate.reusable_tokens);
        let prompt_tokens = f64::from(match request.prompt_tokens {
            0 => held.max().unwrap_or(0),
            known => known,
        });
        let has_p2p_source = candidates
            .iter()
            .any(|candidate| candidate.fetched_tokens > 0);

        let missing_at = |candidate: &Candidate| {
            if has_p2p_source {
                (prompt_tokens - f64::from(candidate.reusable_tokens)).max(0.0)
            } else if request.prompt_tokens > 0 {
                prompt_tokens * (1.0 - share(candidate.prefix))
            } else {
                prompt_tokens - f64::from(candidate.reusable_tokens)
            }
        };
        let mut missing: Vec<f64> = candidates.iter().map(missing_at).collect();

        let pool = PoolMeans::of(policy, candidates, prompt_tokens);
        attention::deduct(&mut missing, candidates, &pool);
        let new_tokens = missing.iter().copied().fold(f64::INFINITY, f64::min);

        // A copy of a shared prefix serves later requests too, which makes up for what it evicts until the
        // caches are full of running requests.
        let mut longest = candidates.iter().zip(&missing);
        let is_shared = longest
            .any(|(candidate, missing)| candidate.has_shared_prefix && *missing == new_tokens);
        let mut copy_weight = if is_shared {
            1.0 + (COPY_WEIGHT - 1.0) * pool.kv_usage
        } else {
            COPY_WEIGHT
        };
        if candidates.iter().any(|candidate| candidate.is_hybrid) {
            copy_weight += HYBRID_COPY_WEIGHT;
        }

        Self {
            policy,
            candidates,
            prompt_tokens,
            new_tokens,
            popular: PopularPrefix::find(candidates),
            missing,
            has_p2p_source,
            copy_weight,
            pool,
        }
    }

    /// The cost at each candidate.
    pub(crate) fn costs(&self) -> Vec<Cost> {
        self.copy_seconds()
            .into_iter()
            .enumerate()
            .map(|(index, copy_seconds)| self.terms(index, copy_seconds).sum())
            .collect()
    }

    /// The tokens that a candidate lacks, as the choice counts them.
    pub(crate) fn missing(&self, index: usize) -> f64 {
        self.missing[index]
    }

    /// Fewer tokens than this make no difference between two endpoints.
    pub(crate) fn near_tie_tokens(&self) -> f64 {
        self.policy.near_tie * self.prompt_tokens
    }

    /// The time that an engine of mean pace takes to compute the last `tokens` of the prompt.
    pub(crate) fn seconds(&self, tokens: f64) -> f64 {
        work(self.prompt_tokens - tokens, self.prompt_tokens) * self.pool.token_seconds
    }

    /// The time for which one more prompt of the usual size keeps an engine busy.
    pub(crate) fn mean_prefill_seconds(&self) -> f64 {
        self.pool.uncached_tokens * self.pool.token_seconds
    }

    fn terms(&self, index: usize, copy_seconds: f64) -> CandidateCostCalculator<'_> {
        let candidate = &self.candidates[index];
        let requests = self.pool.requests_at(candidate);

        let others = requests - f64::from(candidate.in_flight.requests);
        let prompts = candidate.in_flight.context_tokens as f64 + others * self.pool.context_tokens;
        // Only the cache's usage shows what the replies have grown to.
        let in_cache = self.pool.kv_tokens(candidate) * candidate.remaining_usage();

        CandidateCostCalculator {
            policy: self.policy,
            pool: &self.pool,
            model: self,
            candidate,
            missing_tokens: self.missing[index],
            stored_tokens: self.really_missing(index),
            copy_seconds,
            fetch_saving: self.fetch_saving(index, copy_seconds),
            pace: self.pool.pace(self.policy, candidate),
            requests,
            context_tokens: prompts.max(in_cache),
        }
    }

    /// By candidate: the time for the tokens that it lacks and others hold, each divided by the
    /// number of endpoints that hold it, because as many requests share the cost of one more copy.
    /// The tokens of a [`PopularPrefix`] are divided by its conversations, if those are more.
    fn copy_seconds(&self) -> Vec<f64> {
        let missing = &self.missing;
        let mut order: Vec<usize> = (0..missing.len()).collect();
        order.sort_unstable_by(|a, b| missing[*a].total_cmp(&missing[*b]));

        let mut seconds = vec![0.0; missing.len()];
        for (copies, pair) in (1u32..).zip(order.windows(2)) {
            let better = pair[0];
            let worse = pair[1];
            let more = (self.seconds(missing[worse]) - self.seconds(missing[better])).max(0.0);
            let popular = (self.popular_seconds(missing[worse])
                - self.popular_seconds(missing[better]))
            .clamp(0.0, more);

            let copies = f64::from(copies);
            let payers = self
                .popular
                .map_or(copies, |prefix| prefix.payers.max(copies));
            seconds[worse] = seconds[better] + (more - popular) / copies + popular / payers;
        }
        seconds
    }

    /// The time for the part of the popular prefix that is among the last `missing` tokens of the prompt.
    fn popular_seconds(&self, missing: f64) -> f64 {
        let Some(prefix) = self.popular else {
            return 0.0;
        };
        let behind = (self.prompt_tokens - prefix.tokens).max(self.new_tokens);
        (self.seconds(missing) - self.seconds(behind)).max(0.0)
    }

    /// The part of that time that falls to the prefix's other conversations.
    fn paid_by_others(&self, missing: f64) -> f64 {
        self.popular.map_or(0.0, |prefix| {
            self.popular_seconds(missing) * (1.0 - 1.0 / prefix.payers)
        })
    }

    /// A fetched copy is not computed. In a full CPU tier it displaces as much as a computed one.
    fn fetch_saving(&self, index: usize, copy_seconds: f64) -> FetchSaving {
        let candidate = &self.candidates[index];
        let missing = self.missing[index];
        let fetched = f64::from(candidate.fetched_tokens).min(missing);
        if fetched == 0.0 {
            return FetchSaving::default();
        }

        let without_fetch = self.seconds(missing);
        let with_fetch = self.seconds(missing - fetched);
        let new = self.seconds(self.new_tokens);

        // Tokens that only a drained engine holds are new to all candidates.
        let saved_of_new = (new - with_fetch).max(0.0);
        let saved_of_copy = copy_seconds
            * share((without_fetch - with_fetch - saved_of_new) / (without_fetch - new));

        let fullness = self
            .pool
            .tier_share(self.policy, candidate, self.prompt_tokens);
        let odds = fullness.powi(FULL_TIER_EXPONENT);
        let harmless = (1.0 - FETCHED_DISPLACES_MIN) * share(1.0 / (1.0 + odds));

        FetchSaving {
            compute_seconds: saved_of_new
                + saved_of_copy * (1.0 + (self.copy_weight - 1.0) * harmless),
            harmless_seconds: harmless * (without_fetch - with_fetch),
        }
    }
}

/// The arithmetic mean; 0 if there are no values.
pub(crate) fn mean(values: impl Iterator<Item = f64>) -> f64 {
    let mut count = 0u32;
    let mut sum = 0.0;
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
    fn cost_displays_its_total_and_components() {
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
