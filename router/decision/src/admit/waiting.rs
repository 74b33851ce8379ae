//! The requests that wait at this picker, by model: for operators, and for autoscalers.

use std::collections::BTreeMap;

use common_openai::truncated;
use pool_load::PickerBacklog;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::request::Requirements;

/// Clients make up names, so the requests for further models are counted without one.
const MODELS_MAX: usize = 64;

/// A request in a queue.
pub(crate) struct QueuedRequestSummary<'a> {
    pub(crate) requirements: &'a Requirements,
    pub(crate) since: Instant,
    pub(crate) is_at_limit: bool,
    /// The room that it waits for in the caches. `None` if it waits for an engine that is not saturated.
    pub(crate) held_tokens: Option<u64>,
}

/// The waiting requests for one model.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuedModel {
    /// Empty where none was read.
    pub model: String,
    pub requests: u32,
    /// Those of them that wait for room in the caches.
    #[serde(default)]
    pub held: u32,
    pub longest_wait_s: u64,
}

/// Sums by model, and then by pool.
#[derive(Default)]
pub(crate) struct WaitingCounts(BTreeMap<String, ModelQueueCount>);

#[derive(Default)]
struct ModelQueueCount {
    by_pool: BTreeMap<Option<usize>, PickerBacklog>,
    oldest: Option<Instant>,
}

impl WaitingCounts {
    pub(crate) fn add(&mut self, request: &QueuedRequestSummary<'_>) {
        let mut name = truncated(&request.requirements.model);
        if self.0.len() >= MODELS_MAX && !self.0.contains_key(name) {
            name = "";
        }

        let count = self.0.entry(name.to_owned()).or_default();
        count.oldest = count.oldest.into_iter().chain([request.since]).min();
        *count.by_pool.entry(request.requirements.pool).or_default() += PickerBacklog {
            queued: request.held_tokens.is_none().into(),
            at_limit: request.is_at_limit.into(),
            held: request.held_tokens.is_some().into(),
            held_tokens: request.held_tokens.unwrap_or(0),
        };
    }

    pub(crate) fn by_model(&self) -> Vec<QueuedModel> {
        let queued = |(model, count): (&String, &ModelQueueCount)| {
            let backlog: PickerBacklog = count.by_pool.values().copied().sum();
            QueuedModel {
                model: model.clone(),
                requests: backlog.queued + backlog.held,
                held: backlog.held,
                longest_wait_s: count.oldest.map_or(0, |since| since.elapsed().as_secs()),
            }
        };
        self.0.iter().map(queued).collect()
    }

    /// Each model with each of its pools.
    pub(crate) fn backlogs(&self) -> impl Iterator<Item = (&str, Option<usize>, PickerBacklog)> {
        self.0.iter().flat_map(|(model, count)| {
            let pools = count.by_pool.iter();
            pools.map(|(pool, backlog)| (model.as_str(), *pool, *backlog))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiting_requests_are_counted_under_a_bounded_number_of_models() {
        let mut counts = WaitingCounts::default();
        let mut add = |number: u32, held_tokens| {
            let mut requirements = Requirements::default();
            requirements.model = format!("m{number}");
            counts.add(&QueuedRequestSummary {
                requirements: &requirements,
                since: Instant::now(),
                is_at_limit: false,
                held_tokens,
            });
        };

        add(0, Some(500));
        tokio::time::sleep(Duration::from_secs(7)).await;
        (0..100).for_each(|number| add(number, None));
        let queued = counts.by_model();

        assert_eq!(queued.len(), MODELS_MAX + 1);
        assert_eq!((&*queued[0].model, queued[0].requests), ("", 36));
        assert_eq!((queued[1].requests, queued[1].held), (2, 1));
        assert_eq!(queued[1].longest_wait_s, 7);
    }
}
