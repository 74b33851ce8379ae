//! How many engines a request has reached. Gateways tell each other and the client, so that their retries do
//! not multiply.
//!
//! A client is told not to retry when all attempts are used, and an engine has closed the
//! connection, stalled, or responded with a 5xx other than 503. So an SDK still retries if a
//! sidecar reports a crash as 503. It also retries if an unstreamed response breaks after its
//! headers. It never retries after an error event in a stream.

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderValue};
use memchr::memmem;

/// In a response to another gateway: the engines behind this gateway that have received the request. A refusal
/// with 0 is the gateway's own. In a request to a chained gateway: the attempts that the sender has
/// used or keeps.
pub(crate) const REACHED_HEADER: &str = "x-kvatlas-reached";

const COMMENT_START: &str = ": x-kvatlas-reached: ";

/// OpenAI's and Anthropic's SDKs repeat a failed call twice, unless this header is `false`.
const SHOULD_RETRY_HEADER: &str = "x-should-retry";

/// The sum of a request's attempts, over all its decisions.
#[derive(Default)]
pub(crate) struct Reach {
    /// The engines that have received the request through this gateway.
    pub(crate) engines: usize,
    /// One of them has failed in a way that the request may have caused.
    pub(crate) may_have_harmed: bool,
    /// The limit of attempts has kept the request from further engines, here or at a later gateway.
    pub(crate) is_at_limit: bool,
}

pub(crate) fn forbid_retry(headers: &mut HeaderMap) {
    headers.insert(SHOULD_RETRY_HEADER, HeaderValue::from_static("false"));
}

pub(crate) fn forbids_retry(headers: &HeaderMap) -> bool {
    headers
        .get(SHOULD_RETRY_HEADER)
        .is_some_and(|value| value == "false")
}

pub(crate) fn number_in(headers: &HeaderMap, name: &str) -> Option<usize> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

/// [`REACHED_HEADER`] as a comment, for a stream whose head has left before its retries.
pub(crate) fn comment_for(headers: &HeaderMap) -> Option<Bytes> {
    let engines = number_in(headers, REACHED_HEADER).filter(|engines| *engines > 1)?;
    Some(format!("{COMMENT_START}{engines}\n\n").into())
}

/// Removes [`comment_for`] from the comments that a stream begins with, and returns its number. A request has
/// three attempts, so the number is one digit.
pub(crate) fn take_comment(opening: &mut BytesMut) -> Option<usize> {
    if !opening.starts_with(b":") {
        return None;
    }

    let start = memmem::find(opening, COMMENT_START.as_bytes())?;
    let [digit, b'\n', b'\n', rest @ ..] = &opening[start + COMMENT_START.len()..] else {
        return None;
    };
    let engines = char::from(*digit).to_digit(10)?;

    *opening = BytesMut::from([&opening[..start], rest].concat().as_slice());
    Some(engines as usize)
}
