//! The queue of flow control by model, for operators.

use std::collections::BTreeMap;

use router_openai::truncated;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Clients make up names, so the requests for further models are counted without one.
const MODELS_MAX: usize = 64;

/// The waiting requests for one model.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuedModel {
    /// Empty where none was read.
    pub model: String,
    pub requests: u32,
    pub longest_wait_s: u64,
}

/// Each of `requests` is a model, and the time since which the request waits.
pub(super) fn by_model<'a>(requests: impl Iterator<Item = (&'a str, Instant)>) -> Vec<QueuedModel> {
    let now = Instant::now();
    let mut models: BTreeMap<&str, QueuedModel> = BTreeMap::new();

    for (model, since) in requests {
        let mut name = truncated(model);
        if models.len() >= MODELS_MAX && !models.contains_key(name) {
            name = "";
        }

        let queued = models.entry(name).or_insert_with(|| QueuedModel {
            model: name.to_owned(),
            ..QueuedModel::default()
        });
        queued.requests += 1;
        queued.longest_wait_s = queued.longest_wait_s.max((now - since).as_secs());
    }
    models.into_values().collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn every_request_is_counted_under_a_bounded_number_of_names() {
        let early = Instant::now();
        tokio::time::sleep(Duration::from_secs(7)).await;

        let names: Vec<_> = (0..100).map(|number| format!("m{number}")).collect();
        let late = names.iter().map(|name| (name.as_str(), Instant::now()));
        let queued = by_model(late.chain([("m0", early)]));

        assert_eq!(queued.len(), MODELS_MAX + 1);
        assert_eq!((&*queued[0].model, queued[0].requests), ("", 36));
        assert_eq!((queued[1].requests, queued[1].longest_wait_s), (2, 7));
    }
}
