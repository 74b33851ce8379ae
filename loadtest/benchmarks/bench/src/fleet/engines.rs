//! Simulated vLLM engines: their speeds, scheduler, caches and metrics.

pub(crate) mod cache;
pub(crate) mod engine;
pub(crate) mod metrics;
pub(crate) mod models;
pub(crate) mod transfers;
mod turn_states;
