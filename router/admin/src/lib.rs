//! A picker's admin API: the HTTP routes below `/v1/pool` that list, add and drain engines, the metrics
//! that are read from the pool at each scrape, and the deletion costs of pods. No inference request
//! passes through this crate.

mod deletion_costs;
mod drains;
mod metrics;
mod operators;
mod pool;

pub use drains::{DrainFollower, PoolLister, drain_routes};
pub use metrics::register_metrics;
pub use pool::{Administration, AdministrationOutcome, IndexLister, IndexedEngine, PoolAdmin};
