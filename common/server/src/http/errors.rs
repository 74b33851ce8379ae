//! The one form of errors on the ports for operators and schedulers.

use axum::body::to_bytes;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{Extensions, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde::Serialize;

/// The longest text that becomes an error's message.
const TEXT_BYTES_MAX: usize = 64 << 10;

/// Dynamo's and Mooncake's clients read `error`. The other fields are our own.
#[derive(Serialize)]
struct ErrorBody<'a> {
    error: &'a str,
    code: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    field: Option<&'a str>,
}

/// An extension of an error's response, which tells operators why the call has failed.
#[derive(Clone)]
pub struct FailureReason(pub(crate) String);

impl FailureReason {
    #[must_use]
    pub fn of(extensions: &Extensions) -> Option<&str> {
        extensions.get::<Self>().map(|reason| reason.0.as_str())
    }
}

/// `field` is the part of the request that is at fault.
pub fn error_response(status: StatusCode, error: &str, field: Option<&str>) -> Response {
    let code = error_code(status.as_u16());
    let reason = Extension(FailureReason(error.to_owned()));
    (status, reason, Json(ErrorBody { error, code, field })).into_response()
}

/// The name of an HTTP error status in bodies and metrics.
#[must_use]
pub fn error_code(status: u16) -> &'static str {
    match status {
        401 => "unauthenticated",
        403 => "permission_denied",
        404 => "not_found",
        405 => "method_not_allowed",
        409 => "failed_precondition",
        413 => "too_large",
        429 => "resource_exhausted",
        499 => "cancelled",
        503 => "unavailable",
        504 => "deadline_exceeded",
        500.. => "internal",
        _ => "invalid_argument",
    }
}

/// Converts an error in plain text, such as axum's own, into the form of [`error_response`].
pub async fn with_json_errors(response: Response) -> Response {
    let content_type = response.headers().get(CONTENT_TYPE);
    let is_json = content_type.is_some_and(|value| value == "application/json");
    if response.status().as_u16() < 400 || is_json {
        return response;
    }

    let (mut head, body) = response.into_parts();
    let bytes = to_bytes(body, TEXT_BYTES_MAX).await.unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let message = match (text.trim(), head.status.as_u16()) {
        ("", 404 | 405) => "this process has no such route: GET /openapi.json describes them",
        ("", _) => head.status.canonical_reason().unwrap_or("failed"),
        (text, _) => text,
    };

    let (json_head, json_body) = error_response(head.status, message, None).into_parts();
    head.headers.remove(CONTENT_LENGTH);
    head.headers.extend(json_head.headers);
    head.extensions.extend(json_head.extensions);
    Response::from_parts(head, json_body)
}
