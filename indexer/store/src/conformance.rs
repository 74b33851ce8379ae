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

mod appends;
mod concurrent;
mod drains;
mod edges;
mod fleet;
mod healing;
mod ingestor;
mod ingestors;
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
    a_restart_ends_what_was_held, a_too_large_batch_changes_nothing, outcomes_follow_commands,
    removed_endpoints_are_forgotten, revisions_grow_with_every_append,
};
pub use concurrent::{
    a_reader_that_sleeps_delays_nobody, readers_under_load_see_every_revision_as_it_was,
    several_writers_of_one_stream_are_one,
};
pub use drains::{a_drain_appended_again_changes_nothing, drains_are_seen_by_watchers};
pub use edges::{
    a_batch_near_the_limit_arrives_whole, a_gap_given_up_is_reported, a_reset_happens_once,
    parked_blocks_come_with_their_parent,
};
pub use healing::{
    Outage, adapters_that_come_and_go_reach_no_limit, missed_events_are_healed,
    the_longest_answer_is_taken,
};
pub use ingestors::{
    endpoints_removed_under_load_leave_the_others, gaps_given_up_by_several_ingestors_count_once,
    overlapping_ingestors_are_one, revisions_of_concurrent_writers_are_unique,
};
pub use leases::{
    an_outdated_renewal_changes_nothing, late_messages_stay_out_after_a_restart,
    leases_are_seen_by_writers_and_watchers,
};
pub use make::{drains, lease};
pub use readers::{snapshots_under_load_are_of_one_moment, watches_resumed_from_everywhere_meet};
pub use routes::{
    a_route_recorded_again_changes_nothing, routes_are_seen_by_watchers,
    routes_expire_by_the_stores_clock, routes_expire_when_they_are_told_to,
    the_least_recently_used_routes_go_first, what_events_end_no_route_claims,
};
pub use watches::{
    a_copy_with_another_fingerprint_is_not_continued, a_resumed_watch_gets_only_what_is_new,
    a_watch_from_beyond_the_end_starts_anew, a_watch_from_nothing_gets_a_snapshot,
    an_idle_watch_says_that_it_is_alive, too_old_a_revision_gets_a_snapshot,
};

/// What a case needs of its store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Setup {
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
                outcomes_follow_commands,
                revisions_grow_with_every_append,
                a_batch_appended_again_changes_nothing,
                a_gap_is_reported_and_filled,
                a_restart_ends_what_was_held,
                a_too_large_batch_changes_nothing,
                removed_endpoints_are_forgotten,
                a_watch_from_nothing_gets_a_snapshot,
                a_resumed_watch_gets_only_what_is_new,
                a_watch_from_beyond_the_end_starts_anew,
                a_copy_with_another_fingerprint_is_not_continued,
                an_idle_watch_says_that_it_is_alive,
                several_writers_of_one_stream_are_one,
                readers_under_load_see_every_revision_as_it_was,
                a_batch_near_the_limit_arrives_whole,
                a_reset_happens_once,
                a_gap_given_up_is_reported,
                parked_blocks_come_with_their_parent,
                overlapping_ingestors_are_one,
                gaps_given_up_by_several_ingestors_count_once,
                revisions_of_concurrent_writers_are_unique,
                endpoints_removed_under_load_leave_the_others,
                snapshots_under_load_are_of_one_moment,
                watches_resumed_from_everywhere_meet,
                routes_are_seen_by_watchers,
                a_route_recorded_again_changes_nothing,
                the_least_recently_used_routes_go_first,
                routes_expire_by_the_stores_clock,
                routes_expire_when_they_are_told_to,
                what_events_end_no_route_claims,
                drains_are_seen_by_watchers,
                a_drain_appended_again_changes_nothing,
                leases_are_seen_by_writers_and_watchers,
                an_outdated_renewal_changes_nothing,
                late_messages_stay_out_after_a_restart,
                missed_events_are_healed,
                the_longest_answer_is_taken,
                adapters_that_come_and_go_reach_no_limit,
            ],
            ShortRing: [
                too_old_a_revision_gets_a_snapshot,
                a_reader_that_sleeps_delays_nobody,
            ]
        );
    };
    (@cases $make:path, $($setup:ident: [$($case:ident,)*]),*) => {
        $($(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $case() {
                let store = $make($crate::conformance::Setup::$setup).await;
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
