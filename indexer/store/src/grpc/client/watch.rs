//! One reader's watch, which fails over from node to node.

use std::sync::Arc;

use futures::stream;
use proto_api::{InvalidResponse, StoreFailure};
use tokio::time::{Instant, sleep, timeout};

use super::SharedStoreClient;
use super::connect::{OpenWatchStream, open};
use super::fault::NodeFault;
use super::position::{MessageAction, ResumePosition};
use crate::clocks::steady_ms;
use crate::seam::{Position, WatchError, WatchItem, WatchStream};

pub(super) fn watch(client: Arc<SharedStoreClient>, after: Option<Position>) -> WatchStream {
    let watcher = RemoteWatcher {
        position: ResumePosition::new(after, client.settings.revision_bytes_max),
        client,
        node: None,
        failing: None,
    };
    // The stream ends after an error, and drops the watcher before yielding that error.
    Box::pin(stream::try_unfold(watcher, |mut watcher| async move {
        let item = watcher.next().await;
        item.map(|item| Some((item, watcher)))
    }))
}

struct RemoteWatcher {
    client: Arc<SharedStoreClient>,
    position: ResumePosition,
    node: Option<OpenWatchStream>,
    /// Set while nodes accept the watch and fail before they deliver anything.
    failing: Option<WatchFailureStreak>,
}

struct WatchFailureStreak {
    since: Instant,
    attempts: u32,
}

impl RemoteWatcher {
    async fn next(&mut self) -> Result<WatchItem, WatchError> {
        loop {
            let mut node = match self.node.take() {
                Some(node) => node,
                // Boxed, because connecting takes a large future and is rare.
                None => Box::pin(open(&self.client, self.position.at())).await?,
            };

            match self.read(&mut node).await {
                Ok(MessageAction::Deliver(item)) => {
                    let item = node.clock.translate(item);
                    let can_resume =
                        matches!(item, WatchItem::Deltas { .. } | WatchItem::Heartbeat { .. });
                    let reconnects = can_resume && node.clock.is_unreliable(steady_ms());
                    self.node = (!reconnects).then_some(node);
                    self.failing = None;
                    return Ok(item);
                }
                Ok(MessageAction::Incomplete) => self.node = Some(node),
                Ok(MessageAction::NeedsSnapshot(at)) => return Err(WatchError::Lagged { at }),
                Err(fault) => {
                    self.record_fault(&node.address, &fault)?;
                    drop(node);
                    self.back_off(&fault).await?;
                }
            }
        }
    }

    async fn read(&mut self, node: &mut OpenWatchStream) -> Result<MessageAction, NodeFault> {
        if !self.client.nodes.contains(&node.address) {
            return Err(NodeFault::NoMember);
        }

        let silent = self.client.settings.watch_silent;
        let message = match node.first.take() {
            Some(first) => first,
            None => timeout(silent, node.stream.message())
                .await
                .map_err(|_| NodeFault::Silent(silent))?
                .map_err(|status| StoreFailure::from(&status))?
                .ok_or(NodeFault::Finished)?,
        };
        node.clock.observe(&message, steady_ms());

        let bytes = message.wire_len();
        self.client.metrics.watch_bytes.inc_by(bytes as u64);

        let item = message.item.ok_or(InvalidResponse::Missing("item"))?;
        let action = self.position.take(item, bytes)?;
        if matches!(action, MessageAction::Deliver(WatchItem::SnapshotBegin)) {
            self.client.metrics.snapshots.inc();
        }
        Ok(action)
    }

    /// Records a node's fault. Within a snapshot the watch ends, because another node cannot
    /// continue the snapshot.
    fn record_fault(&mut self, address: &str, fault: &NodeFault) -> Result<(), WatchError> {
        if let NodeFault::Failed(StoreFailure::Lagged { .. }) = fault {
            self.client.metrics.lagged.inc();
        } else {
            self.client.nodes.failed(address);
        }

        if let NodeFault::Failed(StoreFailure::Diverged { at }) = *fault {
            return Err(WatchError::Diverged { at });
        }
        if let NodeFault::OlderSnapshot { offered, at } = *fault {
            return Err(WatchError::WentBack { offered, at });
        }
        if self.position.within_snapshot() {
            let reason = format!("the snapshot from {address} broke off: {fault}");
            return Err(WatchError::Unavailable { reason });
        }

        self.position.drop_partial();
        tracing::info!(node = address, reason = %fault, "watching at another node of the store");
        Ok(())
    }

    /// Waits before the next node, and ends the watch when nodes have failed for
    /// longer than `watch_patience`.
    async fn back_off(&mut self, fault: &NodeFault) -> Result<(), WatchError> {
        let settings = &self.client.settings;
        let failing = self.failing.get_or_insert_with(|| WatchFailureStreak {
            since: Instant::now(),
            attempts: 0,
        });
        if failing.since.elapsed() >= settings.watch_patience {
            let reason = format!("no node of the store leads further; last: {fault}");
            return Err(WatchError::Unavailable { reason });
        }

        failing.attempts += 1;
        sleep(settings.backoff.delay(failing.attempts)).await;
        Ok(())
    }
}
