//! The pool's metrics under the names of the Gateway API Inference Extension, which gateways and
//! autoscalers read.

use std::collections::{BTreeMap, BTreeSet};

use common_server::metrics::{Scrape, label_value};
use pool_load::Load;
use pool_monitor::{EngineState, PoolSnapshot};

use super::mean;

const HELP: &str =
    "As in the Gateway API Inference Extension, for the engines that answer requests";

type PoolGauge = fn(&PoolLoads) -> Option<f64>;

const POOL_GAUGES: [(&str, PoolGauge); 4] = [
    ("inference_pool_ready_pods", |pool| {
        Some(pool.ready_pods as f64)
    }),
    ("inference_pool_average_queue_size", |pool| {
        mean(&pool.loads, |load| load.waiting.into())
    }),
    ("inference_pool_average_running_requests", |pool| {
        mean(&pool.loads, |load| load.running.into())
    }),
    ("inference_pool_average_kv_cache_utilization", |pool| {
        mean(&pool.loads, |load| load.kv_usage)
    }),
];

pub(super) fn read(scrape: &mut Scrape, snapshot: &PoolSnapshot) {
    let pools = if snapshot.pools.is_empty() {
        vec![PoolLoads::of(snapshot)]
    } else {
        snapshot
            .pools
            .iter()
            .map(|pool| PoolLoads::of(pool))
            .collect()
    };

    for (name, gauge) in POOL_GAUGES {
        let metric = scrape.gauges(name, HELP);
        for pool in &pools {
            metric.add(&[("name", &pool.name)], gauge(pool));
        }
    }

    let metric = scrape.gauges("inference_pool_per_pod_queue_size", HELP);
    for pool in &pools {
        for (pod, queue) in &pool.queue_by_pod {
            metric.add(&[("name", &pool.name), ("model_server_pod", pod)], *queue);
        }
    }
}

struct PoolLoads {
    name: String,
    /// The pods with an engine that is up.
    ready_pods: usize,
    /// The waiting requests of each pod; `None` where no load is known.
    queue_by_pod: BTreeMap<String, Option<f64>>,
    loads: Vec<Load>,
}

impl PoolLoads {
    fn of(snapshot: &PoolSnapshot) -> Self {
        let mut queue_by_pod: BTreeMap<String, Option<f64>> = BTreeMap::new();
        let mut ready_pods = BTreeSet::new();
        let mut loads = Vec::new();

        for engine in &snapshot.engines {
            let pod = match engine.endpoint.name.split_once('/') {
                Some((_namespace, pod)) => label_value(pod),
                None => engine.id.address.to_string(),
            };
            if engine.state() == EngineState::Up {
                ready_pods.insert(pod.clone());
            }

            let queue = queue_by_pod.entry(pod).or_default();
            if let Some(sample) = engine.load() {
                *queue.get_or_insert(0.0) += f64::from(sample.load.waiting);
                loads.push(sample.load);
            }
        }

        let name_without_namespace = snapshot.view.pool.rsplit('/').next().unwrap_or_default();
        Self {
            name: label_value(name_without_namespace),
            ready_pods: ready_pods.len(),
            queue_by_pod,
            loads,
        }
    }
}
