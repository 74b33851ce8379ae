//! The requests that wait at pickers and in engines, and the models that have no capacity left.

use std::collections::{BTreeMap, BTreeSet};

use router_admin::EndpointListing;
use router_decision::QueuedModel;
use serde::Serialize;

use super::processes::Processes;
use super::status::SaturatedModel;

/// The queues of all pickers together.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// One for each model.
    pub(crate) waiting: Vec<QueuedModel>,
    pub(crate) saturated: BTreeSet<SaturatedModel>,
}

/// The requests under way, for the page.
#[derive(Debug, Default, Serialize)]
pub(crate) struct RequestFigures {
    pub(crate) waiting_at_pickers: u64,
    /// How long the oldest of these has waited.
    longest_wait_seconds: u64,
    pub(crate) waiting_in_engines: u64,
    pub(crate) running: u64,
}

impl Backlog {
    pub(crate) fn of(processes: &Processes) -> Self {
        let mut waiting: BTreeMap<&str, QueuedModel> = BTreeMap::new();
        let mut saturated = BTreeSet::new();

        for queue in processes
            .present()
            .flat_map(|process| &process.status.queue)
        {
            saturated.extend(queue.saturated.iter().cloned());

            for queued in &queue.waiting {
                let sum = waiting.entry(&queued.model).or_default();
                sum.model.clone_from(&queued.model);
                sum.requests = sum.requests.saturating_add(queued.requests);
                sum.longest_wait_s = sum.longest_wait_s.max(queued.longest_wait_s);
            }
        }

        Self {
            waiting: waiting.into_values().collect(),
            saturated,
        }
    }

    /// The figures of a base model, or with `None` those of the fleet. `engines` has each engine once.
    pub(crate) fn figures(
        &self,
        engines: &[&EndpointListing],
        model: Option<&str>,
    ) -> RequestFigures {
        let is_wanted = |name: &String| model.is_none_or(|model| model == name);
        let mut figures = RequestFigures::default();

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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::cluster::ClusterProcess;
    use crate::cluster::status::PickerQueue;
    use crate::cluster::status::tests::status;

    #[test]
    fn the_queues_of_pickers_are_added_up_by_model() {
        let picker = |name, model: &str, requests, longest_wait_s| {
            let queued = QueuedModel {
                model: model.to_owned(),
                requests,
                longest_wait_s,
            };
            let mut status = status("gateway", name, 0);
            status.queue = Some(Arc::new(PickerQueue {
                waiting: vec![queued],
                saturated: Vec::new(),
            }));
            ClusterProcess::present(status)
        };
        let pickers = vec![
            picker("a", "m", 3, 9),
            picker("b", "m", 4, 2),
            picker("c", "n", 1, 20),
        ];
        let backlog = Backlog::of(&Processes::new(pickers));

        let waiting = |model| {
            let figures = backlog.figures(&[], model);
            (figures.waiting_at_pickers, figures.longest_wait_seconds)
        };
        assert_eq!(waiting(Some("m")), (7, 9));
        assert_eq!(waiting(None), (8, 20));
    }
}
