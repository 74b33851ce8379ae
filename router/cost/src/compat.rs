//! The settings of the first release, which picked by weighted scores. Its configuration files must
//! still load, so seven settings of `epp.policy` are accepted and printed. Only `prefix_weight: 0`
//! has an effect.
//!
//! The fields themselves are the last ones of [`Policy`]. They cannot be a struct of their own,
//! because serde's `flatten` does not work together with `deny_unknown_fields`.

use crate::policy::Policy;

impl Policy {
    /// Whether cached prefixes are ignored.
    pub(crate) fn is_by_load_alone(&self) -> bool {
        self.prefix_weight == Some(0.0)
    }

    /// A note on the settings that are set but have no effect.
    pub fn without_effect(&self) -> Option<String> {
        let ignores_prefix_weight = self.prefix_weight.is_some() && !self.is_by_load_alone();
        let settings = [
            ("prefix_weight", ignores_prefix_weight),
            ("queue_weight", self.queue_weight.is_some()),
            ("running_weight", self.running_weight.is_some()),
            ("kv_weight", self.kv_weight.is_some()),
            ("saved_factor", self.saved_factor.is_some()),
            ("slack_tokens", self.slack_tokens.is_some()),
            ("running_tokens", self.running_tokens.is_some()),
        ];

        let names: Vec<_> = settings
            .iter()
            .filter(|(_, is_ignored)| *is_ignored)
            .map(|(name, _)| format!("epp.policy.{name}"))
            .collect();
        if names.is_empty() {
            return None;
        }

        Some(format!(
            "without effect, leave out: {}. Endpoints are picked by their cost in seconds",
            names.join(", ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deprecated_settings_are_accepted_and_reported_as_having_no_effect() {
        assert_eq!(Policy::default().without_effect(), None);

        let old = Policy {
            prefix_weight: Some(3.0),
            slack_tokens: Some(2_048.0),
            ..Policy::default()
        };

        let said = old.without_effect().unwrap();
        assert!(
            said.contains("epp.policy.prefix_weight, epp.policy.slack_tokens."),
            "{said}"
        );
        assert!(!old.is_by_load_alone());
    }

    #[test]
    fn a_prefix_weight_of_0_still_picks_by_load_alone() {
        let old = Policy {
            prefix_weight: Some(0.0),
            ..Policy::default()
        };
        assert!(old.is_by_load_alone() && old.without_effect().is_none());
    }
}
