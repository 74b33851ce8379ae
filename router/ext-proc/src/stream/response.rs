//! The response's half of a stream: forward each part at once, and read its usage.
//!
//! The stream of a lost engine can be ended only if Envoy sends response bodies and names the engine that
//! responds. A stream that a killed engine cuts off counts as cancelled.

use std::net::SocketAddr;

use common_openai::{ChunkProgressSignal, Refused, RefusedKind, ResponseFault, ResponseTap, Usage};
use router_decision::End;

use super::request::RequestPhase;
use super::{Action, BodyChunk, MessageToEnvoy, ResponseHead, Stream};

/// How far the response has come. Its end is the stream's end.
pub(super) enum ResponsePhase {
    Awaited,
    Passing(ResponseTap),
}

impl ResponsePhase {
    /// See [`ResponseTap::finish`].
    pub(super) fn finish(&mut self, seen: End) -> (End, Option<Usage>) {
        match self {
            Self::Passing(tap) => tap.finish(seen),
            Self::Awaited => (seen, None),
        }
    }
}

impl Stream {
    pub(super) fn response_headers(&mut self, head: &ResponseHead, out: &mut Vec<Action>) {
        let header = |name: &str| head.headers.get(name);
        self.response_began(ResponseTap::for_response(header));
        if self.observed {
            let status = header(":status").and_then(|text| text.parse().ok());
            out.push(Action::Responded(status.unwrap_or(0), head.served));
        }

        let shows_body = !head.end_of_stream && !self.headers_only;
        self.model_name = match self.model_name.take() {
            Some(restorer) if shows_body => restorer.for_response(header),
            _ => None,
        };

        let answer = MessageToEnvoy::ResponseHeaders {
            served: if self.rules.test_selection {
                head.served
            } else {
                None
            },
            is_resized: self.model_name.is_some(),
        };
        self.pass(answer, head.end_of_stream, out);
    }

    pub(super) fn response_body(&mut self, chunk: BodyChunk, out: &mut Vec<Action>) {
        self.response_began_without_headers();
        let BodyChunk {
            bytes,
            end_of_stream,
        } = chunk;

        if self.observed && !bytes.is_empty() {
            let progress = match &mut self.response {
                ResponsePhase::Passing(tap) => tap.feed(&bytes),
                ResponsePhase::Awaited => ChunkProgressSignal::Token,
            };
            match progress {
                ChunkProgressSignal::None => {}
                ChunkProgressSignal::Token => out.push(Action::Progressed),
                ChunkProgressSignal::Error(status) => out.push(Action::Responded(status, None)),
            }
        }

        let bytes = match &mut self.model_name {
            Some(restorer) => restorer.restore(&bytes, end_of_stream),
            None => bytes,
        };
        let answer = MessageToEnvoy::ResponseBody {
            bytes,
            end_of_stream,
        };
        self.pass(answer, end_of_stream, out);
    }

    pub(super) fn response_trailers(&mut self, out: &mut Vec<Action>) {
        self.response_began_without_headers();

        if let Some(restorer) = &mut self.model_name
            && restorer.is_holding()
        {
            out.push(Action::Send(MessageToEnvoy::ResponseBody {
                bytes: restorer.finish(),
                end_of_stream: false,
            }));
        }
        self.pass(MessageToEnvoy::ResponseTrailers, true, out);
    }

    /// Whether the gateway has begun a response whose body it shows.
    pub(crate) fn awaits_response_body(&self) -> bool {
        matches!(self.response, ResponsePhase::Passing(_)) && !self.headers_only
    }

    /// Ends the response with an error event. Envoy takes a part of the body only after it has sent
    /// one, so a response without events is cut.
    pub(super) fn engine_lost(&mut self, out: &mut Vec<Action>) {
        let ResponsePhase::Passing(tap) = &self.response else {
            return;
        };

        let refused = Refused::engine_stopped(RefusedKind::EngineSilent);
        let rest = if tap.has_ended() {
            Some(String::new())
        } else {
            tap.error_event(&refused, None)
        };
        let answer = match rest {
            Some(rest) => MessageToEnvoy::ResponseBody {
                bytes: rest.into(),
                end_of_stream: true,
            },
            None => MessageToEnvoy::Immediate(refused),
        };

        self.finish(End::Failed(ResponseFault::Silent), out);
        out.push(Action::Send(answer));
        self.close(out);
    }

    /// Notifies the observer before the last answer, because the gateway closes the stream as soon
    /// as it has that answer.
    fn pass(&mut self, answer: MessageToEnvoy, last: bool, out: &mut Vec<Action>) {
        if last {
            self.finish(End::Complete, out);
        }
        out.push(Action::Send(answer));
        if last {
            self.close(out);
        }
    }

    /// A gateway may be set up not to show a response's headers.
    fn response_began_without_headers(&mut self) {
        if matches!(self.response, ResponsePhase::Awaited) {
            self.model_name = None;
            self.response_began(ResponseTap::off());
        }
    }

    /// A response that begins before the request was forwarded is the gateway's own, so the
    /// decision is abandoned.
    fn response_began(&mut self, tap: ResponseTap) {
        self.response = ResponsePhase::Passing(tap);
        self.request = RequestPhase::Over;
    }
}

/// `ip:port` as gateways write it, if it can be read.
pub(crate) fn served_address(text: &str) -> Option<SocketAddr> {
    let first = text.split(',').next()?;
    first.trim().parse().ok()
}
