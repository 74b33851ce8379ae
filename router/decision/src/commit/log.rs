//! The log lines of a decision, in the format that users of other pickers search for. They contain no
//! prompt, and no header but the request's id. A client's text is truncated, and the logger escapes it.

use std::fmt;
use std::time::Duration;

use common_openai::truncated;
use pool_discovery::{Criticality, PoolEndpoint};
use proto_api::FallbackReason;

use super::Decision;
use crate::LOG_TARGET;
use crate::choose::ComparedEndpoint;

/// The most labels that are logged of one endpoint.
const LABELS_MAX: usize = 32;

/// Logs one line for each routed request, and another one if its text matched.
pub(super) fn decision(decision: &Decision<'_>) {
    let Decision {
        request,
        prompt,
        choice,
        ..
    } = decision;
    let request_id = truncated(&request.route.request_id);

    if let Some(ratio) = prompt.matching_ratio() {
        tracing::info!(
            target: LOG_TARGET,
            {
                "x-request-id" = request_id,
                "matching ratio" = ratio_text(ratio, prompt.text_threshold()),
            },
            "Do prefix-aware routing!"
        );
    }

    tracing::info!(
        target: LOG_TARGET,
        {
            "x-request-id" = request_id,
            model = truncated(request.parsed.named_model()),
            resolvedTargetModel = truncated(request.model()),
            criticality = criticality(request.parsed.model.criticality),
            endpoint = LoggedEndpoint(&choice.decode.engine().endpoint).to_string(),
            rank = choice.decode.placement().rank,
            mode = prompt.mode.as_str(),
            fallback = prompt.fallback.map(FallbackReason::as_str),
            reason = choice.decode.reason.as_str(),
            cost = cost_line(&choice.decode.considered),
            prefill = choice.prefill.as_ref().map(|prefill| tracing::field::display(prefill.engine())),
            source = choice.source().map(|source| tracing::field::display(&source.engine)),
            prompt_tokens = choice.decode.prompt_tokens,
            predicted_cached_tokens = choice.computing().predicted_tokens(),
            scorer_ms = prompt.scoring.map(millis),
            decision_ms = millis(decision.took),
            queue_ms = request.queue_time().map(millis),
        },
        "Request handled"
    );
}

/// The cost breakdown at the chosen endpoint and at the next best one.
fn cost_line(considered: &[ComparedEndpoint]) -> String {
    match considered {
        [] => String::new(),
        [only] => only.cost.to_string(),
        [choice, next, ..] => format!("{}, next {} {}", choice.cost, next.address, next.cost),
    }
}

/// The format that users search for, including the leading space.
fn ratio_text(ratio: f64, threshold: f64) -> String {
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
struct LoggedEndpoint<'a>(&'a PoolEndpoint);

impl fmt::Display for LoggedEndpoint<'_> {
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
        for (index, (name, value)) in endpoint.labels.iter().take(LABELS_MAX).enumerate() {
            let space = if index == 0 { "" } else { " " };
            write!(f, "{space}{name}:{value}")?;
        }
        f.write_str("]}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_log_format_matches_other_pickers() {
        let endpoint = PoolEndpoint {
            labels: [("app", "qwen"), ("zone", "b")]
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
            ..PoolEndpoint::new("default/qwen-0", "10.0.0.1:8000".parse().unwrap())
        };

        assert_eq!(
            LoggedEndpoint(&endpoint).to_string(),
            "{NamespacedName:default/qwen-0 Address:10.0.0.1:8000 Labels:map[app:qwen zone:b]}"
        );

        let flag = PoolEndpoint {
            name: "10.0.0.1:8000".to_owned(),
            labels: Default::default(),
            ..endpoint
        };

        assert_eq!(
            LoggedEndpoint(&flag).to_string(),
            "{NamespacedName:default/10.0.0.1:8000 Address:10.0.0.1:8000 Labels:map[]}"
        );
    }

    #[test]
    fn match_ratio_is_logged_with_its_threshold_to_two_decimals() {
        assert_eq!(ratio_text(0.54, 0.5), " 0.54 > 0.50");
        assert_eq!(ratio_text(1.0, 0.0), " 1.00 > 0.00");
    }
}
