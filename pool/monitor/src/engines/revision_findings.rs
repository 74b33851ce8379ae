//! Findings about decode engines whose weights no prefill engine has.

use std::sync::Arc;

use common_engine::{WeightsMatch, WeightsRevision};
use common_server::finding::{Finding, FindingKind, Level};
use hashbrown::HashMap;

use crate::{Engine, PoolSnapshot};

/// Each finding comes with the name of its decode engine.
pub(super) fn unmatched_decode_engines(pool: &PoolSnapshot) -> Vec<(String, Finding)> {
    let mut found = Vec::new();
    if pool.prefill.is_empty() {
        return found;
    }

    let mut closest_by_revision = HashMap::new();
    for decode in pool
        .engines
        .iter()
        .filter(|engine| engine.has_known_weights())
    {
        let Some(model) = base_model(decode) else {
            continue;
        };

        let closest = *closest_by_revision
            .entry((model, decode.weights()))
            .or_insert_with_key(|(model, _)| closest_prefill_engine(pool, model, decode));
        if let Some(finding) = closest.and_then(|prefill| mismatch(prefill, decode)) {
            found.push((decode.endpoint.name.clone(), finding));
        }
    }
    found
}

fn base_model(engine: &Engine) -> Option<String> {
    Some(engine.models()?.base_models().next()?.id.clone())
}

fn closest_prefill_engine<'a>(
    pool: &'a PoolSnapshot,
    model: &str,
    decode: &Engine,
) -> Option<&'a Arc<Engine>> {
    pool.prefill
        .iter()
        .filter(|prefill| {
            prefill.lists(model) == Some(true) && prefill.has_known_weights() && !prefill.is_down()
        })
        .min_by_key(|prefill| prefill.compare_weights(decode))
}

fn mismatch(prefill: &Engine, decode: &Engine) -> Option<Finding> {
    let (subject, fix) = match prefill.compare_weights(decode) {
        WeightsMatch::Same => return None,
        // By equal names, an operator says that two paths hold the same files.
        WeightsMatch::Unsure if prefill.weights().label == decode.weights().label => return None,
        WeightsMatch::Unsure => (
            "prefill and decode engines whose weights may differ",
            format!(
                "these engines are paired, which gives wrong output if their weights differ. Give both \
                 engines the label {}",
                WeightsRevision::LABEL
            ),
        ),
        WeightsMatch::Different => (
            "decode engines without a prefill engine of their revision",
            format!(
                "start a prefill engine of that revision, or finish the rollout. Until then vLLM computes \
                 its prompts itself, and SGLang gets no requests. If two paths hold the same files, give \
                 both engines the same label {}, or SGLang the same --weight-version",
                WeightsRevision::LABEL
            ),
        ),
    };

    Some(Finding {
        level: Level::Warning,
        kind: FindingKind::WeightsMismatch,
        subject: subject.to_owned(),
        seen: format!(
            "the closest prefill engine for {} is {}",
            with_weights(decode),
            with_weights(prefill)
        ),
        expected: "a working prefill engine with the same weights".to_owned(),
        fix,
    })
}

fn with_weights(engine: &Engine) -> String {
    let weights = engine.weights();
    let fields = [
        ("path", &weights.root),
        ("revision", &weights.label),
        ("weight version", &weights.version),
    ];

    let known: Vec<_> = fields
        .into_iter()
        .filter_map(|(name, value)| Some(format!("{name} {:.200}", value.as_ref()?)))
        .collect();
    format!("{} ({})", engine.endpoint.name, known.join(", "))
}
