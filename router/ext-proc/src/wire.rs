//! Converts between Envoy's protobuf messages and the state machine's events and answers.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::{BufMut, Bytes};
use common_openai::{Headers, RefusalResponse, Refused};
use prost::{DecodeError, Message};
use prost_types::value::Kind;
use prost_types::{Struct, Value};

use crate::envoy::{
    AttributesEntry, BodyChunk, BodyMutation, CommonResponse, HeaderMutation, HeaderValue,
    HeaderValueOption, HeadersOrBodyResponse, HttpHeaders, HttpStatus, ImmediateResponse, Metadata,
    OVERWRITE, ProcessingRequest, ProcessingResponse,
};
use crate::stream::{
    Event, HeaderChanges, MessageToEnvoy, RequestHead, ResponseHead, served_address,
};

/// Where gateways look for the picked endpoint: a header, and a key of dynamic
/// metadata, with the same value.
const DESTINATION: &str = "x-gateway-destination-endpoint";

/// The namespace of the picked endpoint, and of the one that served.
const LB_NAMESPACE: &str = "envoy.lb";

const SUBSET_NAMESPACE: &str = "envoy.lb.subset_hint";
const SUBSET_KEY: &str = "x-gateway-destination-endpoint-subset";
const SERVED_KEY: &str = "x-gateway-destination-endpoint-served";

/// Where Envoy puts attributes that its `response_attributes` ask for.
const ATTRIBUTES: &str = "envoy.filters.http.ext_proc";
const UPSTREAM_ADDRESS: &str = "upstream.address";

/// Names the serving endpoint to conformance tests.
const TEST_SERVED: &str = "x-conformance-test-served-endpoint";

impl ProcessingRequest {
    /// The encoded size of headers and trailers.
    pub(crate) fn headers_bytes(&self) -> usize {
        let parts = [
            &self.request_headers,
            &self.response_headers,
            &self.request_trailers,
            &self.response_trailers,
        ];
        parts.into_iter().flatten().map(Bytes::len).sum()
    }

    /// The encoded size of metadata and attributes.
    pub(crate) fn metadata_bytes(&self) -> usize {
        let parts = self.metadata.iter().chain(&self.attributes);
        parts.map(Bytes::len).sum()
    }

    /// `None` for messages that the picker ignores, such as flow control.
    pub(crate) fn event(self) -> Result<Option<Event>, DecodeError> {
        let metadata = || self.metadata.clone().map(Metadata::decode).transpose();

        let event = if let Some(head) = self.request_headers {
            let head = HttpHeaders::decode(head)?;
            Event::RequestHeaders(RequestHead {
                hint: metadata()?.as_ref().and_then(hint),
                end_of_stream: head.end_of_stream,
                headers: headers(head),
            })
        } else if let Some(head) = self.response_headers {
            let head = HttpHeaders::decode(head)?;
            Event::ResponseHeaders(ResponseHead {
                served: served(metadata()?.as_ref(), &self.attributes)?,
                end_of_stream: head.end_of_stream,
                headers: headers(head),
            })
        } else if let Some(body) = self.request_body {
            Event::RequestBody(body)
        } else if let Some(body) = self.response_body {
            Event::ResponseBody(body)
        } else if self.request_trailers.is_some() {
            Event::RequestTrailers
        } else if self.response_trailers.is_some() {
            Event::ResponseTrailers
        } else {
            return Ok(None);
        };
        Ok(Some(event))
    }
}

fn headers(head: HttpHeaders) -> Headers {
    let map = head.headers.unwrap_or_default();
    Headers::new(map.headers.into_iter().map(|header| {
        let value = if header.raw_value.is_empty() {
            header.value.into_bytes()
        } else {
            header.raw_value
        };
        (header.key, value)
    }))
}

/// The strings of the subset hint. A value that is not a string becomes an unparsable entry, so
/// that a malformed hint never allows the whole pool.
fn hint(metadata: &Metadata) -> Option<Vec<String>> {
    let namespace = metadata.filter_metadata.get(SUBSET_NAMESPACE)?;
    let value = namespace.fields.get(SUBSET_KEY)?;
    let entries = match &value.kind {
        Some(Kind::ListValue(list)) => list.values.iter().map(text_of).collect(),
        None | Some(Kind::NullValue(_)) => Vec::new(),
        Some(_) => vec![text_of(value)],
    };
    Some(entries)
}

fn text_of(value: &Value) -> String {
    match &value.kind {
        Some(Kind::StringValue(text)) => text.clone(),
        _ => "not a string".to_owned(),
    }
}

/// The endpoint that served the response: from the load balancer's metadata, or else from the
/// upstream address.
fn served(
    metadata: Option<&Metadata>,
    attributes: &[Bytes],
) -> Result<Option<SocketAddr>, DecodeError> {
    let balancer = metadata.and_then(|metadata| metadata.filter_metadata.get(LB_NAMESPACE));
    let mut served = balancer.and_then(|fields| address_in(fields, SERVED_KEY));

    for entry in attributes {
        let entry = AttributesEntry::decode(entry.clone())?;
        if served.is_none() && entry.key == ATTRIBUTES {
            served = entry
                .value
                .and_then(|fields| address_in(&fields, UPSTREAM_ADDRESS));
        }
    }
    Ok(served)
}

fn address_in(fields: &Struct, key: &str) -> Option<SocketAddr> {
    match &fields.fields.get(key)?.kind {
        Some(Kind::StringValue(text)) => served_address(text),
        _ => None,
    }
}

/// An answer as a gRPC message, with its prefix.
pub(crate) fn write(answer: MessageToEnvoy) -> Bytes {
    let mut response = ProcessingResponse::default();
    match answer {
        MessageToEnvoy::RequestHeaders(mutation) => response = request_headers(mutation),
        MessageToEnvoy::RequestBody {
            bytes,
            end_of_stream,
        } => response.request_body = Some(body(bytes, end_of_stream)),
        MessageToEnvoy::ResponseBody {
            bytes,
            end_of_stream,
        } => response.response_body = Some(body(bytes, end_of_stream)),
        MessageToEnvoy::RequestTrailers => response.request_trailers = Some(()),
        MessageToEnvoy::ResponseTrailers => response.response_trailers = Some(()),
        MessageToEnvoy::ResponseHeaders { served, is_resized } => {
            response.response_headers = Some(response_headers(served, is_resized));
        }
        MessageToEnvoy::Immediate(refused) => response.immediate = Some(immediate(&refused)),
    }
    framed(&response)
}

fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();

    // The prefix is a flag for "not compressed", and the length.
    let mut frame = Vec::with_capacity(5 + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));

    let encoded = message.encode(&mut frame);
    debug_assert!(encoded.is_ok(), "a vector grows as needed");
    frame.into()
}

fn immediate(refused: &Refused) -> ImmediateResponse {
    let sent = RefusalResponse::from(refused);
    ImmediateResponse {
        status: Some(HttpStatus {
            code: i32::from(sent.status),
        }),
        headers: Some(mutation(sent.headers, Vec::new())),
        body: sent.body,
        details: sent.details,
    }
}

/// The picked endpoint is set in a header and in metadata: gateways read one or the other, and they
/// must not differ.
fn request_headers(change: HeaderChanges) -> ProcessingResponse {
    let HeaderChanges {
        destination,
        set,
        remove,
    } = change;
    let balancer = one_field(DESTINATION, Kind::StringValue(destination.clone()));

    let set = set.into_iter().chain([(DESTINATION, destination)]);
    let remove = remove.into_iter().map(str::to_owned).collect();
    let response = HeadersOrBodyResponse {
        response: Some(CommonResponse {
            clear_route_cache: true,
            header_mutation: Some(mutation(set, remove)),
            ..CommonResponse::default()
        }),
    };

    ProcessingResponse {
        request_headers: Some(response),
        dynamic_metadata: Some(one_field(LB_NAMESPACE, Kind::StructValue(balancer))),
        ..ProcessingResponse::default()
    }
}

fn response_headers(served: Option<SocketAddr>, is_resized: bool) -> HeadersOrBodyResponse {
    if served.is_none() && !is_resized {
        return HeadersOrBodyResponse { response: None };
    }

    let set = served.map(|address| (TEST_SERVED, address.to_string()));
    let mut remove = Vec::new();
    if is_resized {
        remove.push("content-length".to_owned());
    }

    HeadersOrBodyResponse {
        response: Some(CommonResponse {
            header_mutation: Some(mutation(set, remove)),
            ..CommonResponse::default()
        }),
    }
}

fn body(bytes: Bytes, end_of_stream: bool) -> HeadersOrBodyResponse {
    let part = BodyChunk {
        bytes,
        end_of_stream,
    };
    HeadersOrBodyResponse {
        response: Some(CommonResponse {
            body_mutation: Some(BodyMutation {
                streamed_response: Some(part),
            }),
            ..CommonResponse::default()
        }),
    }
}

fn mutation(
    set: impl IntoIterator<Item = (&'static str, String)>,
    remove_headers: Vec<String>,
) -> HeaderMutation {
    let set_headers = set.into_iter().map(|(key, value)| HeaderValueOption {
        header: Some(HeaderValue {
            key: key.to_owned(),
            // Text in `value` arrives empty.
            raw_value: value.into_bytes(),
            ..HeaderValue::default()
        }),
        append_action: OVERWRITE,
    });
    HeaderMutation {
        set_headers: set_headers.collect(),
        remove_headers,
    }
}

fn one_field(key: &str, kind: Kind) -> Struct {
    let value = Value { kind: Some(kind) };
    Struct {
        fields: BTreeMap::from([(key.to_owned(), value)]),
    }
}
