//! The server's side of one watch.
//!
//! The connection pulls: nothing is read from the store while the connection applies back-pressure,
//! so a slow watcher has no queue that could grow. A watcher that reads nothing for `slow_after` is
//! cut off. That frees its position in the ring and any snapshot kept for it.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use proto_api::{StoreFailure, v1};
use proto_model::Revision;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::Status;

use super::messages::MessageBuilder;
use super::{StoreServiceSettings, draining};
use crate::grpc::metrics::ServerMetrics;
use crate::seam::WatchStream;

/// Approximate size of one message.
const MESSAGE_BYTES: usize = 256 << 10;

/// The reader sets its clock by the fastest message. In a backlog that is the first one, so it is
/// small enough to pass a narrow link quickly.
const FIRST_MESSAGE_BYTES: usize = 4 << 10;

pub(super) struct WatchResponseStream {
    source: Arc<Mutex<WatchSource>>,
    messages: MessageBuilder,
    /// How the watch ended, sent after the messages that are still due.
    end: Option<StoreFailure>,
    ended: bool,
    drained: Pin<Box<WaitForCancellationFutureOwned>>,
    metrics: ServerMetrics,
    _permit: OwnedSemaphorePermit,
}

/// Shared with the task that cuts slow watchers off.
struct WatchSource {
    /// `None` once the watcher was cut off.
    items: Option<WatchStream>,
    /// When the connection took the last message. `None` while it waits for the store.
    idle_since: Option<Instant>,
    /// The last revision in a message.
    at: Revision,
}

impl WatchResponseStream {
    pub(super) fn new(
        items: WatchStream,
        permit: OwnedSemaphorePermit,
        settings: &StoreServiceSettings,
        drain: CancellationToken,
        metrics: ServerMetrics,
    ) -> Self {
        let source = Arc::new(Mutex::new(WatchSource {
            items: Some(items),
            idle_since: None,
            at: Revision(0),
        }));
        let weak = Arc::downgrade(&source);
        tokio::spawn(cut_off_if_slow(weak, settings.slow_after, metrics.clone()));

        metrics.watches.inc();
        Self {
            source,
            messages: MessageBuilder::new(FIRST_MESSAGE_BYTES),
            end: None,
            ended: false,
            drained: Box::pin(drain.cancelled_owned()),
            metrics,
            _permit: permit,
        }
    }

    /// Reads from the store until the message is full or the store has nothing new.
    fn gather(&mut self, cx: &mut Context<'_>) {
        let mut source = self.source.lock();
        source.idle_since = None;

        while self.end.is_none() && self.messages.has_capacity() {
            let Some(items) = &mut source.items else {
                self.end = Some(StoreFailure::Lagged { at: source.at });
                return;
            };
            match items.poll_next_unpin(cx) {
                Poll::Pending => return,
                Poll::Ready(Some(Ok(item))) => {
                    if let Some(position) = item.position() {
                        source.at = position.revision;
                    }
                    self.messages.push(item);
                }
                Poll::Ready(Some(Err(error))) => self.end = Some(error.into()),
                Poll::Ready(None) => {
                    self.end = Some(StoreFailure::Unavailable {
                        message: "the store ended the watch unexpectedly".to_owned(),
                    });
                }
            }
        }
    }
}

impl Stream for WatchResponseStream {
    type Item = Result<v1::WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        if self.drained.as_mut().poll(cx).is_ready() {
            self.ended = true;
            return Poll::Ready(Some(Err(draining().into())));
        }

        self.gather(cx);
        if let Some((message, bytes)) = self.messages.pop() {
            self.messages.bytes_max = MESSAGE_BYTES;
            self.metrics.watch_messages.inc();
            self.metrics.watch_bytes.inc_by(bytes as u64);
            self.source.lock().idle_since = Some(Instant::now());
            return Poll::Ready(Some(Ok(message)));
        }

        match self.end.take() {
            Some(failure) => {
                self.ended = true;
                Poll::Ready(Some(Err(failure.into())))
            }
            None => Poll::Pending,
        }
    }
}

impl Drop for WatchResponseStream {
    fn drop(&mut self) {
        self.metrics.watches.dec();
    }
}

async fn cut_off_if_slow(
    source: Weak<Mutex<WatchSource>>,
    slow_after: Duration,
    metrics: ServerMetrics,
) {
    loop {
        sleep(slow_after / 4).await;
        let Some(source) = source.upgrade() else {
            return;
        };

        let cut_off = {
            let mut source = source.lock();
            let idle = source.idle_since.map(|since| since.elapsed());
            match idle {
                Some(idle) if idle >= slow_after => source.items.take(),
                _ => None,
            }
        };
        if cut_off.is_some() {
            metrics.watches_cut_off.inc();
            tracing::warn!(?slow_after, "a watch was too slow and was cut off");
            return;
        }
    }
}
