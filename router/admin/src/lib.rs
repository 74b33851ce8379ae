//! What operators see and change of a picker: the routes below `/v1/pool`, the metrics that are read
//! from the pool at each scrape, and the deletion costs of pods. No request of a client passes through
//! this crate.

mod deletion_costs;
mod drains;
mod listing;
mod metrics;
mod operators;
mod pool;

pub use drains::{DrainFollower, drain_routes};
pub use listing::{
    DrainAnswer, DrainProgress, EndpointListing, EndpointProblem, ListedLoad, ListedPeer, PoolListing,
};
pub use metrics::register_metrics;
pub use pool::{EngineActionRequest, PoolAdmin};
