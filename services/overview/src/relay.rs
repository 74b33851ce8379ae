//! A process without a scorer passes operators' requests on to one, in a unary gRPC call.

mod client;
mod service;

pub(crate) use self::client::{
    RelayFailure, ask_scorer, ask_scorer_for_json, ask_scorer_for_pools, ask_scorer_while_not_ready,
};
pub use self::service::{RelayAccessRules, add_relay_service};

/// The routes whose answers are made of the processes' statuses.
const STATUS_ROUTES: [&str; 3] = ["/v1/overview", "/v1/findings", "/v1/pools"];

/// The routes of the scorer itself that the page and the commands read.
pub(crate) const SCORER_ROUTES: [&str; 5] = [
    "/v1/decisions",
    "/v1/savings",
    "/v1/endpoints",
    "/v1/stats",
    "/v1/sharing",
];

/// The largest answer, sized for the lists of a whole fleet.
const ANSWER_BYTES_MAX: usize = 64 << 20;
