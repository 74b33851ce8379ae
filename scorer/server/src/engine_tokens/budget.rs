//! Limits the prompts at engines, and the queries that wait for them. Each model has a share of both.
//!
//! Queries that wait for an engine's tokens may take half of `scorer.in_flight`, and a quarter for
//! one model. Further ones get 409, or the answer that the scorer has without an engine. Queries
//! that wait for a loading tokenizer may take a quarter, and further ones get 409. In one
//! `ScoreStream`, four long waits for each core are allowed, and at least 16.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::engines::model_entry;

/// The prompts that may be at engines at once. Further ones wait until their deadline.
const IN_FLIGHT: usize = 128;
const IN_FLIGHT_PER_MODEL: usize = 32;

#[derive(Debug)]
pub(crate) struct TokenizeBudget {
    pub(super) prompts: PerModelLimit,
    queries: PerModelLimit,
    /// Apart from `queries`, so that a silent hub takes nothing from working engines.
    loading: PerModelLimit,
}

#[derive(Debug)]
pub(super) struct PerModelLimit {
    all: Arc<Semaphore>,
    by_model: Mutex<BTreeMap<String, Arc<Semaphore>>>,
    per_model: usize,
}

impl TokenizeBudget {
    /// A quarter of the scorer's `queries_max` stay free for queries that wait for nothing.
    pub(crate) fn new(queries_max: usize) -> Self {
        Self {
            prompts: PerModelLimit::new(IN_FLIGHT, IN_FLIGHT_PER_MODEL),
            queries: PerModelLimit::new(queries_max.div_ceil(2), queries_max.div_ceil(4)),
            loading: PerModelLimit::new(queries_max.div_ceil(4), queries_max.div_ceil(4)),
        }
    }

    /// The permits of a query that waits for its model's files from the hub.
    pub(crate) fn admit_loading(&self, model: &str) -> Option<[OwnedSemaphorePermit; 2]> {
        self.loading.try_acquire(model)
    }

    /// The permits of a query that waits for an engine.
    pub(crate) fn admit_waiting(&self, model: &str) -> Option<[OwnedSemaphorePermit; 2]> {
        self.queries.try_acquire(model)
    }
}

impl PerModelLimit {
    fn new(all: usize, per_model: usize) -> Self {
        Self {
            all: Arc::new(Semaphore::new(all)),
            by_model: Mutex::default(),
            per_model,
        }
    }

    pub(super) async fn acquire(&self, model: &str) -> Option<[OwnedSemaphorePermit; 2]> {
        let of_model = self.of_model(model).acquire_owned().await.ok()?;
        let of_all = Arc::clone(&self.all).acquire_owned().await.ok()?;
        Some([of_model, of_all])
    }

    fn try_acquire(&self, model: &str) -> Option<[OwnedSemaphorePermit; 2]> {
        let of_model = self.of_model(model).try_acquire_owned().ok()?;
        let of_all = Arc::clone(&self.all).try_acquire_owned().ok()?;
        Some([of_model, of_all])
    }

    fn of_model(&self, model: &str) -> Arc<Semaphore> {
        let new = || Arc::new(Semaphore::new(self.per_model));
        Arc::clone(model_entry(&mut self.by_model.lock(), model, new))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loading_models_do_not_exhaust_engine_permits() {
        let budget = TokenizeBudget::new(4);

        let loading = ["a", "b", "c"].map(|model| budget.admit_loading(model));

        assert_eq!(loading.iter().flatten().count(), 1);
        assert!(budget.admit_waiting("d").is_some());
    }
}
