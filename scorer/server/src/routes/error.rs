//! Why a call of `Routes` has failed, and what its caller is told.

use std::time::Duration;

use proto_api::{Failure, FailureKind, InvalidRoute};
use proto_model::{EndpointError, Refusal};

/// The retry hint when the queue is full. A store drains a full queue in a fraction of a second.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Why a route was not recorded, or an endpoint not removed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum RouteError {
    #[error(transparent)]
    Invalid(#[from] InvalidRoute),
    #[error("this scorer takes no routes (its setting accept_routes is false); ask one that does")]
    Refusing,
    #[error(
        "cluster {given:?} belongs to no store that is followed; set cluster to one of {known}"
    )]
    UnknownCluster { given: String, known: String },
    #[error("{what} of routes wait to be appended, which is the limit; try again a little later")]
    Full { what: &'static str },
    #[error("the store is slow or away, and too many calls wait for it; see kvatlas doctor")]
    Stalled,
    #[error("the store has not taken it: {0}; try again, or ask another scorer")]
    StoreFailed(String),
    #[error("{0}")]
    Refused(&'static str),
    #[error("the store has not answered in time; recording the same again does no harm")]
    Timeout,
    #[error("this scorer is stopping; ask another one")]
    Stopping,
}

impl From<EndpointError> for RouteError {
    fn from(error: EndpointError) -> Self {
        Self::Invalid(error.into())
    }
}

impl From<Refusal> for RouteError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(match refusal {
            Refusal::TooManyPublishers => "the store can take no further endpoint",
            Refusal::TooManyRoutes => {
                "the store remembers as many routes as it may, all of other endpoints; lower their \
                 capacity, or remove endpoints that are gone"
            }
            Refusal::BadSpace => "the store rejects the route",
        })
    }
}

impl From<RouteError> for Failure {
    fn from(error: RouteError) -> Self {
        use FailureKind as Kind;
        let text = error.to_string();
        match error {
            RouteError::Invalid(invalid) => invalid.into(),
            RouteError::Refusing | RouteError::Refused(_) => {
                Self::new(Kind::FailedPrecondition, text)
            }
            RouteError::UnknownCluster { .. } => {
                Self::of_field(Kind::InvalidArgument, "cluster", text)
            }
            RouteError::Full { .. } | RouteError::Stalled => {
                Self::new(Kind::Busy, text).with_retry_after(RETRY_AFTER)
            }
            RouteError::StoreFailed(_) | RouteError::Stopping => Self::new(Kind::Unavailable, text),
            RouteError::Timeout => Self::new(Kind::DeadlineExceeded, text),
        }
    }
}
