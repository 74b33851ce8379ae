//! The metrics that are read from the pool at each scrape. What happens to requests is counted in
//! `router/decision`.

mod inference_pool;
mod needs;
mod peers;
mod picker;

use std::sync::Arc;

use common_server::metrics::Registry;
use pool_discovery::SourceStatus;
use pool_load::Load;
use router_decision::{Decider, Scorers};
use tokio::sync::watch;

/// Adds the metrics of a picker's engines, peers, scorers and source of endpoints.
pub fn register_metrics(
    registry: &mut Registry,
    decider: &Arc<Decider>,
    scorers: Arc<Scorers>,
    source_status: watch::Receiver<Arc<SourceStatus>>,
) {
    let engines = Arc::clone(decider.engines());
    registry.collect(move |scrape| peers::read(scrape, &engines.current()));

    let decider = Arc::clone(decider);
    registry.collect(move |scrape| {
        let engines = decider.engines();
        let source_status = Arc::clone(&source_status.borrow());

        needs::read(scrape, &decider.needs());
        picker::read(scrape, engines, &scorers, &source_status);
        inference_pool::read(scrape, &engines.current());
    });
}

/// Without a known load there is no mean, because 0 would let an autoscaler stop engines.
fn mean(loads: &[Load], value: fn(&Load) -> f64) -> Option<f64> {
    if loads.is_empty() {
        return None;
    }
    let sum: f64 = loads.iter().map(value).sum();
    Some(sum / loads.len() as f64)
}
