//! Hands a streamed response's headers to `respond/early.rs`, which sends them to the client while the request
//! may still be retried.

use std::mem::take;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::time::Instant;

/// What a request's attempts have for the client before they are over. It needs no waker, because
/// its reader is the task that polls the attempts.
#[derive(Clone, Default)]
pub(crate) struct EarlyResponseHeadSlot(Arc<Mutex<EarlyResponseHead>>);

#[derive(Default)]
struct EarlyResponseHead {
    headers: Option<HeaderMap>,
    /// The engine of the last head.
    engine: Option<SocketAddr>,
    /// The engine's newest keep-alive comments.
    comments: Bytes,
    sent_at: Option<Instant>,
}

impl EarlyResponseHeadSlot {
    /// Offers the head of an event stream with status 200. The client gets only one head.
    pub(crate) fn offer(&self, engine: SocketAddr, headers: HeaderMap) {
        let mut offer = self.0.lock();
        offer.engine = Some(engine);
        offer.headers = offer.sent_at.is_none().then_some(headers);
    }

    pub(crate) fn pass_comments(&self, comments: Bytes) {
        self.0.lock().comments = comments;
    }

    /// The comments that the client has not got.
    pub(crate) fn take_comments(&self) -> Bytes {
        take(&mut self.0.lock().comments)
    }

    pub(crate) fn is_sent(&self) -> bool {
        self.sent_at().is_some()
    }

    pub(crate) fn sent_at(&self) -> Option<Instant> {
        self.0.lock().sent_at
    }

    pub(crate) fn engine(&self) -> Option<SocketAddr> {
        self.0.lock().engine
    }

    pub(crate) fn is_offered(&self) -> bool {
        self.0.lock().headers.is_some()
    }

    pub(crate) fn take_for_sending(&self) -> HeaderMap {
        let mut offer = self.0.lock();
        offer.sent_at = Some(Instant::now());
        offer.headers.take().unwrap_or_default()
    }
}
