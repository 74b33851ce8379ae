//! Section `epp.policy`: what a request costs at an endpoint.

use router_picker::{CostSettings, Policy, Saturation};
use serde::{Deserialize, Serialize};
use services_edge::config::Mistakes;

/// The picker's parameters. `docs/picking.md` explains them.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PolicySection {
    pub(crate) prefill_rate: u32,
    pub(crate) waiting_tokens: u32,
    pub(crate) reply_tokens: u32,
    pub(crate) step_us: u32,
    pub(crate) sequence_delay_us: u32,
    pub(crate) others_share: f64,
    pub(crate) near_tie: f64,
    pub(crate) saturated_waiting: u32,
    pub(crate) saturated_kv_usage: f64,
    /// 0 picks endpoints by load alone. Other values, and all following settings, have no effect.
    pub(crate) prefix_weight: Option<f64>,
    pub(crate) queue_weight: Option<f64>,
    pub(crate) running_weight: Option<f64>,
    pub(crate) kv_weight: Option<f64>,
    pub(crate) saved_factor: Option<f64>,
    pub(crate) slack_tokens: Option<f64>,
    pub(crate) running_tokens: Option<f64>,
}

impl Default for PolicySection {
    fn default() -> Self {
        let Policy {
            by_load_alone: _,
            near_tie,
            saturation,
            cost,
        } = Policy::default();
        Self {
            prefill_rate: cost.prefill_rate,
            waiting_tokens: cost.waiting_tokens,
            reply_tokens: cost.reply_tokens,
            step_us: cost.step_us,
            sequence_delay_us: cost.sequence_delay_us,
            others_share: cost.others_share,
            near_tie,
            saturated_waiting: saturation.waiting,
            saturated_kv_usage: saturation.kv_usage,
            prefix_weight: None,
            queue_weight: None,
            running_weight: None,
            kv_weight: None,
            saved_factor: None,
            slack_tokens: None,
            running_tokens: None,
        }
    }
}

impl PolicySection {
    pub(crate) fn policy(&self) -> Policy {
        Policy {
            by_load_alone: self.is_by_load_alone(),
            near_tie: self.near_tie,
            saturation: Saturation {
                waiting: self.saturated_waiting,
                kv_usage: self.saturated_kv_usage,
            },
            cost: CostSettings {
                prefill_rate: self.prefill_rate,
                waiting_tokens: self.waiting_tokens,
                reply_tokens: self.reply_tokens,
                step_us: self.step_us,
                sequence_delay_us: self.sequence_delay_us,
                others_share: self.others_share,
            },
        }
    }

    fn is_by_load_alone(&self) -> bool {
        self.prefix_weight == Some(0.0)
    }

    /// A note on the settings that are set but have no effect.
    pub(crate) fn without_effect(&self) -> Option<String> {
        let prefix_weight = self.prefix_weight.filter(|_| !self.is_by_load_alone());
        let settings = [
            ("prefix_weight", prefix_weight),
            ("queue_weight", self.queue_weight),
            ("running_weight", self.running_weight),
            ("kv_weight", self.kv_weight),
            ("saved_factor", self.saved_factor),
            ("slack_tokens", self.slack_tokens),
            ("running_tokens", self.running_tokens),
        ];
        let set = settings.iter().filter(|(_, value)| value.is_some());
        let names: Vec<_> = set.map(|(name, _)| format!("epp.policy.{name}")).collect();
        (!names.is_empty()).then(|| {
            format!(
                "without effect, leave out: {}. Endpoints are picked by their cost in seconds",
                names.join(", ")
            )
        })
    }

    pub(super) fn check(&self, mistakes: &mut Mistakes) {
        if self.prefill_rate == 0 {
            mistakes.push("prefill_rate", 0, "tokens per second, at least 1");
        }
        for (key, value) in [
            ("others_share", self.others_share),
            ("near_tie", self.near_tie),
            ("saturated_kv_usage", self.saturated_kv_usage),
        ] {
            if !(0.0..=1.0).contains(&value) {
                mistakes.push(key, value, "a number from 0 to 1");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_settings_are_accepted_and_said_to_do_nothing() {
        assert_eq!(PolicySection::default().without_effect(), None);
        let old = PolicySection {
            prefix_weight: Some(3.0),
            slack_tokens: Some(2_048.0),
            ..PolicySection::default()
        };
        let said = old.without_effect().unwrap();
        assert!(
            said.contains("epp.policy.prefix_weight, epp.policy.slack_tokens."),
            "{said}"
        );
        assert_eq!(old.policy(), Policy::default());
    }

    #[test]
    fn a_prefix_weight_of_0_still_picks_by_load_alone() {
        let old = PolicySection {
            prefix_weight: Some(0.0),
            ..PolicySection::default()
        };
        assert!(old.policy().by_load_alone && old.without_effect().is_none());
    }
}
