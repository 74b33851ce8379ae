//! What the cost needs to know of the pool as a whole. All of it is means over the candidates, so a
//! sample of a large pool gives about the same.

use crate::candidate::{Candidate, share};
use crate::cost::mean;
use crate::policy::Policy;
use crate::speed::{DecodeSpeed, PrefillSpeed};

/// The size of a KV cache if no engine reports one.
const KV_TOKENS: f64 = 300_000.0;

/// A longer mean reply is ignored as implausible.
const REPLY_TOKENS_MAX: f64 = 1e6;

/// Caps the hit rate from which the uses of a token are predicted.
const HIT_RATE_MAX: f64 = 0.95;

/// Below this share of live contexts, caches have room to spare.
const LIVE_SHARE_MIN: f64 = 0.5;

/// Engines whose speeds differ from the mean by less than this factor count as equal.
const PACE_NOISE: f64 = 1.25;

/// Caps how many times slower or faster than the mean an engine counts.
const PACE_MAX: f64 = 4.0;

pub(crate) struct PoolMeans {
    /// The time to compute a token at a prompt's start.
    pub(crate) token_seconds: f64,
    pub(crate) reply_tokens: f64,
    pub(crate) reply_seconds: f64,
    /// The prompt of a request in flight, and the part of it that has to be computed.
    pub(crate) context_tokens: f64,
    pub(crate) uncached_tokens: f64,
    /// Requests at an endpoint whose load is known.
    pub(crate) requests: f64,
    pub(crate) kv_usage: f64,
    /// How often a computed token is used again.
    pub(crate) reuses: f64,
    /// Other pickers' requests at such an endpoint, and those of them that wait.
    others: f64,
    others_waiting: f64,
    kv_tokens: f64,
    /// Live contexts as a share of a KV cache.
    live_share: f64,
    /// 0 if no engine reports its speed.
    slowness: f64,
}

impl PoolMeans {
    pub(crate) fn of(policy: &Policy, candidates: &[Candidate], prompt_tokens: f64) -> Self {
        let loads = || candidates.iter().filter_map(|c| c.load.as_ref());
        let (mut requests, mut contexts, mut recent, mut repeated) = (1.0, prompt_tokens, 0.0, 0.0);
        for own in candidates.iter().map(|c| &c.in_flight) {
            requests += f64::from(own.requests);
            contexts += own.context_tokens as f64;
            recent += own.recent_tokens;
            repeated += own.repeated_tokens;
        }
        let (mut tokens, mut gaps, mut slowness) = (0.0, 0.0, 0.0);
        for speed in loads().map(|load| &load.decoding) {
            tokens += speed.tokens;
            gaps += speed.tokens * speed.token_seconds;
            slowness += speed.tokens * speed.slowness(policy);
        }
        let replies = loads().map(|load| load.reply_tokens);
        let replies = replies.filter(|tokens| (1.0..=REPLY_TOKENS_MAX).contains(tokens));
        let reply_tokens = known_or(mean(replies), f64::from(policy.reply_tokens));
        let sizes = loads().map(|load| f64::from(load.kv_tokens));
        let speed = PrefillSpeed::mean(candidates.iter().map(|c| c.in_flight.speed));
        let (context_tokens, hit_rate) = (contexts / requests, share(repeated / recent));
        let uncached = context_tokens * share((recent - repeated) / recent);
        let sampled = candidates.iter().filter(|c| c.load.is_some());
        let mut pool = Self {
            token_seconds: speed.token_seconds(policy),
            reply_tokens,
            reply_seconds: reply_tokens * known_or(gaps / tokens, f64::from(policy.step_us) / 1e6),
            context_tokens,
            uncached_tokens: uncached.max(f64::from(policy.waiting_tokens)),
            requests: mean(sampled.clone().map(Candidate::requests)),
            others: mean(sampled.clone().map(|c| c.others() as f64)),
            others_waiting: mean(sampled.map(Candidate::others_waiting)),
            kv_usage: mean(loads().map(|load| share(load.kv_usage))),
            reuses: 1.0 / (1.0 - hit_rate.min(HIT_RATE_MAX)) - 1.0,
            kv_tokens: known_or(mean(sizes.filter(|tokens| *tokens > 0.0)), KV_TOKENS),
            live_share: 0.0,
            slowness: known_or(slowness / tokens, 0.0),
        };
        pool.live_share = mean(candidates.iter().map(|c| pool.live_share_at(c)));
        pool
    }

    /// Without a load sample, an endpoint has the mean number of other pickers' requests.
    pub(crate) fn requests_at(&self, candidate: &Candidate) -> f64 {
        candidate.requests() + candidate.load.map_or(self.others, |_| 0.0)
    }

    pub(crate) fn others_waiting_at(&self, candidate: &Candidate) -> f64 {
        let sampled = candidate.load.map(|_| candidate.others_waiting());
        sampled.unwrap_or(self.others_waiting)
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
        (live + tokens) / known_or(policy.tier_tokens.into(), self.kv_tokens(candidate))
    }

    /// How full of live contexts an endpoint is, as a multiple of the mean.
    pub(crate) fn crowding(&self, candidate: &Candidate) -> f64 {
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

fn known_or(value: f64, otherwise: f64) -> f64 {
    match value > 0.0 && value.is_finite() {
        true => value,
        false => otherwise,
    }
}
