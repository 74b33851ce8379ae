//! Sends routes to scorers in the background. A lost record is counted, and costs a little accuracy
//! for its lifetime.

use std::sync::Arc;
use std::time::Duration;

use common_server::backoff::Backoff;
use futures::{StreamExt, stream};
use proto_api::v1;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::ScorerClient;

/// Records beyond this are dropped and counted.
pub(super) const QUEUE_MAX: usize = 4096;

const IN_FLIGHT_MAX: usize = 32;

/// Records are batched for this long, so that they cost one wake-up of the scorer and one append to
/// the store. This picker knows its own requests without them.
const BATCH_DELAY: Duration = Duration::from_millis(10);

/// How long a record without a lifetime of its own is tried.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

const RETRY: Backoff = Backoff {
    min: Duration::from_millis(20),
    max: ATTEMPT_TIMEOUT,
};

pub(super) struct QueuedRouteRecord {
    pub(super) request: v1::RecordRouteRequest,
    pub(super) since: Instant,
}

/// Sends queued records until `stop`. The remaining ones are lost.
pub(super) async fn run(
    shared: Arc<ScorerClient>,
    queue: mpsc::Receiver<QueuedRouteRecord>,
    stop: CancellationToken,
) {
    let batches = stream::unfold(queue, |mut queue| async move {
        let batch = next_batch(&mut queue).await?;
        Some((stream::iter(batch), queue))
    });

    let recording = batches
        .flatten()
        .for_each_concurrent(IN_FLIGHT_MAX, |waiting| {
            record_and_count(Arc::clone(&shared), waiting)
        });
    let _ = stop.run_until_cancelled(recording).await;
}

/// Waits for one record, and adds those that follow within [`BATCH_DELAY`].
async fn next_batch(
    queue: &mut mpsc::Receiver<QueuedRouteRecord>,
) -> Option<Vec<QueuedRouteRecord>> {
    let mut batch = vec![queue.recv().await?];
    sleep(BATCH_DELAY).await;

    while let Ok(waiting) = queue.try_recv() {
        batch.push(waiting);
    }
    Some(batch)
}

async fn record_and_count(shared: Arc<ScorerClient>, waiting: QueuedRouteRecord) {
    if record(&shared, waiting).await {
        shared.stats.recorded.inc();
    } else {
        shared.stats.records_lost.inc();
    }
}

/// Whether a scorer accepted the record within its lifetime.
async fn record(shared: &ScorerClient, waiting: QueuedRouteRecord) -> bool {
    let lifetime = match waiting.request.lifetime_ms {
        0 => RECORD_TIMEOUT,
        millis => Duration::from_millis(u64::from(millis)),
    };
    let until = waiting.since + lifetime;

    let mut failures = 0;
    let mut failed = None;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return false;
        }

        // Prefer another scorer: the last one may hang, which makes each attempt slow.
        let other = shared.pool.choose(failed.as_slice());
        if let Some(node) = other.or_else(|| shared.pool.choose(&[])) {
            let request = waiting.request.clone();
            match node.record(request, left.min(ATTEMPT_TIMEOUT)).await {
                Ok(()) => return true,
                Err(failure) if failure.retryable() => failed = Some(node),
                Err(failure) => {
                    tracing::debug!(scorer = %node.name, %failure, "a route was not taken");
                    return false;
                }
            }
        }

        failures += 1;
        sleep(RETRY.delay(failures).min(left)).await;
    }
}
