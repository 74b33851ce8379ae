//! When a picker is ready, and the warnings about a pool that cannot work as its operator expects.

use std::sync::Arc;
use std::time::Duration;

use common_server::admin::ReadinessConditionHandle;
use pool_discovery::{PoolView, Strategy};
use router_decision::Scorers;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Logged whenever the pool becomes empty.
const NO_ENDPOINTS: &str = "the pool has no ready endpoint, so every request is rejected with \
                            503: list endpoints (--endpoint HOST:PORT, or a KVAtlasEndpoints or \
                            Pod object in the manifests), or, in Kubernetes, see that pods which \
                            the InferencePool or epp.pool.selector selects are Ready";

const ALL_DRAINED: &str = "the pool has no ready endpoint that is not drained, so every request \
                           is rejected with 503: kvatlas pool add ENDPOINT ends a drain, and \
                           terminating pods need successors";

/// Logged once, because an operator who runs scorers expects them to be used.
const BY_LOAD: &str = "requests are routed by load alone, and scorers are not asked: epp.strategy is \
    load, or the pool's annotation routing-strategy is DEFAULT";

/// How long a new picker is not ready while its scorers' names have no address. DNS servers cache a
/// missing name for less than this.
const SCORERS_TIMEOUT: Duration = Duration::from_secs(60);
const SCORERS_TICK: Duration = Duration::from_millis(50);

pub(super) fn knows_a_scorer(scorers: &Scorers) -> bool {
    let (known, _asked) = scorers.known_and_asked();
    known > 0
}

/// Keeps a picker that would route by load from replacing one that knows its scorers. Never returns,
/// because a dropped gate is not ready.
pub(super) async fn wait_for_scorers(gate: ReadinessConditionHandle, scorers: Arc<Scorers>) {
    gate.not_ready("no name in epp.scorers has an address yet");
    let found = async {
        while !knows_a_scorer(&scorers) {
            sleep(SCORERS_TICK).await;
        }
    };
    timeout(SCORERS_TIMEOUT, found).await.ok();

    gate.ready();
    std::future::pending::<()>().await;
}

/// Tells probes through `gate`, and the front end through `ready`, whether the pool has synced.
/// Never returns.
pub(super) async fn report_pool(
    gate: ReadinessConditionHandle,
    ready: watch::Sender<bool>,
    mut views: watch::Receiver<Arc<PoolView>>,
    may_be_empty: bool,
) {
    let mut warned_by_load = false;
    let mut was_empty = false;

    loop {
        let view = Arc::clone(&views.borrow_and_update());

        if view.synced && view.strategy == Strategy::LoadOnly && !warned_by_load {
            tracing::warn!("{BY_LOAD}");
            warned_by_load = true;
        }

        let is_empty = view.synced && view.endpoints.is_empty() && view.peers.is_empty();
        if is_empty && !was_empty && !may_be_empty {
            if view.drained.is_empty() {
                tracing::warn!("{NO_ENDPOINTS}");
            } else {
                tracing::warn!("{ALL_DRAINED}");
            }
        }
        was_empty = is_empty;

        if view.synced {
            gate.ready();
        } else {
            gate.not_ready("the pool has not been read yet; the log says why");
        }
        let _ = ready.send(view.synced);

        if views.changed().await.is_err() {
            // This pool never changes.
            return std::future::pending().await;
        }
    }
}
