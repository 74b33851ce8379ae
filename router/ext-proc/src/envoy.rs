//! The messages of Envoy's ext_proc (1.40), with the fields that the picker uses.
//!
//! Bodies are not copied, and headers and metadata stay encoded until their size has been checked.
//! The crate `envoy-types` offers neither, and takes 40 s of a release build. The tests read and
//! write all messages with that crate.

use std::collections::HashMap;

use bytes::Bytes;
use prost::Message;
use prost_types::Struct;

/// `HeaderValueOption.HeaderAppendAction.OVERWRITE_IF_EXISTS_OR_ADD`.
pub(crate) const OVERWRITE: i32 = 2;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ProcessingRequest {
    /// [`HttpHeaders`].
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) request_headers: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub(crate) response_headers: Option<Bytes>,
    #[prost(message, optional, tag = "4")]
    pub(crate) request_body: Option<BodyChunk>,
    #[prost(message, optional, tag = "5")]
    pub(crate) response_body: Option<BodyChunk>,
    #[prost(bytes = "bytes", optional, tag = "6")]
    pub(crate) request_trailers: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "7")]
    pub(crate) response_trailers: Option<Bytes>,
    /// [`Metadata`].
    #[prost(bytes = "bytes", optional, tag = "8")]
    pub(crate) metadata: Option<Bytes>,
    /// [`AttributesEntry`].
    #[prost(bytes = "bytes", repeated, tag = "9")]
    pub(crate) attributes: Vec<Bytes>,
    #[prost(message, optional, tag = "11")]
    pub(crate) protocol: Option<BodySendModes>,
}

/// `ProtocolConfiguration`: the filter's `BodySendMode` in each direction.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct BodySendModes {
    #[prost(int32, tag = "1")]
    pub(crate) request_body: i32,
    #[prost(int32, tag = "2")]
    pub(crate) response_body: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct HttpHeaders {
    #[prost(message, optional, tag = "1")]
    pub(crate) headers: Option<HeaderMap>,
    #[prost(bool, tag = "3")]
    pub(crate) end_of_stream: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct HeaderMap {
    #[prost(message, repeated, tag = "1")]
    pub(crate) headers: Vec<HeaderValue>,
}

/// Current gateways use `raw_value`, older ones `value`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct HeaderValue {
    #[prost(string, tag = "1")]
    pub(crate) key: String,
    #[prost(string, tag = "2")]
    pub(crate) value: String,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) raw_value: Vec<u8>,
}

/// `HttpBody` and `StreamedBodyResponse`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct BodyChunk {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) bytes: Bytes,
    #[prost(bool, tag = "2")]
    pub(crate) end_of_stream: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Metadata {
    #[prost(map = "string, message", tag = "1")]
    pub(crate) filter_metadata: HashMap<String, Struct>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct AttributesEntry {
    #[prost(string, tag = "1")]
    pub(crate) key: String,
    #[prost(message, optional, tag = "2")]
    pub(crate) value: Option<Struct>,
}

/// Exactly one of the first seven fields is set.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ProcessingResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) request_headers: Option<HeadersOrBodyResponse>,
    #[prost(message, optional, tag = "2")]
    pub(crate) response_headers: Option<HeadersOrBodyResponse>,
    #[prost(message, optional, tag = "3")]
    pub(crate) request_body: Option<HeadersOrBodyResponse>,
    #[prost(message, optional, tag = "4")]
    pub(crate) response_body: Option<HeadersOrBodyResponse>,
    #[prost(message, optional, tag = "5")]
    pub(crate) request_trailers: Option<()>,
    #[prost(message, optional, tag = "6")]
    pub(crate) response_trailers: Option<()>,
    #[prost(message, optional, tag = "7")]
    pub(crate) immediate: Option<ImmediateResponse>,
    #[prost(message, optional, tag = "8")]
    pub(crate) dynamic_metadata: Option<Struct>,
}

/// `HeadersResponse` and `BodyResponse`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct HeadersOrBodyResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) response: Option<CommonResponse>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct CommonResponse {
    #[prost(message, optional, tag = "2")]
    pub(crate) header_mutation: Option<HeaderMutation>,
    #[prost(message, optional, tag = "3")]
    pub(crate) body_mutation: Option<BodyMutation>,
    #[prost(bool, tag = "5")]
    pub(crate) clear_route_cache: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct HeaderMutation {
    #[prost(message, repeated, tag = "1")]
    pub(crate) set_headers: Vec<HeaderValueOption>,
    #[prost(string, repeated, tag = "2")]
    pub(crate) remove_headers: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct HeaderValueOption {
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<HeaderValue>,
    #[prost(int32, tag = "3")]
    pub(crate) append_action: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct BodyMutation {
    #[prost(message, optional, tag = "3")]
    pub(crate) streamed_response: Option<BodyChunk>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ImmediateResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) status: Option<HttpStatus>,
    #[prost(message, optional, tag = "2")]
    pub(crate) headers: Option<HeaderMutation>,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) body: Vec<u8>,
    #[prost(string, tag = "5")]
    pub(crate) details: String,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct HttpStatus {
    #[prost(int32, tag = "1")]
    pub(crate) code: i32,
}
