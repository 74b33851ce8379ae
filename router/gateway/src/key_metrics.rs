//! The metrics of each API key. They are read at each scrape, because keys come and go with their
//! file.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;

use crate::{KeyStats, Keys};

struct KeyMetric {
    name: &'static str,
    help: &'static str,
    counter: fn(&KeyStats) -> &Counter,
}

const KEY_METRICS: [KeyMetric; 5] = [
    KeyMetric {
        name: "kvatlas_gateway_key_requests",
        help: "Requests, by API key name.",
        counter: |stats| &stats.requests,
    },
    KeyMetric {
        name: "kvatlas_gateway_key_errors",
        help: "Responses with status 400 or higher, or that failed midway, by API key name.",
        counter: |stats| &stats.errors,
    },
    KeyMetric {
        name: "kvatlas_gateway_key_prompt_tokens",
        help: "Prompt tokens that responses report, by API key name.",
        counter: |stats| &stats.prompt_tokens,
    },
    KeyMetric {
        name: "kvatlas_gateway_key_cached_tokens",
        help: "Cached prompt tokens that responses report, by API key name.",
        counter: |stats| &stats.cached_tokens,
    },
    KeyMetric {
        name: "kvatlas_gateway_key_completion_tokens",
        help: "Completion tokens that responses report, by API key name.",
        counter: |stats| &stats.completion_tokens,
    },
];

/// Collects the metrics `kvatlas_gateway_key_*`.
#[derive(Debug)]
pub struct KeyCollector(pub Arc<Keys>);

impl Collector for KeyCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let stats_by_key = self.0.stats();
        if stats_by_key.is_empty() {
            return Ok(());
        }

        for KeyMetric {
            name,
            help,
            counter,
        } in KEY_METRICS
        {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (key, stats) in &stats_by_key {
                let labels = [("key", key.as_str())];
                counter(stats).encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}
