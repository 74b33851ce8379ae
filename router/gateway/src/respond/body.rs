//! Responses to clients: an engine's, which is streamed through and observed, or the gateway's own.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body_util::Full;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use router_decision::{End, RequestEvent, ResponseObserver, Routed};
use router_openai::{Immediate, ModelNameRestorer, Progress, Refused, UsageTap};
use serde_json::Value;
use tokio::sync::OwnedSemaphorePermit;

use crate::access_log::{AccessLine, Ending};
use crate::send::connection::{EngineConnection, EngineError};
use crate::send::request::remove_hop_by_hop_headers;
use crate::send::upstream::{EngineAnswer, Upstream};
use crate::settings::GatewaySettings;
use crate::subset::stored::IdTap;

/// Ignored by every reader of event streams.
const COMMENT: Bytes = Bytes::from_static(b": still there\n\n");

pub(crate) enum ResponseBody {
    Own(Full<Bytes>),
    Engine(Box<PassingBody>),
}

pub(crate) struct PassingBody {
    incoming: Incoming,
    /// `None` once the answer has ended.
    connection: Option<Box<EngineConnection>>,
    /// What was read of the body before the response began.
    opening: Bytes,
    upstream: Arc<Upstream>,
    observer: Option<Box<dyn ResponseObserver>>,
    usage: UsageTap,
    /// `None` where the answer names the model as the client did.
    model_name: Option<ModelNameRestorer>,
    /// `None` where no id of a stored object is expected.
    id_tap: Option<IdTap>,
    /// `None` where no comment may be inserted.
    events: Option<EventStream>,
    /// Returned on the next poll, after the earlier data has been flushed.
    failure: Option<EngineError>,
    silence_timeout: Duration,
    line: AccessLine,
    _permit: OwnedSemaphorePermit,
}

/// State for inserting keep-alive comments into an event stream.
struct EventStream {
    interval: Duration,
    /// The length of silence after which the next comment is due.
    comment_at: Duration,
    /// The last bytes that have passed.
    last: [u8; 4],
}

impl PassingBody {
    pub(crate) fn response(
        answer: EngineAnswer,
        routed: Routed,
        id_tap: Option<IdTap>,
        mut line: AccessLine,
        permit: OwnedSemaphorePermit,
        settings: &GatewaySettings,
    ) -> Response<ResponseBody> {
        let Routed {
            mut observer,
            model_name,
            ..
        } = routed;
        let (mut head, incoming) = answer.response.into_parts();
        remove_hop_by_hop_headers(&mut head.headers);
        head.version = http::Version::HTTP_11;
        observer.on(RequestEvent::AnsweredBy(&answer.upstream.engine));
        observer.on(RequestEvent::Responded(head.status.as_u16()));
        line.answered(head.status, &mut head.headers);
        line.engine = Some(answer.upstream.engine.id.address);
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
            id_tap,
            incoming,
            connection: Some(answer.connection),
            opening: answer.opening,
            upstream: answer.upstream,
            observer: Some(observer),
            failure: None,
            silence_timeout: settings.silence_timeout,
            line,
            _permit: permit,
        };
        Response::from_parts(head, ResponseBody::Engine(Box::new(body)))
    }

    fn observe(&mut self, data: &[u8]) {
        match (self.usage.feed(data), &mut self.observer) {
            (Progress::Token, Some(observer)) => observer.on(RequestEvent::Progressed),
            (Progress::Error(status), Some(observer)) => {
                observer.on(RequestEvent::Responded(status))
            }
            _ => {}
        }
        self.line.bytes += data.len() as u64;
        let engine = self.upstream.engine.id;
        if self
            .id_tap
            .as_mut()
            .is_some_and(|id| !id.feed(data, engine))
        {
            self.id_tap = None;
        }
        if let Some(events) = &mut self.events {
            events.passed(data);
        }
    }

    fn finish(&mut self, end: End, ending: Ending) {
        let Some(connection) = self.connection.take() else {
            return;
        };
        if end == End::Complete {
            self.upstream.keep(connection);
        }
        self.line.end = ending;
        if let Some(mut observer) = self.observer.take() {
            if ending == Ending::BrokenOff {
                observer.on(RequestEvent::Failed(
                    router_openai::RefusedKind::EngineFailed,
                ));
            }
            let usage = self.usage.finish();
            self.line.used(usage);
            observer.finished(end, usage);
        }
    }

    fn poll_answer(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, EngineError>>> {
        if let Some(failure) = self.failure.take() {
            self.upstream.engine.check_soon();
            if let Some(observer) = &mut self.observer {
                observer.on(RequestEvent::BrokeOff);
            }
            self.finish(End::Cancelled, Ending::BrokenOff);
            return Poll::Ready(Some(Err(failure)));
        }
        let Some(connection) = &mut self.connection else {
            return Poll::Ready(None);
        };
        let frame = match std::mem::take(&mut self.opening) {
            opening if opening.is_empty() => connection.poll_frame(&mut self.incoming, cx),
            opening => Poll::Ready(Some(Ok(Frame::data(opening)))),
        };
        match frame {
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(data) = frame.data_ref() {
                    self.observe(data);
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
                // An error closes the client's connection at once. Yield first, so that the earlier
                // data is flushed.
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
            Some(events) if limit < self.silence_timeout && !self.upstream.engine.is_lost() => {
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
        // hyper does not poll a body of known length past its last byte.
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
                body.incoming.is_end_stream() && body.opening.is_empty() && holding != Some(true)
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Own(body) => body.size_hint(),
            Self::Engine(body) if body.model_name.is_some() || !body.opening.is_empty() => {
                SizeHint::default()
            }
            Self::Engine(body) => body.incoming.size_hint(),
        }
    }
}

pub(crate) fn json(value: &Value) -> Response<Bytes> {
    let mut response = Response::new(value.to_string().into());
    let kind = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}

pub(crate) fn model_list(models: &[Value]) -> Response<Bytes> {
    json(&serde_json::json!({"object": "list", "data": models}))
}

/// `missing` says why the gateway is not ready.
pub(crate) fn health(missing: Option<&'static str>) -> Response<Bytes> {
    let mut response = Response::new(Bytes::from_static(missing.unwrap_or("ok\n").as_bytes()));
    let kind = HeaderValue::from_static("text/plain");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    if missing.is_some() {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    }
    response
}

pub(crate) fn refusal(refused: &Refused, path: &str) -> Response<Bytes> {
    let immediate = Immediate::new(refused, path);
    let mut response = Response::new(immediate.body.into());
    *response.status_mut() =
        StatusCode::from_u16(immediate.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    for (name, value) in immediate.headers {
        if let Ok(value) = HeaderValue::try_from(value) {
            response.headers_mut().insert(name, value);
        }
    }
    response
}

/// Completes one of the gateway's own responses, and its access log line.
pub(crate) fn own(mut response: Response<Bytes>, mut line: AccessLine) -> Response<ResponseBody> {
    line.answered(response.status(), response.headers_mut());
    line.bytes = response.body().len() as u64;
    response.map(|body| ResponseBody::Own(Full::new(body)))
}
