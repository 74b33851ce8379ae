//! The one place where errors become statuses, and statuses errors again.

use std::borrow::Cow;
use std::time::Duration;

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::v1;

/// The metadata key that names the request field at fault.
pub(crate) const FIELD_KEY: &str = "kvatlas-field";

/// The metadata key that tells gRPC's built-in retries how many milliseconds to wait.
const RETRY_KEY: &str = "grpc-retry-pushback-ms";

/// The wait before the retry of a query whose tokenizer is loading. It is short, because the retry
/// goes to another scorer.
const LOADING_RETRY_AFTER: Duration = Duration::from_millis(10);

/// Determines a failure's status, and whether a retry can succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum FailureKind {
    /// A field is missing or wrong; the same request will always fail.
    InvalidArgument,
    /// The model is not known.
    NotFound,
    /// Something must be configured or happen first.
    FailedPrecondition,
    /// The request is larger than a limit.
    TooLarge,
    /// Too many requests are in flight.
    Busy,
    /// Not ready yet, or shutting down.
    Unavailable,
    /// The answer was not ready in time.
    DeadlineExceeded,
    /// The caller went away.
    Cancelled,
    /// A fault of ours.
    Internal,
}

impl FailureKind {
    #[must_use]
    pub fn code(self) -> Code {
        match self {
            Self::InvalidArgument => Code::InvalidArgument,
            Self::NotFound => Code::NotFound,
            Self::FailedPrecondition => Code::FailedPrecondition,
            Self::TooLarge | Self::Busy => Code::ResourceExhausted,
            Self::Unavailable => Code::Unavailable,
            Self::DeadlineExceeded => Code::DeadlineExceeded,
            Self::Cancelled => Code::Cancelled,
            Self::Internal => Code::Internal,
        }
    }

    #[must_use]
    pub fn http_status(self) -> u16 {
        match self {
            Self::InvalidArgument => 400,
            Self::NotFound => 404,
            Self::FailedPrecondition => 409,
            Self::TooLarge => 413,
            Self::Busy => 429,
            Self::Cancelled => 499,
            Self::Internal => 500,
            Self::Unavailable => 503,
            Self::DeadlineExceeded => 504,
        }
    }

    /// Whether the same request may succeed later or elsewhere.
    #[must_use]
    pub fn retryable(self) -> bool {
        matches!(
            self,
            Self::Busy | Self::Unavailable | Self::DeadlineExceeded
        )
    }
}

/// A failed request, independent of the protocol.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub kind: FailureKind,
    /// What was seen and how to fix it. Never contains a prompt's text.
    pub message: String,
    /// The request field at fault, if any.
    pub field: Option<Cow<'static, str>>,
    /// When to try again, where that is known.
    pub retry_after: Option<Duration>,
}

impl Failure {
    #[must_use]
    pub fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            field: None,
            retry_after: None,
        }
    }

    #[must_use]
    pub fn of_field(kind: FailureKind, field: &'static str, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            field: Some(Cow::Borrowed(field)),
            retry_after: None,
        }
    }

    /// The list in `field` has more elements than `limit`.
    #[must_use]
    pub fn too_many(field: &str, limit: usize) -> Self {
        let message =
            format!("{field} has more than {limit} elements; at most {limit} are allowed");
        Self {
            field: Some(field.to_owned().into()),
            ..Self::new(FailureKind::TooLarge, message)
        }
    }

    /// The scorer is still loading the model's tokenizer.
    #[must_use]
    pub fn loading(message: impl Into<String>) -> Self {
        Self::of_field(FailureKind::FailedPrecondition, "model", message)
            .with_retry_after(LOADING_RETRY_AFTER)
    }

    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.kind == FailureKind::FailedPrecondition && self.retry_after.is_some()
    }

    #[must_use]
    pub fn with_retry_after(self, after: Duration) -> Self {
        Self {
            retry_after: Some(after),
            ..self
        }
    }

    /// Whether the same request may succeed later or elsewhere.
    #[must_use]
    pub fn retryable(&self) -> bool {
        self.kind.retryable()
    }

    fn received(code: Code, message: String, field: Option<String>) -> Self {
        let kind = match code {
            Code::InvalidArgument | Code::OutOfRange => FailureKind::InvalidArgument,
            Code::NotFound => FailureKind::NotFound,
            Code::FailedPrecondition | Code::Unimplemented => FailureKind::FailedPrecondition,
            // Our servers name a field if the request is too large, and none if they are busy.
            Code::ResourceExhausted if field.is_some() => FailureKind::TooLarge,
            Code::ResourceExhausted => FailureKind::Busy,
            Code::Unavailable | Code::Aborted => FailureKind::Unavailable,
            Code::DeadlineExceeded => FailureKind::DeadlineExceeded,
            Code::Cancelled => FailureKind::Cancelled,
            _ => FailureKind::Internal,
        };

        Self {
            field: field.map(Cow::Owned),
            ..Self::new(kind, message)
        }
    }

    /// The response to one failed request of a stream. The stream stays open.
    #[must_use]
    pub fn on_stream(&self, request_id: String) -> v1::ScoreResponse {
        v1::ScoreResponse {
            request_id,
            error: Some(self.into()),
            ..Default::default()
        }
    }
}

impl From<&Failure> for v1::ScoreError {
    fn from(failure: &Failure) -> Self {
        Self {
            code: failure.kind.code() as i32,
            message: failure.message.clone(),
            field: failure.field.as_deref().unwrap_or_default().to_owned(),
            loading: failure.is_loading(),
        }
    }
}

impl From<v1::ScoreError> for Failure {
    fn from(error: v1::ScoreError) -> Self {
        if error.loading {
            return Self::loading(error.message);
        }

        let field = Some(error.field).filter(|field| !field.is_empty());
        Self::received(error.code.into(), error.message, field)
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        let mut status = Self::new(failure.kind.code(), failure.message);

        // Our own field names are ASCII, so only a name received from a foreign server can fail.
        if let Some(field) = failure.field
            && let Ok(field) = MetadataValue::try_from(field.as_ref())
        {
            status.metadata_mut().insert(FIELD_KEY, field);
        }
        if let Some(after) = failure.retry_after {
            let after = MetadataValue::from(u64::try_from(after.as_millis()).unwrap_or(u64::MAX));
            status.metadata_mut().insert(RETRY_KEY, after);
        } else if failure.kind == FailureKind::TooLarge {
            // A busy server has the same status. A negative wait forbids the retry.
            let never = MetadataValue::from_static("-1");
            status.metadata_mut().insert(RETRY_KEY, never);
        }

        status
    }
}

impl From<&Status> for Failure {
    fn from(status: &Status) -> Self {
        let get = |key| status.metadata().get(key)?.to_str().ok();
        let retry_after = get(RETRY_KEY).and_then(|after| after.parse().ok());
        let field = get(FIELD_KEY).map(str::to_owned);
        let message = status.message().to_owned();

        Self {
            retry_after: retry_after.map(Duration::from_millis),
            ..Self::received(status.code(), message, field)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KINDS: [(FailureKind, i32, u16); 9] = [
        (FailureKind::InvalidArgument, 3, 400),
        (FailureKind::NotFound, 5, 404),
        (FailureKind::FailedPrecondition, 9, 409),
        (FailureKind::TooLarge, 8, 413),
        (FailureKind::Busy, 8, 429),
        (FailureKind::Unavailable, 14, 503),
        (FailureKind::DeadlineExceeded, 4, 504),
        (FailureKind::Cancelled, 1, 499),
        (FailureKind::Internal, 13, 500),
    ];

    #[test]
    fn every_kind_has_its_documented_statuses_and_survives_the_wire() {
        for (kind, grpc, http) in KINDS {
            assert_eq!(kind.code() as i32, grpc, "{kind:?}");
            assert_eq!(kind.http_status(), http, "{kind:?}");
            let failure = match kind {
                FailureKind::Busy => Failure::new(kind, "what"),
                _ => Failure::of_field(kind, "model", "what"),
            };
            let status = Status::from(failure.clone());
            assert_eq!(Failure::from(&status), failure, "{kind:?}");
            let error = failure.on_stream("7".to_owned()).error;
            assert_eq!(error.expect("set above").code, grpc, "{kind:?}");
        }
    }

    #[test]
    fn clients_retry_at_a_busy_server_but_not_a_request_that_is_too_large() {
        let pushback = |kind| {
            let status = Status::from(Failure::new(kind, "what"));
            status.metadata().get(RETRY_KEY).cloned()
        };
        assert_eq!(pushback(FailureKind::TooLarge).unwrap(), "-1");
        assert!(pushback(FailureKind::Busy).is_none());
    }

    #[test]
    fn tokenizer_loading_failure_round_trips() {
        let loading = Failure::loading("what");
        assert!(Failure::from(v1::ScoreError::from(&loading)).is_loading());
        assert!(Failure::from(&Status::from(loading)).is_loading());
        assert!(!Failure::new(FailureKind::FailedPrecondition, "what").is_loading());
    }

    #[test]
    fn retry_after_round_trips_as_grpc_pushback() {
        let busy = Failure::new(FailureKind::Busy, "what");
        let busy = busy.with_retry_after(Duration::from_millis(250));
        let status = Status::from(busy.clone());
        assert_eq!(
            status.metadata().get("grpc-retry-pushback-ms").unwrap(),
            "250"
        );
        assert_eq!(Failure::from(&status), busy);
    }
}
