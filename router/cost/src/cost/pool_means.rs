//! The pool-wide averages that the cost function needs, such as the length of a reply. All are means over the
//! candidates, so a sample of a large pool gives about the same figures.

use pool_load::{DecodeSpeed, Load, Policy, PrefillSpeed, share};

use crate::candidate::Candidate;
use crate::cost::mean;

/// The size of a KV cache if no engine reports one.
const KV_TOKENS: f64 = 300_000.0;

/// A longer mean reply is ignored as implausible.
const REPLY_TOKENS_MAX: f64 = 1e6;

/// Caps the hit rate from which the uses of a token are predicted.
const HIT_RATE_MAX: f64 = 0.95;

/// Below this share of live contexts, caches have capacity to spare.
const LIVE_SHARE_MIN: f64 = 0.5;

/// At this multiple of the pool's crowding, every second evicted token is of a live conversation.
const CROWDED: f64 = 1.5;

/// Engines whose speeds differ from the mean by less than this factor count as equal.
const PACE_NOISE: f64 = 1.25;

/// Caps how many times slower or faster than the mean an engine counts.
const PACE_MAX: f64 = 4.0;

pub(crate) struct PoolMeans {
    /// The time to compute a token at a prompt's start.
    pub(crate) token_seconds: f64,
    pub(crate) reply_tokens: f64,
    pub(crate) reply_seconds: f64,
    /// The time between two tokens of a reply.
    pub(crate) step_seconds: f64,
    /// The prompt of a request in flight.
    pub(crate) context_tokens: f64,
    /// The part of such a prompt that has to be computed.
    pub(crate) uncached_tokens: f64,
    /// Requests at an endpoint whose load is known.
    pub(crate) requests: f64,
    pub(crate) kv_usage: f64,
    /// How often a computed token is used again.
    pub(crate) reuses: f64,
    /// [`Candidate::others`] at an endpoint whose load is known.
    others: f64,
    /// Those of them that wait.
    others_waiting: f64,
    kv_tokens: f64,
    /// Live contexts as a share of a KV cache.
    live_share: f64,
    /// 0 if no engine reports its speed.
    slowness: f64,
}

impl PoolMeans {
    pub(crate) fn of(policy: &Policy, candidates: &[Candidate], prompt_tokens: f64) -> Self {
        let sampled = || {
            candidates
                .iter()
                .filter(|candidate| candidate.load.is_some())
        };
        let loads = || {
            candidates
                .iter()
                .filter_map(|candidate| candidate.load.as_ref())
        };

        let prompts = PromptMeans::of(candidates, prompt_tokens);
        let replies = ReplyMeans::of(policy, loads());
        let prefill_speed =
            PrefillSpeed::mean(candidates.iter().map(|candidate| candidate.in_flight.speed));
        let cache_sizes = loads()
            .map(|load| f64::from(load.kv_tokens))
            .filter(|tokens| *tokens > 0.0);

        let mut pool = Self {
            token_seconds: prefill_speed.token_seconds(policy),
            reply_tokens: replies.tokens,
            reply_seconds: replies.tokens * replies.step_seconds,
            step_seconds: replies.step_seconds,
            context_tokens: prompts.tokens,
            uncached_tokens: prompts.uncached_tokens,
            requests: mean(sampled().map(Candidate::requests)),
            others: mean(sampled().map(|candidate| candidate.others() as f64)),
            others_waiting: mean(sampled().map(Candidate::others_waiting)),
            kv_usage: mean(loads().map(|load| share(load.kv_usage))),
            reuses: 1.0 / (1.0 - prompts.hit_rate.min(HIT_RATE_MAX)) - 1.0,
            kv_tokens: known_or(mean(cache_sizes), KV_TOKENS),
            live_share: 0.0,
            slowness: replies.slowness,
        };

        // This mean needs `kv_tokens`, for the engines that report no size.
        pool.live_share = mean(
            candidates
                .iter()
                .map(|candidate| pool.live_share_at(candidate)),
        );
        pool
    }

    /// Without a load sample, an endpoint has the mean number of unknown requests.
    pub(crate) fn requests_at(&self, candidate: &Candidate) -> f64 {
        candidate.requests() + candidate.load.map_or(self.others, |_| 0.0)
    }

    pub(crate) fn others_waiting_at(&self, candidate: &Candidate) -> f64 {
        if candidate.load.is_some() {
            candidate.others_waiting()
        } else {
            self.others_waiting
        }
    }

    pub(crate) fn kv_tokens(&self, candidate: &Candidate) -> f64 {
        let reported = candidate.load.map_or(0, |load| load.kv_tokens);
        known_or(f64::from(reported), self.kv_tokens)
    }

    fn live_share_at(&self, candidate: &Candidate) -> f64 {
        known_or(candidate.in_flight.live_tokens, 0.0) / self.kv_tokens(candidate)
    }

    /// The share of an endpoint's CPU tier that its live contexts and one more would fill.
    pub(crate) fn tier_share(&self, policy: &Policy, candidate: &Candidate, tokens: f64) -> f64 {
        let live = known_or(candidate.in_flight.live_tokens, 0.0);
        let tier_tokens = policy.tier_tokens_at(candidate.load.as_ref());
        (live + tokens) / known_or(tier_tokens.into(), self.kv_tokens(candidate))
    }

    /// The chance that a token which the endpoint evicts is of a live conversation.
    pub(crate) fn eviction_chance(&self, candidate: &Candidate) -> f64 {
        let odds = (self.crowding(candidate) / CROWDED).powi(3);
        share(odds / (1.0 + odds))
    }

    /// How full of live contexts an endpoint is, as a multiple of the mean.
    fn crowding(&self, candidate: &Candidate) -> f64 {
        self.live_share_at(candidate) / self.live_share.max(LIVE_SHARE_MIN)
    }

    /// How much slower than the mean an engine is. Near 1 while few tokens have been observed.
    pub(crate) fn pace(&self, policy: &Policy, candidate: &Candidate) -> f64 {
        let speed = candidate.load.map(|load| load.decoding).unwrap_or_default();
        if speed.tokens == 0.0 || self.slowness == 0.0 {
            return 1.0;
        }

        let relative = (speed.slowness(policy) / self.slowness).clamp(1.0 / PACE_MAX, PACE_MAX);
        let beyond_noise = relative / relative.clamp(1.0 / PACE_NOISE, PACE_NOISE);
        1.0 + speed.tokens / DecodeSpeed::TOKENS_MAX * (beyond_noise - 1.0)
    }
}

/// The mean prompt, by the known requests.
struct PromptMeans {
    tokens: f64,
    uncached_tokens: f64,
    hit_rate: f64,
}

impl PromptMeans {
    fn of(candidates: &[Candidate], prompt_tokens: f64) -> Self {
        // The request that is being routed counts too, so an idle pool has a mean.
        let mut requests = 1.0;
        let mut context_tokens = prompt_tokens;
        let mut recent = 0.0;
        let mut repeated = 0.0;
        for Candidate { in_flight, .. } in candidates {
            requests += f64::from(in_flight.requests);
            context_tokens += in_flight.context_tokens as f64;
            recent += in_flight.recent_tokens;
            repeated += in_flight.repeated_tokens;
        }

        let tokens = context_tokens / requests;
        Self {
            tokens,
            uncached_tokens: tokens * share((recent - repeated) / recent),
            hit_rate: share(repeated / recent),
        }
    }
}

/// The mean reply, by the engines' metrics. The settings stand in where no engine reports a figure.
struct ReplyMeans {
    tokens: f64,
    step_seconds: f64,
    slowness: f64,
}

impl ReplyMeans {
    fn of<'a>(policy: &Policy, loads: impl Iterator<Item = &'a Load> + Clone) -> Self {
        // Each engine's speed is weighted by the tokens that were observed there.
        let mut observed_tokens = 0.0;
        let mut observed_seconds = 0.0;
        let mut slowness = 0.0;
        for Load { decoding, .. } in loads.clone() {
            observed_tokens += decoding.tokens;
            observed_seconds += decoding.tokens * decoding.token_seconds;
            slowness += decoding.tokens * decoding.slowness(policy);
        }
        let step_seconds = f64::from(policy.step_us) / 1e6;
        let token_seconds = known_or(observed_seconds / observed_tokens, step_seconds);

        let lengths = loads
            .map(|load| load.reply_tokens)
            .filter(|tokens| (1.0..=REPLY_TOKENS_MAX).contains(tokens));
        let tokens = known_or(mean(lengths), f64::from(policy.reply_tokens));

        Self {
            tokens,
            step_seconds: token_seconds,
            slowness: known_or(slowness / observed_tokens, 0.0),
        }
    }
}

/// A figure is known if it is positive and finite.
fn known_or(value: f64, otherwise: f64) -> f64 {
    if value > 0.0 && value.is_finite() {
        value
    } else {
        otherwise
    }
}
