//! The metrics of each API key. They are read at each scrape, because keys come and go with their
//! file.

use std::sync::Arc;

use common_server::metrics::{Counter, Registry, Scrape, ScrapedMetric};

use crate::{KeyStats, Keys};

/// Adds the metrics `kvatlas_gateway_key_*`.
pub fn register_key_metrics(registry: &mut Registry, keys: Arc<Keys>) {
    registry.collect(move |scrape| read(scrape, &keys));
}

fn read(scrape: &mut Scrape, keys: &Keys) {
    let stats_by_key = keys.stats();
    let by_key = |metric: &mut ScrapedMetric, counter: fn(&KeyStats) -> &Counter| {
        for (key, stats) in &stats_by_key {
            metric.add(&[("key", key)], counter(stats).get());
        }
    };

    by_key(
        scrape.counters("kvatlas_gateway_key_requests", "Requests, by API key name."),
        |stats| &stats.requests,
    );
    by_key(
        scrape.counters(
            "kvatlas_gateway_key_errors",
            "Responses with status 400 or higher, or that failed midway, by API key name.",
        ),
        |stats| &stats.errors,
    );
    by_key(
        scrape.counters(
            "kvatlas_gateway_key_prompt_tokens",
            "Prompt tokens that responses report, by API key name.",
        ),
        |stats| &stats.prompt_tokens,
    );
    by_key(
        scrape.counters(
            "kvatlas_gateway_key_cached_tokens",
            "Cached prompt tokens that responses report, by API key name.",
        ),
        |stats| &stats.cached_tokens,
    );
    by_key(
        scrape.counters(
            "kvatlas_gateway_key_completion_tokens",
            "Completion tokens that responses report, by API key name.",
        ),
        |stats| &stats.completion_tokens,
    );

    scrape.omit_empty();
}
