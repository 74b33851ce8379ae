//! One request and its response: events in, actions out, no I/O and no clock.
//!
//! ```text
//!  request   Awaited ──▶ Gathering ──▶ Deciding ──▶ Over (sent on, or refused)
//!  response  Awaited ──▶ Passing ──▶ Ended
//! ```
//! The two halves are nearly independent: a gateway answers some requests itself, and sends that
//! response here whatever the state of the request. In this crate, *the gateway* is Envoy.
//!
//! | from the gateway | answer |
//! |---|---|
//! | request headers, body | none until the request is whole: `end_of_stream`, or trailers |
//! | the end of the request | after the decision: headers, body in parts, trailers |
//! | response headers, body, trailers | one each, at once; bodies with the same bytes |
//! | a response before the request was sent on | it passes; the decision is given up |
//! | request parts before the headers, or headers twice | `INVALID_ARGUMENT` |
//!
//! A refusal is an immediate response, and the stream then ends with OK. Envoy turns a
//! gRPC status into 500, with fail-open too once it has sent a part of the body. After the
//! response has begun, an immediate response would only cut it.
//!
//! Only headers that change are set: setting the others again would merge repeated ones,
//! such as `set-cookie`.

mod event;
mod request;
mod response;
mod subset;

use bytes::Bytes;
use common_openai::{ModelNameRestorer, Refused, RefusedKind};
use router_decision::{End, ServeSettings};

use crate::envoy::{BodyChunk, BodySendModes};
pub(crate) use event::{
    Action, BufferedRequest, Event, HeaderChanges, MessageToEnvoy, ProtocolViolation, RequestHead,
    ResponseHead, Route,
};
pub(crate) use response::served_address;

use request::RequestPhase;
use response::ResponsePhase;

/// Envoy's `BodySendMode`.
const MODE_NONE: i32 = 0;
pub(crate) const MODE_FULL_DUPLEX_STREAMED: i32 = 4;

/// What all streams have in common.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamSettings {
    pub(crate) body_bytes_max: usize,
    pub(crate) destinations_max: usize,
    /// Obey the conformance tests' header.
    pub(crate) test_selection: bool,
}

impl StreamSettings {
    pub(crate) fn of(settings: &ServeSettings) -> Self {
        Self {
            body_bytes_max: settings.body_bytes_max,
            destinations_max: settings.destinations_max,
            test_selection: settings.test_endpoint_selection,
        }
    }
}

/// What a stream is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitsFor {
    /// The client, to send the rest of its request.
    Request,
    /// The decision.
    Decision,
    /// The engine.
    Response,
}

/// The state machine of one stream.
pub(crate) struct Stream {
    rules: StreamSettings,
    /// Becomes the request's id if the request has none.
    fallback_id: u128,
    request: RequestPhase,
    response: ResponsePhase,
    /// Set where the response names another model than the request did.
    model_name: Option<ModelNameRestorer>,
    /// A response observer exists and has not been told the end.
    observed: bool,
    /// The gateway sends nothing more.
    half_closed: bool,
    /// The gateway does not send response bodies.
    headers_only: bool,
    closed: bool,
}

impl Stream {
    pub(crate) fn new(rules: StreamSettings, fallback_id: u128) -> Self {
        Self {
            rules,
            fallback_id,
            request: RequestPhase::Awaited,
            response: ResponsePhase::Awaited,
            model_name: None,
            observed: false,
            half_closed: false,
            headers_only: false,
            closed: false,
        }
    }

    pub(crate) fn waits_for(&self) -> WaitsFor {
        match self.request {
            RequestPhase::Awaited | RequestPhase::Gathering(_) => WaitsFor::Request,
            RequestPhase::Deciding(_) => WaitsFor::Decision,
            RequestPhase::Over => WaitsFor::Response,
        }
    }

    /// Returns the actions for an event; none once the stream has ended.
    pub(crate) fn on(&mut self, event: Event) -> Vec<Action> {
        let mut out = Vec::new();
        if self.closed {
            return out;
        }

        match event {
            Event::Protocol(protocol) => self.configured(protocol, &mut out),
            Event::RequestHeaders(head) => self.request_headers(head, &mut out),
            Event::RequestBody(chunk) => self.request_body(chunk, &mut out),
            Event::RequestTrailers => self.request_trailers(&mut out),
            Event::ResponseHeaders(head) => self.response_headers(&head, &mut out),
            Event::ResponseBody(chunk) => self.response_body(chunk, &mut out),
            Event::ResponseTrailers => self.response_trailers(&mut out),
            Event::Decided(Ok(route)) => self.routed(route, &mut out),
            Event::Decided(Err(refused)) | Event::Refused(refused) => {
                self.refuse(refused, &mut out);
            }
            Event::Overrun(violation) => self.fail(violation, &mut out),
            Event::EngineLost => self.engine_lost(&mut out),
            Event::HalfClosed => self.half_closed(&mut out),
            Event::Reset => self.reset(&mut out),
            Event::Stopped => self.stopped(&mut out),
        }
        out
    }

    fn configured(&mut self, protocol: BodySendModes, out: &mut Vec<Action>) {
        let accepted = [MODE_NONE, MODE_FULL_DUPLEX_STREAMED];
        if protocol.request_body != MODE_FULL_DUPLEX_STREAMED {
            self.fail(
                ProtocolViolation::RequestBodyMode(protocol.request_body),
                out,
            );
        } else if !accepted.contains(&protocol.response_body) {
            self.fail(
                ProtocolViolation::ResponseBodyMode(protocol.response_body),
                out,
            );
        } else {
            self.headers_only = protocol.response_body == MODE_NONE;
        }
    }

    /// An orderly end. A pending decision is answered first.
    fn half_closed(&mut self, out: &mut Vec<Action>) {
        self.half_closed = true;
        if !matches!(self.request, RequestPhase::Deciding(_)) {
            self.leave(out);
        }
    }

    /// Ends a stream after the gateway's last message.
    fn leave(&mut self, out: &mut Vec<Action>) {
        match self.response {
            ResponsePhase::Awaited if self.observed => out.push(Action::Forget),
            ResponsePhase::Awaited => {}
            ResponsePhase::Passing(_) if self.headers_only => self.finish(End::Complete, out),
            ResponsePhase::Passing(_) => self.finish(End::Cancelled, out),
        }
        self.close(out);
    }

    /// The gateway has reset the stream. For a gateway that sends no response bodies, this may be
    /// the normal end.
    fn reset(&mut self, out: &mut Vec<Action>) {
        if self.headers_only {
            return self.leave(out);
        }
        self.finish(End::Cancelled, out);
        self.close(out);
    }

    /// A pending request is refused. A response can only be aborted.
    fn stopped(&mut self, out: &mut Vec<Action>) {
        if matches!(self.request, RequestPhase::Over) {
            self.finish(End::Cancelled, out);
            self.fail(ProtocolViolation::Stopped, out);
        } else {
            let message = "this endpoint picker is stopping: send the request again";
            self.refuse(Refused::new(RefusedKind::Unavailable, message), out);
        }
    }

    /// Answers in place of an engine, if it is not too late for that.
    fn refuse(&mut self, refused: Refused, out: &mut Vec<Action>) {
        if !matches!(self.request, RequestPhase::Over) {
            out.push(Action::Send(MessageToEnvoy::Immediate(refused)));
            self.close(out);
        }
    }

    /// Notifies the observer, if any. Must precede the answer after which the gateway closes the
    /// stream.
    fn finish(&mut self, seen: End, out: &mut Vec<Action>) {
        let (end, usage) = self.response.finish(seen);
        if std::mem::take(&mut self.observed) {
            out.push(Action::Finished(end, usage));
        }
    }

    fn fail(&mut self, violation: ProtocolViolation, out: &mut Vec<Action>) {
        self.finish(End::Cancelled, out);
        self.closed = true;
        self.request = RequestPhase::Over;
        out.push(Action::Fail(violation));
    }

    fn close(&mut self, out: &mut Vec<Action>) {
        self.closed = true;
        self.request = RequestPhase::Over;
        out.push(Action::Close);
    }
}

/// Splits a body into messages that every data plane accepts. Sends at least one, so that an empty
/// body is answered too. `end_of_stream` is set on the last.
fn body_answers(mut body: Bytes, end_of_stream: bool, out: &mut Vec<Action>) {
    /// Some data planes take no more than 64 KiB in one message.
    const CHUNK_BYTES: usize = 62_000;

    loop {
        let part = body.split_to(body.len().min(CHUNK_BYTES));
        let last = body.is_empty();
        out.push(Action::Send(MessageToEnvoy::RequestBody {
            bytes: part,
            end_of_stream: last && end_of_stream,
        }));
        if last {
            return;
        }
    }
}

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
