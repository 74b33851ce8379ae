//! `RecordRouteRequest` and `RemoveEndpointRequest`, checked.

use std::time::Duration;

use proto_model::{BlockKey, Endpoint, EndpointError, Rank, RouteKind};

use crate::{Failure, FailureKind, limits, names, v1};

/// The default number of keys of estimated routes that are kept per endpoint. It is the limit of
/// the estimating router that this one replaces.
pub const DEFAULT_ROUTE_CAPACITY: u32 = 31_250;

/// An endpoint as a route request names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteEndpoint {
    cluster: Option<String>,
    address: String,
}

/// One routing decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordRoute {
    pub endpoint: RouteEndpoint,
    pub rank: Rank,
    pub claim: RouteKindWithLimit,
    /// The prompt's keys, from the first block on; 1 to [`limits::ROUTE_KEYS`].
    pub keys: Vec<BlockKey>,
}

/// What a route claims about the endpoint's cache, and for how long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteKindWithLimit {
    /// The engine will soon announce these blocks itself.
    Speculative {
        /// How long the route is valid: 1 to [`limits::ROUTE_LIFETIME_MS`] milliseconds.
        lifetime: Duration,
    },
    /// The engine will never confirm these blocks.
    Estimated {
        /// At most this many keys are remembered for the endpoint: 1 to
        /// [`limits::ROUTE_CAPACITY`].
        capacity: u32,
    },
}

/// A request to remove an endpoint permanently.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoveEndpoint {
    pub endpoint: RouteEndpoint,
    /// Only this rank; `None`: all.
    pub rank: Option<Rank>,
}

impl RouteEndpoint {
    /// Validates both parts as for an [`Endpoint`]. An empty cluster becomes `None`.
    pub fn new(cluster: &str, address: &str) -> Result<Self, EndpointError> {
        // An `Endpoint` needs a cluster. Any valid name serves to check the address.
        let stand_in = if cluster.is_empty() { "own" } else { cluster };
        let endpoint = Endpoint::new(stand_in, address)?.canonical();
        Ok(Self {
            cluster: (!cluster.is_empty()).then(|| cluster.to_owned()),
            address: endpoint.address().to_owned(),
        })
    }

    /// The cluster; `None`: the scorer's own.
    #[must_use]
    pub fn cluster(&self) -> Option<&str> {
        self.cluster.as_deref()
    }

    /// `ip` or `ip:port`.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }
}

impl RouteKindWithLimit {
    /// The kind's name, for metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Speculative { .. } => "speculative",
            Self::Estimated { .. } => "estimated",
        }
    }
}

impl TryFrom<v1::RecordRouteRequest> for RecordRoute {
    type Error = InvalidRoute;

    fn try_from(request: v1::RecordRouteRequest) -> Result<Self, Self::Error> {
        let endpoint = RouteEndpoint::new(&request.cluster, &request.address)?;
        if request.keys.is_empty() {
            return Err(InvalidRoute::KeysEmpty);
        }
        if request.keys.len() > limits::ROUTE_KEYS {
            return Err(InvalidRoute::TooManyKeys(request.keys.len()));
        }

        Ok(Self {
            endpoint,
            rank: Rank(request.rank),
            claim: claim(&request)?,
            // Reuses the allocation, because a key has the layout of its number.
            keys: request.keys.into_iter().map(BlockKey).collect(),
        })
    }
}

fn claim(request: &v1::RecordRouteRequest) -> Result<RouteKindWithLimit, InvalidRoute> {
    let lifetime_ms = request.lifetime_ms;
    let capacity = request.capacity;
    let kind = names::route_kind(request.kind).map_err(|kind| InvalidRoute::Kind(kind.value))?;

    match kind {
        RouteKind::Speculative => match lifetime_ms {
            1..=limits::ROUTE_LIFETIME_MS => Ok(RouteKindWithLimit::Speculative {
                lifetime: Duration::from_millis(lifetime_ms.into()),
            }),
            _ => Err(InvalidRoute::Lifetime(lifetime_ms)),
        },
        RouteKind::Estimated if lifetime_ms != 0 => {
            Err(InvalidRoute::LifetimeOfEstimated(lifetime_ms))
        }
        RouteKind::Estimated => match capacity {
            0 => Ok(RouteKindWithLimit::Estimated {
                capacity: DEFAULT_ROUTE_CAPACITY,
            }),
            1..=limits::ROUTE_CAPACITY => Ok(RouteKindWithLimit::Estimated { capacity }),
            _ => Err(InvalidRoute::Capacity(capacity)),
        },
    }
}

impl TryFrom<v1::RemoveEndpointRequest> for RemoveEndpoint {
    type Error = InvalidRoute;

    fn try_from(request: v1::RemoveEndpointRequest) -> Result<Self, Self::Error> {
        Ok(Self {
            endpoint: RouteEndpoint::new(&request.cluster, &request.address)?,
            rank: request.rank.map(Rank),
        })
    }
}

/// Why a request to record a route or to remove an endpoint is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRoute {
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    #[error("kind is {0}; say 1 (speculative) or 2 (estimated)")]
    Kind(i32),
    #[error("keys is empty; a prompt without a whole block has nothing to record")]
    KeysEmpty,
    #[error(
        "keys has {0} elements; at most {max} are allowed: leave out the last ones",
        max = limits::ROUTE_KEYS
    )]
    TooManyKeys(usize),
    #[error(
        "lifetime_ms is {0}; a speculative route needs 1 to {max}",
        max = limits::ROUTE_LIFETIME_MS
    )]
    Lifetime(u32),
    #[error("lifetime_ms is {0}; an estimated route has none: leave it at 0, and set capacity")]
    LifetimeOfEstimated(u32),
    #[error("capacity is {0}; at most {max} is allowed, 0 for the default", max = limits::ROUTE_CAPACITY)]
    Capacity(u32),
}

impl InvalidRoute {
    #[must_use]
    pub fn field(&self) -> &'static str {
        match self {
            Self::Endpoint(
                EndpointError::Empty { part }
                | EndpointError::TooLong { part, .. }
                | EndpointError::Character { part, .. },
            ) => part,
            Self::Kind(_) => "kind",
            Self::KeysEmpty | Self::TooManyKeys(_) => "keys",
            Self::Lifetime(_) | Self::LifetimeOfEstimated(_) => "lifetime_ms",
            Self::Capacity(_) => "capacity",
        }
    }
}

impl From<InvalidRoute> for Failure {
    fn from(error: InvalidRoute) -> Self {
        let kind = match error {
            InvalidRoute::TooManyKeys(_) => FailureKind::TooLarge,
            _ => FailureKind::InvalidArgument,
        };
        Self::of_field(kind, error.field(), error.to_string())
    }
}
