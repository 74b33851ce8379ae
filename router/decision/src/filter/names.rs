//! Refuses a request for which no engine would answer with the model that it names.
//!
//! [`Requirements::permits`] judges each engine. This file judges them together, and finds the refusal.

use std::sync::Arc;

use common_openai::{Refused, RefusedKind};
use pool_monitor::Engine;

use super::rules::lacks;
use crate::refusals::{list_awaited, unknown_model};
use crate::request::Requirements;

/// `permitted` are those of `engines` that the requirements permit.
pub(super) fn check(
    engines: &[&Arc<Engine>],
    permitted: &[&Arc<Engine>],
    requirements: &Requirements,
) -> Result<(), Refused> {
    let model = &requirements.model;
    let has_model = |engine: &&Arc<Engine>| engine.has_model(model) == Some(true);
    if requirements.means_default_model() && !engines.iter().any(has_model) {
        check_one_base_model(engines, requirements)?;
    }
    if permitted.len() == engines.len() || permitted.iter().any(|engine| !lacks(engine, model)) {
        return Ok(());
    }

    // The model's own engines cannot apply its adapter or its salt, or have restarted.
    let refusal_at = |engine: &Arc<Engine>| requirements.obstacle_at(engine);
    let own_engines = engines.iter().copied();
    if let Some(refused) = own_engines.filter(has_model).find_map(refusal_at) {
        return Err(refused);
    }

    // These engines check the name, and may load it as an adapter.
    if !permitted.is_empty() {
        return Ok(());
    }

    let mut refusals = engines.iter().copied().filter_map(refusal_at);
    let refused = refusals.find(|refused| refused.kind != RefusedKind::UnknownModel);
    Err(refused.unwrap_or_else(|| unlisted_model(engines.iter().copied(), model)))
}

/// The refusal for a name that none of `engines` lists. It is 503 while one of them may still do so.
pub fn unlisted_model<'e>(
    mut engines: impl Iterator<Item = &'e Arc<Engine>>,
    model: &str,
) -> Refused {
    match engines.find(|engine| is_awaited(engine)) {
        Some(engine) => list_awaited(model, engine),
        None => unknown_model(model),
    }
}

/// Those of `engines` that may get a request whose body no decision reads, and so none can change.
pub fn engines_for_unread_name<'e>(
    engines: &[&'e Arc<Engine>],
    model: &str,
    path: &str,
    lora_path: Option<&str>,
) -> Result<Vec<&'e Arc<Engine>>, Refused> {
    let requirements = Requirements::of_unread(path, model, lora_path);
    let mut permitted = engines.to_vec();
    permitted.retain(|engine| requirements.permits(engine));

    check(engines, &permitted, &requirements)?;
    Ok(permitted)
}

fn is_awaited(engine: &Engine) -> bool {
    !engine.is_worker() && (engine.awaits_list() || engine.awaits_served_name())
}

/// Whether a request without a name could mean several base models. The whole pool also has the models whose
/// engines are away.
#[must_use]
pub fn has_several_models(engines: &[&Arc<Engine>], is_whole_pool: bool) -> bool {
    let own_engines = || engines.iter().filter(|engine| engine.peer().is_none());
    let Some(first) = own_engines().find(|engine| engine.models().is_some()) else {
        return false;
    };

    let mut lists = own_engines().filter_map(|engine| engine.models());
    lists.any(|list| first.has_other_model_than(&list))
        || (is_whole_pool && first.pool_has_other_model())
}

/// Chance must not choose among several models.
fn check_one_base_model(
    engines: &[&Arc<Engine>],
    requirements: &Requirements,
) -> Result<(), Refused> {
    let model = &requirements.model;
    let own_engines = || engines.iter().filter(|engine| engine.peer().is_none());

    // These engines refuse `default` themselves, but not a missing name.
    let is_checked = !model.is_empty() && own_engines().all(|engine| engine.checks_names());
    if is_checked || !has_several_models(engines, !requirements.has_subset()) {
        return Ok(());
    }

    if let Some(engine) = own_engines().find(|engine| engine.awaits_served_name()) {
        return Err(list_awaited(model, engine));
    }
    let message = "the request names no model, or `default`, and the pool has several: put one of \
                   GET /v1/models into the body's `model`";
    Err(Refused::new(RefusedKind::UnusableModel, message))
}
