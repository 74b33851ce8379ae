//! The engines that a request may go to.
//!
//! Lists of models say where to try first. They may cost a cache hit, never a request.

use std::sync::Arc;

use hashbrown::HashSet;
use router_discovery::PoolView;
use router_monitor::{Engine, EngineState, Engines, HealthTier, Roster};

use crate::Subset;
use router_openai::truncated;
use router_openai::{Refused, RefusedKind};

/// The last parts of the paths that end a sleep or a pause.
const WAKING: [&str; 4] = [
    "/wake_up",
    "/resume",
    "/continue_generation",
    "/resume_memory_occupation",
];

/// What a request needs of an engine.
#[derive(Clone, Copy)]
pub(crate) struct Need<'a> {
    pub(crate) subset: &'a Subset,
    /// Empty where none was read.
    pub(crate) model: &'a str,
    /// The path, if it is not one of the API that is read.
    pub(crate) other_path: Option<&'a str>,
}

/// The engines with the best standing among those that the subset allows and that list the model, in
/// the pool's order. Never empty.
pub(crate) fn eligible<'a>(
    engines: &Engines,
    roster: &'a Roster,
    need: Need<'_>,
) -> Result<Vec<&'a Arc<Engine>>, Refused> {
    let mut eligible = allowed(&roster.engines, need.subset);
    if eligible.is_empty() {
        return Err(no_endpoint(&roster.view));
    }
    let model = need.model;
    let same = engines.same_models();
    if !model.is_empty() && same.is_none_or(|same| same.find(model).is_none()) {
        let lists = |engine: &&Arc<Engine>| engine.lists(model);
        let may_serve = |engine: &&Arc<Engine>| lists(engine) != Some(false);
        let is_usable = |engine: &&Arc<Engine>| engine.health_tier() < HealthTier::LastResort;
        let is_hint = |engine: &&Arc<Engine>| lists(engine).unwrap_or_else(|| is_usable(engine));
        if eligible.iter().any(is_hint) {
            eligible.retain(may_serve);
        } else if engines.away(model) == Some(true) {
            // Some engines would answer with another model.
            return Err(model_away(model));
        }
    }
    if need.other_path.is_some_and(is_waking) {
        prefer(&mut eligible, |engine| {
            engine.state() != EngineState::Asleep
        });
        return Ok(eligible);
    }
    let best = prefer(&mut eligible, |engine| match engine.health_tier() {
        // The outcome of such a request is not judged, so it is no trial.
        HealthTier::Open if need.other_path.is_some() && engine.is_half_open() => {
            HealthTier::LastResort
        }
        standing => standing,
    });
    if best == Some(HealthTier::Closed) && need.other_path.is_none() {
        let message = "every engine for this request sleeps: wake one up";
        return Err(Refused::new(RefusedKind::NoEndpoint, message));
    }
    Ok(eligible)
}

pub(crate) fn is_waking(path: &str) -> bool {
    WAKING.iter().any(|waking| path.ends_with(waking))
}

/// Keeps the engines with the least key, and returns that key. Each key is read once, because it may
/// change at any time.
fn prefer<K: Ord + Copy>(engines: &mut Vec<&Arc<Engine>>, key: impl Fn(&Engine) -> K) -> Option<K> {
    let keys: Vec<_> = engines.iter().map(|engine| key(engine)).collect();
    let least = keys.iter().min().copied();
    let mut keys = keys.into_iter();
    engines.retain(|_| keys.next() == least);
    least
}

/// Keeps the engines whose context has room for the prompt and a reply. If there is none, the
/// longest contexts stay, and an engine's own refusal passes.
pub(crate) fn keep_fitting(engines: &mut Vec<&Arc<Engine>>, model: &str, prompt_tokens: u32) {
    let needed = context_needed(prompt_tokens);
    prefer(engines, |engine| {
        needed.saturating_sub(engine.context(model).unwrap_or(u32::MAX))
    });
}

/// With a margin, because the count may be an estimate.
pub(crate) fn context_needed(prompt_tokens: u32) -> u32 {
    prompt_tokens.saturating_add(prompt_tokens / 4)
}

/// Prefill engines for the model. Only those that work are included, because the decode engine can
/// compute the prompt itself.
pub(crate) fn eligible_for_prefill<'a>(roster: &'a Roster, need: Need<'_>) -> Vec<&'a Arc<Engine>> {
    let mut eligible = allowed(&roster.prefill, need.subset);
    // An engine that also answers requests gets its trials that way.
    let waits_for_trial = |it: &Engine| it.is_half_open() && !it.endpoint.only_prefills();
    eligible.retain(|engine| engine.health_tier() == HealthTier::Open && !waits_for_trial(engine));
    let lacks = |engine: &Engine| engine.lists(need.model) == Some(false);
    let is_listed = |engine: &Arc<Engine>| engine.lists(need.model) == Some(true);
    if prefer(&mut eligible, lacks) == Some(true) && roster.engines.iter().any(is_listed) {
        eligible.clear();
    }
    eligible
}

/// The engines that the subset allows, in the same order.
pub fn allowed<'a>(engines: &'a [Arc<Engine>], subset: &Subset) -> Vec<&'a Arc<Engine>> {
    let entries = match subset {
        Subset::Only(entries) if !engines.is_empty() => entries.iter(),
        _ => return engines.iter().collect(),
    };
    let entries: HashSet<_> = entries
        .map(|entry| (entry.ip.to_canonical(), entry.port))
        .collect();
    let engines = engines.iter().filter(|engine| {
        let (ip, port) = (
            engine.id.address.ip().to_canonical(),
            engine.id.address.port(),
        );
        entries.contains(&(ip, None)) || entries.contains(&(ip, Some(port)))
    });
    engines.collect()
}

pub fn model_away(model: &str) -> Refused {
    let model = truncated(model);
    let message = format!("the engines of the model `{model}` have left the pool: try again");
    Refused::new(RefusedKind::NoEndpoint, message)
}

pub(crate) fn no_endpoint(view: &PoolView) -> Refused {
    let message = if view.endpoints.is_empty() && !view.prefill_endpoints.is_empty() {
        "only prefill endpoints are ready: the pool needs one whose llm-d.ai/role is decode"
    } else if view.endpoints.is_empty() {
        "no endpoint of the pool is ready"
    } else {
        "no ready endpoint of the pool is in the gateway's subset"
    };
    Refused::new(RefusedKind::NoEndpoint, message)
}

pub fn unknown_model(model: &str) -> Refused {
    let model = truncated(model);
    let message = format!("the model `{model}` does not exist: GET /v1/models lists those that do");
    Refused::new(RefusedKind::UnknownModel, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SubsetEntry;

    fn only(entries: &[(&str, Option<u16>)]) -> Subset {
        let entries = entries.iter().map(|(ip, port)| SubsetEntry {
            ip: ip.parse().unwrap(),
            port: *port,
        });
        Subset::Only(entries.collect())
    }

    #[test]
    fn a_subset_is_never_left() {
        let engines = ["10.0.0.1:80", "10.0.0.1:81", "10.0.0.2:80", "[fd00::1]:80"];
        let engines = engines.map(|at| Engine::at(at.parse().unwrap()));
        let picked = |subset: &Subset| -> Vec<String> {
            allowed(&engines, subset)
                .iter()
                .map(|e| e.to_string())
                .collect()
        };
        assert_eq!(picked(&Subset::Whole).len(), 4);
        assert_eq!(picked(&only(&[])), Vec::<String>::new());
        assert_eq!(picked(&only(&[("10.0.0.9", None)])), Vec::<String>::new());
        let whole_address = only(&[("10.0.0.1", None)]);
        assert_eq!(picked(&whole_address), ["10.0.0.1:80", "10.0.0.1:81"]);
        let one_port = only(&[("10.0.0.1", Some(81)), ("10.0.0.2", Some(81))]);
        assert_eq!(picked(&one_port), ["10.0.0.1:81"]);
        assert_eq!(picked(&only(&[("fd00::1", Some(80))])), ["[fd00::1]:80"]);
        assert_eq!(picked(&only(&[("::ffff:10.0.0.2", None)])), ["10.0.0.2:80"]);
    }
}
