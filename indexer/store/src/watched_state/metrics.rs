//! The metrics of a copy of the state, which are the same for every kind of store.

use common_server::metrics::Registry;
use proto_model::Rules;

use super::WatchedState;

/// Adds metrics named `kvatlas_store_*`. They are left out while `watched` returns `None`.
pub fn register_state_metrics(
    registry: &mut Registry,
    watched: impl Fn() -> Option<WatchedState> + Send + Sync + 'static,
) {
    registry.collect(move |scrape| {
        let Some(watched) = watched() else {
            return;
        };

        let counters = watched.shared.feed.lock().counters;
        scrape.counter(
            "kvatlas_store_answers",
            "Answers of scorers about blocks whose events were missed",
            counters.answers,
        );
        scrape.counter(
            "kvatlas_store_blocks_linked",
            "Missing blocks that answers have added",
            counters.blocks_linked,
        );
        scrape.counter(
            "kvatlas_store_blocks_swept",
            "Blocks dropped because nothing confirmed them after missed events",
            counters.blocks_swept,
        );
        scrape.counter(
            "kvatlas_store_blocks_refused",
            "Blocks left out because a limit was reached",
            counters.blocks_refused,
        );

        let (blocks, limit, capacity) = {
            let usage = &watched.shared.feed.lock().usage;
            (usage.blocks, usage.limit, usage.capacity)
        };
        scrape.gauge(
            "kvatlas_store_blocks",
            "Blocks that count against the store's limit",
            blocks,
        );
        scrape.gauge(
            "kvatlas_store_blocks_limit",
            "The limit on blocks in force",
            limit,
        );
        scrape.gauge(
            "kvatlas_store_blocks_capacity",
            "Blocks that fit into the memory of this store node, embedded store or Redis",
            capacity.map(|capacity| capacity.blocks),
        );

        let history_bytes = watched.shared.feed.lock().ring.bytes();
        scrape.gauge(
            "kvatlas_store_history_bytes",
            "Memory of the recent changes that scorers catch up from",
            history_bytes as u64,
        );

        let rules = u64::from(Rules::of(watched.configuration()).0);
        scrape.gauge(
            "kvatlas_store_rules_version",
            "The rules version in force",
            rules,
        );
    });
}
