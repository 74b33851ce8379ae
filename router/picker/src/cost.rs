//! The cost of a request at one endpoint: seconds of delay for the request itself and for the other
//! requests there.
//!
//! ```text
//!  wait     = (left + waiting x waiting_tokens) / prefill_rate
//!  compute  = (new + copied x delay) / prefill_rate
//!  decode   = requests x reply_tokens / 2 x sequence_delay x (1/2 + others_share)
//!  displace = copied x delay / prefill_rate x used / (1 - used)
//!
//!  new      = tokens of the prompt that no endpoint holds
//!  copied   = tokens that this one lacks, each divided by the number of endpoints that hold it
//!  left     = own prefill tokens, less what the endpoint should have computed of them
//!  waiting  = waiting requests that other pickers have sent
//!  requests = waiting + running - own when the load was sampled + own now
//!  delay    = 1 + others_share x (1 + requests)
//!  used     = share of the KV cache that running requests use, at most 0.95
//! ```
//! - *wait*: prompts are computed in the order in which they came.
//! - *compute*: the engine computes a prompt in the same steps in which it decodes. That delays
//!   every request there, and one more that arrives meanwhile. The delay counts only for copies,
//!   because new tokens are computed wherever the request goes. A prefix that many endpoints hold
//!   is popular, so the cost of one more copy is shared among many requests.
//! - *decode*: each sequence of a batch makes every step longer, for all of them. Two replies
//!   overlap for half of their length on average.
//! - *displace*: a second copy takes the room of other prefixes, which are computed again.
//!   The more of the cache is in use, the sooner they are missed.
//!
//! All of it is multiplied by the engine's *pace*: how much slower it decodes than the mean
//! engine, each compared with `step + running x sequence_delay`.
//!
//! [`Policy`] has each number's unit, default and source.

use std::fmt;

use crate::candidate::{Ask, Candidate, DecodeSpeed, Load, share};
use crate::policy::Policy;

/// KV usage is capped here: above it, blocks are free only for moments.
const KV_USAGE_MAX: f64 = 0.95;

/// Caps how many times slower or faster than the mean an engine counts.
const PACE_MAX: f64 = 4.0;

/// The weight of a second of decoding, relative to a second before the first token.
const REPLY_SHARE: f64 = 0.5;

/// The share of pending prefill that always counts as remaining, however long ago it was sent: the
/// engine may be slower than the settings say.
const PREFILL_LEFT_MIN: f64 = 0.5;

/// Seconds that a request costs at an endpoint, by their cause.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Cost {
    /// Prompts that are computed before this one.
    pub wait: f64,
    /// The part of its prompt that the endpoint does not hold.
    pub compute: f64,
    /// Decoding in a larger batch.
    pub decode: f64,
    /// Prefixes that lose their room in the cache.
    pub displace: f64,
}

impl Cost {
    pub fn total(&self) -> f64 {
        self.wait + self.compute + self.decode + self.displace
    }

    /// The part of the cost that the endpoint's load causes.
    pub(crate) fn load(&self) -> f64 {
        self.wait + self.decode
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

/// The costs of one request.
pub(crate) struct CostModel<'a> {
    policy: &'a Policy,
    candidates: &'a [Candidate],
    /// If the prompt's length is unknown, the longest match at any endpoint.
    prompt_tokens: f64,
    /// By candidate: tokens of the prompt that must be computed there.
    missing: Vec<f64>,
    /// The least of them: tokens that no endpoint holds.
    new_tokens: f64,
    /// The mean length of a reply.
    reply_tokens: f64,
    /// The engines' mean decode time as a multiple of what the settings say; 0 if no engine reports
    /// it.
    mean_slowness: f64,
}

impl<'a> CostModel<'a> {
    pub(crate) fn new(policy: &'a Policy, ask: &Ask, candidates: &'a [Candidate]) -> Self {
        let held = candidates.iter().map(|c| c.reusable_tokens);
        let prompt_tokens = f64::from(match ask.prompt_tokens {
            0 => held.max().unwrap_or(0),
            known => known,
        });
        let missing = |candidate: &Candidate| {
            if policy.is_by_load_alone() {
                prompt_tokens
            } else if ask.prompt_tokens > 0 {
                prompt_tokens * (1.0 - share(candidate.prefix))
            } else {
                prompt_tokens - f64::from(candidate.reusable_tokens)
            }
        };
        let missing: Vec<f64> = candidates.iter().map(missing).collect();
        let mut model = Self {
            policy,
            candidates,
            prompt_tokens,
            new_tokens: missing.iter().copied().fold(f64::INFINITY, f64::min),
            missing,
            reply_tokens: mean_reply_tokens(policy, candidates),
            mean_slowness: 0.0,
        };
        model.mean_slowness = model.weighted_slowness();
        model
    }

    /// The cost at each candidate. A candidate without a load sample counts as at least as busy as
    /// the mean of the others.
    pub(crate) fn costs(&self) -> Vec<Cost> {
        let copied = self.copied_tokens();
        let each = self.candidates.iter().zip(copied);
        let mut costs: Vec<Cost> = each
            .map(|(candidate, copied)| self.cost(candidate, copied))
            .collect();
        let known = costs.iter().zip(self.candidates);
        let known = known.filter(|(_, candidate)| candidate.load.is_some());
        let usual = mean(known.map(|(cost, _)| cost.load()));
        for (cost, candidate) in costs.iter_mut().zip(self.candidates) {
            if candidate.load.is_none() {
                cost.wait += (usual - cost.load()).max(0.0);
            }
        }
        costs
    }

    /// Tokens of the prompt that must be computed at a candidate.
    pub(crate) fn missing(&self, at: usize) -> f64 {
        self.missing[at]
    }

    /// Fewer tokens than this make no difference between two endpoints.
    pub(crate) fn near_tie_tokens(&self) -> f64 {
        self.policy.near_tie * self.prompt_tokens
    }

    /// The prefill time of `tokens`.
    pub(crate) fn seconds(&self, tokens: f64) -> f64 {
        tokens / f64::from(self.policy.prefill_rate)
    }

    /// By candidate: the tokens that it lacks and others hold, each divided by its number of
    /// holders.
    fn copied_tokens(&self) -> Vec<f64> {
        let missing = &self.missing;
        let mut order: Vec<usize> = (0..missing.len()).collect();
        order.sort_unstable_by(|a, b| missing[*a].total_cmp(&missing[*b]));
        let mut copied = vec![0.0; missing.len()];
        for (holders, pair) in (1u32..).zip(order.windows(2)) {
            let more = missing[pair[1]] - missing[pair[0]];
            copied[pair[1]] = copied[pair[0]] + more / f64::from(holders);
        }
        copied
    }

    /// The cost from the engine's metrics and this picker's own requests.
    fn cost(&self, candidate: &Candidate, copied: f64) -> Cost {
        let settings = self.policy;
        let load = candidate.load.unwrap_or_default();
        let own = &candidate.in_flight;
        let requests = candidate.others() as f64 + f64::from(own.requests);
        let delay = 1.0 + settings.others_share * (1.0 + requests);
        let used = share(load.kv_usage).min(KV_USAGE_MAX);
        let pace = self.pace(&load);

        let sent = pace * self.seconds(own.prefill_tokens as f64);
        let left = (sent - own.prefill_time.as_secs_f64()).max(PREFILL_LEFT_MIN * sent);
        let waiting = candidate.others_waiting() * f64::from(settings.waiting_tokens);
        let copy = pace * self.seconds(copied) * delay;
        let reply_delay = self.reply_tokens / 2.0 * f64::from(settings.sequence_delay_us) / 1e6;
        Cost {
            wait: left + pace * self.seconds(waiting),
            compute: pace * self.seconds(self.new_tokens) + copy,
            decode: pace * requests * reply_delay * (REPLY_SHARE + settings.others_share),
            displace: copy * used / (1.0 - used),
        }
    }

    /// How long an engine takes to decode, as a multiple of what the settings say.
    fn slowness(&self, decoding: &DecodeSpeed) -> f64 {
        let settings = self.policy;
        let delay = decoding.running * f64::from(settings.sequence_delay_us);
        let expected_us = f64::from(settings.step_us) + delay;
        decoding.token_seconds * 1e6 / expected_us.max(1.0)
    }

    /// The mean slowness, weighted by each engine's observed tokens.
    fn weighted_slowness(&self) -> f64 {
        let (mut tokens, mut sum) = (0.0, 0.0);
        for load in self.candidates.iter().filter_map(|c| c.load.as_ref()) {
            tokens += load.decoding.tokens;
            sum += load.decoding.tokens * self.slowness(&load.decoding);
        }
        if tokens > 0.0 { sum / tokens } else { 0.0 }
    }

    /// How much slower than the mean an engine is. Near 1 while few tokens have been observed.
    fn pace(&self, load: &Load) -> f64 {
        let known = load.decoding.tokens / DecodeSpeed::TOKENS_MAX;
        if known == 0.0 || self.mean_slowness == 0.0 {
            return 1.0;
        }
        let relative = self.slowness(&load.decoding) / self.mean_slowness;
        1.0 + known * (relative.clamp(1.0 / PACE_MAX, PACE_MAX) - 1.0)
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

/// The mean reply length of the engines that report one, or else the setting.
fn mean_reply_tokens(policy: &Policy, candidates: &[Candidate]) -> f64 {
    const TOKENS_MAX: f64 = 1e6;
    let loads = candidates.iter().filter_map(|c| c.load.as_ref());
    let replies = loads.map(|load| load.reply_tokens);
    match mean(replies.filter(|tokens| (1.0..=TOKENS_MAX).contains(tokens))) {
        0.0 => f64::from(policy.reply_tokens),
        known => known,
    }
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
