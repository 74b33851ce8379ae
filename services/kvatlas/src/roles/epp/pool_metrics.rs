//! The pool's metrics under the names of the Gateway API Inference Extension, which gateways and
//! autoscalers read.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use router_cost::Load;
use router_monitor::{Engines, Roster};

pub(super) struct PoolCollector(pub(super) Arc<Engines>);

impl fmt::Debug for PoolCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PoolCollector").finish_non_exhaustive()
    }
}

struct PoolLoads {
    name: String,
    /// By pod; `None` where no load is known.
    queues: BTreeMap<String, Option<f64>>,
    loads: Vec<Load>,
}

impl PoolLoads {
    fn of(roster: &Arc<Roster>) -> Self {
        let (mut queues, mut loads) = (BTreeMap::new(), Vec::new());
        for engine in &roster.engines {
            let pod = engine.endpoint.name.split_once('/');
            let pod = pod.map_or_else(|| engine.id.address.to_string(), |it| label(it.1));
            let queue: &mut Option<f64> = queues.entry(pod).or_default();
            if let Some(sample) = engine.load() {
                *queue.get_or_insert(0.0) += f64::from(sample.load.waiting);
                loads.push(sample.load);
            }
        }
        Self {
            name: label(roster.view.pool.rsplit('/').next().unwrap_or_default()),
            queues,
            loads,
        }
    }

    /// Without a known load there is no mean: 0 would let an autoscaler stop engines.
    fn mean(&self, of: fn(&Load) -> f64) -> Option<f64> {
        let loads = &self.loads;
        (!loads.is_empty()).then(|| loads.iter().map(of).sum::<f64>() / loads.len() as f64)
    }
}

type PoolGauge = fn(&PoolLoads) -> Option<f64>;

#[rustfmt::skip]
const GAUGES: [(&str, PoolGauge); 4] = [
    ("ready_pods", |pool| Some(pool.queues.len() as f64)),
    ("average_queue_size", |pool| pool.mean(|it| it.waiting.into())),
    ("average_running_requests", |pool| pool.mean(|it| it.running.into())),
    ("average_kv_cache_utilization", |pool| pool.mean(|it| it.kv_usage)),
];

impl Collector for PoolCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let roster = self.0.current();
        let pools = roster
            .pools
            .iter()
            .chain(roster.pools.is_empty().then_some(&roster));
        let pools: Vec<_> = pools.map(PoolLoads::of).collect();
        for (name, value) in GAUGES {
            let name = format!("inference_pool_{name}");
            let mut family = encoder.encode_descriptor(&name, HELP, None, MetricType::Gauge)?;
            for pool in &pools {
                if let Some(value) = value(pool) {
                    let labels = [("name", pool.name.as_str())];
                    family.encode_family(&labels)?.encode_gauge(&value)?;
                }
            }
        }
        let name = "inference_pool_per_pod_queue_size";
        let mut family = encoder.encode_descriptor(name, HELP, None, MetricType::Gauge)?;
        for pool in &pools {
            for (pod, queue) in &pool.queues {
                if let Some(queue) = queue {
                    let labels = [("name", pool.name.as_str()), ("model_server_pod", pod)];
                    family.encode_family(&labels)?.encode_gauge(queue)?;
                }
            }
        }
        Ok(())
    }
}

const HELP: &str =
    "As in the Gateway API Inference Extension, for the engines that answer requests";

/// Names may come from files, and the encoder escapes nothing.
fn label(name: &str) -> String {
    name.replace(['"', '\\', '\n'], "_")
}
