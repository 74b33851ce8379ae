//! Chooses among the targets of a traffic split, by which of them have an engine.
//!
//! A busy target keeps its conversations. If a target's last engine fails before the response
//! begins, the gateway retries with the next target. The first try still counts as an error of the
//! first target.

use pool_discovery::TargetModel;

use super::supply::{ModelAvailability, Supply};
use crate::RouteRequest;
use crate::request::{ParsedRequest, Requirements};

/// Takes the conversation's first target that has a working engine, and the second as its fallback.
pub(super) fn choose_target(
    supply: &dyn Supply,
    pool: Option<usize>,
    route: &RouteRequest,
    request: &mut ParsedRequest<'_>,
) {
    let split = std::mem::take(&mut request.model.split);
    if split.is_empty() {
        return;
    }

    let requirements = Requirements::of(pool, route, request);
    let (weighted, weightless) = split.split_at(split.partition_point(|target| target.weight > 0));
    let mut served = with_availability(supply, weighted, &requirements, ModelAvailability::Served);
    let chosen = served
        .next()
        .or_else(|| last_resort(supply, weighted, weightless, &requirements));

    if let Some(target) = chosen {
        request.model.renamed = target != request.named_model();
        request.model.target = target;
        request.model.fallback = served.next();
    }
}

/// The target of a request for which none of the `weighted` targets is served.
fn last_resort(
    supply: &dyn Supply,
    weighted: &[TargetModel],
    weightless: &[TargetModel],
    requirements: &Requirements,
) -> Option<String> {
    let first = |targets: &[TargetModel], requirements: &Requirements, wanted| {
        with_availability(supply, targets, requirements, wanted).next()
    };

    // A stored response ties its conversation to one engine, also when that engine's model has lost its share.
    let is_tied = requirements
        .without_subset()
        .is_some_and(|untied| first(weighted, &untied, ModelAvailability::Served).is_some());
    if is_tied && let Some(target) = first(weightless, requirements, ModelAvailability::Served) {
        return Some(target);
    }

    // The request then waits or gets 503, where an unknown name would get 404.
    first(weighted, requirements, ModelAvailability::Expected)
}

fn with_availability(
    supply: &dyn Supply,
    targets: &[TargetModel],
    requirements: &Requirements,
    wanted: ModelAvailability,
) -> impl Iterator<Item = String> {
    let mut requirements = requirements.clone();
    targets.iter().filter_map(move |target| {
        requirements.model.clone_from(&target.name);
        (supply.availability(&requirements) == wanted).then(|| target.name.clone())
    })
}
