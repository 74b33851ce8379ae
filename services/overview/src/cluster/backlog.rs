//! The requests that wait at pickers and in engines, and the models that have no capacity left.

use std::collections::{BTreeMap, BTreeSet};

use pool_monitor::EndpointListing;
use router_decision::QueuedModel;
use serde::Serialize;

use super::processes::Processes;
use super::status::{SaturatedModel, ThrashingModel};

/// The queues of all pickers together.
#[derive(Debug, Default)]
pub struct Backlog {
    /// One for each model.
    pub(crate) waiting: Vec<QueuedModel>,
    /// Only those for which requests wait. A full KV cache alone harms nobody.
    pub(crate) saturated: BTreeSet<SaturatedModel>,
    /// By model. All pickers see the same, so any one's figures stand for them.
    pub(crate) thrashing: BTreeMap<String, ThrashingModel>,
}

/// The requests under way, for the page.
#[derive(Debug, Default, Serialize)]
pub(crate) struct InFlightFigures {
    pub(crate) waiting_at_pickers: u64,
    /// How long the oldest of these has waited.
    pub(crate) longest_wait_seconds: u64,
    pub(crate) waiting_in_engines: u64,
    pub(crate) running: u64,
}

impl Backlog {
    /// `endpoints` are the merged pools of the `processes`.
    pub(crate) fn of(processes: &Processes, endpoints: &[EndpointListing]) -> Self {
        let mut waiting: BTreeMap<&str, QueuedModel> = BTreeMap::new();
        let mut saturated = BTreeSet::new();
        let mut thrashing = BTreeMap::new();

        for queue in processes
            .present()
            .flat_map(|process| &process.status.queue)
        {
            saturated.extend(queue.saturated.iter().cloned());
            for model in &queue.thrashing {
                thrashing.insert(model.model.clone(), model.clone());
            }

            for queued in &queue.waiting {
                let sum = waiting.entry(&queued.model).or_default();
                sum.model.clone_from(&queued.model);
                sum.requests = sum.requests.saturating_add(queued.requests);
                sum.held = sum.held.saturating_add(queued.held);
                sum.longest_wait_s = sum.longest_wait_s.max(queued.longest_wait_s);
            }
        }

        let waiting: Vec<_> = waiting.into_values().collect();
        saturated.retain(|saturated| has_waiting_requests(saturated, &waiting, endpoints));
        Self {
            waiting,
            saturated,
            thrashing,
        }
    }

    /// The figures of a base model, or with `None` those of the fleet. `engines` has each engine once.
    pub(crate) fn figures(
        &self,
        engines: &[&EndpointListing],
        model: Option<&str>,
    ) -> InFlightFigures {
        let is_wanted = |name: &String| model.is_none_or(|model| model == name);
        let mut figures = InFlightFigures::default();

        for queued in self
            .waiting
            .iter()
            .filter(|queued| is_wanted(&queued.model))
        {
            figures.waiting_at_pickers += u64::from(queued.requests);
            figures.longest_wait_seconds = figures.longest_wait_seconds.max(queued.longest_wait_s);
        }

        for engine in engines {
            let serves_model = model.is_none() || engine.base_models.iter().any(is_wanted);
            if let Some(load) = &engine.load
                && serves_model
            {
                figures.waiting_in_engines += u64::from(load.waiting);
                figures.running += u64::from(load.running);
            }
        }
        figures
    }
}

/// Whether requests for the model wait at a picker, or in an engine of its pool.
fn has_waiting_requests(
    saturated: &SaturatedModel,
    waiting: &[QueuedModel],
    endpoints: &[EndpointListing],
) -> bool {
    // Engines that list no model take requests for any.
    let takes_any = saturated.model.is_empty();

    let waits_at_picker = |queued: &QueuedModel| takes_any || queued.model == saturated.model;
    let waits_in_engine = |endpoint: &EndpointListing| {
        endpoint.peer.is_none()
            && endpoint.pool.as_ref() == Some(&saturated.pool)
            && (takes_any || endpoint.base_models.contains(&saturated.model))
            && endpoint.load.as_ref().is_some_and(|load| load.waiting > 0)
    };
    waiting.iter().any(waits_at_picker) || endpoints.iter().any(waits_in_engine)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::cluster::ClusterProcess;
    use crate::cluster::status::PickerQueueStatus;
    use crate::cluster::status::tests::status;

    #[test]
    fn the_queues_of_pickers_are_added_up_by_model() {
        let picker = |name, model: &str, requests, longest_wait_s| {
            let queued = QueuedModel {
                model: model.to_owned(),
                requests,
                held: 0,
                longest_wait_s,
            };
            let mut status = status("gateway", name, 0);
            status.queue = Some(Arc::new(PickerQueueStatus {
                waiting: vec![queued],
                ..PickerQueueStatus::default()
            }));
            ClusterProcess::present(status)
        };
        let pickers = vec![
            picker("a", "m", 3, 9),
            picker("b", "m", 4, 2),
            picker("c", "n", 1, 20),
        ];
        let backlog = Backlog::of(&Processes::new(pickers), &[]);

        let waiting = |model| {
            let figures = backlog.figures(&[], model);
            (figures.waiting_at_pickers, figures.longest_wait_seconds)
        };
        assert_eq!(waiting(Some("m")), (7, 9));
        assert_eq!(waiting(None), (8, 20));
    }

    #[test]
    fn a_model_is_saturated_only_while_its_requests_wait() {
        let is_saturated = |queued_model: &str, waiting_in_engine: u32| {
            let mut status = status("gateway", "a", 0);
            status.queue = Some(Arc::new(PickerQueueStatus {
                waiting: vec![QueuedModel {
                    model: queued_model.to_owned(),
                    requests: 1,
                    ..QueuedModel::default()
                }],
                saturated: vec![SaturatedModel {
                    model: "m".to_owned(),
                    pool: "n/p".to_owned(),
                }],
                ..PickerQueueStatus::default()
            }));
            let engine = json!({
                "name": "e", "address": "127.0.0.1:1", "url": "", "listed_by": "pool",
                "drained": false, "requests": 0, "pool": "n/p", "base_models": ["m"],
                "load": {"waiting": waiting_in_engine, "running": 4, "kv_usage": 0.9},
            });

            let processes = Processes::new(vec![ClusterProcess::present(status)]);
            let backlog = Backlog::of(&processes, &[serde_json::from_value(engine).unwrap()]);
            !backlog.saturated.is_empty()
        };

        assert!(!is_saturated("other", 0));
        assert!(is_saturated("other", 1));
        assert!(is_saturated("m", 0));
    }
}
