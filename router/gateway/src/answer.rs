//! An engine's answer on its way to the client: passed on as it comes, and read in
//! passing for what it teaches.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, Response};
use http_body_util::Full;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use router_decision::{End, ModelNameRestorer, ResponseObserver, Routed, UsageTap};
use tokio::sync::OwnedSemaphorePermit;

use crate::access_log::{AccessLine, Ending};
use crate::engine::{Engine, EngineAnswer, EngineConnection, EngineError};
use crate::headers::{REQUEST_ID, end_connection_headers};
use crate::settings::GatewaySettings;
use crate::stored_responses::ResponseIdTap;

/// Ignored by every reader of event streams.
const COMMENT: Bytes = Bytes::from_static(b": still there\n\n");

/// What the client is sent.
pub(crate) enum ResponseBody {
    /// The gateway's own answer.
    Own(Full<Bytes>),
    /// An engine's.
    Engine(Box<PassingBody>),
}

pub(crate) struct PassingBody {
    incoming: Incoming,
    /// `None` once the answer has ended.
    connection: Option<Box<EngineConnection>>,
    engine: Arc<Engine>,
    observer: Option<Box<dyn ResponseObserver>>,
    usage: UsageTap,
    /// `None` where the answer names the model as the client did.
    model_name: Option<ModelNameRestorer>,
    /// `None` where no id of a stored response is expected.
    response_id: Option<ResponseIdTap>,
    /// `None` where no comment may be inserted.
    events: Option<EventStream>,
    /// Sent after what was sent before has left the buffers.
    failure: Option<EngineError>,
    silence_timeout: Duration,
    line: AccessLine,
    _request: OwnedSemaphorePermit,
}

/// What it takes to insert comments into a stream of events.
struct EventStream {
    interval: Duration,
    /// Silence at the end of which the next comment is due.
    comment_at: Duration,
    /// The last bytes that have passed.
    last: [u8; 4],
}

impl PassingBody {
    pub(crate) fn response(
        answer: EngineAnswer,
        routed: Routed,
        response_id: Option<ResponseIdTap>,
        mut line: AccessLine,
        request: OwnedSemaphorePermit,
        settings: &GatewaySettings,
    ) -> Response<ResponseBody> {
        let Routed {
            mut observer,
            model_name,
            ..
        } = routed;
        let (mut head, incoming) = answer.response.into_parts();
        end_connection_headers(&mut head.headers);
        head.version = http::Version::HTTP_11;
        let id = head.headers.entry(REQUEST_ID);
        id.or_insert_with(|| line.request_id.clone());
        observer.responded(head.status.as_u16(), Some(answer.engine.endpoint.address));
        line.answered(head.status);
        line.engine = Some(answer.engine.endpoint.address);
        let header = |name: &str| head.headers.get(name)?.to_str().ok();
        let usage = UsageTap::for_response(header);
        let model_name = model_name.and_then(|name| name.for_response(header));
        if model_name.is_some() {
            head.headers.remove(CONTENT_LENGTH);
        }
        let body = Self {
            usage,
            model_name,
            events: EventStream::of(&head.headers, settings.comment_interval),
            response_id,
            incoming,
            connection: Some(answer.connection),
            engine: answer.engine,
            observer: Some(observer),
            failure: None,
            silence_timeout: settings.silence_timeout,
            line,
            _request: request,
        };
        Response::from_parts(head, ResponseBody::Engine(Box::new(body)))
    }

    fn note(&mut self, data: &[u8]) {
        if self.line.bytes == 0
            && let Some(observer) = &mut self.observer
        {
            observer.progressed();
        }
        self.line.bytes += data.len() as u64;
        self.usage.feed(data);
        let engine = self.engine.endpoint.address;
        if self
            .response_id
            .as_mut()
            .is_some_and(|id| !id.feed(data, engine))
        {
            self.response_id = None;
        }
        if let Some(events) = &mut self.events {
            events.passed(data);
        }
    }

    fn finish(&mut self, end: End, why: Ending) {
        let Some(connection) = self.connection.take() else {
            return;
        };
        if end == End::Complete {
            self.engine.keep(connection);
        }
        self.line.end = why;
        if let Some(observer) = self.observer.take() {
            observer.finished(end, self.usage.finish());
        }
    }

    fn poll_answer(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, EngineError>>> {
        if let Some(failure) = self.failure.take() {
            self.finish(End::Cancelled, Ending::BrokenOff);
            return Poll::Ready(Some(Err(failure)));
        }
        let Some(connection) = &mut self.connection else {
            return Poll::Ready(None);
        };
        match connection.poll_frame(&mut self.incoming, cx) {
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(data) = frame.data_ref() {
                    self.note(data);
                }
                Poll::Ready(Some(Ok(match &mut self.model_name {
                    Some(name) => frame.map_data(|data| name.restore(&data, false)),
                    None => frame,
                })))
            }
            Poll::Ready(None) => {
                self.finish(End::Complete, Ending::Complete);
                let name = self.model_name.as_mut().filter(|name| name.is_holding());
                Poll::Ready(name.map(|name| Ok(Frame::data(name.finish()))))
            }
            Poll::Ready(Some(Err(failure))) => {
                // An error closes the client's connection at once. What was passed on
                // before is written first.
                self.failure = Some(failure);
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            Poll::Pending => self.poll_silence(cx),
        }
    }

    fn poll_silence(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, EngineError>>> {
        let Some(connection) = &mut self.connection else {
            return Poll::Ready(None);
        };
        let comment_at = self.events.as_ref().map(|events| events.comment_at);
        let limit = comment_at.map_or(self.silence_timeout, |at| at.min(self.silence_timeout));
        if connection.poll_silence(limit, cx).is_pending() {
            return Poll::Pending;
        }
        match &mut self.events {
            Some(events) if limit < self.silence_timeout => {
                events.comment_at += events.interval;
                if events.is_between_events() {
                    return Poll::Ready(Some(Ok(Frame::data(COMMENT))));
                }
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            _ => {
                self.finish(End::Cancelled, Ending::BrokenOff);
                Poll::Ready(Some(Err(EngineError::Silent(limit))))
            }
        }
    }
}

impl Drop for PassingBody {
    fn drop(&mut self) {
        // A body of a known length is not asked for more than that.
        if self.incoming.is_end_stream() {
            self.finish(End::Complete, Ending::Complete);
        } else {
            self.finish(End::Cancelled, Ending::ClientLeft);
        }
    }
}

impl EventStream {
    fn of(headers: &HeaderMap, interval: Duration) -> Option<Self> {
        let kind = headers.get(CONTENT_TYPE)?.to_str().ok()?;
        let is_open =
            !headers.contains_key(CONTENT_ENCODING) && !headers.contains_key(CONTENT_LENGTH);
        (is_open && kind.starts_with("text/event-stream")).then_some(Self {
            interval,
            comment_at: interval,
            last: *b"\n\n\n\n",
        })
    }

    fn passed(&mut self, data: &[u8]) {
        self.comment_at = self.interval;
        let kept = data.len().min(self.last.len());
        self.last.rotate_left(kept);
        let from = self.last.len() - kept;
        self.last[from..].copy_from_slice(&data[data.len() - kept..]);
    }

    fn is_between_events(&self) -> bool {
        self.last.ends_with(b"\n\n") || self.last == *b"\r\n\r\n"
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = EngineError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, EngineError>>> {
        match self.get_mut() {
            Self::Own(body) => Pin::new(body)
                .poll_frame(cx)
                .map_err(|never| match never {}),
            Self::Engine(body) => body.poll_answer(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Own(body) => body.is_end_stream(),
            Self::Engine(body) => {
                let holding = body.model_name.as_ref().map(ModelNameRestorer::is_holding);
                body.incoming.is_end_stream() && holding != Some(true)
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Own(body) => body.size_hint(),
            Self::Engine(body) if body.model_name.is_some() => SizeHint::default(),
            Self::Engine(body) => body.incoming.size_hint(),
        }
    }
}
