//! The ingestor's only source of randomness for what it does, and in which order.
//!
//! The crate's unit tests replace this module by `simulation::random`, so that a seed repeats a run.

use std::hash::BuildHasher;
/// For the maps whose order decides what happens first.
pub(crate) use std::hash::RandomState as HashState;
use std::time::Duration;

use indexer_store::Backoff;
/// Without `biased`, it begins at a random branch.
pub(crate) use tokio::select;

pub(crate) fn number() -> u64 {
    HashState::new().hash_one(())
}

pub(crate) fn delay(backoff: Backoff, failures: u32) -> Duration {
    backoff.delay(failures)
}
