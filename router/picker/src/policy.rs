//! The picker's settings.

use crate::candidate::share;

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Policy {
    /// Ignore cached prefixes.
    pub by_load_alone: bool,
    /// Costs that differ by less than this share of the time that the whole prompt takes
    /// are near-ties: the request's seed decides, in favour of the lower cost. 0: only exact
    /// ties are spread.
    pub near_tie: f64,
    pub saturation: Saturation,
    pub cost: CostSettings,
}

/// When an endpoint is saturated: one of the two is exceeded. The names and
/// defaults are those of the Gateway API Inference Extension.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Saturation {
    /// More requests than this wait.
    pub waiting: u32,
    /// More of the KV cache than this share is in use.
    pub kv_usage: f64,
}

/// The engines' speed and workload. Only ratios matter: if engines are twice as fast at everything,
/// the same endpoint is best.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CostSettings {
    /// Tokens of prompts that an engine computes in a second. The default is between
    /// Qwen3-32B on two H100 (14,000) and on slower engines (3,000), as published
    /// benchmarks have them.
    pub prefill_rate: u32,
    /// Tokens that a waiting request is assumed to need computed, where this
    /// picker did not send it and so cannot know.
    pub waiting_tokens: u32,
    /// The mean length of a reply, used while no engine reports one. The default is typical of
    /// chats.
    pub reply_tokens: u32,
    /// Microseconds that a step takes with a single short sequence. Only engines' speeds
    /// relative to each other are judged by it.
    pub step_us: u32,
    /// Microseconds by which one running sequence makes each step of its engine longer.
    /// The default is the time in which two H100 read the KV of 7,000 tokens of Qwen3-32B.
    pub sequence_delay_us: u32,
    /// The weight of a second of another request's delay, relative to the request's own. The
    /// default was the best in simulated fleets, from chats to agents.
    pub others_share: f64,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            by_load_alone: false,
            near_tie: 0.001,
            saturation: Saturation::default(),
            cost: CostSettings::default(),
        }
    }
}

impl Default for Saturation {
    fn default() -> Self {
        Self {
            waiting: 5,
            kv_usage: 0.8,
        }
    }
}

impl Default for CostSettings {
    fn default() -> Self {
        Self {
            prefill_rate: 10_000,
            waiting_tokens: 1_024,
            reply_tokens: 256,
            step_us: 20_000,
            sequence_delay_us: 300,
            others_share: 0.1,
        }
    }
}

impl Policy {
    /// Clamps every number to its range.
    pub(crate) fn in_range(&self) -> Self {
        Self {
            near_tie: share(self.near_tie),
            saturation: Saturation {
                kv_usage: share(self.saturation.kv_usage),
                ..self.saturation
            },
            cost: CostSettings {
                prefill_rate: self.cost.prefill_rate.max(1),
                others_share: share(self.cost.others_share),
                ..self.cost
            },
            ..*self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_brought_into_their_ranges() {
        assert_eq!(Policy::default().in_range(), Policy::default());
        let mut policy = Policy {
            near_tie: f64::NAN,
            ..Policy::default()
        };
        policy.cost.prefill_rate = 0;
        policy.cost.others_share = 7.0;
        let policy = policy.in_range();
        assert_eq!((policy.near_tie, policy.cost.others_share), (0.0, 1.0));
        assert_eq!(policy.cost.prefill_rate, 1);
    }
}
