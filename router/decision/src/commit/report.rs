//! Explains a decision: a log line, and a report to scorers for `kvatlas why`. Neither contains a
//! prompt or any header but the request's id. Client-supplied text is truncated, and the logger
//! escapes it.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use proto_api::v1;
use router_cost::{Candidate, Policy};
use router_discovery::{Criticality, PoolEndpoint};

use crate::choose::pick::{Choice, Considered};
use crate::choose::ranks::Slot;
use crate::commit::prediction::prediction;
use crate::prefix::scored::ScoredPrompt;
use crate::request::ReadRequest;
use router_openai::truncated;

/// The log target, the same for every front end.
pub(crate) const TARGET: &str = "router_ext_proc";

/// The most labels that are logged of one endpoint.
const LABELS_MAX: usize = 32;

/// `took` is the time of the whole decision, without the time `queued`.
pub(crate) fn decision(
    request_id: &str,
    request: &ReadRequest<'_>,
    scored: &ScoredPrompt,
    choice: &Choice<'_>,
    policy: &Policy,
    took: Duration,
    queued: Duration,
) -> v1::Decision {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let slot = Slot {
        engine: choice.engine.id,
        rank: choice.rank.map(|(rank, _)| rank),
    };
    let holdings = &scored.holdings;
    let several_ranks = slot.rank.is_none() && holdings.ranks(slot.engine).len() > 1;
    let row = holdings.of(slot);
    let row = row.filter(|_| scored.fallback.is_none() && choice.prefill.is_none());
    let (row, source) = (
        row.filter(|_| choice.source.is_none()),
        choice.source.as_ref(),
    );
    let speed = choice
        .considered
        .first()
        .map(|it| it.candidate.in_flight.speed);
    v1::Decision {
        request_id: truncated(request_id).to_owned(),
        decided_at_ms: now.map_or(0, |now| now.as_millis() as u64),
        model: truncated(request.target_model()).to_owned(),
        mode: scored.mode.as_str().to_owned(),
        fallback: scored.fallback.map(str::to_owned),
        reason: choice.reason.to_owned(),
        prompt_tokens: scored.prompt_tokens,
        decision_us: took.as_micros() as u64,
        scoring_us: scored.scoring.map(|took| took.as_micros() as u64),
        queue_us: (!queued.is_zero()).then_some(queued.as_micros() as u64),
        prefill: choice.prefill.as_ref().map(|at| at.engine.to_string()),
        source: source.map(|it| it.engine.to_string()),
        fetched_tokens: source.map_or(0, |it| it.tokens),
        eligible: choice.eligible as u32,
        token_seconds: speed.unwrap_or_default().token_seconds(policy) as f32,
        prediction: row
            .and_then(|row| prediction(request.path, row, &holdings.keys, several_ranks)),
        marks: scored.hashes.marks.clone(),
        endpoints: choice.considered.iter().map(Considered::report).collect(),
        ..Default::default()
    }
}

impl Considered {
    fn report(&self) -> v1::ConsideredEndpoint {
        let Candidate {
            load, in_flight, ..
        } = self.candidate;
        v1::ConsideredEndpoint {
            address: self.address.to_string(),
            cached_tokens: self.candidate.reusable_tokens,
            wait: self.cost.wait as f32,
            compute: self.cost.compute as f32,
            decode: self.cost.decode as f32,
            displace: self.cost.displace as f32,
            requests: in_flight.requests,
            waiting: load.map(|load| load.waiting),
            running: load.map(|load| load.running),
            peer: self.peer.clone(),
        }
    }
}

/// Logs one line per routed request, and another one if its text matched. `decision` excludes the
/// time `queued`.
pub(crate) fn log(
    request_id: &str,
    request: &ReadRequest<'_>,
    scored: &ScoredPrompt,
    choice: &Choice<'_>,
    decision: Duration,
    queued: Duration,
) {
    let request_id = truncated(request_id);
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
            model = truncated(request.named_model()),
            resolvedTargetModel = truncated(request.target_model()),
            criticality = criticality(request.model.criticality),
            endpoint = LoggedEndpoint(&choice.engine.endpoint).to_string(),
            rank = choice.rank.map(|(rank, _)| rank),
            mode = scored.mode.as_str(),
            fallback = scored.fallback,
            reason = choice.reason,
            cost = cost_line(&choice.considered),
            prefill = choice.prefill.as_ref().map(|at| tracing::field::display(&at.engine)),
            source = choice.source.as_ref().map(|at| tracing::field::display(&at.engine)),
            prompt_tokens = scored.prompt_tokens,
            predicted_cached_tokens = choice.prefill.as_ref().map_or(choice.predicted[0].1, |at| at.predicted),
            scorer_ms = scored.scoring.map(millis),
            decision_ms = millis(decision),
            queue_ms = (!queued.is_zero()).then(|| millis(queued)),
        },
        "Request handled"
    );
}

/// The cost breakdown at the chosen endpoint and at the next best one.
fn cost_line(considered: &[Considered]) -> String {
    match considered {
        [] => String::new(),
        [only] => only.cost.to_string(),
        [choice, next, ..] => format!("{}, next {} {}", choice.cost, next.address, next.cost),
    }
}

/// The format that users search for, including the leading space.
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
        for (at, (name, value)) in endpoint.labels.iter().take(LABELS_MAX).enumerate() {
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
    fn ratios_read_as_users_know_them() {
        assert_eq!(matching_ratio(0.54, 0.5), " 0.54 > 0.50");
        assert_eq!(matching_ratio(1.0, 0.0), " 1.00 > 0.00");
    }
}
