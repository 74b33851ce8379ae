//! The messages of the store's calls: batches and their outcomes for an append, deltas for a
//! watch, and the failures of both.

pub(crate) mod batch;
pub(crate) mod changes;
mod delta;
mod drain;
pub(crate) mod failure;
mod learning;
mod lease;
mod outcome;
