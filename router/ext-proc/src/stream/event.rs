//! What goes into a stream's state machine and what comes out of it.

use std::net::SocketAddr;

use bytes::Bytes;

use crate::envoy::{BodyChunk, BodySendModes};
use common_openai::{Headers, ModelNameRestorer, Refused, Usage};
use router_decision::{End, Subset};

/// What happened on a stream.
pub(crate) enum Event {
    /// How the gateway is configured; comes before the first message.
    Protocol(BodySendModes),
    RequestHeaders(RequestHead),
    RequestBody(BodyChunk),
    RequestTrailers,
    ResponseHeaders(ResponseHead),
    ResponseBody(BodyChunk),
    ResponseTrailers,
    /// The result of [`Action::Decide`].
    Decided(Result<Route, Refused>),
    /// The request ran into a limit that only the driver can see.
    Refused(Refused),
    /// The stream ran into a limit after its request was over.
    Overrun(ProtocolViolation),
    /// No more of the response will come from its engine.
    EngineLost,
    /// The gateway has nothing more to send.
    HalfClosed,
    /// The gateway has reset the stream, or the connection is lost.
    Reset,
    /// This picker is shutting down.
    Stopped,
}

/// What the driver has to do, in this order.
#[derive(Debug)]
pub(crate) enum Action {
    /// Start the decision, at most once. [`Event::Decided`] is its result. The decision is needed
    /// only while the stream [waits for it](super::WaitsFor::Decision).
    Decide(BufferedRequest),
    /// Tell the gateway.
    Send(MessageToEnvoy),
    /// Tell the observer that the response has begun.
    Responded(u16, Option<SocketAddr>),
    /// Tell the observer that a part of the body has passed.
    Progressed,
    /// Tell the observer how it ended.
    Finished(End, Option<Usage>),
    /// Drop the observer: the outcome is unknown.
    Forget,
    /// End the stream with OK.
    Close,
    /// End the stream with a gRPC status.
    Fail(ProtocolViolation),
}

/// A request's first message.
pub(crate) struct RequestHead {
    pub(crate) headers: Headers,
    /// The subset hint's strings; `None` where there is no hint.
    pub(crate) hint: Option<Vec<String>>,
    pub(crate) end_of_stream: bool,
}

impl RequestHead {
    /// The size of headers and hint in memory.
    pub(crate) fn bytes(&self) -> usize {
        let texts = self.hint.iter().flatten();
        let hint_bytes: usize = texts.map(|text| text.len() + size_of::<String>()).sum();
        self.headers.bytes() + hint_bytes
    }
}

/// A response's first message.
pub(crate) struct ResponseHead {
    pub(crate) headers: Headers,
    /// The endpoint that the gateway says the response comes from.
    pub(crate) served: Option<SocketAddr>,
    pub(crate) end_of_stream: bool,
}

/// A request in need of an endpoint. Holds a user's text.
pub(crate) struct BufferedRequest {
    pub(crate) request_id: String,
    pub(crate) path: String,
    pub(crate) headers: Headers,
    pub(crate) body: Option<Bytes>,
    pub(crate) subset: Subset,
    /// Entries of the hint that cannot be parsed.
    pub(crate) subset_ignored: usize,
}

impl std::fmt::Debug for BufferedRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BufferedRequest")
            .field("request_id", &self.request_id)
            .field("body_bytes", &self.body.as_ref().map(Bytes::len))
            .field("subset", &self.subset)
            .finish_non_exhaustive()
    }
}

/// Where a request goes: a [`Routed`](router_decision::Routed) without its observer.
pub(crate) struct Route {
    pub(crate) endpoints: Vec<SocketAddr>,
    pub(crate) body: Option<Bytes>,
    pub(crate) set_headers: Vec<(&'static str, String)>,
    pub(crate) remove_headers: Vec<&'static str>,
    pub(crate) model_name: Option<ModelNameRestorer>,
}

/// One message to the gateway.
#[derive(PartialEq)]
pub(crate) enum MessageToEnvoy {
    RequestHeaders(HeaderChanges),
    RequestBody {
        bytes: Bytes,
        end_of_stream: bool,
    },
    RequestTrailers,
    ResponseHeaders {
        served: Option<SocketAddr>,
        /// The body may get another length than the headers say.
        is_resized: bool,
    },
    ResponseBody {
        bytes: Bytes,
        end_of_stream: bool,
    },
    ResponseTrailers,
    Immediate(Refused),
}

impl MessageToEnvoy {
    /// Whether the message belongs to the request, whose parts are sent with a timeout.
    pub(crate) fn is_request_part(&self) -> bool {
        matches!(
            self,
            Self::RequestHeaders(_)
                | Self::RequestBody { .. }
                | Self::RequestTrailers
                | Self::Immediate(_)
        )
    }
}

impl std::fmt::Debug for MessageToEnvoy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::RequestHeaders(mutation) => write!(f, "RequestHeaders({mutation:?})"),
            Self::RequestBody { bytes, .. } => write!(f, "RequestBody({})", bytes.len()),
            Self::RequestTrailers => f.write_str("RequestTrailers"),
            Self::ResponseHeaders { .. } => f.write_str("ResponseHeaders"),
            Self::ResponseBody { bytes, .. } => write!(f, "ResponseBody({})", bytes.len()),
            Self::ResponseTrailers => f.write_str("ResponseTrailers"),
            Self::Immediate(refused) => write!(f, "Immediate({refused:?})"),
        }
    }
}

/// Changes to a request's headers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HeaderChanges {
    /// `ip:port`, the first choice first, separated by commas.
    pub(crate) destination: String,
    pub(crate) set: Vec<(&'static str, String)>,
    pub(crate) remove: Vec<&'static str>,
}

/// What ends a stream with a gRPC status. A client's mistakes never do: they are answered with
/// an immediate response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtocolViolation {
    #[error(
        "the gateway's processing_mode.request_body_mode is {0}, but it must be \
         FULL_DUPLEX_STREAMED (4): otherwise no request can be routed by its prompt"
    )]
    RequestBodyMode(i32),
    #[error(
        "the gateway's processing_mode.response_body_mode is {0}, but it must be \
         FULL_DUPLEX_STREAMED (4) or NONE (0)"
    )]
    ResponseBodyMode(i32),
    #[error(
        "a part of the request came before its headers: set the gateway's \
         processing_mode.request_header_mode to SEND"
    )]
    NoHeaders,
    #[error("the request's headers came twice: one stream carries one request")]
    HeadersTwice,
    #[error(
        "a message of the response is too long: lower the gateway's \
         per_connection_buffer_limit_bytes, or raise the picker's limits"
    )]
    TooLong,
    #[error("the picker has reached its memory limit for requests")]
    Crowded,
    #[error("the picker has stopped")]
    Stopped,
}
