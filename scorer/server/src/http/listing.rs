//! Listings for operators: endpoints, sizes, blocks that endpoints share, and routing decisions.

use std::collections::HashSet;
use std::time::{Duration, UNIX_EPOCH};

use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::response::Response;
use proto_api::{Failure, FailureKind, conversation_label};
use scorer_analytics::DecisionFilter;
use scorer_index::SharedBlocks;
use scorer_replica::{PublisherDirectory, Replicas};
use serde::Deserialize;
use serde_json::{Value, json};

use super::json::{self, HttpFailure};
use super::state::ScorerHttpState;
use crate::listing::{self, EndpointFilter};
use crate::view::IndexReadView;

/// The most endpoints that are named for a group that shares blocks.
const GROUP_NAMES_MAX: usize = 8;

/// The default and the maximum number of decisions in one response.
const DECISIONS_DEFAULT: usize = 100;
const DECISIONS_MAX: usize = 1000;

pub(super) async fn endpoints(
    State(http): State<ScorerHttpState>,
    filter: Result<Query<EndpointFilter>, QueryRejection>,
) -> Result<Response, HttpFailure> {
    let filter = json::parameters(filter)?;
    json::ok_response(&http.scorer.scoring().list_endpoints(&filter)?)
}

pub(super) async fn stats(State(http): State<ScorerHttpState>) -> Result<Response, HttpFailure> {
    json::ok_response(&listing::stats(http.scorer.engines()))
}

pub(super) async fn sharing(State(http): State<ScorerHttpState>) -> Result<Response, HttpFailure> {
    // On a blocking thread, so that requests do not wait while a large index is counted.
    let count = tokio::task::spawn_blocking(move || sharing_json(http.scorer.scoring().replicas()));
    let failed = |_| Failure::new(FailureKind::Internal, "the count failed; the log says why");
    json::ok_response(&count.await.map_err(failed)?)
}

fn sharing_json(replicas: &Replicas) -> Value {
    let view = IndexReadView::of(replicas);
    let mut endpoints = Vec::new();
    let mut groups = Vec::new();

    for content in view.contents() {
        // Routes have holders of their own, and say only where a request went.
        let confirmed: HashSet<_> = content
            .directory()
            .publishers()
            .filter_map(|known| known.holder)
            .collect();
        let sharing = content
            .index()
            .sharing(&|holder| confirmed.contains(&holder));

        let directory = content.directory();
        for known in directory.publishers() {
            let Some(holder) = known.holder else { continue };
            let shared = sharing.shared.get(&holder).copied().unwrap_or(0);
            let copies: u64 = content.index().held_by(holder).iter().sum();
            endpoints.push(json!({
                "cluster": known.name.endpoint.cluster(),
                "address": known.name.endpoint.address(),
                "rank": known.name.rank.0,
                "blocks": copies,
                "only_here": (!sharing.is_partial).then(|| copies.saturating_sub(shared)),
            }));
        }
        let shared = sharing.groups.iter();
        groups.extend(shared.map(|group| group_json(group, &directory)));
    }
    json!({ "endpoints": endpoints, "groups": groups })
}

fn group_json(group: &SharedBlocks, directory: &PublisherDirectory) -> Value {
    let named: Vec<_> = group
        .holders
        .iter()
        .filter_map(|holder| directory.holder(*holder))
        .take(GROUP_NAMES_MAX)
        .map(|(known, _)| known.name.to_string())
        .collect();
    json!({ "blocks": group.blocks, "endpoints": group.holders.len(), "named": named })
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DecisionParameters {
    request_id: Option<String>,
    key: Option<String>,
    tenant: Option<String>,
    /// A label, or a client's id.
    conversation: Option<String>,
    engine: Option<String>,
    limit: Option<usize>,
}

pub(super) async fn decisions(
    State(http): State<ScorerHttpState>,
    parameters: Result<Query<DecisionParameters>, QueryRejection>,
) -> Result<Response, HttpFailure> {
    let wanted = json::parameters(parameters)?;
    let limit = wanted.limit.unwrap_or(DECISIONS_DEFAULT).min(DECISIONS_MAX);

    let conversation = wanted.conversation.as_deref().map(conversation_label);
    let filter = DecisionFilter {
        request_id: wanted.request_id.as_deref(),
        key: wanted.key.as_deref(),
        tenant: wanted.tenant.as_deref(),
        conversation: conversation.as_deref(),
        engine: wanted.engine.as_deref(),
    };

    let decisions = http.scorer.decisions();
    let latest = decisions.latest(&filter, limit);
    let now_ms = UNIX_EPOCH.elapsed().map_or(0, |now| now.as_millis() as u64);
    json::ok_response(&json!({
        "decisions": latest,
        "requests_per_second": decisions.requests_per_second(now_ms),
    }))
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SavingsParameters {
    minutes: Option<u64>,
}

pub(super) async fn savings(
    State(http): State<ScorerHttpState>,
    parameters: Result<Query<SavingsParameters>, QueryRejection>,
) -> Result<Response, HttpFailure> {
    let minutes = json::parameters(parameters)?.minutes.unwrap_or(60);
    if !(1..=60).contains(&minutes) {
        let text = format!("minutes is {minutes}; give 1 to 60, or read longer times from metrics");
        return Err(Failure::of_field(FailureKind::InvalidArgument, "minutes", text).into());
    }
    json::ok_response(&http.scorer.savings(Duration::from_secs(60 * minutes)))
}
