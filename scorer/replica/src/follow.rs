//! Keeps a replica current: watches the store, and applies the snapshots and deltas that arrive.
//! When a watch ends, the next one resumes at the replica's revision.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use indexer_store::{
    IndexWatch, Position, WatchError, WatchItem, WatchStream, report_divergence, steady_ms,
};
use proto_model::Revision;
use tokio::time::error::Elapsed;
use tokio::time::{self, Instant};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::content::{ReplicaContent, RevisionWentBack};
use crate::lag_log::ReplicaLagLogger;
use crate::overflow::OverflowReloadTrigger;
use crate::replica::{Replica, WENT_BACK_THRESHOLD};

/// Steps of clearing the blocks of ended holders and of compacting the index, per watch item.
const PURGE_STEPS: usize = 8192;

/// The pause after a purge that has left no work. Compaction after every item would move blocks out of
/// pages that the next items empty or fill anyway.
const PURGE_PAUSE: Duration = Duration::from_millis(900);

/// The pause before a replica follows its store back. By default, a node or a Redis follower that has
/// been out of date for this long serves no watch, so the next snapshot is not a lagging one's.
const LAGGING_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum WatchEndReason {
    #[error(transparent)]
    Failed(#[from] WatchError),
    #[error("the store has been silent for {0:?}")]
    Silent(Duration),
    #[error("the store stood at revision {} for {timeout:?}, but this replica stands at {}", .seen.0, .own.0)]
    Behind {
        seen: Revision,
        own: Revision,
        timeout: Duration,
    },
    #[error("the watch ended unexpectedly")]
    Finished,
    #[error("the index has room for the blocks that it has dropped, and is loaded again")]
    HasRoom,
    #[error("the watch is out of order: {0}")]
    Unexpected(&'static str),
    #[error(transparent)]
    WentBack(#[from] RevisionWentBack),
}

/// The effect of one watch item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WatchItemEffect {
    /// The replica has advanced, or is confirmed to be up to date.
    Progress,
    /// The item arrived during a snapshot that is not complete yet.
    Staged,
    /// The store is at a revision older than the replica's.
    Behind(Revision),
}

impl Replica {
    /// Follows the store until `stop`. Reconnects with backoff, and resumes at the current
    /// revision.
    pub fn follow(
        self: Arc<Self>,
        watch: Arc<dyn IndexWatch>,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let _following = Arc::clone(&self.followers);
            follow(&self, watch.as_ref(), &stop).await;
        })
    }
}

async fn follow(replica: &Replica, watch: &dyn IndexWatch, stop: &CancellationToken) {
    let settings = replica.settings;
    let store = replica.name();
    let mut failures = 0_u32;
    let mut resume = replica.resume_from().map(Position::from);
    let mut overflow = OverflowReloadTrigger::default();
    loop {
        let mut progressed = false;
        let end = tokio::select! {
            () = stop.cancelled() => return,
            end = follow_watch(replica, watch, &mut progressed, &mut resume, &mut overflow) => end,
        };
        replica.freshness.disconnected(end.to_string());

        if progressed {
            failures = 0;
        }
        failures = failures.saturating_add(1);
        let mut wait = Duration::ZERO;
        match &end {
            WatchEndReason::HasRoom => {
                info!(store, "{end}");
                continue;
            }
            WatchEndReason::WentBack(back) => {
                refused(replica, back);
                if replica.store_went_back() {
                    wait = LAGGING_MAX;
                }
            }
            WatchEndReason::Failed(WatchError::Diverged { at }) => report_divergence(store, *at),
            // The store may be reopened, so retry at the longest interval.
            WatchEndReason::Failed(error) if !error.retryable() => failures = u32::MAX,
            _ => {}
        }

        let wait = wait.max(settings.backoff.delay(failures));
        warn!(store, error = %end, retry_in = ?wait, "lost the store");
        tokio::select! {
            () = stop.cancelled() => return,
            () = time::sleep(wait) => {}
        }
    }
}

/// Counts an older snapshot. One may come from a lagging node, but many in a row are the store's.
fn refused(replica: &Replica, back: &RevisionWentBack) {
    if replica.freshness.refused() == WENT_BACK_THRESHOLD {
        warn!(
            store = replica.name(),
            offered = back.to.0,
            answered_from = back.from.0,
            "the store went back: {WENT_BACK_THRESHOLD} times in a row it has offered an older \
             history than was answered from, as from an older copy of its disk. The scorer loads \
             that history in {LAGGING_MAX:?}"
        );
    }
}

/// Follows one watch to its end. Sets `progressed` once the replica was up to date.
///
/// `resume` is `None` from when the store cannot continue the replica until a snapshot is
/// installed. A store that went back reaches the replica's revision again, with other changes.
async fn follow_watch(
    replica: &Replica,
    watch: &dyn IndexWatch,
    progressed: &mut bool,
    resume: &mut Option<Position>,
    overflow: &mut OverflowReloadTrigger,
) -> WatchEndReason {
    let timeout = replica.settings.silent_after;
    let mut items = watch.watch_from(*resume);
    let mut staged = None;
    let mut deadline = Instant::now() + timeout;
    let mut purge_at = Instant::now();
    let mut lag_log = ReplicaLagLogger::default();
    loop {
        let item = match next_item(&mut items, deadline).await {
            Err(_) => return WatchEndReason::Silent(timeout),
            Ok(None) => return WatchEndReason::Finished,
            Ok(Some(Err(WatchError::WentBack { offered, at }))) => {
                *resume = None;
                return WatchEndReason::WentBack(RevisionWentBack {
                    from: at,
                    to: offered,
                });
            }
            Ok(Some(Err(error))) => {
                if let WatchError::Lagged { .. } | WatchError::Diverged { .. } = error {
                    *resume = None;
                }
                return error.into();
            }
            Ok(Some(Ok(item))) => item,
        };

        if item == WatchItem::SnapshotBegin {
            *resume = None;
            *overflow = OverflowReloadTrigger::default();
        } else if resume.is_none() && staged.is_none() {
            return WatchEndReason::Unexpected("no snapshot at its beginning");
        }

        let position = item.position();
        match apply_item(replica, &mut staged, item) {
            Ok(WatchItemEffect::Progress) => {
                *progressed = true;
                *resume = position;
            }
            Ok(WatchItemEffect::Staged) => replica.freshness.received(),
            Ok(WatchItemEffect::Behind(seen)) if Instant::now() >= deadline => {
                let own = replica.content().revision();
                return WatchEndReason::Behind { seen, own, timeout };
            }
            Ok(WatchItemEffect::Behind(_)) => continue,
            Err(end) => return end,
        }

        let now = Instant::now();
        deadline = now + timeout;

        if staged.is_none() && now >= purge_at && !replica.content().index().purge(PURGE_STEPS) {
            purge_at = now + PURGE_PAUSE;
        }
        if staged.is_none() {
            lag_log.update(replica, now);
            if has_room_again(&replica.content(), overflow, now) {
                *resume = None;
                return WatchEndReason::HasRoom;
            }
        }
    }
}

fn has_room_again(
    content: &ReplicaContent,
    overflow: &mut OverflowReloadTrigger,
    now: Instant,
) -> bool {
    if !content.has_overflowed() {
        return false;
    }
    let stats = content.index().stats();
    overflow.has_room(stats.overflowed, stats.memberships, now)
}

/// Applying never awaits, so a flood of changes would starve this thread's queries. The task therefore
/// yields before an item that it does not have to wait for.
async fn next_item(
    items: &mut WatchStream,
    deadline: Instant,
) -> Result<Option<Result<WatchItem, WatchError>>, Elapsed> {
    let Some(waiting) = items.next().now_or_never() else {
        return time::timeout_at(deadline, items.next()).await;
    };
    tokio::task::yield_now().await;
    Ok(waiting)
}

/// Applies one item. `staged` is the snapshot that is being received.
fn apply_item(
    replica: &Replica,
    staged: &mut Option<ReplicaContent>,
    item: WatchItem,
) -> Result<WatchItemEffect, WatchEndReason> {
    if item == WatchItem::SnapshotBegin {
        *staged = Some(replica.empty_content());
        return Ok(WatchItemEffect::Staged);
    }
    let Some(snapshot) = staged.take() else {
        return apply_change(replica, item);
    };

    match item {
        WatchItem::Snapshot(deltas) => {
            let change = || snapshot.apply(&deltas);
            replica.memory.within(snapshot.index(), change);
        }
        WatchItem::SnapshotEnd {
            revision,
            at_ms,
            fingerprint,
        } => {
            snapshot.set_history(fingerprint);
            install_snapshot(replica, snapshot, revision, at_ms)?;
            return Ok(WatchItemEffect::Progress);
        }
        WatchItem::Deltas { .. } => {
            return Err(WatchEndReason::Unexpected("a change inside a snapshot"));
        }
        WatchItem::Heartbeat { .. } | WatchItem::SnapshotBegin => {}
    }
    *staged = Some(snapshot);
    Ok(WatchItemEffect::Staged)
}

/// Applies an item that arrives outside a snapshot.
fn apply_change(replica: &Replica, item: WatchItem) -> Result<WatchItemEffect, WatchEndReason> {
    Ok(match item {
        WatchItem::Deltas {
            revision,
            deltas,
            applied_at_ms,
            fingerprint,
        } => advance(replica, revision, applied_at_ms, |content| {
            content.set_delay(replica.freshness.age_after(applied_at_ms, steady_ms()));
            content.set_history(fingerprint);

            // The block counter applies each delta itself, after comparing it with the index.
            replica
                .stored_blocks
                .observe(content, &deltas, applied_at_ms);
            content.notify_observer(&deltas);
        }),
        WatchItem::Heartbeat {
            revision, at_ms, ..
        } => advance(replica, revision, at_ms, |_| ()),
        WatchItem::SnapshotBegin | WatchItem::Snapshot(_) => {
            return Err(WatchEndReason::Unexpected("a piece outside a snapshot"));
        }
        WatchItem::SnapshotEnd { .. } => {
            return Err(WatchEndReason::Unexpected("an end outside a snapshot"));
        }
    })
}

fn install_snapshot(
    replica: &Replica,
    content: ReplicaContent,
    revision: Revision,
    at_ms: u64,
) -> Result<(), RevisionWentBack> {
    content.reached(revision);
    let memberships = content.index().stats().memberships;
    let refusals = replica.freshness.refusals_in_a_row.load(Ordering::Relaxed);
    let old = replica.install(content, at_ms)?;
    replica.stored_blocks.start_over();

    // Leases advance a store every second, so it may pass this replica before the threshold is met.
    if (1..WENT_BACK_THRESHOLD).contains(&refusals) {
        warn!(
            store = replica.name(),
            "the store went back, or a node lagged: it offered an older history than was answered \
             from, and has passed that revision since. Responses follow the store again"
        );
    }

    // Freeing millions of blocks would block this thread's queries for too long.
    tokio::task::spawn_blocking(move || drop(old));
    info!(
        store = replica.name(),
        revision = revision.0,
        memberships,
        "took over a snapshot"
    );
    Ok(())
}

/// Applies the changes up to `revision` and then publishes it. Skips revisions already applied.
fn advance(
    replica: &Replica,
    revision: Revision,
    at_ms: u64,
    apply: impl FnOnce(&ReplicaContent),
) -> WatchItemEffect {
    let content = replica.content();
    let current = content.revision();
    if revision < current {
        return WatchItemEffect::Behind(revision);
    }
    if revision == current {
        replica.freshness.up_to_date(at_ms);
        return WatchItemEffect::Progress;
    }

    replica.memory.within(content.index(), || apply(&content));
    content.reached(revision);

    replica.freshness.received();
    replica.freshness.up_to_date(at_ms);
    replica.freshness.reached(revision);
    if content.questions().take_updates() {
        replica.asked.notify_one();
    }
    WatchItemEffect::Progress
}
