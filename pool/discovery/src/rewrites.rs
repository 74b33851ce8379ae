//! The setting `epp.rewrites`: model rewrites that need no manifests.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use common_server::config::ValidationErrors;
use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::view::{PoolView, TargetModel};

/// Stands for every name that has no rule of its own.
const ANY_NAME: &str = "*";

/// Requests cannot have a longer model name.
const NAME_BYTES_MAX: usize = 512;

/// From the name that clients use to its targets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Rewrites(BTreeMap<String, Targets>);

/// The names that engines serve, and their weights. A weight is optional only so that its absence is
/// reported: YAML reads `{v1:80}` as a name without a value, which the loader would drop.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(transparent)]
struct Targets(BTreeMap<String, Option<u32>>);

impl Rewrites {
    pub fn validate(&self, errors: &mut ValidationErrors) {
        let is_name = |name: &String| (1..=NAME_BYTES_MAX).contains(&name.len());

        for (name, Targets(weights)) in &self.0 {
            let saw = format!("{name:?}: {}", serde_json::json!(weights));
            if !is_name(name) || !weights.keys().all(is_name) {
                errors.push("rewrites", saw, "model names of 1 to 512 bytes");
            } else if name != ANY_NAME && name.contains('*') {
                errors.push(
                    "rewrites",
                    saw,
                    "an exact name, or \"*\" alone for every name",
                );
            } else if weights.values().any(Option::is_none) {
                let want = "a weight for each target, after a colon and a space: {v1: 80, v2: 20}";
                errors.push("rewrites", saw, want);
            } else if weights.values().all(|weight| *weight == Some(0)) {
                let want = "a target with a weight above 0, as in {chat: {v1: 80, v2: 20}}";
                errors.push("rewrites", saw, want);
            }
        }
    }

    /// Overrides the manifests' targets for the same names, in each of the view's pools.
    pub fn apply_to(&self, view: &mut PoolView) {
        if self.0.is_empty() {
            return;
        }

        view.has_only_configured_rules = view.models.is_empty();
        for (name, Targets(weights)) in &self.0 {
            let targets = weights.iter().map(|(name, weight)| TargetModel {
                name: name.clone(),
                weight: weight.unwrap_or(0),
            });
            if name == ANY_NAME {
                view.default_targets = targets.collect();
            } else {
                view.models.entry(name.clone()).or_default().targets = targets.collect();
            }
        }

        for pool in &mut view.pools {
            self.apply_to(Arc::make_mut(pool));
        }
    }
}

/// Not derived, so that the error for a bare name shows the expected form.
impl<'de> Deserialize<'de> for Targets {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(TargetsVisitor)
    }
}

struct TargetsVisitor;

impl<'de> Visitor<'de> for TargetsVisitor {
    type Value = Targets;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("target models with weights, as in {v2: 1} or {v1: 80, v2: 20}")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Targets, A::Error> {
        BTreeMap::deserialize(MapAccessDeserializer::new(map)).map(Targets)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> serde_json::Result<Rewrites> {
        serde_json::from_value(common_server::config::yaml::parse(text).unwrap())
    }
    use crate::{Criticality, Discovery, ModelRoutingRule, PoolControl, SystemResolver};

    #[test]
    fn rewrites_without_weights_or_with_patterns_are_invalid() {
        for (text, is_valid) in [
            ("{'*': {a: 1, b: 0}}", true),
            ("{q: {a:80, b: 20}}", false),
            ("{q: {a: 0}}", false),
            ("{'gpt-*': {a: 1}}", false),
        ] {
            let rewrites: Rewrites = parse(text).unwrap();
            let mut errors = ValidationErrors::new();
            rewrites.validate(&mut errors);
            assert_eq!(errors.is_empty(), is_valid, "{text}");
        }
    }

    #[test]
    fn rewrite_without_weights_gets_an_error_with_an_example() {
        for text in ["{q: q2}", "{q: [q2, q3]}"] {
            let error = parse(text).unwrap_err();
            assert!(error.to_string().contains("as in {v2: 1}"), "{error}");
        }
    }

    #[tokio::test]
    async fn rewrites_setting_overrides_each_pools_manifests_until_it_is_removed() {
        let rule = ModelRoutingRule {
            criticality: Criticality::Critical,
            targets: Vec::new(),
        };
        let mut manifests = PoolView {
            models: [("chat".to_owned(), rule)].into(),
            ..PoolView::default()
        };
        manifests.pools = vec![Arc::new(manifests.clone())];
        let source = Discovery::fixed(manifests.clone());
        let (_pool, control) =
            PoolControl::start(source, Vec::new(), Arc::new(SystemResolver)).await;

        control.set_rewrites(&parse("{chat: {v2: 1}, '*': {v1: 1}}").unwrap());
        let all = control.view();
        for view in [&all, &all.pools[0]] {
            assert_eq!(view.targets_of("chat")[0].name, "v2");
            assert_eq!(view.targets_of("other")[0].name, "v1");
            assert_eq!(view.models["chat"].criticality, Criticality::Critical);
        }

        control.set_rewrites(&Rewrites::default());
        assert_eq!(*control.view(), manifests);
    }
}
