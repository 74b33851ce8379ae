//! Tells scorers where requests went. Nobody waits for it: a record that is lost
//! costs a little accuracy for its lifetime, and is counted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use proto_api::v1;
use services_edge::backoff::Backoff;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::ScorerClient;

/// Records that wait; more are dropped, and counted.
pub(super) const QUEUE: usize = 4096;

/// Records under way at a time.
const IN_FLIGHT: usize = 32;

/// A record waits so long for others. All of them then cost one wake-up of the scorer and one
/// append of the store. This picker knows of its own requests without either.
const GATHERING: Duration = Duration::from_millis(10);

/// How long a record without a lifetime of its own is tried.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

/// How long one attempt may take.
const ATTEMPT: Duration = Duration::from_secs(1);

const RETRY: Backoff = Backoff {
    min: Duration::from_millis(20),
    max: ATTEMPT,
};

/// A record that waits.
pub(super) struct QueuedRecord {
    pub(super) request: v1::RecordRouteRequest,
    pub(super) since: Instant,
}

/// Sends what the queue holds, until `stop`; what waits then is lost.
pub(super) async fn run(
    shared: Arc<ScorerClient>,
    queue: mpsc::Receiver<QueuedRecord>,
    stop: CancellationToken,
) {
    let gathered = stream::unfold(queue, |mut queue| async move {
        let mut gathered = vec![queue.recv().await?];
        sleep(GATHERING).await;
        while let Ok(waiting) = queue.try_recv() {
            gathered.push(waiting);
        }
        Some((stream::iter(gathered), queue))
    });
    let recording = gathered
        .flatten()
        .for_each_concurrent(IN_FLIGHT, |waiting| {
            let shared = Arc::clone(&shared);
            async move {
                match record(&shared, waiting).await {
                    true => shared.stats.recorded.inc(),
                    false => shared.stats.records_lost.inc(),
                }
            }
        });
    let _ = stop.run_until_cancelled(recording).await;
}

/// Whether a scorer took it in its lifetime.
async fn record(shared: &ScorerClient, waiting: QueuedRecord) -> bool {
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
        // Another one first: the last may be frozen, and each attempt takes long then.
        let other = shared.pool.choose(failed.as_slice());
        if let Some(node) = other.or_else(|| shared.pool.choose(&[])) {
            let request = waiting.request.clone();
            match node.record(request, left.min(ATTEMPT)).await {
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
