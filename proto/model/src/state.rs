//! The commands that go into the replicated state, and the deltas that come out of it.

pub(crate) mod cache_fill;
pub(crate) mod change;
pub(crate) mod configuration;
pub(crate) mod delta;
pub(crate) mod drain;
pub(crate) mod group_store;
pub(crate) mod learning;
pub(crate) mod lease;
pub(crate) mod route;
