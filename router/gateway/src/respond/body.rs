//! The body of a response: an engine's, which is streamed through and observed, or the gateway's own.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use common_openai::{
    ChunkProgressSignal, Joiner, ModelNameRestorer, ObjectIdSuffixer, Refused, RefusedKind,
    ResponseFault, ResponseTap,
};
use http::Response;
use http::header::CONTENT_LENGTH;
use http_body_util::Full;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use router_decision::{AllowedAttempt, End, RequestEvent, ResponseObserver, Routed};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep};

use super::early::BodyAfterEarlyHead;
use super::silence::ResponseSilenceTimer;
use crate::access_log::AccessLine;
use crate::request::remove_hop_by_hop_headers;
use crate::send::connection::{EngineConnection, EngineError};
use crate::send::upstream::{EngineAnswer, Upstream};
use crate::settings::GatewaySettings;
use crate::subset::stored::ObjectIdScanner;
use crate::wakes::WakeFilter;

/// A cut discards what has not been written yet, so it follows the last data after this time.
pub(super) const CUT_DELAY: Duration = Duration::from_millis(100);

pub(super) type PolledFrame = Poll<Option<Result<Frame<Bytes>, EngineError>>>;

pub(crate) enum ResponseBody {
    Own(Full<Bytes>),
    Engine(Box<ProxiedBody>, WakeFilter),
    Early(Box<BodyAfterEarlyHead>),
}

pub(crate) struct ProxiedBody {
    incoming: Incoming,
    /// `None` once the answer has ended.
    connection: Option<Box<EngineConnection>>,
    /// What was read of the body before the response began.
    opening: Bytes,
    upstream: Arc<Upstream>,
    observer: Option<Box<dyn ResponseObserver>>,
    allowed: Option<Box<AllowedAttempt>>,
    /// `None` where no prefill engine has a part in the answer.
    joiner: Option<Box<Joiner>>,
    tap: ResponseTap,
    /// `None` where the answer names the model as the client did.
    model_name: Option<ModelNameRestorer>,
    /// `None` where no id of a stored object is expected.
    id_tap: Option<ObjectIdScanner>,
    /// `None` where the client gets the engine's own ids.
    suffixer: Option<Box<ObjectIdSuffixer>>,
    silence: ResponseSilenceTimer,
    /// Why the response has failed, and when it is cut. The cut tells clients that ignore error events.
    cut: Option<(EngineError, Pin<Box<Sleep>>)>,
    line: AccessLine,
    _permit: OwnedSemaphorePermit,
}

impl ProxiedBody {
    pub(crate) fn response(
        answer: EngineAnswer,
        routed: Routed,
        id_tap: Option<ObjectIdScanner>,
        suffixer: Option<Box<ObjectIdSuffixer>>,
        mut line: AccessLine,
        permit: OwnedSemaphorePermit,
        settings: &GatewaySettings,
    ) -> Response<ResponseBody> {
        let model_name = routed.model_name_restorer();
        let mut observer = routed.observer;
        let (mut head, incoming) = answer.response.into_parts();
        remove_hop_by_hop_headers(&mut head.headers);
        head.version = http::Version::HTTP_11;

        observer.on(RequestEvent::AnsweredBy(&answer.upstream.engine));
        observer.on(RequestEvent::Responded(head.status.as_u16()));
        line.answered(head.status, &mut head.headers);
        line.engine = Some(answer.upstream.engine.id.address);

        let header = |name: &str| head.headers.get(name)?.to_str().ok();
        let tap = ResponseTap::for_response(header);
        let model_name = model_name.and_then(|name| name.for_response(header));
        let joiner = answer
            .prefill_half
            .filter(|_| head.status.is_success())
            .and_then(|half| Joiner::for_response(half, header))
            .map(Box::new);
        let suffixer =
            suffixer.filter(|_| head.status.is_success() && ObjectIdSuffixer::reads(header));
        if model_name.is_some() || joiner.is_some() || suffixer.is_some() {
            head.headers.remove(CONTENT_LENGTH);
        }

        let body = Self {
            joiner,
            tap,
            model_name,
            silence: ResponseSilenceTimer::new(settings, answer.sent_at),
            id_tap,
            suffixer,
            incoming,
            connection: Some(answer.connection),
            opening: answer.opening,
            upstream: answer.upstream,
            observer: Some(observer),
            allowed: answer.allowed,
            cut: None,
            line,
            _permit: permit,
        };
        Response::from_parts(
            head,
            ResponseBody::Engine(Box::new(body), WakeFilter::default()),
        )
    }

    fn poll_answer(&mut self, cx: &mut Context<'_>) -> PolledFrame {
        if self.connection.is_none() {
            return self.poll_cut(cx);
        }

        let polled = if self.line.is_key_revoked() {
            Some(Err(EngineError::KeyRevoked))
        } else if let Poll::Ready(polled) = self.poll_joined(cx) {
            match polled {
                Some(frame) => Some(frame.map(|frame| frame.map_data(|data| self.pass(data)))),
                None if self.tap.lacks_last_event() => Some(Err(EngineError::Unfinished)),
                None => None,
            }
        } else {
            ready!(self.poll_silence(cx))
        };

        match polled {
            Some(Ok(frame)) => Poll::Ready(Some(Ok(frame))),
            Some(Err(failure)) => match self.fail(failure) {
                Some(event) => Poll::Ready(Some(Ok(Frame::data(event)))),
                None => self.poll_cut(cx),
            },
            None => {
                self.finish(End::Complete);
                // The restorer may still hold bytes that could have begun the model's name.
                let name = self.model_name.as_mut().filter(|name| name.is_holding());
                Poll::Ready(name.map(|name| Ok(Frame::data(name.finish()))))
            }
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

    fn poll_silence(&mut self, cx: &mut Context<'_>) -> PolledFrame {
        let Some(connection) = &mut self.connection else {
            return Poll::Ready(None);
        };

        let engine = &self.upstream.engine;
        let may_comment = self.tap.may_insert();
        let comment = ready!(self.silence.poll(connection, engine, may_comment, cx));
        Poll::Ready(Some(comment.map(Frame::data)))
    }

    /// Ends the body of a finished request, regularly unless it is to be cut.
    fn poll_cut(&mut self, cx: &mut Context<'_>) -> PolledFrame {
        if let Some((_, delay)) = &mut self.cut {
            ready!(delay.as_mut().poll(cx));
        }
        Poll::Ready(self.cut.take().map(|(failure, _)| Err(failure)))
    }

    /// Observes a piece of the answer, and returns it as the client gets it.
    fn pass(&mut self, mut data: Bytes) -> Bytes {
        let progress = self.tap.feed(&data);
        match progress {
            ChunkProgressSignal::None => {}
            ChunkProgressSignal::Token => self.report(RequestEvent::Progressed),
            ChunkProgressSignal::Error(status) => self.report(RequestEvent::Responded(status)),
        }
        if let Some(connection) = &self.connection {
            self.silence
                .heard(connection, progress != ChunkProgressSignal::None);
        }
        self.line.bytes += data.len() as u64;

        if let Some(id_tap) = &mut self.id_tap {
            let needs_more = id_tap.feed(&data, self.upstream.engine.id);
            if !needs_more {
                self.id_tap = None;
            }
        }

        if let Some(suffixer) = &mut self.suffixer {
            data = suffixer.rewrite(data);
        }
        if let Some(name) = &mut self.model_name {
            data = name.restore(&data, false);
        }
        self.silence.resumed(data)
    }

    /// Ends the request, and returns the error event for its client if the response can take one.
    fn fail(&mut self, failure: EngineError) -> Option<Bytes> {
        let fault = match failure {
            EngineError::Lost | EngineError::Silent(_) => ResponseFault::Silent,
            EngineError::KeyRevoked => ResponseFault::Refused(RefusedKind::Unauthorized),
            EngineError::TooLongToJoin(_) => {
                tracing::warn!(engine = %self.upstream.engine, %failure, "the response is broken off");
                ResponseFault::Refused(RefusedKind::EngineFailed)
            }
            _ => ResponseFault::BrokenOff,
        };
        let refused = match fault {
            ResponseFault::Refused(kind) => Refused::new(kind, failure.to_string()),
            _ => Refused::engine_stopped(fault.kind()),
        };
        let event = self.tap.error_event(&refused, Some(self.line.api()));

        self.finish(End::Failed(fault));
        if self.line.end != End::Complete {
            self.cut = Some((failure, Box::pin(sleep(CUT_DELAY))));
        }
        event.map(|event| self.silence.resumed(event.into()))
    }

    fn report(&mut self, event: RequestEvent<'_>) {
        if let Some(observer) = &mut self.observer {
            observer.on(event);
        }
    }

    /// `seen` is what became of the connections. Only the first call counts.
    fn finish(&mut self, seen: End) {
        let Some(connection) = self.connection.take() else {
            return;
        };

        if seen == End::Complete {
            self.upstream.keep(connection);
        }

        let (end, usage) = self.tap.finish(seen);
        self.line.end = end;
        self.line.used(usage);
        if let Some(observer) = self.observer.take() {
            observer.finished(end, usage);
        }

        if let Some(allowed) = self.allowed.take() {
            match end {
                End::Complete => allowed.served(),
                End::Cancelled | End::Failed(ResponseFault::Refused(_)) => {}
                End::Failed(_) => allowed.failed_at(&self.upstream.engine),
            }
        }
    }
}

impl Drop for ProxiedBody {
    fn drop(&mut self) {
        // hyper does not poll a body of known length past its last byte.
        if self.incoming.is_end_stream() {
            self.finish(End::Complete);
        } else {
            self.finish(End::Cancelled);
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = EngineError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        let this = self.get_mut();
        if let Self::Early(early) = this
            && let Some(rest) = early.take_rest()
        {
            *this = rest;
        }

        match this {
            Self::Own(body) => Pin::new(body)
                .poll_frame(cx)
                .map_err(|never| match never {}),
            Self::Engine(body, filter) => filter.poll(cx, |cx| body.poll_answer(cx)),
            Self::Early(body) => body.poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Own(body) => body.is_end_stream(),
            Self::Engine(body, _) if body.joiner.is_some() || body.cut.is_some() => false,
            Self::Engine(body, _) => {
                let restorer = body.model_name.as_ref();
                let is_holding = restorer.is_some_and(ModelNameRestorer::is_holding);
                body.incoming.is_end_stream() && body.opening.is_empty() && !is_holding
            }
            Self::Early(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Own(body) => body.size_hint(),
            Self::Engine(body, _)
                if body.model_name.is_some()
                    || body.joiner.is_some()
                    || body.suffixer.is_some()
                    || !body.opening.is_empty() =>
            {
                SizeHint::default()
            }
            Self::Engine(body, _) => body.incoming.size_hint(),
            Self::Early(_) => SizeHint::default(),
        }
    }
}
