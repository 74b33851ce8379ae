//! The metrics for autoscalers, by pool, model and role.

use std::fmt;
use std::sync::Arc;

use common_server::metrics::label_value;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use router_decision::{Decider, ModelNeed};

struct NeedGauge {
    name: &'static str,
    help: &'static str,
    value: fn(&ModelNeed) -> f64,
}

const GAUGES: [NeedGauge; 3] = [
    NeedGauge {
        name: "kvatlas_epp_engines_needed",
        help: "Engines that the traffic of all pickers needs, with headroom",
        value: ModelNeed::engines_needed,
    },
    NeedGauge {
        name: "kvatlas_epp_waiting_requests",
        help: "Requests that wait at the engines and at all pickers",
        value: |need| need.waiting_requests() as f64,
    },
    NeedGauge {
        name: "kvatlas_epp_live_cache_utilization",
        help: "Context of active conversations, as a fraction of the capacity of all cache tiers",
        value: |need| need.demand.live_share(),
    },
];

pub(super) struct NeedsCollector(pub(super) Arc<Decider>);

impl fmt::Debug for NeedsCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NeedsCollector").finish_non_exhaustive()
    }
}

impl Collector for NeedsCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let needs = self.0.needs();

        for gauge in GAUGES {
            let mut family =
                encoder.encode_descriptor(gauge.name, gauge.help, None, MetricType::Gauge)?;
            for need in &needs {
                let labels = [
                    ("pool", label_value(&need.pool)),
                    ("model", label_value(&need.model)),
                    ("role", need.role.as_str().to_owned()),
                ];
                let value = (gauge.value)(need);
                family.encode_family(&labels)?.encode_gauge(&value)?;
            }
        }
        Ok(())
    }
}
