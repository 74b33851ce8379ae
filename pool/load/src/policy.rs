//! Section `epp.policy` of the configuration: what a request costs at an endpoint.

use serde::{Deserialize, Serialize};

use crate::share::share;

/// Up to this many endpoints are all compared for each request. Larger pools are scraped less often.
pub const COMPARED_WHOLE_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Policy {
    /// An engine's prefill speed in tokens per second, used until KVAtlas has measured it.
    /// Qwen3-32B on two H100s computes 14,000.
    ///
    /// The default is between Qwen3-32B on two H100 (14,000) and on slower engines (3,000), as
    /// published benchmarks have them.
    pub prefill_rate: u32,
    /// The speed of a [P2P KV transfer](../guides/engines/kv-offloading.md#fetch-from-another-engine-p2p) in tokens per second.
    /// Divide the network's bytes per second by the KV cache's bytes per token.
    ///
    /// The default is for 100 Gbit/s and the 256 KiB of Qwen3-32B.
    pub fetch_rate: u32,
    /// The capacity of an engine's CPU tier in tokens. `0` uses the capacity that the engine
    /// reports (vLLM 0.35 does), or else the size of its KV cache. The picker moves conversations
    /// between engines more readily while the tiers have room for the copies.
    pub tier_tokens: u32,
    /// The minimum number of prefill tokens assumed for a request in an engine's queue that this
    /// picker did not send.
    pub waiting_tokens: u32,
    /// The assumed length of a response in tokens, used while no engine reports its response
    /// lengths.
    pub reply_tokens: u32,
    /// The duration of a decode step with one short sequence, in microseconds. It is used to
    /// compare engines that run different numbers of requests, and when no engine reports its
    /// speed.
    pub step_us: u32,
    /// The time that one running sequence with 7,000 tokens of context adds to each decode step, in
    /// microseconds. For Qwen3-32B on two H100s, use 300.
    pub sequence_delay_us: u32,
    /// The time that an engine needs to load a LoRA adapter onto the GPU, in milliseconds. Raise it
    /// if adapters are large or are read from disk.
    pub adapter_load_ms: u32,
    /// The weight of the delay that a request causes to other requests, relative to its own delay.
    /// A higher value lowers inter-token latency and raises TTFT.
    ///
    /// The default was the best in simulated fleets, from chats to agents.
    pub others_share: f64,
    /// Engines count as tied if their costs differ by less than this fraction of the prompt's
    /// prefill time. Requests are spread over tied engines, so a higher value balances more evenly
    /// but chooses less precisely.
    pub near_tie: f64,
    /// An engine counts as saturated if more than this number of requests wait in its queue.
    ///
    /// This default and the next are those of the Gateway API Inference Extension.
    pub saturated_waiting: u32,
    /// An engine counts as saturated if more than this fraction of its KV cache is in use.
    pub saturated_kv_usage: f64,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            prefill_rate: 10_000,
            fetch_rate: 47_000,
            tier_tokens: 0,
            waiting_tokens: 1_024,
            reply_tokens: 256,
            step_us: 20_000,
            sequence_delay_us: 300,
            adapter_load_ms: 200,
            others_share: 0.1,
            near_tie: 0.001,
            saturated_waiting: 5,
            saturated_kv_usage: 0.8,
        }
    }
}

impl Policy {
    /// Calls `wrong` with the key, the value and the range of each number that is out of its range.
    pub fn validate(&self, mut wrong: impl FnMut(&str, f64, &str)) {
        for (key, rate) in [
            ("prefill_rate", self.prefill_rate),
            ("fetch_rate", self.fetch_rate),
        ] {
            if rate == 0 {
                wrong(key, 0.0, "tokens per second, at least 1");
            }
        }

        for (key, value) in [
            ("others_share", self.others_share),
            ("near_tie", self.near_tie),
            ("saturated_kv_usage", self.saturated_kv_usage),
        ] {
            if !(0.0..=1.0).contains(&value) {
                wrong(key, value, "a number from 0 to 1");
            }
        }
    }

    /// The time to move `tokens` between two engines.
    pub fn transfer_seconds(&self, tokens: f64) -> f64 {
        tokens / f64::from(self.fetch_rate.max(1))
    }

    /// Clamps every number to its range.
    pub fn in_range(&self) -> Self {
        Self {
            prefill_rate: self.prefill_rate.max(1),
            others_share: share(self.others_share),
            near_tie: share(self.near_tie),
            saturated_kv_usage: share(self.saturated_kv_usage),
            ..*self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_values_are_clamped_to_their_ranges() {
        assert_eq!(Policy::default().in_range(), Policy::default());

        let mut policy = Policy {
            near_tie: f64::NAN,
            ..Policy::default()
        };
        policy.prefill_rate = 0;
        policy.others_share = 7.0;

        let policy = policy.in_range();

        assert_eq!((policy.near_tie, policy.others_share), (0.0, 1.0));
        assert_eq!(policy.prefill_rate, 1);
    }
}
