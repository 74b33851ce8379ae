//! Body wrappers that track whether a connection is waiting for its client, and that time out slow
//! request bodies.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::body::{Body, Bytes, Frame, Incoming, SizeHint};
use tokio::time::{Instant, Sleep, sleep_until};

use super::{BoxError, HttpSettings};
use crate::listener::ConnectionPermit;

/// Reports the state of one request and its response to the connection's permit.
pub(super) struct RequestBusyReporter {
    permit: Arc<ConnectionPermit>,
    /// Whether the server has to act, not the client.
    busy: AtomicBool,
}

impl RequestBusyReporter {
    pub(super) fn new(permit: Arc<ConnectionPermit>) -> Self {
        Self {
            permit,
            busy: AtomicBool::new(false),
        }
    }

    fn set_busy(&self, busy: bool) {
        let was_busy = self.busy.swap(busy, Ordering::Relaxed);
        // An idle request that stays idle is reported too, because its client has made progress.
        if !(was_busy && busy) {
            self.permit.request_changed(was_busy, busy);
        }
    }
}

impl Drop for RequestBusyReporter {
    fn drop(&mut self) {
        self.set_busy(false);
    }
}

/// A request body that fails when the whole body, or its next chunk, is late.
pub(super) struct TimeLimitedRequestBody {
    inner: Incoming,
    exchange: Arc<RequestBusyReporter>,
    body_timeout: Duration,
    piece_timeout: Duration,
    deadline: Instant,
    timer: Pin<Box<Sleep>>,
}

impl TimeLimitedRequestBody {
    /// Call when the request head has arrived: the timeouts start here.
    pub(super) fn new(
        inner: Incoming,
        exchange: Arc<RequestBusyReporter>,
        settings: &HttpSettings,
    ) -> Self {
        exchange.set_busy(inner.is_end_stream());

        let HttpSettings {
            body_timeout,
            piece_timeout,
            ..
        } = *settings;
        let now = Instant::now();
        let deadline = now + body_timeout;

        Self {
            inner,
            exchange,
            body_timeout,
            piece_timeout,
            deadline,
            timer: Box::pin(sleep_until(deadline.min(now + piece_timeout))),
        }
    }

    fn timed_out(&self) -> BoxError {
        let whole = self.body_timeout.as_millis();
        let piece = self.piece_timeout.as_millis();
        let text = format!(
            "the body did not arrive in time: {whole} ms in all, {piece} ms for its next piece"
        );
        io::Error::new(io::ErrorKind::TimedOut, text).into()
    }
}

impl Body for TimeLimitedRequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        match Pin::new(&mut this.inner).poll_frame(context) {
            Poll::Pending => match this.timer.as_mut().poll(context) {
                Poll::Ready(()) => Poll::Ready(Some(Err(this.timed_out()))),
                Poll::Pending => Poll::Pending,
            },
            Poll::Ready(Some(Ok(frame))) => {
                let now = Instant::now();
                if this.inner.is_end_stream() {
                    this.exchange.set_busy(true);
                } else if now >= this.deadline {
                    return Poll::Ready(Some(Err(this.timed_out())));
                } else {
                    let next_deadline = this.deadline.min(now + this.piece_timeout);
                    this.timer.as_mut().reset(next_deadline);
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Ready(Some(Err(error))) => Poll::Ready(Some(Err(error.into()))),
            Poll::Ready(None) => {
                this.exchange.set_busy(true);
                Poll::Ready(None)
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// A response body. The server counts as busy while the next chunk is pending. Otherwise the
/// connection is waiting for the client to read.
pub(super) struct BusyReportingResponseBody<B> {
    inner: B,
    exchange: Arc<RequestBusyReporter>,
}

impl<B> BusyReportingResponseBody<B> {
    pub(super) fn new(inner: B, exchange: Arc<RequestBusyReporter>) -> Self {
        exchange.set_busy(false);
        Self { inner, exchange }
    }
}

impl<B: Body + Unpin> Body for BusyReportingResponseBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let polled = Pin::new(&mut self.inner).poll_frame(context);
        self.exchange.set_busy(polled.is_pending());
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
