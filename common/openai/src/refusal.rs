//! Refused requests and their error responses. All statuses are decided here.
//!
//! A refusal is raised in the step of `router/decision` that first knows the fact: `admit`, `filter`
//! or `choose`. It then holds for every front end. A reason that depends on the candidates' load
//! begins as a `SelectionError` of `router/cost`. Mind that:
//!
//! - a prompt's tokens are an estimate unless an endpoint holds all of them (`held_prefix_only`);
//! - our gateway passes on only the headers of `reads_header`, and decides by itself on another try;
//! - bodies of other paths or in an unknown encoding pass unread, and only our gateway finds a model
//!   in a form or a query;
//! - a scorer's errors refuse no request, because the picker then decides without scores.

use std::time::Duration;

use proto_api::{Failure, FailureKind};
use serde_json::{Value, json};

/// The response header that says why a request was dropped.
const DROP_REASON: &str = "x-llm-d-request-dropped-reason";

/// The preference by which llm-d's coordinator asks where a request would go.
pub const RESERVE: &str = "reserve-endpoint";

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Why a request is not routed. Becomes an immediate response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refused {
    pub kind: RefusedKind,
    /// For the client: what was seen and how to mend it. No prompt text.
    pub message: String,
}

impl Refused {
    /// For a body whose fields an engine may be able to read, although they cannot be checked here.
    pub(crate) fn unchecked(why: &str) -> Self {
        let message = format!("the body must be checked here, and {why}: send plain JSON");
        Self::new(RefusedKind::BadRequest, message)
    }

    pub fn new(kind: RefusedKind, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { kind, message }
    }

    /// For a response that has begun.
    #[must_use]
    pub fn engine_stopped(kind: RefusedKind) -> Self {
        let message =
            "the engine has stopped before the end of its response: send the request again";
        Self::new(kind, message)
    }

    pub(crate) fn openai_body(&self) -> Value {
        let (_, label, error_type, _) = self.kind.codes();
        json!({"error": {"message": self.message, "type": error_type, "code": label}})
    }

    pub(crate) fn anthropic_body(&self) -> Value {
        let error = json!({"type": anthropic_type(self.kind.status()), "message": self.message});
        json!({"type": "error", "error": error})
    }
}

/// The reason for a refusal, which decides its status. A new kind also goes into [`Self::ALL`], and
/// into the table of refusals in `docs/reference/api/gateway.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusedKind {
    /// The request can never be routed as it is.
    BadRequest,
    /// The body is longer than is allowed.
    TooLarge,
    /// Everything is busy and the request may be shed.
    Saturated,
    /// No endpoint is ready, or none that the subset allows.
    NoEndpoint,
    /// This picker is stopping.
    Unavailable,
    /// The request's deadline has passed.
    Deadline,
    /// A bug in the picker.
    Internal,
    /// Headers, metadata or attributes are longer than is allowed.
    HeadersTooLarge,
    /// This picker has reached its limit of streams or buffered bytes.
    Crowded,
    /// No valid API key.
    Unauthorized,
    /// A path that is not open to clients.
    Forbidden,
    /// No engine has the model.
    UnknownModel,
    /// Engines ended the request without an answer.
    EngineFailed,
    /// The engine has sent nothing for too long.
    EngineSilent,
    /// `Prefer: if-available`, and the endpoint lacks much of the prompt.
    NotCached,
    /// `Prefer: reserve-endpoint`. The message is the endpoint's address.
    Reserved,
    /// The request goes round in a circle of gateways.
    LoopDetected,
    /// The request would wait, or has waited, beyond its TTFT objective.
    TtftObjective,
    /// Several engines have died with this request, one after another.
    FatalRequest,
    /// The engines would not answer this request with the model that it means.
    UnusableModel,
}

/// Status, `code`, `type`, and the value of [`DROP_REASON`].
type RefusalCodes = (u16, &'static str, &'static str, Option<&'static str>);

impl RefusedKind {
    /// Every kind, in the order of the declaration: counters are indexed by it.
    pub const ALL: [Self; 20] = [
        Self::BadRequest,
        Self::TooLarge,
        Self::Saturated,
        Self::NoEndpoint,
        Self::Unavailable,
        Self::Deadline,
        Self::Internal,
        Self::HeadersTooLarge,
        Self::Crowded,
        Self::Unauthorized,
        Self::Forbidden,
        Self::UnknownModel,
        Self::EngineFailed,
        Self::EngineSilent,
        Self::NotCached,
        Self::Reserved,
        Self::LoopDetected,
        Self::TtftObjective,
        Self::FatalRequest,
        Self::UnusableModel,
    ];

    const fn codes(self) -> RefusalCodes {
        const CLIENT: &str = "invalid_request_error";
        const SERVICE: &str = "service_unavailable";
        const SATURATED: Option<&str> = Some("rejected-saturated");
        const STOPPING: Option<&str> = Some("rejected-shutting-down");
        match self {
            Self::BadRequest => (400, "bad_request", CLIENT, None),
            Self::UnusableModel => (400, "model_not_usable", CLIENT, None),
            Self::TooLarge => (413, "too_large", CLIENT, None),
            Self::HeadersTooLarge => (431, "headers_too_large", CLIENT, None),
            Self::Saturated => (429, "saturated", "rate_limit_error", SATURATED),
            Self::NoEndpoint => (503, "no_endpoint", SERVICE, Some("rejected-no-endpoints")),
            Self::Unavailable => (503, "unavailable", SERVICE, STOPPING),
            Self::Crowded => (503, "crowded", SERVICE, SATURATED),
            Self::Deadline => (503, "deadline", SERVICE, Some("rejected-ttl-expired")),
            Self::Internal => (500, "internal", "internal_error", None),
            Self::Unauthorized => (401, "invalid_api_key", "authentication_error", None),
            Self::Forbidden => (403, "forbidden", "permission_error", None),
            Self::UnknownModel => (404, "model_not_found", "not_found_error", None),
            Self::EngineFailed => (502, "engine_failed", SERVICE, None),
            Self::EngineSilent => (504, "engine_silent", SERVICE, None),
            Self::NotCached => (412, "not_cached", CLIENT, None),
            Self::Reserved => (204, "reserved", CLIENT, None),
            Self::LoopDetected => (508, "loop_detected", SERVICE, None),
            // Some clients repeat a request after any other status.
            Self::FatalRequest => (400, "fatal_request", CLIENT, None),
            Self::TtftObjective => (429, "ttft_objective", "rate_limit_error", SATURATED),
        }
    }

    /// The HTTP status that the client sees.
    #[must_use]
    pub const fn status(self) -> u16 {
        self.codes().0
    }

    /// For logs, metrics and the error's `code`.
    #[must_use]
    pub const fn label(self) -> &'static str {
        self.codes().1
    }

    /// Whether the same request may succeed in a moment.
    const fn is_transient(self) -> bool {
        matches!(
            self,
            Self::Saturated
                | Self::NoEndpoint
                | Self::Unavailable
                | Self::Crowded
                | Self::TtftObjective
        )
    }
}

/// An immediate response, ready to be put on the wire.
pub struct RefusalResponse {
    pub status: u16,
    pub headers: Vec<(&'static str, String)>,
    /// JSON, or empty for a reservation.
    pub body: Vec<u8>,
    /// For Envoy's access log, as its response code details.
    pub details: String,
}

/// In OpenAI's form.
impl From<&Refused> for RefusalResponse {
    fn from(refused: &Refused) -> Self {
        Self::new(refused, "")
    }
}

impl RefusalResponse {
    /// In the form of the API that the path belongs to.
    pub fn new(refused: &Refused, path: &str) -> Self {
        let (status, label, _, drop_reason) = refused.kind.codes();
        let details = format!("kvatlas_{label}");
        if refused.kind == RefusedKind::Reserved {
            let endpoint = ("x-llm-d-reserved-host-port", refused.message.clone());
            return Self {
                status,
                headers: vec![endpoint, ("preference-applied", RESERVE.to_owned())],
                body: Vec::new(),
                details,
            };
        }

        let mut headers = vec![("content-type", "application/json".to_owned())];
        if refused.kind.is_transient() {
            headers.push(("retry-after", RETRY_AFTER.as_secs().to_string()));
        }
        headers.extend(drop_reason.map(|reason| (DROP_REASON, reason.to_owned())));

        let is_anthropic = path.ends_with("/messages") || path.contains("/messages/");
        let error = if is_anthropic {
            refused.anthropic_body()
        } else {
            refused.openai_body()
        };

        Self {
            status,
            headers,
            body: error.to_string().into_bytes(),
            details,
        }
    }
}

fn anthropic_type(status: u16) -> &'static str {
    match status {
        401 => "authentication_error",
        403 => "permission_error",
        404 => "not_found_error",
        413 => "request_too_large",
        429 => "rate_limit_error",
        503 => "overloaded_error",
        504 => "timeout_error",
        500.. => "api_error",
        _ => "invalid_request_error",
    }
}

impl From<Refused> for Failure {
    fn from(refused: Refused) -> Self {
        let kind = match refused.kind {
            RefusedKind::BadRequest => {
                return Self::of_field(FailureKind::InvalidArgument, "input", refused.message);
            }
            RefusedKind::UnusableModel => {
                return Self::of_field(FailureKind::InvalidArgument, "model", refused.message);
            }
            RefusedKind::UnknownModel => {
                return Self::of_field(FailureKind::NotFound, "model", refused.message);
            }
            RefusedKind::Saturated | RefusedKind::TtftObjective => {
                let busy = Self::new(FailureKind::Busy, refused.message);
                return busy.with_retry_after(RETRY_AFTER);
            }
            RefusedKind::Deadline => FailureKind::DeadlineExceeded,
            RefusedKind::Internal => FailureKind::Internal,
            _ => FailureKind::Unavailable,
        };
        Self::new(kind, refused.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn immediate(kind: RefusedKind) -> RefusalResponse {
        RefusalResponse::from(&Refused::new(kind, "say \"why\""))
    }

    #[test]
    fn refusal_kinds_map_to_their_http_statuses() {
        let statuses = RefusedKind::ALL.map(RefusedKind::status);
        let expected = [
            400, 413, 429, 503, 503, 503, 500, 431, 503, 401, 403, 404, 502, 504, 412, 204, 508,
            429, 400, 400,
        ];
        assert_eq!(statuses, expected);
    }

    #[test]
    fn refusal_body_is_an_openai_error() {
        let sent = immediate(RefusedKind::NoEndpoint);

        let body: Value = serde_json::from_slice(&sent.body).unwrap();
        assert_eq!(body["error"]["message"], "say \"why\"");
        assert_eq!(body["error"]["type"], "service_unavailable");
        assert_eq!(body["error"]["code"], "no_endpoint");
        assert_eq!(sent.details, "kvatlas_no_endpoint");
        assert!(
            sent.headers
                .contains(&(DROP_REASON, "rejected-no-endpoints".to_owned()))
        );
    }

    #[test]
    fn refusal_on_the_messages_api_is_an_anthropic_error() {
        let refused = Refused::new(RefusedKind::UnknownModel, "no engine has it");
        let sent = RefusalResponse::new(&refused, "/v1/messages/count_tokens");
        let body: Value = serde_json::from_slice(&sent.body).unwrap();
        let error = json!({"type": "not_found_error", "message": "no engine has it"});
        assert_eq!(body, json!({"type": "error", "error": error}));
    }

    #[test]
    fn retryable_refusals_have_retry_after() {
        let header = ("retry-after", "1".to_owned());
        let mut kinds = RefusedKind::ALL.to_vec();
        kinds.retain(|kind| immediate(*kind).headers.contains(&header));

        let expected = [
            RefusedKind::Saturated,
            RefusedKind::NoEndpoint,
            RefusedKind::Unavailable,
            RefusedKind::Crowded,
            RefusedKind::TtftObjective,
        ];
        assert_eq!(kinds, expected);
    }
}
