//! gRPC headers: reads the caller's deadline, and maps tonic's statuses to this API's.
//!
//! tonic reports an oversized message as "out of range". Other gRPC implementations and this API
//! use "resource exhausted". tonic reports malformed protobuf and abandoned messages as "internal",
//! which this API reserves for its own faults.

use std::time::Duration;

use proto_api::{Failure, FailureKind};
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Response};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

/// The caller's `grpc-timeout`. `None` if the header is missing or not in the form of the gRPC
/// specification (1 to 8 digits and a unit).
pub(super) fn timeout(metadata: &MetadataMap) -> Option<Duration> {
    timeout_in(metadata.as_ref())
}

pub(super) fn timeout_in(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let value: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(value * 3600),
        "M" => Duration::from_secs(value * 60),
        "S" => Duration::from_secs(value),
        "m" => Duration::from_millis(value),
        "u" => Duration::from_micros(value),
        "n" => Duration::from_nanos(value),
        _ => return None,
    })
}

/// How the messages of the protobuf decoder and of gzip begin.
const MALFORMED: [&str; 2] = ["failed to decode Protobuf message", "Error decompressing"];

/// tonic's messages for a call that its caller has ended before the message was complete.
const ABANDONED: [&str; 2] = [
    "Missing request message.",
    "Unexpected EOF decoding stream.",
];

/// Maps the status of a unary call that could not be decoded, which no service sees.
pub(super) fn map_unary_status(response: Response<Body>) -> Response<Body> {
    if response.extensions().get::<FailureKind>().is_some() {
        return response;
    }

    let status = Status::from_header_map(response.headers());
    status
        .as_ref()
        .and_then(unreadable_message)
        .map_or(response, super::failures::failed)
}

/// The failure of a message that could not be decoded. No service here returns "out of range" itself.
pub(super) fn unreadable_message(status: &Status) -> Option<Failure> {
    let message = status.message();
    let is_from_decoder = MALFORMED.iter().any(|start| message.starts_with(start));

    let kind = match status.code() {
        Code::OutOfRange => FailureKind::TooLarge,
        Code::ResourceExhausted if is_from_decoder => FailureKind::TooLarge,
        Code::Internal if is_from_decoder => FailureKind::InvalidArgument,
        Code::Internal if ABANDONED.contains(&message) => FailureKind::Cancelled,
        _ => return None,
    };
    Some(Failure::new(kind, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeout_header_parses_every_unit_and_rejects_invalid_values() {
        let read = |text: &'static str| {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-timeout", text.parse().expect("ascii"));
            timeout(&metadata)
        };

        assert_eq!(read("2H"), Some(Duration::from_secs(7200)));
        assert_eq!(read("3M"), Some(Duration::from_secs(180)));
        assert_eq!(read("4S"), Some(Duration::from_secs(4)));
        assert_eq!(read("500m"), Some(Duration::from_millis(500)));
        assert_eq!(read("99999999u"), Some(Duration::from_micros(99_999_999)));
        assert_eq!(read("1n"), Some(Duration::from_nanos(1)));

        for text in ["", "S", "1", "1x", "-1S", "999999999S", "1.5S"] {
            assert_eq!(read(text), None, "{text}");
        }
        assert_eq!(timeout(&MetadataMap::new()), None);
    }
}
