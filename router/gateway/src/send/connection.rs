//! A connection to an engine, driven by the task of the request that uses it.
//!
//! hyper's dispatcher is polled here and not in a task of its own. Dropping the
//! connection closes it, so that an engine stops computing when its client leaves.

use std::error::Error;
use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use common_engine::EngineStream;
use common_openai::TooLongToJoin;
use http::{HeaderMap, HeaderValue};
use http_body_util::Full;
use hyper::body::{Body, Frame, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use pool_monitor::Engine;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::socket::Socket;

/// Why a response is missing or incomplete.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EngineError {
    #[error("cannot connect")]
    Connect(#[source] io::Error),
    #[error("the connection ended before the response")]
    Ended(#[source] hyper::Error),
    /// TCP's user timeout has ended it.
    #[error(
        "the connection is dead, or the engine has stopped reading the request; \
         if the engine is only busy, raise epp.response_patience"
    )]
    Dead(#[source] hyper::Error),
    #[error("the response is not HTTP")]
    Malformed(#[source] hyper::Error),
    #[error("the response broke off")]
    BrokenOff(#[source] hyper::Error),
    #[error("the stream ended before its last event")]
    Unfinished,
    #[error("nothing came for {0:?}")]
    Silent(Duration),
    #[error("the engine is lost")]
    Lost,
    #[error("the engine or its KV transfer is stalled or silent")]
    TimedOut,
    #[error("no KV transfer: {0}")]
    TransferWithdrawn(&'static str),
    #[error("the client's API key was revoked")]
    KeyRevoked,
    #[error(transparent)]
    TooLongToJoin(#[from] TooLongToJoin),
}

fn is_user_timeout(error: &hyper::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref());
    cause.is_some_and(|cause: &io::Error| cause.kind() == io::ErrorKind::TimedOut)
}

pub(crate) struct EngineConnection {
    sender: SendRequest<Full<Bytes>>,
    dispatcher: http1::Connection<TokioIo<Socket<EngineStream>>, Full<Bytes>>,
    /// The dispatcher has finished and must not be polled again.
    ended: bool,
    silence: ReadIdleTimer,
}

impl EngineConnection {
    pub(crate) async fn over(stream: EngineStream) -> hyper::Result<Self> {
        let (sender, dispatcher) =
            http1::handshake(TokioIo::new(Socket::of_engine(stream))).await?;
        Ok(Self {
            sender,
            dispatcher,
            ended: false,
            silence: ReadIdleTimer::new(),
        })
    }

    /// Sends the request and returns the head of the response.
    pub(crate) async fn send(
        &mut self,
        request: Request<Full<Bytes>>,
        silence: Duration,
    ) -> Result<Response<Incoming>, EngineError> {
        self.silence.restart();
        // Tokio's cooperative scheduling must not delay an answer, or it would be taken for none.
        let mut answer = pin!(tokio::task::unconstrained(
            self.sender.send_request(request)
        ));

        let answered = std::future::poll_fn(|cx| {
            self.dispatch(cx);
            match answer.as_mut().poll(cx) {
                Poll::Ready(answered) => Poll::Ready(Ok(answered)),
                // The engine closed the connection before hyper took the request. hyper would say so
                // only when its dispatcher is dropped.
                Poll::Pending if self.ended => Poll::Ready(Err(EngineError::Connect(
                    io::ErrorKind::ConnectionAborted.into(),
                ))),
                Poll::Pending => self
                    .silence
                    .poll(silence, cx)
                    .map(|()| Err(EngineError::Silent(silence))),
            }
        });

        match answered.await {
            Ok(Ok(mut response)) => {
                copy_values(response.headers_mut());
                Ok(response)
            }
            Ok(Err(error)) if error.is_parse() => Err(EngineError::Malformed(error)),
            Ok(Err(error)) if is_user_timeout(&error) => Err(EngineError::Dead(error)),
            Ok(Err(error)) => Err(EngineError::Ended(error)),
            Err(error) => Err(error),
        }
    }

    /// The next frame of the current response.
    pub(crate) fn poll_frame(
        &mut self,
        body: &mut Incoming,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, EngineError>>> {
        // Only the dispatcher can resolve the body.
        self.dispatch(cx);
        let mut no_waker = Context::from_waker(Waker::noop());
        let Some(frame) = ready!(Pin::new(body).poll_frame(&mut no_waker)) else {
            return Poll::Ready(None);
        };
        self.silence.restart();

        // While a piece of hyper's buffer waits to be sent, hyper would allocate a new buffer for each read.
        let frame = frame.map_err(EngineError::BrokenOff)?;
        Poll::Ready(Some(Ok(
            frame.map_data(|piece| Bytes::copy_from_slice(&piece))
        )))
    }

    /// When the last frame came, or else when the request was sent.
    pub(crate) fn silent_since(&self) -> Instant {
        self.silence.since
    }

    /// Ready when the engine has sent nothing for `limit`.
    pub(crate) fn poll_silence(&mut self, limit: Duration, cx: &mut Context<'_>) -> Poll<()> {
        self.silence.poll(limit, cx)
    }

    /// After a 101: the stream, and the bytes that were read behind the answer's head.
    pub(crate) fn into_stream(self) -> (EngineStream, Bytes) {
        let parts = self.dispatcher.into_parts();
        (parts.io.into_inner().into_inner(), parts.read_buf)
    }

    /// Whether another request can be sent: both sides have finished the last one,
    /// and the engine has not closed the connection.
    pub(crate) fn is_reusable(&mut self) -> bool {
        self.dispatch(&mut Context::from_waker(Waker::noop()));
        !self.ended && self.sender.is_ready()
    }

    /// Lets hyper read and write what it can.
    fn dispatch(&mut self, cx: &mut Context<'_>) {
        if !self.ended {
            self.ended = Pin::new(&mut self.dispatcher).poll(cx).is_ready();
        }
    }
}

/// The values are slices of hyper's read buffer. The header table of an HTTP/2 client's connection would keep
/// that whole buffer alive.
fn copy_values(headers: &mut HeaderMap) {
    for value in headers.values_mut() {
        if let Ok(copy) = HeaderValue::from_bytes(value.as_bytes()) {
            *value = copy;
        }
    }
}

/// The longest time that the timer is set for. It can then serve a shorter limit
/// without being set again.
const TIMER_MAX: Duration = Engine::SILENCE_CHECKED_AFTER;

/// The time since an engine's last byte. Receiving bytes only updates `since`. The timer is reset
/// when it fires too early.
struct ReadIdleTimer {
    since: Instant,
    timer: Pin<Box<Sleep>>,
}

impl ReadIdleTimer {
    fn new() -> Self {
        let now = Instant::now();
        Self {
            since: now,
            timer: Box::pin(sleep_until(now + TIMER_MAX)),
        }
    }

    fn restart(&mut self) {
        self.since = Instant::now();
    }

    fn poll(&mut self, limit: Duration, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let end = self.since + limit;
            if self.timer.deadline() > end {
                self.timer.as_mut().reset(end);
            }
            ready!(self.timer.as_mut().poll(cx));

            let now = Instant::now();
            if now >= end {
                return Poll::Ready(());
            }
            self.timer.as_mut().reset(end.min(now + TIMER_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use common_engine::{EngineLocation, UserTimeout};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_request_on_a_connection_that_has_just_ended_fails_without_waiting() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let location = EngineLocation::of(listener.local_addr().unwrap());
        let stream = location.connect(UserTimeout::default()).await.unwrap();
        let (mut engine, _) = listener.accept().await.unwrap();
        let mut connection = EngineConnection::over(stream).await.unwrap();

        let silence = Duration::from_secs(5);
        let answering = async {
            assert!(engine.read(&mut [0; 1024]).await.unwrap() > 0);
            let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
            engine.write_all(answer).await.unwrap();
        };
        let (first, ()) = tokio::join!(connection.send(Request::default(), silence), answering);
        assert!(first.is_ok() && connection.is_reusable());

        // The pause lets the runtime see the end of the stream.
        drop(engine);
        tokio::time::sleep(Duration::from_millis(50)).await;
        let second = connection.send(Request::default(), silence).await;
        assert!(second.is_err_and(|error| !matches!(error, EngineError::Silent(_))));
    }
}
