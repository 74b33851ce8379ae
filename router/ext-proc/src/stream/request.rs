//! The request's half of a stream: buffer the body, decide, forward.

use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};
use common_openai::{Headers, Refused, RefusedKind, control_headers};
use router_decision::Subset;

use super::{
    Action, BodyChunk, BufferedRequest, HeaderChanges, MessageToEnvoy, ProtocolViolation,
    RequestHead, Route, Stream, body_answers, subset,
};

const REQUEST_ID: &str = "x-request-id";
const CONTENT_LENGTH: &str = "content-length";

/// Limits the pick in conformance tests: `ip[,ip]`.
const TEST_SELECTION: &str = "test-epp-endpoint-selection";

/// How far the request has come.
pub(super) enum RequestPhase {
    /// Nothing yet.
    Awaited,
    /// Its body is coming.
    Gathering(Box<Gathering>),
    /// The decision is in progress.
    Deciding(Box<PendingForward>),
    /// Sent on, refused, or answered by the gateway itself.
    Over,
}

pub(super) struct Gathering {
    head: RequestHead,
    /// `None` until the first body message, even an empty one.
    body: Option<Bytes>,
}

/// What is needed to forward the request after the decision.
pub(super) struct PendingForward {
    body: Option<Bytes>,
    ended_by: RequestEndMarker,
    /// Set where the request came without one.
    new_request_id: Option<String>,
    remove: Vec<&'static str>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestEndMarker {
    EndOfStream,
    Trailers,
}

impl Stream {
    pub(super) fn request_headers(&mut self, head: RequestHead, out: &mut Vec<Action>) {
        if !matches!(self.request, RequestPhase::Awaited) {
            return self.fail(ProtocolViolation::HeadersTwice, out);
        }
        if head.end_of_stream {
            return self.decide(head, None, RequestEndMarker::EndOfStream, out);
        }

        let announced = head.headers.get(CONTENT_LENGTH);
        let announced = announced.and_then(|text| text.parse::<u64>().ok());
        let limit = u64::try_from(self.rules.body_bytes_max).unwrap_or(u64::MAX);
        if announced.is_some_and(|bytes| bytes > limit) {
            return self.refuse(too_large(self.rules.body_bytes_max), out);
        }

        self.request = RequestPhase::Gathering(Box::new(Gathering { head, body: None }));
    }

    pub(super) fn request_body(&mut self, chunk: BodyChunk, out: &mut Vec<Action>) {
        let limit = self.rules.body_bytes_max;
        let gathering = match &mut self.request {
            RequestPhase::Awaited => return self.fail(ProtocolViolation::NoHeaders, out),
            RequestPhase::Gathering(gathering) => gathering,
            // The end has been seen: whatever follows is a repetition.
            RequestPhase::Deciding(_) | RequestPhase::Over => return,
        };
        if gathering.bytes() + chunk.bytes.len() > limit {
            return self.refuse(too_large(limit), out);
        }

        let before = gathering.body.take().unwrap_or_default();
        gathering.body = Some(joined(before, chunk.bytes));
        if chunk.end_of_stream {
            self.gathered(RequestEndMarker::EndOfStream, out);
        }
    }

    pub(super) fn request_trailers(&mut self, out: &mut Vec<Action>) {
        match self.request {
            RequestPhase::Awaited => self.fail(ProtocolViolation::NoHeaders, out),
            RequestPhase::Gathering(_) => self.gathered(RequestEndMarker::Trailers, out),
            RequestPhase::Deciding(_) | RequestPhase::Over => {}
        }
    }

    fn gathered(&mut self, ended_by: RequestEndMarker, out: &mut Vec<Action>) {
        if let RequestPhase::Gathering(gathering) =
            std::mem::replace(&mut self.request, RequestPhase::Over)
        {
            let Gathering { head, body } = *gathering;
            self.decide(head, body, ended_by, out);
        }
    }

    fn decide(
        &mut self,
        head: RequestHead,
        body: Option<Bytes>,
        ended_by: RequestEndMarker,
        out: &mut Vec<Action>,
    ) {
        let RequestHead { headers, hint, .. } = head;
        let (subset, subset_ignored) = self.subset_of(&headers, hint.as_deref());

        // An id that is not UTF-8 stays in the request, and the picker uses its own only internally.
        let known_id = headers.get(REQUEST_ID).filter(|id| !id.is_empty());
        let request_id = known_id.map_or_else(|| uuid_text(self.fallback_id), str::to_owned);
        let has_id = headers.get_all(REQUEST_ID).any(|id| !id.is_empty());

        self.request = RequestPhase::Deciding(Box::new(PendingForward {
            body: body.clone(),
            ended_by,
            new_request_id: (!has_id).then(|| request_id.clone()),
            remove: control_headers_in(&headers),
        }));
        out.push(Action::Decide(BufferedRequest {
            request_id,
            path: path_of(&headers),
            headers,
            body,
            subset,
            subset_ignored,
        }));
    }

    /// The endpoints that the request may go to, and how many entries could not be read.
    fn subset_of(&self, headers: &Headers, hint: Option<&[String]>) -> (Subset, usize) {
        let (hinted, ignored) = subset::parse(hint);
        if !self.rules.test_selection {
            return (hinted, ignored);
        }

        let Some(wanted) = headers.get(TEST_SELECTION) else {
            return (hinted, ignored);
        };
        let (selected, unread) = subset::parse(Some(&[wanted.to_owned()]));
        (subset::intersect(hinted, selected), ignored + unread)
    }

    /// Forwards the request: headers, body, trailers, in this order.
    pub(super) fn routed(&mut self, route: Route, out: &mut Vec<Action>) {
        let pending = match std::mem::replace(&mut self.request, RequestPhase::Over) {
            RequestPhase::Deciding(pending) => *pending,
            other => {
                self.request = other;
                return;
            }
        };
        self.observed = true;
        self.model_name = route.model_name;

        let mut set = route.set_headers;
        set.extend(pending.new_request_id.map(|id| (REQUEST_ID, id)));

        // A request that came without a body cannot be given one.
        let mut body = pending.body;
        if body.is_some()
            && let Some(changed) = route.body
        {
            // Gateways that send chunks ignore the length. Others need it, because with a wrong
            // length the next request on that connection is misread.
            set.push((CONTENT_LENGTH, changed.len().to_string()));
            body = Some(changed);
        }

        set.retain(|(_, value)| !value.bytes().any(|byte| byte.is_ascii_control()));
        let mutation = HeaderChanges {
            destination: destination(&route.endpoints, self.rules.destinations_max),
            remove: headers_to_remove(pending.remove, route.remove_headers, &set),
            set,
        };
        out.push(Action::Send(MessageToEnvoy::RequestHeaders(mutation)));

        let has_trailers = pending.ended_by == RequestEndMarker::Trailers;
        if let Some(body) = body {
            body_answers(body, !has_trailers, out);
        }
        if has_trailers {
            out.push(Action::Send(MessageToEnvoy::RequestTrailers));
        }

        if self.half_closed {
            self.leave(out);
        }
    }
}

impl Gathering {
    fn bytes(&self) -> usize {
        self.body.as_ref().map_or(0, Bytes::len)
    }
}

/// Avoids a copy in the usual case of one part followed by an empty one.
fn joined(before: Bytes, more: Bytes) -> Bytes {
    if before.is_empty() {
        return more;
    }
    if more.is_empty() {
        return before;
    }

    let mut whole = BytesMut::from(before);
    whole.extend_from_slice(&more);
    whole.freeze()
}

fn too_large(limit: usize) -> Refused {
    let message = format!("the request's body is longer than {limit} bytes: send a shorter one");
    Refused::new(RefusedKind::TooLarge, message)
}

fn control_headers_in(headers: &Headers) -> Vec<&'static str> {
    control_headers()
        .filter(|name| headers.get_all(name).next().is_some())
        .collect()
}

/// The request's control headers and those that the decision names, except any that are `set`.
fn headers_to_remove(
    mut control: Vec<&'static str>,
    mut decided: Vec<&'static str>,
    set: &[(&'static str, String)],
) -> Vec<&'static str> {
    decided.retain(|name| !control.contains(name));
    control.extend(decided);
    control.retain(|name| !set.iter().any(|(set_name, _)| set_name == name));
    control
}

fn path_of(headers: &Headers) -> String {
    let path = headers.get(":path").unwrap_or_default();
    path.split('?').next().unwrap_or_default().to_owned()
}

/// `ip:port` or `[ip]:port`, separated by commas, without scope ids.
fn destination(endpoints: &[SocketAddr], most: usize) -> String {
    let plain = |address: &SocketAddr| SocketAddr::new(address.ip(), address.port()).to_string();

    // Repeats of the first endpoints do not count.
    let first = &endpoints[..most.max(1).min(endpoints.len())];
    let chosen = endpoints.iter().filter(|address| first.contains(address));
    let chosen: Vec<String> = chosen.map(plain).collect();
    chosen.join(",")
}

/// A random UUID (version 4, RFC 9562) from 128 random bits.
fn uuid_text(random: u128) -> String {
    let versioned = random & !(0xf << 76) | (0x4 << 76);
    let bits = versioned & !(0b11 << 62) | (0b10 << 62);

    let hex = format!("{bits:032x}");
    [
        &hex[..8],
        &hex[8..12],
        &hex[12..16],
        &hex[16..20],
        &hex[20..],
    ]
    .join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_request_id_is_a_version_4_uuid() {
        let zeros = uuid_text(0);
        let ones = uuid_text(u128::MAX);
        assert_eq!(zeros, "00000000-0000-4000-8000-000000000000");
        assert_eq!(ones, "ffffffff-ffff-4fff-bfff-ffffffffffff");
    }

    #[test]
    fn repeated_endpoints_stay_in_a_list_that_is_cut() {
        let endpoints = ["10.0.0.1:1"; 3].map(|address| address.parse().unwrap());
        assert_eq!(
            destination(&endpoints, 2),
            "10.0.0.1:1,10.0.0.1:1,10.0.0.1:1"
        );
    }

    #[test]
    fn ipv6_endpoints_are_in_brackets_and_the_list_is_cut() {
        let endpoints: Vec<SocketAddr> = ["[2001:db8::1]:80", "10.0.0.1:81", "10.0.0.2:82"]
            .map(|text| text.parse().unwrap())
            .to_vec();
        assert_eq!(destination(&endpoints, 1), "[2001:db8::1]:80");
        assert_eq!(destination(&endpoints, 2), "[2001:db8::1]:80,10.0.0.1:81");
    }
}
