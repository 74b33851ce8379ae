//! Headers that concern one connection end here.

use http::header::{
    CONNECTION, CONTENT_LENGTH, EXPECT, HeaderName, PROXY_AUTHORIZATION, TE, TRAILER,
    TRANSFER_ENCODING, UPGRADE,
};
use http::{HeaderMap, HeaderValue};

pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

const ONE_CONNECTION: [HeaderName; 7] = [
    TE,
    TRAILER,
    TRANSFER_ENCODING,
    UPGRADE,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    PROXY_AUTHORIZATION,
];

/// Removes what the other side says of its own connection, and what `EngineConnection` names.
pub(crate) fn end_connection_headers(headers: &mut HeaderMap) {
    let usual = |value: &&HeaderValue| *value != "keep-alive" && *value != "close";
    let connection: Vec<_> = headers
        .get_all(CONNECTION)
        .iter()
        .filter(usual)
        .cloned()
        .collect();
    for value in connection {
        for name in value.to_str().unwrap_or_default().split(',') {
            headers.remove(name.trim());
        }
    }
    headers.remove(CONNECTION);
    for name in &ONE_CONNECTION {
        headers.remove(name);
    }
}

/// The same for a request. Its body was read and has a length of its own.
pub(crate) fn end_request_headers(headers: &mut HeaderMap) {
    end_connection_headers(headers);
    headers.remove(CONTENT_LENGTH);
    headers.remove(EXPECT);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_of_one_connection_end_and_others_pass() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("connection", "keep-alive, X-Hop"),
            ("connection", "x-other"),
            ("x-hop", "1"),
            ("x-other", "1"),
            ("te", "trailers"),
            ("keep-alive", "timeout=5"),
            ("transfer-encoding", "chunked"),
            ("traceparent", "00-1"),
        ] {
            headers.append(name, HeaderValue::from_static(value));
        }
        end_request_headers(&mut headers);
        let left: Vec<_> = headers.keys().map(HeaderName::as_str).collect();
        assert_eq!(left, ["traceparent"]);
    }
}
