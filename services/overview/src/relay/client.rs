//! Forwards a request of the dashboard or a command to a scorer, which can answer for the whole
//! cluster.

use std::error::Error as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use common_live::{LiveViewMember, ScorerChannel, ScorerLinkState};
use common_server::access::Caller;
use common_server::finding::with_causes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use pool_monitor::PoolListing;
use proto_api::v1::operators_client::OperatorsClient;
use proto_api::v1::{RelayRequest, RelayResponse};
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{ANSWER_BYTES_MAX, STATUS_ROUTES};
use crate::cluster::AskingProcess;
use crate::overview::Overview;

/// The next scorer is asked too if none has answered for this long.
const HEDGE_AFTER: Duration = Duration::from_secs(1);

/// Page and commands wait 10 s, and should get this process's own part by then.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(6);

/// Why a process cannot answer for the cluster. It is an extension of the request.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum RelayFailure {
    #[error("this process has no scorer (name one with --scorer or epp.scorers)")]
    NotConfigured,
    #[error("no name in epp.scorers has an address")]
    NoAddress,
    #[error("no scorer has answered within {ANSWER_TIMEOUT:?}")]
    Late,
    #[error("no scorer answers ({0})")]
    Failed(String),
    #[error("the scorer rejects the query ({0})")]
    Refused(String),
}

impl RelayFailure {
    fn of(scorer: SocketAddr, status: &Status) -> Self {
        // Only the transport's own failures have a source.
        let seen = status
            .source()
            .map_or_else(|| status.message().to_owned(), with_causes);
        let reason = format!("{scorer}: {seen}");

        match status.code() {
            Code::PermissionDenied | Code::Unauthenticated => Self::Refused(reason),
            _ => Self::Failed(reason),
        }
    }

    /// The answer of a route for which this process has no part of its own.
    pub(crate) fn refusal(&self) -> (StatusCode, String) {
        let status = match self {
            Self::NotConfigured => StatusCode::NOT_FOUND,
            Self::Refused(_) => StatusCode::FORBIDDEN,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        (status, self.to_string())
    }
}

/// Answers with a scorer's answer. If there is none, the route's own handler runs, and finds [`RelayFailure`].
pub(crate) async fn ask_scorer(
    State(overview): State<Arc<Overview>>,
    caller: Caller,
    mut request: Request,
    next: Next,
) -> Response {
    // The layer also sees the methods that the route refuses.
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return next.run(request).await;
    }

    let uri = request.uri().clone();
    match relay(&overview, &caller, &uri).await {
        Ok(answer) => into_response(answer),
        Err(reason) => {
            request.extensions_mut().insert(reason);
            next.run(request).await
        }
    }
}

/// Kubernetes lists only ready scorers, so no process reports to the others. A request that was passed on
/// is never passed on again, or two such scorers would ask each other for ever.
pub(crate) async fn ask_scorer_while_not_ready(
    State(overview): State<Arc<Overview>>,
    caller: Caller,
    request: Request,
    next: Next,
) -> Response {
    let is_relayed = request.extensions().get::<AskingProcess>().is_some();
    if is_relayed || overview.is_ready() {
        return next.run(request).await;
    }
    ask_scorer(State(overview), caller, request, next).await
}

/// The outer error means that no scorer has answered. The inner one is an answer without pools.
pub(crate) async fn ask_scorer_for_pools(
    overview: &Overview,
    caller: &Caller,
) -> Result<Result<PoolListing, (StatusCode, String)>, RelayFailure> {
    let answer = relay(overview, caller, &Uri::from_static("/v1/pools")).await?;
    Ok(read_pools(&answer))
}

/// `None` without an answer of this form.
pub(crate) async fn ask_scorer_for_json<T: DeserializeOwned>(
    overview: &Overview,
    caller: &Caller,
    uri: &Uri,
) -> Option<T> {
    let answer = relay(overview, caller, uri).await.ok()?;
    serde_json::from_slice(&answer.body).ok()
}

fn read_pools(answer: &RelayResponse) -> Result<PoolListing, (StatusCode, String)> {
    let status = http_status(answer);
    if status != StatusCode::OK {
        return Err((status, String::from_utf8_lossy(&answer.body).into_owned()));
    }

    serde_json::from_slice(&answer.body).map_err(|error| {
        let reason = format!("the list of the pools cannot be read: {error}\n");
        (StatusCode::BAD_GATEWAY, reason)
    })
}

async fn relay(
    overview: &Overview,
    caller: &Caller,
    uri: &Uri,
) -> Result<RelayResponse, RelayFailure> {
    let member = overview
        .parts
        .member
        .as_ref()
        .ok_or(RelayFailure::NotConfigured)?;

    // A process without a picker has no pool of its own, and lists those of the cluster.
    let path = match uri.path() {
        "/v1/pool" => "/v1/pools",
        path => path,
    };
    let mut relayed = RelayRequest {
        target: format!("{path}?{}", uri.query().unwrap_or_default()),
        is_identified: caller.right().is_some(),
        is_local: caller.is_local(),
        process: member.id(),
        ..RelayRequest::default()
    };
    if needs_status(path, &member.links()) {
        relayed.status.extend(overview.own_status().await.encode());
    }

    let asking = ask_one_by_one(member, &relayed);
    timeout(ANSWER_TIMEOUT, asking)
        .await
        .or(Err(RelayFailure::Late))?
}

/// A command should see a change that was just made. The page polls the overview all the time, and the
/// published status is new enough for it.
fn needs_status(path: &str, links: &[(String, ScorerLinkState)]) -> bool {
    if path == "/v1/overview" {
        return !links
            .iter()
            .any(|(_, state)| *state == ScorerLinkState::Joined);
    }
    STATUS_ROUTES.contains(&path)
}

/// The order in which scorers are asked. It is the same at all processes, which so get the same answer.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ScorerPreference {
    /// The oldest scorer has the longest history.
    Joined {
        started_at_ms: u64,
    },
    NotJoined,
    /// The scorer may be hung, and would delay every answer.
    Failed,
}

impl ScorerPreference {
    fn of(state: Option<&ScorerLinkState>, started_at_ms: Option<u64>) -> Self {
        match (state, started_at_ms) {
            (_, Some(started_at_ms)) => Self::Joined { started_at_ms },
            (Some(ScorerLinkState::Failed(_)), None) => Self::Failed,
            _ => Self::NotJoined,
        }
    }
}

async fn ask_one_by_one(
    member: &LiveViewMember,
    relayed: &RelayRequest,
) -> Result<RelayResponse, RelayFailure> {
    let mut scorers = member
        .addresses()
        .map(|known| known.channels())
        .unwrap_or_default();

    let links = member.links();
    let state_of = |scorer: &ScorerChannel| {
        let name = scorer.address.to_string();
        let link = links.iter().find(|(linked, _)| *linked == name);
        link.map(|(_, state)| state)
    };
    scorers.sort_by_cached_key(|scorer| {
        let started_at_ms = member.scorer_started_at_ms(&scorer.address.to_string());
        ScorerPreference::of(state_of(scorer), started_at_ms)
    });

    let mut reason = RelayFailure::NoAddress;
    let mut untried = scorers.into_iter();
    let mut calls = FuturesUnordered::new();

    loop {
        calls.extend(untried.next().map(|scorer| ask(scorer, relayed.clone())));
        match timeout(HEDGE_AFTER, calls.next()).await {
            Ok(Some(Ok(answer))) => return Ok(answer),
            Ok(Some(Err(failure))) => {
                // A refusal tells the caller more than the failure of another scorer.
                if !matches!(reason, RelayFailure::Refused(_)) {
                    reason = failure;
                }
            }
            Ok(None) => return Err(reason),
            Err(_) => {}
        }
    }
}

async fn ask(
    scorer: Arc<ScorerChannel>,
    relayed: RelayRequest,
) -> Result<RelayResponse, RelayFailure> {
    let mut client =
        OperatorsClient::new(scorer.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);

    match client.relay(scorer.request(relayed)).await {
        Ok(answer) => Ok(answer.into_inner()),
        Err(status) => Err(RelayFailure::of(scorer.address, &status)),
    }
}

fn http_status(answer: &RelayResponse) -> StatusCode {
    u16::try_from(answer.status)
        .ok()
        .and_then(|status| StatusCode::from_u16(status).ok())
        .unwrap_or(StatusCode::BAD_GATEWAY)
}

fn into_response(answer: RelayResponse) -> Response {
    let status = http_status(&answer);

    // The port also serves the page, so a scorer's answer must never be taken for markup.
    let content_type = if answer.is_json {
        "application/json"
    } else {
        "text/plain; charset=utf-8"
    };
    (status, [(CONTENT_TYPE, content_type)], answer.body).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relay_maps_scorer_refusal_to_403_and_failure_to_503() {
        let scorer = SocketAddr::from(([127, 0, 0, 1], 1));
        let answer = |code| RelayFailure::of(scorer, &Status::new(code, "why")).refusal();

        let text = "the scorer rejects the query (127.0.0.1:1: why)";
        for code in [Code::PermissionDenied, Code::Unauthenticated] {
            assert_eq!(answer(code), (StatusCode::FORBIDDEN, text.to_owned()));
        }
        assert_eq!(answer(Code::Unavailable).0, StatusCode::SERVICE_UNAVAILABLE);
    }

    #[test]
    fn the_oldest_joined_scorer_is_asked_first_and_a_failed_one_last() {
        let in_order = [
            ScorerPreference::of(Some(&ScorerLinkState::Joined), Some(1)),
            ScorerPreference::of(Some(&ScorerLinkState::Joined), Some(2)),
            ScorerPreference::of(Some(&ScorerLinkState::Joining), None),
            ScorerPreference::of(Some(&ScorerLinkState::Failed(String::new())), None),
        ];
        assert!(in_order.is_sorted_by(|one, next| one < next));
    }

    #[test]
    fn relay_attaches_process_status_to_the_overview_only_until_joined() {
        let needs = |path, state| needs_status(path, &[(String::new(), state)]);

        assert!(!needs("/v1/overview", ScorerLinkState::Joined));
        assert!(needs("/v1/overview", ScorerLinkState::Joining));
        assert!(needs("/v1/pools", ScorerLinkState::Joined));
        assert!(!needs("/v1/decisions", ScorerLinkState::Joining));
    }
}
