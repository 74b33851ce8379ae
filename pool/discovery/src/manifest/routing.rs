//! How requests to a pool are routed: `InferenceTrafficPolicy`, `InferenceModel`,
//! `InferenceModelRewrite`.

use std::collections::BTreeSet;

use serde_json::Value;

use super::node::{ManifestFields, ManifestNode};
use crate::view::{
    Criticality, DeclaredBlockHashing, EstimatedRoutingParameters, ModelRoutingRule, Strategy,
    TargetModel,
};

/// The largest plausible block size, in tokens.
const BLOCK_TOKENS_MAX: u32 = 65_536;
/// The largest `PYTHONHASHSEED`.
const HASH_SEED_MAX: i64 = 4_294_967_295;
/// GIE's limit on the targets of one model.
const TARGETS_MAX: usize = 10;
/// GIE's limit on a weight.
const WEIGHT_MAX: u32 = 1_000_000;
/// The limit on the rules of an InferenceModelRewrite, and on the matches and targets of a rule.
const REWRITES_MAX: usize = 1_000;

/// One rule of an InferenceModelRewrite.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct RewriteRule {
    /// The model names that the rule matches. Empty if it matches every name.
    pub(crate) models: Vec<String>,
    /// Empty if requests keep their model name.
    pub(crate) targets: Vec<TargetModel>,
}

/// What an InferenceTrafficPolicy asks for.
pub(super) fn traffic_policy(spec: &mut ManifestFields<'_>) -> Strategy {
    const SPLIT: &str = "not supported; accepted: single, beside labels llm-d.ai/role on pods for prefill and decode";
    spec.required("profile").fields(|profile| {
        profile.unsupported("pd", SPLIT);
        profile.unsupported("disaggregated", SPLIT);
        profile.required("single").fields(|single| {
            let policy = single.required("trafficPolicy");
            policy.fields(|policy| policy.required("prefixCache").fields(prefix_cache))
        })
    })
}

fn prefix_cache(fields: &mut ManifestFields<'_>) -> Strategy {
    let modes = [
        ("tracking", true),
        ("estimate", false),
        ("estimation", false),
    ];
    let is_tracking = fields.required("mode").choice(&modes);
    if !is_tracking {
        fields.unsupported("trackingConfig", "belongs to mode tracking; remove it");
        return Strategy::Estimated(EstimatedRoutingParameters::default());
    }

    let tracking = fields.optional("trackingConfig").fields(|config| {
        let indexer = config.optional("indexerConfig");
        indexer.fields(|config| {
            config
                .optional("tokenProcessorConfig")
                .fields(token_processor)
        })
    });
    Strategy::Tracking(tracking)
}

fn token_processor(config: &mut ManifestFields<'_>) -> DeclaredBlockHashing {
    let block_size = config.optional("blockSize").present();
    let hash_seed = config.optional("hashSeed").present();
    let model = config.optional("model").present();
    DeclaredBlockHashing {
        block_size: block_size.map(|node| node.number(1..=BLOCK_TOKENS_MAX)),
        hash_seed: hash_seed.map(|node| self::hash_seed(&node)),
        model: model.map(|node| node.text().to_owned()),
    }
}

/// A `PYTHONHASHSEED`, as a number or a string. The engine hashes the text, so `042` would differ
/// from `42` and is rejected.
fn hash_seed(node: &ManifestNode<'_>) -> u64 {
    let number = match node.value() {
        Some(Value::String(text)) => text
            .parse::<i64>()
            .ok()
            .filter(|number| number.to_string() == *text),
        value => value.and_then(Value::as_i64),
    };
    if let Some(seed @ 0..=HASH_SEED_MAX) = number {
        return seed.unsigned_abs();
    }

    node.expected(&format!(
        "PYTHONHASHSEED as a whole number from 0 to {HASH_SEED_MAX}, or that number as a text \
         without leading zeros or signs"
    ));
    0
}

/// What an InferenceModel says of the model that it names.
pub(super) fn model_rule(spec: &mut ManifestFields<'_>) -> ModelRoutingRule {
    let criticality = spec.optional("criticality").present();
    let criticality = criticality.map(|node| {
        node.choice(&[
            ("Critical", Criticality::Critical),
            ("Standard", Criticality::Standard),
            ("Sheddable", Criticality::Sheddable),
        ])
    });
    ModelRoutingRule {
        criticality: criticality.unwrap_or_default(),
        targets: targets_of(&spec.optional("targetModels"), "name", TARGETS_MAX),
    }
}

/// The rules of an InferenceModelRewrite, in order of precedence.
pub(super) fn rewrite_rules(spec: &mut ManifestFields<'_>) -> Vec<RewriteRule> {
    let rules = spec.required("rules").items(REWRITES_MAX);
    rules.iter().map(rewrite_rule).collect()
}

fn rewrite_rule(rule: &ManifestNode<'_>) -> RewriteRule {
    rule.fields(|fields| {
        let matches = fields.optional("matches").items(REWRITES_MAX);
        RewriteRule {
            models: matches.iter().map(matched_model).collect(),
            targets: targets_of(&fields.optional("targets"), "modelRewrite", REWRITES_MAX),
        }
    })
}

fn matched_model(item: &ManifestNode<'_>) -> String {
    item.fields(|fields| {
        fields.required("model").fields(|model| {
            model.optional("type").choice(&[("Exact", ())]);
            model.required("value").text().to_owned()
        })
    })
}

fn targets_of(node: &ManifestNode<'_>, name_field: &'static str, limit: usize) -> Vec<TargetModel> {
    let mut targets = Vec::new();
    let mut names = BTreeSet::new();
    let mut weighted = 0;
    for item in node.items(limit) {
        let (name, weight) = item.fields(|fields| {
            let weight = fields.optional("weight").present();
            (fields.required(name_field).text(), weight)
        });
        if !names.insert(name) {
            item.wrong(format!("the target {name:?} comes twice"));
        }
        if weight.is_some() {
            weighted += 1;
        }
        targets.push(TargetModel {
            name: name.to_owned(),
            weight: weight.map_or(1, |weight| weight.number(0..=WEIGHT_MAX)),
        });
    }

    if weighted > 0 && weighted < targets.len() {
        node.wrong("some targets have a weight and some have none; accepted: all or none");
    } else if weighted > 0 && targets.iter().all(|target| target.weight == 0) {
        node.wrong("the sum of the weights is 0; give one target a weight above 0");
    }
    targets
}
