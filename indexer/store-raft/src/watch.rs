//! Serves watches, the streams of index changes that scorers follow. Any node serves them, and a
//! reader's revision never goes back. `after` is the revision from which the reader resumes.
//!
//! ```text
//!  after ≤ own revision ─────────────────────────▶ its state
//!  after > own revision ─▶ ask the leader ─ committed ─▶ wait until it is applied here
//!                              │ not committed: another history ─▶ snapshot
//!                              │ no answer ─▶ Unavailable: try another node
//! ```
//!
//! A node that has not been caught up for `contact_max` ends its watches, so that their readers
//! turn to another node.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryFutureExt, TryStreamExt};
use indexer_store::{IndexWatch, Position, WatchError, WatchItem, WatchStream, WatchedState};
use openraft::{LinearizerOption, ReadPolicy};
use proto_model::Revision;

use crate::cluster::RaftCluster;
use crate::rpc::client::COMMITTED_TIMEOUT;
use crate::rpc::network::FSYNC_ALLOWANCE;

/// How long a reader that is ahead of this node waits for the node to catch up.
const BEHIND_MAX: Duration = Duration::from_secs(10);

pub(crate) struct WatchServer {
    pub(crate) cluster: RaftCluster,
    pub(crate) watched: WatchedState,
}

impl WatchServer {
    pub(crate) fn watch(self: &Arc<Self>, after: Option<Position>) -> WatchStream {
        let watches = Arc::clone(self);
        let begun = async move {
            watches
                .admit(after.map(|position| position.revision))
                .await?;
            let items = watches.watched.watch_from(after);
            Ok(items.and_then(move |item| ready(watches.check_item(item))))
        };

        // The stream ends after its first error.
        let mut has_failed = false;
        let until_error = move |item: &Result<WatchItem, WatchError>| {
            let goes_on = !has_failed;
            has_failed = item.is_err();
            ready(goes_on)
        };
        begun.try_flatten_stream().take_while(until_error).boxed()
    }

    /// Returns when a watch after `after` can begin here.
    async fn admit(&self, after: Option<Revision>) -> Result<(), WatchError> {
        self.check_ready()?;
        let Some(after) = after else {
            return Ok(());
        };
        if after <= self.watched.revision() {
            return Ok(());
        }

        let committed = self.leaders_revision().await;
        let committed = committed.map_err(|reason| WatchError::Unavailable { reason })?;
        if committed.is_none_or(|committed| committed < after) {
            // The revision is from a lost history or another Raft cluster. The state here begins
            // with a snapshot for such a reader.
            return Ok(());
        }

        let reached = self.watched.reached(after);
        if tokio::time::timeout(BEHIND_MAX, reached).await.is_err() {
            return Err(WatchError::Unavailable {
                reason: format!(
                    "this node stands at revision {}, the reader at {}",
                    self.watched.revision().0,
                    after.0
                ),
            });
        }
        Ok(())
    }

    fn check_ready(&self) -> Result<(), WatchError> {
        let contact_max = self.cluster.settings.tuning.contact_max;
        match self.cluster.health.unready(contact_max) {
            None => Ok(()),
            Some(reason) => Err(WatchError::Unavailable { reason }),
        }
    }

    /// At a node that has fallen behind, a snapshot goes on, because another node would begin it
    /// anew. So do a leader's changes, because no node has newer ones.
    fn check_item(&self, item: WatchItem) -> Result<WatchItem, WatchError> {
        match item {
            WatchItem::Heartbeat { .. } => self.check_ready()?,
            WatchItem::Deltas { .. } if !self.cluster.leads() => self.check_ready()?,
            _ => {}
        }
        Ok(item)
    }

    /// The revision that the leader has committed; `None` before the history has begun.
    async fn leaders_revision(&self) -> Result<Option<Revision>, String> {
        if self.cluster.leads() {
            return self.confirmed_revision().await;
        }

        let leader = self.cluster.leader().ok_or("no leader is known")?;
        match self.cluster.client.committed(&leader).await {
            Ok(committed) => Ok(committed.revision.map(Revision)),
            Err(status) => Err(format!(
                "the leader (node {}) does not say what is committed: {}",
                leader.id,
                status.message()
            )),
        }
    }

    /// At the leader: the committed revision, after a quorum has confirmed that this node
    /// still leads.
    pub(crate) async fn confirmed_revision(&self) -> Result<Option<Revision>, String> {
        let limit = self.cluster.settings.tuning.heartbeat_interval + FSYNC_ALLOWANCE;
        let read_index = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(limit);
        let confirmed = Box::pin(self.cluster.raft.ensure_linearizable(read_index));
        let confirmed = tokio::time::timeout(COMMITTED_TIMEOUT, confirmed).await;
        let confirmed = confirmed.map_err(|_| "no quorum answers")?;
        confirmed.map_err(|error| error.to_string())?;
        Ok(self.revision())
    }

    /// The position of the state; `None` before the history has begun.
    pub(crate) fn revision(&self) -> Option<Revision> {
        let begun = self.cluster.health.cluster();
        begun.map(|_| self.watched.revision())
    }
}
