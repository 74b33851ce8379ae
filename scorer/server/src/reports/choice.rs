//! Turns one report and its ticket into a decision and estimated routes.

use std::collections::BTreeSet;

use common_openai::truncated;
use proto_api::v1::route_report::Event;
use proto_api::v1::{
    ConsideredEndpoint, Decision, DecisionResult, EventCoverage, Prediction, RecordRouteRequest,
    RouteKind, RouteReport, ScoreTicket, TicketEndpoint,
};
use proto_api::{Candidate, CandidateError, limits};
use proto_model::{Endpoint, Publisher, Rank};
use scorer_replica::Replicas;

use super::turnover::{Addition, EngineCache};
use crate::engines::Engines;
use crate::scorer::Scorer;
use crate::tickets;
use crate::view::IndexReadView;

/// An older ticket counts as this old.
const AGE_MS_MAX: u64 = 24 * 3_600_000;

pub(super) struct ReportedChoice {
    pub(super) decision: Decision,
    /// Of a `sent` report, to the engines whose KV events will not show the prompt.
    pub(super) routes: Vec<(EngineCache, RecordRouteRequest)>,
    /// Of a `done` report, at the same engines.
    pub(super) additions: Vec<(EngineCache, Addition)>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidReport {
    #[error("the ticket is not one that Score has returned; send it unchanged")]
    Ticket,
    #[error("event is not set; expected sent, done, failed or cancelled")]
    Event,
    #[error("{field} names no engine: {error}")]
    Endpoint {
        field: &'static str,
        error: CandidateError,
    },
    #[error("status is {0}; expected 400 to 599, or 0 without an answer")]
    Status(u32),
}

/// An engine that the report names, with its result from the ticket.
struct Target {
    result: TicketEndpoint,
    /// The engine has several ranks, and the report names none.
    is_rank_unknown: bool,
    is_rank_named: bool,
}

impl ReportedChoice {
    pub(super) fn read(
        report: &RouteReport,
        scheduler: &str,
        scorer: &Scorer,
    ) -> Result<Self, InvalidReport> {
        let mut ticket = tickets::read(&report.ticket)
            .filter(|ticket| ticket.endpoints.len() <= tickets::ENDPOINTS_MAX)
            .filter(|ticket| ticket.text_keys.len() <= limits::TEXT_BLOCKS as usize)
            .ok_or(InvalidReport::Ticket)?;
        let now_ms = tickets::now_ms();
        ticket.decided_at_ms = ticket
            .decided_at_ms
            .clamp(now_ms.saturating_sub(AGE_MS_MAX), now_ms);
        ticket.scoring_us = ticket.scoring_us.min(AGE_MS_MAX * 1000);

        let target = |field, name: &str| {
            let candidate = resolve(name, scorer.engines());
            let candidate = candidate.map_err(|error| InvalidReport::Endpoint { field, error })?;
            let ranks = ranks_with_events(scorer.scoring().replicas(), &candidate);
            Ok(Target::find(&ticket, &candidate, &ranks))
        };
        let chosen = target("endpoint", &report.endpoint)?;
        let prefill = (!report.prefill.is_empty())
            .then(|| target("prefill", &report.prefill))
            .transpose()?;

        let mut routes = Vec::new();
        let mut additions = Vec::new();
        let targets = prefill.iter().chain([&chosen]);
        for target in targets.filter(|target| target.needs_route(&ticket)) {
            let cache = target.cache(&ticket, scorer.engines());
            match report.event() {
                Event::Sent => routes.push((cache, target.route(&ticket))),
                Event::Done => additions.push((cache, target.addition(&ticket, report))),
                _ => {}
            }
        }

        let computing = prefill.as_ref().unwrap_or(&chosen);
        let result = result(report, &ticket, &chosen, computing)?;
        let decision = Decision {
            picker: truncated(scheduler).to_owned(),
            result,
            ..decision(ticket, &chosen, prefill.as_ref())
        };
        Ok(Self {
            decision,
            routes,
            additions,
        })
    }
}

/// Of a name with several addresses, the first counts.
fn resolve(name: &str, engines: &Engines) -> Result<Candidate, CandidateError> {
    let named: Candidate = name.trim().parse()?;

    let mut resolved = vec![named.clone()];
    match engines.resolve_aliases(&mut resolved) {
        Ok(()) => Ok(resolved.into_iter().next().unwrap_or(named)),
        Err(_) => Ok(named),
    }
}

/// A ticket has only the ranks that its response has listed.
fn ranks_with_events(replicas: &Replicas, candidate: &Candidate) -> BTreeSet<Rank> {
    let view = IndexReadView::of(replicas);
    let directories = view.directories();
    directories
        .iter()
        .flat_map(|directory| directory.at_address(candidate.address()))
        .filter(|known| !known.is_routed_only() && candidate.matches(&known.name))
        .map(|known| known.name.rank)
        .collect()
}

impl Target {
    fn find(ticket: &ScoreTicket, candidate: &Candidate, ranks: &BTreeSet<Rank>) -> Self {
        let is_named = |result: &&TicketEndpoint| {
            Endpoint::new(&result.cluster, &result.address).is_ok_and(|endpoint| {
                let rank = Rank(result.rank);
                candidate.matches(&Publisher { endpoint, rank })
            })
        };
        let listed = ticket.endpoints.iter().find(is_named);
        let rank = candidate.rank().or_else(|| ranks.first().copied());

        let mut result = listed.cloned().unwrap_or_else(|| TicketEndpoint {
            cluster: candidate.cluster().unwrap_or_default().to_owned(),
            rank: rank.unwrap_or_default().0,
            ..ticket.others.clone().unwrap_or_default()
        });
        // Engines often name themselves without their port.
        if result.address.len() < candidate.address().len() {
            candidate.address().clone_into(&mut result.address);
        }

        Self {
            result,
            is_rank_unknown: ranks.len() > 1,
            is_rank_named: candidate.rank().is_some(),
        }
    }

    fn has_complete_events(&self) -> bool {
        self.result.coverage() >= EventCoverage::Complete
    }

    fn needs_route(&self, ticket: &ScoreTicket) -> bool {
        !self.has_complete_events() && !ticket.text_keys.is_empty()
    }

    fn route(&self, ticket: &ScoreTicket) -> RecordRouteRequest {
        RecordRouteRequest {
            cluster: self.result.cluster.clone(),
            address: self.result.address.clone(),
            rank: self.result.rank,
            kind: RouteKind::Estimated.into(),
            keys: ticket.text_keys.clone(),
            ..Default::default()
        }
    }

    fn cache(&self, ticket: &ScoreTicket, engines: &Engines) -> EngineCache {
        let address = &self.result.address;
        let sizes = &engines.served().cache_sizes;

        // A CPU tier has copies of the GPU's blocks.
        let size = sizes.of(address, &ticket.model);
        let of_rank = size.gpu_tokens.max(size.cpu_tokens);
        let ranks = if self.is_rank_named {
            1
        } else {
            sizes.ranks(address)
        };

        EngineCache {
            address: address.clone(),
            rank: self.result.rank,
            tokens: of_rank.saturating_mul(ranks),
        }
    }

    fn addition(&self, ticket: &ScoreTicket, done: &RouteReport) -> Addition {
        let keys = (ticket.text_keys.len() as u32).saturating_sub(self.result.estimated_blocks);
        let prompt = done.prompt_tokens.unwrap_or(ticket.prompt_tokens);

        // The usage of a disaggregated request does not say what each engine had cached.
        let tokens = match done.cached_tokens.filter(|_| done.prefill.is_empty()) {
            Some(cached) => {
                let computed = prompt.saturating_sub(cached);
                computed.saturating_add(done.completion_tokens())
            }
            // The reply counts as a new part of the next turn.
            None => {
                let expected = self
                    .result
                    .reusable_tokens
                    .max(self.result.estimated_tokens);
                let cached_share = f64::from(expected) / f64::from(ticket.prompt_tokens.max(1));
                (f64::from(prompt) * (1.0 - cached_share)) as u32
            }
        };
        Addition { keys, tokens }
    }
}

fn decision(ticket: ScoreTicket, chosen: &Target, prefill: Option<&Target>) -> Decision {
    let computing = prefill.unwrap_or(chosen);
    let has_exact_events = computing.has_complete_events() && !computing.is_rank_unknown;
    let endpoints = considered(&ticket, chosen);

    // It names no API, because a caller's figures must not make a tokenizer suspect.
    let prediction = (prefill.is_none() && chosen.has_complete_events()).then(|| Prediction {
        confirmed_tokens: chosen.result.reusable_tokens,
        several_ranks: chosen.is_rank_unknown,
        ..Default::default()
    });

    let short = |text: &str| truncated(text).to_owned();
    Decision {
        number: ticket.number,
        request_id: match ticket.request_id.as_str() {
            "" => format!("{:016x}", ticket.number),
            id => short(id),
        },
        decided_at_ms: ticket.decided_at_ms,
        model: short(&ticket.model),
        conversation: ticket.conversation.as_deref().map(short),
        mode: short(if ticket.has_tokens {
            "tracking"
        } else {
            "estimated"
        }),
        fallback: ticket.fallback.as_deref().map(short),
        reason: short(reason(&endpoints, ticket.eligible)),
        prompt_tokens: ticket.prompt_tokens,
        decision_us: ticket.scoring_us,
        scoring_us: Some(ticket.scoring_us),
        eligible: ticket.eligible,
        endpoints,
        prefill: prefill.map(|prefill| prefill.result.address.clone()),
        prediction,
        marks: ticket.marks,
        trace: ticket.trace.unwrap_or_default().encoded(),
        has_exact_events,
        exact: has_exact_events && computing.result.coverage() == EventCoverage::Exact,
        learning: computing.result.coverage() == EventCoverage::Learning,
        several_samples: ticket.several_samples,
        is_reported: true,
        ..Default::default()
    }
}

/// The chosen engine first, and each engine with its best rank.
fn considered(ticket: &ScoreTicket, chosen: &Target) -> Vec<ConsideredEndpoint> {
    let chosen_host = Candidate::host_of(&chosen.result.address);

    let mut endpoints: Vec<ConsideredEndpoint> = Vec::new();
    for result in [&chosen.result].into_iter().chain(&ticket.endpoints) {
        let is_listed = endpoints
            .iter()
            .any(|other| other.address == result.address)
            || (!endpoints.is_empty() && result.address == chosen_host);
        if !is_listed && endpoints.len() < limits::DECISION_ENDPOINTS {
            endpoints.push(ConsideredEndpoint {
                address: truncated(&result.address).to_owned(),
                cached_tokens: result.reusable_tokens.max(result.estimated_tokens),
                attention_only_tokens: result.attention_only_tokens,
                ..Default::default()
            });
        }
    }
    endpoints
}

/// The scheduler does not say why it has chosen, so the matches must. `eligible` is 0 without candidates.
fn reason(endpoints: &[ConsideredEndpoint], eligible: u32) -> &'static str {
    let chosen = endpoints[0].cached_tokens;
    let mut others = endpoints[1..].iter().map(|other| other.cached_tokens);
    let has_unlisted =
        eligible as usize != endpoints.len() && endpoints.len() < limits::DECISION_ENDPOINTS;

    if others.clone().any(|tokens| tokens > chosen) {
        "spill"
    } else if others.any(|tokens| tokens < chosen) || (has_unlisted && chosen > 0) {
        "prefix"
    } else if eligible == 1 {
        "only"
    } else {
        "load"
    }
}

/// `None` while the request is under way.
fn result(
    report: &RouteReport,
    ticket: &ScoreTicket,
    chosen: &Target,
    computing: &Target,
) -> Result<Option<DecisionResult>, InvalidReport> {
    let status = match (report.event(), report.status) {
        (Event::Unspecified, _) => return Err(InvalidReport::Event),
        (Event::Sent, _) => return Ok(None),
        (Event::Done, _) => Some(200),
        (Event::Cancelled, _) => None,
        // As a proxy says that an engine has not answered.
        (Event::Failed, 0) => Some(502),
        (Event::Failed, status @ 400..600) => Some(status),
        (Event::Failed, status) => return Err(InvalidReport::Status(status)),
    };

    let has_events = computing.result.coverage() != EventCoverage::Unspecified;
    let is_predicted = ticket.has_tokens && ticket.fallback.is_none() && has_events;
    let since_score_ms = tickets::now_ms().saturating_sub(ticket.decided_at_ms);
    let duration_ms = report.duration_ms.map_or(since_score_ms, u64::from);

    Ok(Some(DecisionResult {
        served_by: chosen.result.address.clone(),
        status,
        complete: report.event() != Event::Cancelled,
        predicted_tokens: is_predicted.then_some(computing.result.reusable_tokens),
        cached_tokens: report.cached_tokens.map(u64::from),
        prompt_tokens: report.prompt_tokens.map(u64::from),
        completion_tokens: report.completion_tokens.map(u64::from),
        duration_us: Some(duration_ms * 1000),
        first_token_us: report.first_token_ms.map(|ms| u64::from(ms) * 1000),
        ..Default::default()
    }))
}
