//! The body of a response: an engine's, which is streamed through and observed, or the gateway's own.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, Response};
use http_body_util::Full;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use router_decision::{End, RequestEvent, ResponseObserver, Routed};
use router_openai::{AnswerJoiner, ModelNameRestorer, Progress, RefusedKind, UsageTap};
use tokio::sync::OwnedSemaphorePermit;

use crate::access_log::{AccessLine, Ending};
use crate::send::connection::{EngineConnection, EngineError};
use crate::send::request::remove_hop_by_hop_headers;
use crate::send::upstream::{EngineAnswer, Upstream};
use crate::settings::GatewaySettings;
use crate::subset::stored::IdTap;

/// Ignored by every reader of event streams.
const COMMENT: Bytes = Bytes::from_static(b": still there\n\n");

type PolledFrame = Poll<Option<Result<Frame<Bytes>, EngineError>>>;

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
    /// `None` where no prefill engine has a part in the answer.
    joiner: Option<Box<AnswerJoiner>>,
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
    comment_after: Duration,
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
        let joiner = answer
            .prefill_half
            .filter(|_| head.status.is_success())
            .and_then(|half| AnswerJoiner::for_response(half, header))
            .map(Box::new);
        if model_name.is_some() || joiner.is_some() {
            head.headers.remove(CONTENT_LENGTH);
        }

        let body = Self {
            joiner,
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

    fn poll_answer(&mut self, cx: &mut Context<'_>) -> PolledFrame {
        if let Some(failure) = self.failure.take() {
            if matches!(failure, EngineError::TooLongToJoin(_)) {
                tracing::warn!(engine = %self.upstream.engine, %failure, "the response is broken off");
            } else {
                self.upstream.engine.check_soon();
                self.report(RequestEvent::BrokeOff);
            }
            self.finish(Ending::BrokenOff);
            return Poll::Ready(Some(Err(failure)));
        }
        if self.connection.is_none() {
            return Poll::Ready(None);
        }

        if self.line.is_key_revoked() {
            self.finish(Ending::Refused(RefusedKind::Unauthorized));
            return Poll::Ready(Some(Err(EngineError::KeyRevoked)));
        }

        match self.poll_joined(cx) {
            Poll::Ready(Some(Ok(mut frame))) => {
                if let Some(data) = frame.data_ref() {
                    self.observe(data);
                }
                if let Some(name) = &mut self.model_name {
                    frame = frame.map_data(|data| name.restore(&data, false));
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Ready(None) => {
                self.finish(Ending::Complete);
                // The restorer may still hold bytes that could have begun the model's name.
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

    /// The engine's answer, with the prefill engine's half if there is one.
    fn poll_joined(&mut self, cx: &mut Context<'_>) -> PolledFrame {
        let Some(connection) = &mut self.connection else {
            return Poll::Ready(None);
        };

        let mut poll_engine = || {
            if self.opening.is_empty() {
                return connection.poll_frame(&mut self.incoming, cx);
            }
            let opening = std::mem::take(&mut self.opening);
            Poll::Ready(Some(Ok(Frame::data(opening))))
        };
        let Some(joiner) = &mut self.joiner else {
            return poll_engine();
        };

        loop {
            if let Some(piece) = joiner.next_piece()? {
                return Poll::Ready(Some(Ok(Frame::data(piece))));
            }
            if joiner.is_finished() {
                return Poll::Ready(None);
            }

            match ready!(poll_engine()) {
                Some(frame) => joiner.feed(frame?.into_data().unwrap_or_default()),
                None => joiner.end(),
            }
        }
    }

    /// Inserts a keep-alive comment into a silent stream, or ends an answer that was silent too long.
    fn poll_silence(&mut self, cx: &mut Context<'_>) -> PolledFrame {
        let Some(connection) = &mut self.connection else {
            return Poll::Ready(None);
        };

        let limit = match &self.events {
            Some(events) => events.comment_after.min(self.silence_timeout),
            None => self.silence_timeout,
        };
        if connection.poll_silence(limit, cx).is_pending() {
            return Poll::Pending;
        }

        // A stream outlasts a short silence of its link, also one that begins during a long prefill.
        let engine = &self.upstream.engine;
        if let Some(events) = &mut self.events
            && limit < self.silence_timeout
            && !(engine.is_lost() && engine.unheard_for() >= events.interval * 2 / 3)
        {
            events.comment_after += events.interval;
            if events.is_between_events() {
                return Poll::Ready(Some(Ok(Frame::data(COMMENT))));
            }
            // The next poll sets the timer for the new limit.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        self.finish(Ending::BrokenOff);
        Poll::Ready(Some(Err(EngineError::Silent(limit))))
    }

    fn observe(&mut self, data: &[u8]) {
        match self.usage.feed(data) {
            Progress::None => {}
            Progress::Token => self.report(RequestEvent::Progressed),
            Progress::Error(status) => self.report(RequestEvent::Responded(status)),
        }
        self.line.bytes += data.len() as u64;

        if let Some(id_tap) = &mut self.id_tap {
            let needs_more = id_tap.feed(data, self.upstream.engine.id);
            if !needs_more {
                self.id_tap = None;
            }
        }
        if let Some(events) = &mut self.events {
            events.passed(data);
        }
    }

    fn report(&mut self, event: RequestEvent<'_>) {
        if let Some(observer) = &mut self.observer {
            observer.on(event);
        }
    }

    /// Only the first call counts.
    fn finish(&mut self, ending: Ending) {
        let Some(connection) = self.connection.take() else {
            return;
        };

        let end = if ending == Ending::Complete {
            self.upstream.keep(connection);
            End::Complete
        } else {
            End::Cancelled
        };
        if ending == Ending::BrokenOff {
            self.report(RequestEvent::Failed(RefusedKind::EngineFailed));
        }

        let usage = self.usage.finish();
        self.line.end = ending;
        self.line.used(usage);
        if let Some(observer) = self.observer.take() {
            observer.finished(end, usage);
        }
    }
}

impl Drop for PassingBody {
    fn drop(&mut self) {
        // hyper does not poll a body of known length past its last byte.
        if self.incoming.is_end_stream() {
            self.finish(Ending::Complete);
        } else {
            self.finish(Ending::ClientLeft);
        }
    }
}

impl EventStream {
    fn of(headers: &HeaderMap, interval: Duration) -> Option<Self> {
        let content_type = headers.get(CONTENT_TYPE)?.to_str().ok()?;
        let may_insert = content_type.starts_with("text/event-stream")
            && !headers.contains_key(CONTENT_ENCODING)
            && !headers.contains_key(CONTENT_LENGTH);

        may_insert.then_some(Self {
            interval,
            comment_after: interval,
            last: *b"\n\n\n\n",
        })
    }

    fn passed(&mut self, data: &[u8]) {
        self.comment_after = self.interval;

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

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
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
            Self::Engine(body) if body.joiner.is_some() => false,
            Self::Engine(body) => {
                let restorer = body.model_name.as_ref();
                let is_holding = restorer.is_some_and(ModelNameRestorer::is_holding);
                body.incoming.is_end_stream() && body.opening.is_empty() && !is_holding
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Own(body) => body.size_hint(),
            Self::Engine(body)
                if body.model_name.is_some()
                    || body.joiner.is_some()
                    || !body.opening.is_empty() =>
            {
                SizeHint::default()
            }
            Self::Engine(body) => body.incoming.size_hint(),
        }
    }
}
