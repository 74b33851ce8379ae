//! Decisions and the client of scorers, against scorers that answer over real
//! sockets as they are told to.

mod adapter_names;
mod agents;
mod by_cache;
mod canary;
mod estimated;
mod flow_control;
mod hybrid;
mod in_process;
mod incomplete;
mod large_pools;
mod live_view;
mod mixed_adapters;
mod multimodal;
mod objective;
mod outcomes;
mod pathless;
mod paths;
mod pool;
mod pool_names;
mod pools;
mod prefill;
mod ranks;
mod remembered;
mod renderings;
mod requesters;
mod requests;
mod revisions;
mod salt_gaps;
mod scorer_double;
mod scorers;
mod sources;
mod tracking;

use std::future::Future;
use std::time::Duration;

use common_features::testing::eventually;

/// Nothing here takes this long unless it is broken.
const LIMIT: Duration = Duration::from_secs(60);

/// Waits for something to end.
async fn within<T>(what: &str, work: impl Future<Output = T>) -> T {
    let ended = tokio::time::timeout(LIMIT, work).await;
    ended.unwrap_or_else(|_| panic!("no {what} within {LIMIT:?}"))
}
