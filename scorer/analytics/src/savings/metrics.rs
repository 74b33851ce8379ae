//! Exports the savings report's fleet-wide sums since the process started, as Prometheus metrics.

use std::sync::Arc;

use common_server::metrics::{Registry, Scrape};

use super::more_cache::TIMES;
use super::reasons::CacheMissCategory;
use super::stored_blocks::ComputedBlockCounter;
use super::tally::{SavingsCounterKind, SavingsSums, SavingsTally};

/// `requests` is the tally that [`Decisions::new`](crate::Decisions::new) gets.
pub fn register_savings<'a>(
    registry: &mut Registry,
    requests: Arc<SavingsTally>,
    stores: impl Iterator<Item = &'a ComputedBlockCounter>,
) {
    let of_stores = stores.map(|store| Arc::clone(&store.tally));
    let tallies: Vec<_> = of_stores.chain([requests]).collect();

    registry.collect(move |scrape| {
        let mut sums = SavingsSums::default();
        for tally in &tallies {
            sums.merge(&tally.total());
        }
        read_sums(scrape, &sums);
    });
}

fn read_sums(scrape: &mut Scrape, sums: &SavingsSums) {
    let computed = scrape.counters(
        "kvatlas_scorer_computed_tokens",
        "Prompt tokens of routed requests that no cache saved, by cause",
    );
    for kind in CacheMissCategory::ALL {
        computed.add(&[("cause", kind.name())], sums.of_cause(kind));
    }

    let counted = scrape.counters(
        "kvatlas_scorer_engine_tokens",
        "Prompt tokens, and the cached ones among them, by the engines' own counters",
    );
    counted.add(
        &[("type", "prompt")],
        sums[SavingsCounterKind::CounterPrompt],
    );
    counted.add(
        &[("type", "cached")],
        sums[SavingsCounterKind::CounterCached],
    );

    let stored = scrape.counters(
        "kvatlas_scorer_stored_tokens",
        "Tokens that engines computed, by their events, and by where they were held already",
    );
    let elsewhere = sums[SavingsCounterKind::StoredElsewhere];
    stored.add(&[("held", "elsewhere")], elsewhere);
    stored.add(
        &[("held", "nowhere")],
        sums[SavingsCounterKind::Stored] - elsewhere,
    );

    let avoidable = scrape.counters(
        "kvatlas_scorer_avoidable_tokens",
        "Computed tokens that a larger cache would have saved, by multiple of the current size",
    );
    for (times, sum) in TIMES {
        avoidable.add(&[("times", &times.to_string())], sums[sum]);
    }
}
