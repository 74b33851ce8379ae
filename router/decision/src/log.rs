//! The lines that users look for. Never a prompt, never a header beyond the
//! request's id; what clients choose is cut to a bound, and escaped by the logger.

use std::fmt;
use std::time::Duration;

use router_discovery::{Criticality, PoolEndpoint};

use crate::ask::ScoredPrompt;
use crate::pick::{Choice, Considered};
use crate::request::ReadRequest;
use crate::text::cut;

/// What users filter for, whichever front end asked.
pub(crate) const TARGET: &str = "router_ext_proc";

/// Labels printed of one endpoint.
const LABELS: usize = 32;

/// One line per routed request, and another one if its prompt was recognised. `decision` is how
/// long that took, after `queued`.
pub(crate) fn handled(
    request_id: &str,
    request: &ReadRequest<'_>,
    scored: &ScoredPrompt,
    choice: &Choice<'_>,
    decision: Duration,
    queued: Duration,
) {
    let request_id = cut(request_id);
    if let Some((ratio, threshold)) = scored.ratio_above() {
        tracing::info!(
            target: TARGET,
            {
                "x-request-id" = request_id,
                "matching ratio" = matching_ratio(ratio, threshold),
            },
            "Do prefix-aware routing!"
        );
    }
    tracing::info!(
        target: TARGET,
        {
            "x-request-id" = request_id,
            model = cut(request.named_model()),
            resolvedTargetModel = cut(request.target_model()),
            criticality = criticality(request.model.criticality),
            endpoint = Described(choice.endpoint).to_string(),
            mode = scored.mode.as_str(),
            fallback = scored.fallback,
            reason = choice.reason,
            cost = cost_line(&choice.considered),
            prefill = choice.prefill.as_ref().map(|at| tracing::field::display(at.endpoint)),
            prompt_tokens = scored.prompt_tokens,
            predicted_cached_tokens = choice.predicted[0].1,
            scorer_ms = scored.scoring.map(millis),
            decision_ms = millis(decision),
            queue_ms = (!queued.is_zero()).then(|| millis(queued)),
        },
        "Request handled"
    );
}

/// What each part cost at the endpoint, and at the next best one.
fn cost_line(considered: &[Considered]) -> String {
    match considered {
        [] => String::new(),
        [only] => only.cost.to_string(),
        [choice, next, ..] => format!("{}, next {} {}", choice.cost, next.address, next.cost),
    }
}

/// As users know it, with the space in front.
fn matching_ratio(ratio: f64, threshold: f64) -> String {
    format!(" {ratio:.2} > {threshold:.2}")
}

fn criticality(criticality: Criticality) -> &'static str {
    match criticality {
        Criticality::Sheddable => "Sheddable",
        Criticality::Standard => "Standard",
        Criticality::Critical => "Critical",
    }
}

fn millis(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e6).round() / 1e3
}

/// An endpoint as other pickers print it, so that the same searches find it.
struct Described<'a>(&'a PoolEndpoint);

impl fmt::Display for Described<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(endpoint) = self;
        // Endpoints of files and flags may be named without a namespace.
        let namespace = if endpoint.name.contains('/') {
            ""
        } else {
            "default/"
        };
        write!(
            f,
            "{{NamespacedName:{namespace}{} Address:{} Labels:map[",
            endpoint.name, endpoint.address
        )?;
        for (at, (name, value)) in endpoint.labels.iter().take(LABELS).enumerate() {
            let space = if at == 0 { "" } else { " " };
            write!(f, "{space}{name}:{value}")?;
        }
        f.write_str("]}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_reads_as_in_other_pickers() {
        let endpoint = PoolEndpoint {
            labels: [("app", "qwen"), ("zone", "b")]
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
            ..PoolEndpoint::new("default/qwen-0", "10.0.0.1:8000".parse().unwrap())
        };
        assert_eq!(
            Described(&endpoint).to_string(),
            "{NamespacedName:default/qwen-0 Address:10.0.0.1:8000 Labels:map[app:qwen zone:b]}"
        );
        let flag = PoolEndpoint {
            name: "10.0.0.1:8000".to_owned(),
            labels: Default::default(),
            ..endpoint
        };
        assert_eq!(
            Described(&flag).to_string(),
            "{NamespacedName:default/10.0.0.1:8000 Address:10.0.0.1:8000 Labels:map[]}"
        );
    }

    #[test]
    fn ratios_read_as_users_know_them() {
        assert_eq!(matching_ratio(0.54, 0.5), " 0.54 > 0.50");
        assert_eq!(matching_ratio(1.0, 0.0), " 1.00 > 0.00");
    }
}
