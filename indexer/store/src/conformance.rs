//! One test suite for every store: the guarantees of `IndexWriter` and `IndexWatch`.
//!
//! An implementation calls [`conformance_suite!`](crate::conformance_suite) in a
//! test file of its own with an async function that makes an empty store:
//!
//! ```ignore
//! async fn make(setup: Setup) -> MyStore { ... }
//! indexer_store::conformance_suite!(make);
//! ```
//!
//! Each case gets a store of its own. A case fails by panicking.
//!
//! Other tests of a store use the suite's [`Reader`] too.

mod appends;
mod concurrent;
mod drains;
mod edges;
mod fleet;
mod ingestor;
mod ingestors;
mod learning;
mod leases;
mod make;
mod reader;
mod readers;
mod replica;
mod routes;
mod watches;
mod workload;

use std::time::Duration;

use proto_model::Batch;

use crate::seam::{Appended, IndexWriter};

pub use appends::{
    a_batch_appended_again_changes_nothing, a_gap_is_reported_and_filled,
    a_too_large_batch_changes_nothing, append_returns_one_outcome_per_command,
    engine_restart_drops_its_blocks, removed_endpoints_are_forgotten,
    revisions_grow_with_every_append,
};
pub use concurrent::{
    concurrent_writers_of_one_stream_equal_a_single_writer,
    readers_under_load_see_every_revision_as_it_was,
    stalled_reader_blocks_no_writer_and_catches_up,
};
pub use drains::{a_drain_appended_again_changes_nothing, drains_are_seen_by_watchers};
pub use edges::{
    a_batch_near_the_limit_arrives_whole, concurrent_resets_start_one_incarnation,
    orphan_blocks_are_listed_once_their_parent_arrives,
    unfilled_gap_lowers_trust_and_counts_lost_messages,
};
pub use ingestors::{
    endpoints_removed_under_load_leave_the_others, gaps_given_up_by_several_ingestors_count_once,
    overlapping_ingestors_equal_a_single_ingestor, revisions_of_concurrent_writers_are_unique,
};
pub use learning::{
    OutageRecoveryBatches, ancestry_answer_of_maximum_length_is_accepted,
    cache_is_learned_after_missed_events, lora_adapter_churn_does_not_exhaust_key_spaces,
};
pub use leases::{
    an_outdated_renewal_changes_nothing, late_messages_stay_out_after_a_restart,
    leases_are_seen_by_writers_and_watchers,
};
pub use make::{drains, lease};
pub use reader::{Reader, ReaderSettings};
pub use readers::{
    snapshots_under_load_are_consistent, watches_resumed_from_any_revision_converge,
};
pub use replica::Replica;
pub use routes::{
    a_route_recorded_again_changes_nothing, evictions_restarts_and_removals_drop_route_keys,
    expire_command_removes_routes_up_to_its_time, routes_are_evicted_in_lru_order,
    routes_are_seen_by_watchers, routes_expire_by_the_stores_clock,
};
pub use watches::{
    a_resumed_watch_gets_only_what_is_new, idle_watch_sends_heartbeats,
    too_old_a_revision_gets_a_snapshot, watch_from_a_future_revision_gets_a_snapshot_or_an_error,
    watch_with_another_fingerprint_fails_as_diverged, watch_without_a_revision_gets_a_snapshot,
};

/// What a case needs of its store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequiredStoreSetup {
    /// The ring keeps all deltas of the case.
    Plain,
    /// The ring is short: a few hundred small batches evict the first.
    ShortRing,
}

/// Runs every case on stores made by an `async fn(Setup) -> impl IndexWriter +
/// IndexWatch`. The calling crate needs `tokio` with its macros.
#[macro_export]
macro_rules! conformance_suite {
    ($make:path) => {
        $crate::conformance_suite!(
            @cases $make,
            Plain: [
                append_returns_one_outcome_per_command,
                revisions_grow_with_every_append,
                a_batch_appended_again_changes_nothing,
                a_gap_is_reported_and_filled,
                engine_restart_drops_its_blocks,
                a_too_large_batch_changes_nothing,
                removed_endpoints_are_forgotten,
                watch_without_a_revision_gets_a_snapshot,
                a_resumed_watch_gets_only_what_is_new,
                watch_from_a_future_revision_gets_a_snapshot_or_an_error,
                watch_with_another_fingerprint_fails_as_diverged,
                idle_watch_sends_heartbeats,
                concurrent_writers_of_one_stream_equal_a_single_writer,
                readers_under_load_see_every_revision_as_it_was,
                a_batch_near_the_limit_arrives_whole,
                concurrent_resets_start_one_incarnation,
                unfilled_gap_lowers_trust_and_counts_lost_messages,
                orphan_blocks_are_listed_once_their_parent_arrives,
                overlapping_ingestors_equal_a_single_ingestor,
                gaps_given_up_by_several_ingestors_count_once,
                revisions_of_concurrent_writers_are_unique,
                endpoints_removed_under_load_leave_the_others,
                snapshots_under_load_are_consistent,
                watches_resumed_from_any_revision_converge,
                routes_are_seen_by_watchers,
                a_route_recorded_again_changes_nothing,
                routes_are_evicted_in_lru_order,
                routes_expire_by_the_stores_clock,
                expire_command_removes_routes_up_to_its_time,
                evictions_restarts_and_removals_drop_route_keys,
                drains_are_seen_by_watchers,
                a_drain_appended_again_changes_nothing,
                leases_are_seen_by_writers_and_watchers,
                an_outdated_renewal_changes_nothing,
                late_messages_stay_out_after_a_restart,
                cache_is_learned_after_missed_events,
                ancestry_answer_of_maximum_length_is_accepted,
                lora_adapter_churn_does_not_exhaust_key_spaces,
            ],
            ShortRing: [
                too_old_a_revision_gets_a_snapshot,
                stalled_reader_blocks_no_writer_and_catches_up,
            ]
        );
    };
    (@cases $make:path, $($setup:ident: [$($case:ident,)*]),*) => {
        $($(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $case() {
                let store = $make($crate::conformance::RequiredStoreSetup::$setup).await;
                $crate::conformance::$case(store).await;
            }
        )*)*
    };
}

/// Appends the batch, and retries while the error is retryable.
async fn append(store: &impl IndexWriter, batch: &Batch) -> Appended {
    const ATTEMPTS_MAX: usize = 600;
    const PAUSE: Duration = Duration::from_millis(100);
    for _ in 0..ATTEMPTS_MAX {
        match store.append(batch).await {
            Ok(appended) => return appended,
            Err(error) if error.retryable() => tokio::time::sleep(PAUSE).await,
            Err(error) => panic!("refused for good: {error}"),
        }
    }
    panic!("the store takes nothing after {ATTEMPTS_MAX} attempts")
}
