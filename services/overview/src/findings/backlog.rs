//! Checks of the pickers' queues and the engines' capacity.

use std::collections::BTreeSet;

use common_server::finding::{Finding, FindingKind, Level, some_names};

use crate::cluster::{Backlog, SaturatedModel, ThrashingModel};
use crate::names::FIXED_POOL;

/// A request that has waited this long at a picker is worth a finding.
const LONG_WAIT_S: u64 = 5;

/// One finding for each model that is saturated, or whose requests wait long. Both together are an error.
/// Another is for a model whose conversations evict each other.
pub(super) fn diagnose(backlog: &Backlog) -> Vec<Finding> {
    let waiting_long = backlog
        .waiting
        .iter()
        .filter(|queued| queued.longest_wait_s >= LONG_WAIT_S);
    let saturated = backlog.saturated.iter().map(|saturated| &saturated.model);

    let models: BTreeSet<_> = waiting_long
        .map(|queued| &queued.model)
        .chain(saturated)
        .collect();
    models
        .into_iter()
        .map(|model| of_model(backlog, model))
        .chain(backlog.thrashing.values().map(of_thrashing))
        .collect()
}

fn of_thrashing(thrashing: &ThrashingModel) -> Finding {
    Finding {
        level: Level::Warning,
        kind: FindingKind::CacheThrashing,
        subject: match thrashing.model.as_str() {
            "" => "caches".to_owned(),
            model => format!("caches of {model}"),
        },
        seen: format!(
            "conversations evict each other: their contexts need {} % of the caches, and computing \
             them again takes {} % of the engines' time",
            thrashing.live_percent, thrashing.lost_percent
        ),
        expected: "each turn finds its context cached".to_owned(),
        fix: "add engines or cache, or let new conversations wait for room with --admit-by-cache \
                 (epp.flow_control.by_cache)"
            .to_owned(),
    }
}

fn of_model(backlog: &Backlog, model: &str) -> Finding {
    let saturated: Vec<_> = backlog
        .saturated
        .iter()
        .filter(|saturated| saturated.model == model)
        .collect();
    let queued = backlog.waiting.iter().find(|queued| queued.model == model);
    let waits_long = queued.is_some_and(|queued| queued.longest_wait_s >= LONG_WAIT_S);

    let mut seen = Vec::new();
    if !saturated.is_empty() {
        seen.push(format!("all engines{} are saturated", in_pools(&saturated)));
    }
    if let Some(queued) = queued {
        seen.push(format!(
            "{} requests wait at pickers, the oldest for {} s",
            queued.requests, queued.longest_wait_s
        ));
    }

    let held = queued.map_or(0, |queued| queued.held);
    if held > 0 {
        seen.push(format!("{held} of them wait for room in the caches"));
    }

    let fix = if saturated.is_empty() && held > 0 {
        "add engines or cache; kvatlas_epp_engines_needed says how many engines the conversations need"
    } else if saturated.is_empty() {
        "see whether an engine of the model is up, and whether a tenant is at its limit \
         (epp.flow_control), or an API key at its own (requests=)"
    } else {
        "add engines, or send less; epp.policy.saturated_waiting and saturated_kv_usage say when an \
         engine is saturated"
    };
    Finding {
        level: if waits_long && !saturated.is_empty() {
            Level::Error
        } else {
            Level::Warning
        },
        kind: FindingKind::RequestsWaiting,
        subject: match model {
            "" => "requests".to_owned(),
            model => format!("requests for {model}"),
        },
        seen: seen.join("; "),
        expected: "an engine that has capacity for the next request".to_owned(),
        fix: fix.to_owned(),
    }
}

/// A fixed list of endpoints has no name that an operator would know.
fn in_pools(saturated: &[&SaturatedModel]) -> String {
    let names = saturated.iter().map(|saturated| saturated.pool.as_str());
    let names: Vec<_> = names.filter(|name| *name != FIXED_POOL).collect();
    if names.is_empty() {
        return String::new();
    }
    format!(" of pool {}", some_names(&names))
}

#[cfg(test)]
mod tests {
    use router_decision::QueuedModel;

    use super::*;

    fn level(is_saturated: bool, longest_wait_s: u64) -> Option<Level> {
        let mut backlog = Backlog::default();
        backlog.waiting.push(QueuedModel {
            model: "m".to_owned(),
            requests: 3,
            held: 0,
            longest_wait_s,
        });
        if is_saturated {
            backlog.saturated.insert(SaturatedModel {
                model: "m".to_owned(),
                pool: "n/p".to_owned(),
            });
        }
        diagnose(&backlog).first().map(|finding| finding.level)
    }

    #[test]
    fn backlog_findings_name_full_caches_with_and_without_cache_admission() {
        let mut backlog = Backlog::default();
        let thrashing = ThrashingModel {
            model: "m".to_owned(),
            live_percent: 140,
            lost_percent: 65,
        };
        backlog.thrashing.insert("m".to_owned(), thrashing);
        backlog.waiting.push(QueuedModel {
            model: "n".to_owned(),
            requests: 3,
            held: 2,
            longest_wait_s: 20,
        });

        let [held, thrashing] = &diagnose(&backlog)[..] else {
            panic!("expected one finding for each model");
        };
        assert!(held.seen.ends_with("2 of them wait for room in the caches"));
        assert!(held.fix.starts_with("add engines or cache"));
        assert!(thrashing.seen.contains("140 % of the caches"));
        assert!(thrashing.fix.contains("--admit-by-cache"));
    }

    #[test]
    fn saturation_and_a_long_wait_are_warnings_and_together_an_error() {
        assert_eq!(level(false, 4), None);
        assert_eq!(level(true, 4), Some(Level::Warning));
        assert_eq!(level(false, 5), Some(Level::Warning));
        assert_eq!(level(true, 5), Some(Level::Error));
    }
}
