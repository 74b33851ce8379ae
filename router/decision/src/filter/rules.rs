//! The rules by which an engine is eligible for a request.
//!
//! To add a filter, choose its kind:
//!
//! - A constraint, such as a required label, holds even if it leaves no engine. It goes into
//!   [`Requirements::permits`], and the top of `request/requirements.rs` has the steps.
//! - A preference is a step of [`decode_engines`] that calls [`keep_best`], and so never leaves none.
//!   The list of models of an engine that checks names is such a hint.
//!
//! A rule learns about the request from [`Requirements`] only. It must not read an engine's load, which
//! is a cost: large pools cache the result, and notice only changes of members, health tiers, models
//! and weights.

use std::sync::Arc;

use common_openai::{Refused, RefusedKind};
use hashbrown::HashMap;
use pool_monitor::{
    AsleepAwakeEngineCounts, Engine, EngineState, Engines, HealthTier, PoolSnapshot,
};

use super::names;
use crate::needs_prefill;
use crate::refusals::{model_away, no_endpoint};
use crate::request::{Purpose, Requirements};

/// Those of `engines` that the request may touch at all, in the same order.
pub(super) fn permitted<'a>(
    engines: &'a [Arc<Engine>],
    requirements: &Requirements,
) -> Vec<&'a Arc<Engine>> {
    engines
        .iter()
        .filter(|engine| requirements.permits(engine))
        .collect()
}

/// The engines that may answer the request, in the pool's order. Never empty. Without disaggregated
/// prefill, every engine is a decode engine.
pub(super) fn decode_engines<'a>(
    monitor: &Engines,
    snapshot: &'a PoolSnapshot,
    requirements: &Requirements,
) -> Result<Vec<&'a Arc<Engine>>, Refused> {
    let mut in_subset = Vec::from_iter(&snapshot.engines);
    in_subset.retain(|engine| requirements.is_in_subset(engine));
    if in_subset.is_empty() {
        return Err(no_endpoint(&snapshot.view));
    }

    in_subset.retain(|engine| !engine.is_worker());
    if in_subset.is_empty() {
        let message = "only workers of engines on several nodes are ready: see `kvatlas pool`";
        return Err(Refused::new(RefusedKind::NoEndpoint, message));
    }

    let mut eligible = in_subset.clone();
    eligible.retain(|engine| requirements.permits(engine));
    names::check(&in_subset, &eligible, requirements)?;

    keep_serving_model(&mut eligible, monitor, requirements)?;
    keep_best(&mut eligible, Engine::has_unlisted_role);
    keep_paired(&mut eligible, snapshot, requirements);
    keep_healthiest(&mut eligible, requirements.purpose)?;
    keep_known_weights(&mut eligible, snapshot);
    Ok(eligible)
}

/// The engines that may compute the prompt for another. Only healthy ones are included, because most
/// decode engines can compute the prompt themselves.
pub(super) fn prefill_engines<'a>(
    snapshot: &'a PoolSnapshot,
    requirements: &Requirements,
) -> Vec<&'a Arc<Engine>> {
    let mut eligible = permitted(&snapshot.prefill, requirements);

    eligible.retain(|engine| {
        // An engine that also answers requests gets its half-open probes that way.
        let awaits_probe = engine.is_half_open() && !engine.endpoint.only_prefills();
        engine.health_tier() == HealthTier::Healthy && !awaits_probe
    });

    // A name that no engine lists may be an adapter, which prefill engines load as well as the others.
    let model = &requirements.model;
    let all_lack_model = keep_best(&mut eligible, |engine| lacks(engine, model)) == Some(true);
    let has_model = |engine: &Arc<Engine>| engine.has_model(model) == Some(true);
    if all_lack_model && snapshot.engines.iter().any(has_model) {
        eligible.clear();
    }

    keep_known_weights(&mut eligible, snapshot);
    eligible
}

/// The prefill engines for a decode engine that cannot do without one. Whatever other requests have met
/// there must not stop this one.
pub(super) fn last_resort_prefill_engines<'a>(
    snapshot: &'a PoolSnapshot,
    requirements: &Requirements,
) -> Vec<&'a Arc<Engine>> {
    let engines = snapshot.prefill.iter();
    engines
        .filter(|engine| may_prefill(engine, requirements))
        .collect()
}

pub(super) fn may_prefill(engine: &Engine, requirements: &Requirements) -> bool {
    requirements.permits(engine) && !engine.is_down() && !lacks(engine, &requirements.model)
}

/// Whether a prefill engine works that may have the weights of `decode`.
pub(super) fn has_partner(
    decode: &Engine,
    snapshot: &PoolSnapshot,
    requirements: &Requirements,
) -> bool {
    let mut engines = snapshot.prefill.iter();
    engines
        .any(|prefill| prefill.may_share_cache_with(decode) && may_prefill(prefill, requirements))
}

/// Drops the engines that need a prefill engine, and whose revision has none.
fn keep_paired(
    engines: &mut Vec<&Arc<Engine>>,
    snapshot: &PoolSnapshot,
    requirements: &Requirements,
) {
    if snapshot.prefill.is_empty() || requirements.purpose != Purpose::Inference {
        return;
    }

    let mut is_unpaired = HashMap::new();
    keep_best(engines, |decode| {
        if !needs_prefill(decode) {
            return false;
        }
        *is_unpaired
            .entry((decode.weights(), decode.has_known_weights()))
            .or_insert_with(|| !has_partner(decode, snapshot, requirements))
    });
}

/// An engine that has just started would be paired blindly, so it waits for its first check.
fn keep_known_weights(engines: &mut Vec<&Arc<Engine>>, snapshot: &PoolSnapshot) {
    if !snapshot.prefill.is_empty() {
        keep_best(engines, |engine| !engine.has_known_weights());
    }
}

/// Drops the engines whose list lacks the model, unless that leaves none that is likely to serve it.
fn keep_serving_model(
    engines: &mut Vec<&Arc<Engine>>,
    monitor: &Engines,
    requirements: &Requirements,
) -> Result<(), Refused> {
    let model = &requirements.model;
    let all_list_model = || {
        let shared_list = monitor.same_models();
        shared_list.is_some_and(|list| list.find(model).is_some())
    };
    if model.is_empty() || all_list_model() {
        return Ok(());
    }

    let is_likely = |engine: &&Arc<Engine>| match engine.has_model(model) {
        Some(is_listed) => is_listed || engine.loads_on_demand(model),
        None => engine.health_tier() < HealthTier::LastResort,
    };
    if engines.iter().any(is_likely) {
        // That engine may have unloaded the model since.
        keep_best(engines, |engine| lacks(engine, model));
    } else if monitor.away(model) == Some(true) {
        return Err(model_away(model));
    } else if requirements.means_default_model() {
        keep_best(engines, Engine::checks_names);
    } else if model.contains(':') {
        keep_best(engines, |engine| {
            let models = engine.models();
            models.is_none_or(|models| models.adapter_in(model).is_none())
        });
    }
    Ok(())
}

/// Keeps the best health tier. A request that wakes an engine prefers those that sleep.
fn keep_healthiest(engines: &mut Vec<&Arc<Engine>>, purpose: Purpose) -> Result<(), Refused> {
    match purpose {
        Purpose::Inference => {
            if keep_best(engines, Engine::health_tier) == Some(HealthTier::Excluded) {
                let message = "every engine for this request sleeps: wake one up";
                return Err(Refused::new(RefusedKind::NoEndpoint, message));
            }
        }
        Purpose::Wake => {
            keep_best(engines, |engine| engine.state() != EngineState::Asleep);
        }
        Purpose::Other => {
            // The outcome of such a request is not judged, so it cannot be a half-open probe.
            keep_best(engines, |engine| match engine.health_tier() {
                HealthTier::Healthy if engine.is_half_open() => HealthTier::LastResort,
                tier => tier,
            });
        }
    }
    Ok(())
}

/// Keeps the engines whose context can take the prompt and a reply. If there is none, the longest
/// contexts stay, and the client gets the engine's own refusal. This rule runs after scoring, which
/// counts the prompt's tokens.
pub(super) fn keep_fitting(engines: &mut Vec<Arc<Engine>>, model: &str, prompt_tokens: u32) {
    let needed = context_needed(prompt_tokens);
    keep_best(engines, |engine| {
        needed.saturating_sub(context_length(engine, model))
    });
}

/// Includes a margin, because the count may be an estimate.
pub(super) fn context_needed(prompt_tokens: u32) -> u32 {
    prompt_tokens.saturating_add(prompt_tokens / 4)
}

/// An unknown length counts as endless.
pub(super) fn context_length(engine: &Engine, model: &str) -> u32 {
    engine.context(model).unwrap_or(u32::MAX)
}

/// Whether the engine has a list of models without this one, and would not load it on demand.
pub(super) fn lacks(engine: &Engine, model: &str) -> bool {
    engine.has_model(model) == Some(false) && !engine.loads_on_demand(model)
}

/// How many engines for the request sleep, of any role, and how many of the `eligible` ones are awake.
pub(super) fn sleep_counts(
    snapshot: &PoolSnapshot,
    requirements: &Requirements,
    eligible: &[Arc<Engine>],
) -> AsleepAwakeEngineCounts {
    if requirements.purpose != Purpose::Inference {
        return AsleepAwakeEngineCounts::default();
    }

    // The tier is read first, because the state takes a lock.
    let is_awake = |engine: &Engine| engine.health_tier() < HealthTier::LastResort;
    let model = &requirements.model;
    let has_model = |engine: &Engine| !lacks(engine, model);
    let is_any_model = model.is_empty() || !snapshot.engines.iter().any(|engine| has_model(engine));
    let sleeps = |engine: &&Arc<Engine>| {
        !is_awake(engine)
            && engine.is_asleep()
            && requirements.permits(engine)
            && (is_any_model || has_model(engine))
    };

    let only_prefill = snapshot
        .prefill
        .iter()
        .filter(|engine| engine.endpoint.only_prefills());
    let all = snapshot.engines.iter().chain(only_prefill);
    AsleepAwakeEngineCounts {
        asleep: all.filter(sleeps).count(),
        awake: eligible.iter().filter(|engine| is_awake(engine)).count(),
    }
}

/// Whether the model may be an adapter that is new, or that the `eligible` engines load on demand.
pub(super) fn may_be_new_adapter(
    snapshot: &PoolSnapshot,
    model: &str,
    eligible: &[Arc<Engine>],
) -> bool {
    let may_have_it = |engine: &Arc<Engine>| lacks(engine, model) && engine.may_have_new_adapters();
    let lists_model = |engine: &Arc<Engine>| engine.lists(model) == Some(true);

    !model.is_empty()
        && !snapshot.destinations().any(lists_model)
        && eligible.iter().any(may_have_it)
}

/// Keeps the engines with the least key, and returns that key. Each key is read once, because the
/// monitor may change it at any time.
pub(crate) fn keep_best<E, K>(
    engines: &mut Vec<E>,
    mut key_of: impl FnMut(&Engine) -> K,
) -> Option<K>
where
    E: AsRef<Engine>,
    K: Ord + Copy,
{
    let keys: Vec<_> = engines
        .iter()
        .map(|engine| key_of(engine.as_ref()))
        .collect();
    let least = keys.iter().min().copied();

    let mut keys = keys.into_iter();
    engines.retain(|_| keys.next() == least);
    least
}
