//! The metrics of a copy of the state, which are the same for every kind of store.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use proto_model::Rules;

use super::WatchedState;

/// Adds metrics named `kvatlas_store_*`. They are left out while `watched` returns `None`.
pub fn register_state_metrics(
    registry: &mut Registry,
    watched: impl Fn() -> Option<WatchedState> + Send + Sync + 'static,
) {
    let registry = registry.sub_registry_with_prefix("kvatlas_store");
    registry.register_collector(Box::new(StateMetrics(Box::new(watched))));
}

struct StateMetrics(Box<dyn Fn() -> Option<WatchedState> + Send + Sync>);

impl fmt::Debug for StateMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StateMetrics")
    }
}

impl Collector for StateMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(watched) = (self.0)() else {
            return Ok(());
        };

        let counters = watched.shared.core.lock().counters;
        let counts = [
            (
                "answers",
                "Answers of scorers about blocks whose events were missed",
                counters.answers,
            ),
            (
                "blocks_linked",
                "Missing blocks that answers have added",
                counters.blocks_linked,
            ),
            (
                "blocks_swept",
                "Blocks dropped because nothing confirmed them after missed events",
                counters.blocks_swept,
            ),
            (
                "blocks_refused",
                "Blocks left out because a limit was reached",
                counters.blocks_refused,
            ),
        ];
        for (name, help, count) in counts {
            let counter = ConstCounter::new(count);
            counter.encode(encoder.encode_descriptor(
                name,
                help,
                None,
                counter.metric_type(),
            )?)?;
        }

        let rules = ConstGauge::new(u64::from(Rules::of(watched.configuration()).0));
        let help = "The rules version in force";
        rules.encode(encoder.encode_descriptor("rules_version", help, None, rules.metric_type())?)
    }
}
