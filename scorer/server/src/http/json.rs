//! JSON in and out: bounded bodies, answers, and failures in one shape for all routes.

use std::fmt;

use axum::body::Bytes;
use axum::extract::Query;
use axum::extract::rejection::{BytesRejection, QueryRejection};
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use common_server::http::error_response;
use proto_api::{Failure, FailureKind, limits, parse_message};
use serde::de::{Error, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::advice::with_advice;
use crate::token_list;

/// The most characters of the parser's message that are passed on.
const DETAIL_CHARS: usize = 500;

/// Stands between the limit and the path within the list, in the parser's message for a [`List`] that is
/// too long.
const TOO_MANY: &str = " elements are the limit of list";

/// A request's body, or why it was not received completely.
pub type ReceivedBody = Result<Bytes, BytesRejection>;

/// Parses a body whose member `field` may be a long list of token ids. `parse` gets either the ids
/// and the body with `null` in their place, or the whole body.
pub fn read<T>(
    body: ReceivedBody,
    field: &str,
    parse: impl Fn(&Bytes, Option<Vec<u32>>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let bytes = received(body)?;
    parse_message(bytes.len(), || {
        if let Some(list) = token_list::find(&bytes, field) {
            let rest = list.replaced_in(&bytes, b"null");
            if let Ok(read) = parse(&rest.into(), Some(list.ids)) {
                return Ok(read);
            }
        }

        // Errors come from the whole body, so that line and column are right.
        parse(&bytes, None)
    })
}

/// The whole body, in UTF-8.
pub fn received(body: ReceivedBody) -> Result<Bytes, Failure> {
    let body = body.map_err(|rejection| not_received(&rejection))?;
    Ok(parse_message(body.len(), || proto_api::json_in_utf8(body)))
}

/// A failure names the field at fault, or `body`.
pub fn parse<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Failure> {
    // Serde would take an array as the fields in their order.
    if body.trim_ascii_start().starts_with(b"[") {
        let text = "the body is an array, expected an object";
        return Err(Failure::of_field(
            FailureKind::InvalidArgument,
            "body",
            text,
        ));
    }

    parse_message(body.len(), || {
        serde_json::from_slice(body).map_err(|error| {
            let field = if error.is_data() {
                field_at_fault::<T>(body)
            } else {
                None
            };
            not_json(&error, field)
        })
    })
}

/// As [`parse`], for a body of `Score` or `Pick`. A likely mistake is answered with the right field.
pub fn parse_query<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Failure> {
    parse(body).map_err(with_advice)
}

/// Parses the body again, to find the path of its first error. Following the path costs time, so
/// only a body that has failed pays for it.
fn field_at_fault<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Option<String> {
    let mut deserializer = serde_json::Deserializer::from_slice(body);
    let error = serde_path_to_error::deserialize::<_, T>(&mut deserializer).err()?;
    let is_root = error.path().iter().next().is_none();
    (!is_root).then(|| format!("{:.64}", error.path().to_string()))
}

/// The only input that is set, if any.
pub fn one_input<T>(inputs: impl IntoIterator<Item = Option<T>>) -> Result<Option<T>, Failure> {
    let mut inputs = inputs.into_iter().flatten();
    let input = inputs.next();
    if inputs.next().is_some() {
        let text = "several inputs are set; set one, such as text, chat or tokens";
        return Err(Failure::of_field(
            FailureKind::InvalidArgument,
            "input",
            text,
        ));
    }
    Ok(input)
}

fn not_received(rejection: &BytesRejection) -> Failure {
    match rejection.status() {
        StatusCode::PAYLOAD_TOO_LARGE => {
            let text = format!(
                "the body exceeds {} bytes and scorer.request_bytes",
                limits::MESSAGE_BYTES
            );
            Failure::of_field(FailureKind::TooLarge, "body", text)
        }
        _ => Failure::of_field(FailureKind::InvalidArgument, "body", rejection.body_text()),
    }
}

fn not_json(error: &serde_json::Error, field: Option<String>) -> Failure {
    let message = error.to_string();
    if let Some(field) = &field
        && let Some((limit, rest)) = message.split_once(TOO_MANY)
        && let Ok(limit) = limit.parse()
    {
        let within = rest.split(' ').next().unwrap_or_default();
        return Failure::too_many(&format!("{field}{within}"), limit);
    }

    let detail = without_values(&message);
    let detail: String = detail.chars().take(DETAIL_CHARS).collect();
    let text = format!("the body is not the JSON that this route takes: {detail}");
    Failure {
        field: Some(field.map_or_else(|| "body".into(), Into::into)),
        ..Failure::new(FailureKind::InvalidArgument, text)
    }
}

/// The parser's message without the value that it quotes, which may be a prompt or a salt.
fn without_values(message: &str) -> String {
    let quoting = ["invalid type: ", "invalid value: ", "unknown variant "];
    let parts = quoting.iter().find_map(|begin| {
        let rest = message.strip_prefix(begin)?;
        let (value, expected) = rest.split_at(rest.rfind(", expected ")?);
        let kind = value.split(['"', '`']).next().unwrap_or_default();
        Some((begin, kind.trim_end(), expected))
    });
    match parts {
        Some((begin, "", expected)) => format!("{}{expected}", begin.trim_end()),
        Some((begin, kind, expected)) => format!("{begin}{kind}{expected}"),
        None => message.to_owned(),
    }
}

/// Extracts the parameters of the query string.
pub(super) fn parameters<T>(query: Result<Query<T>, QueryRejection>) -> Result<T, Failure> {
    let refused = |rejection: QueryRejection| {
        Failure::of_field(FailureKind::InvalidArgument, "query", rejection.body_text())
    };
    query.map(|Query(parameters)| parameters).map_err(refused)
}

const APPLICATION_JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Initial capacity of a response body: enough for a few dozen endpoints.
const INITIAL_CAPACITY: usize = 4096;

/// A failure as a JSON response.
#[derive(Debug)]
pub struct HttpFailure(Failure);

impl From<Failure> for HttpFailure {
    fn from(failure: Failure) -> Self {
        Self(failure)
    }
}

impl IntoResponse for HttpFailure {
    fn into_response(self) -> Response {
        let Self(failure) = self;
        let status = StatusCode::from_u16(failure.kind.http_status())
            .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = error_response(status, &failure.message, failure.field.as_deref());

        if let Some(after) = failure.retry_after {
            let seconds = after.as_secs_f64().ceil() as u64;
            response.headers_mut().insert(RETRY_AFTER, seconds.into());
        }
        response
    }
}

/// A 200 response. Serialises into a `Vec`, because the buffer of axum's `Json` costs a call for
/// every number of a list.
pub fn ok_response(value: &impl Serialize) -> Result<Response, HttpFailure> {
    let mut body = Vec::with_capacity(INITIAL_CAPACITY);
    written_response(serde_json::to_writer(&mut body, value).map(|()| body))
}

pub(super) fn written_response(body: serde_json::Result<Vec<u8>>) -> Result<Response, HttpFailure> {
    let body = body.map_err(|error| Failure::new(FailureKind::Internal, error.to_string()))?;
    Ok(([(CONTENT_TYPE, APPLICATION_JSON)], body).into_response())
}

/// An array whose reading fails at the first element beyond `MAX`. An empty element has three bytes in
/// JSON, and up to 300 in memory.
#[derive(Debug)]
pub struct List<T, const MAX: usize>(pub Vec<T>);

impl<T, const MAX: usize> Default for List<T, MAX> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for List<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(ListVisitor(None))
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> List<T, MAX> {
    pub fn deserialize_with_inner<D: Deserializer<'de>>(
        deserializer: D,
        inner: InnerLists<T>,
    ) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(ListVisitor(Some(inner)))
    }
}

/// A list in each element of a [`List`]. The limit applies to all of them together.
pub struct InnerLists<T> {
    pub name: &'static str,
    pub length: fn(&T) -> usize,
    pub limit: usize,
}

struct ListVisitor<T, const MAX: usize>(Option<InnerLists<T>>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for ListVisitor<T, MAX> {
    type Value = List<T, MAX>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sequence")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Self::Value, A::Error> {
        let mut elements = Vec::new();
        let mut inner_elements = 0;
        while elements.len() < MAX {
            let Some(element) = array.next_element()? else {
                return Ok(List(elements));
            };

            if let Some(InnerLists {
                name,
                length,
                limit,
            }) = &self.0
            {
                inner_elements += length(&element);
                if inner_elements > *limit {
                    return Err(A::Error::custom(format_args!("{limit}{TOO_MANY}[].{name}")));
                }
            }
            elements.push(element);
        }

        match array.next_element()? {
            Some(IgnoredAny) => Err(A::Error::custom(format_args!("{MAX}{TOO_MANY}"))),
            None => Ok(List(elements)),
        }
    }
}

/// Bytes in standard base64, with padding.
#[derive(Debug)]
pub struct Base64(pub Bytes);

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(Base64Visitor)
    }
}

struct Base64Visitor;

impl Visitor<'_> for Base64Visitor {
    type Value = Base64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("base64 text")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Base64, E> {
        let bytes = STANDARD.decode(text).map(|bytes| Base64(bytes.into()));
        bytes.map_err(|_| E::custom("the text is not standard base64 with padding"))
    }
}

/// A 64-bit hash: signed (Dynamo), unsigned (Mooncake), or text, for languages whose
/// numbers end at 2^53.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HashNumber(pub(super) u64);

impl<'de> Deserialize<'de> for HashNumber {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(HashVisitor)
    }
}

struct HashVisitor;

impl Visitor<'_> for HashVisitor {
    type Value = HashNumber;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a 64-bit hash as a signed or unsigned integer, or as decimal or 0x text")
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<HashNumber, E> {
        Ok(HashNumber(value))
    }

    #[expect(clippy::cast_sign_loss, reason = "a hash has no sign, only 64 bits")]
    fn visit_i64<E: Error>(self, value: i64) -> Result<HashNumber, E> {
        Ok(HashNumber(value as u64))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<HashNumber, E> {
        let parsed = match text.strip_prefix("0x") {
            Some(digits) => u64::from_str_radix(digits, 16).ok(),
            None => text
                .parse()
                .ok()
                .or_else(|| text.parse().ok().map(i64::cast_unsigned)),
        };
        parsed
            .map(HashNumber)
            .ok_or_else(|| E::custom("a hash text is no 64-bit number"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Deserialize)]
    struct Query {
        model: Option<String>,
        token_ids: Option<Vec<u32>>,
        salt: Option<String>,
    }

    fn parse(body: &Bytes, tokens: Option<Vec<u32>>) -> Result<Query, Failure> {
        let query: Query = super::parse(body)?;
        let token_ids = tokens.or(query.token_ids);
        Ok(Query { token_ids, ..query })
    }

    /// With the list taken out, and by serde_json alone.
    fn both_ways(body: Vec<u8>) -> (Result<Query, Failure>, Result<Query, Failure>) {
        let body = Bytes::from(body);
        let whole = parse(&body, None);
        (read(Ok(body), "token_ids", parse), whole)
    }

    /// Some bodies have one corrupted byte.
    fn bodies() -> impl Strategy<Value = Vec<u8>> {
        let part = prop_oneof![
            3 => prop::collection::vec(any::<u32>(), 0..20)
                .prop_map(|ids| format!("\"token_ids\": {ids:?}")),
            1 => prop::collection::vec(any::<i64>(), 0..4)
                .prop_map(|ids| format!("\"token_ids\":{ids:?}")),
            2 => "[ -~]{0,6}".prop_map(|text| format!("\"model\":{text:?}")),
            1 => Just("\"salt\" : null".to_owned()),
            1 => Just("\"other\":{\"token_ids\":[1]}".to_owned()),
        ];
        let parts = prop::collection::vec(part, 0..4);
        let damage = prop::option::weighted(0.3, any::<u8>());
        let all = (parts, any::<prop::sample::Index>(), damage);
        all.prop_map(|(parts, place, damage)| {
            let mut body = format!("{{{}}}", parts.join(",")).into_bytes();
            if let Some(byte) = damage {
                let place = place.index(body.len());
                body[place] = byte;
            }
            body
        })
    }

    proptest! {
        #[test]
        fn fast_json_path_agrees_with_the_full_parser(body in bodies()) {
            let text = String::from_utf8_lossy(&body).into_owned();
            let (short, whole) = both_ways(body);
            prop_assert_eq!(short, whole, "{}", text);
        }
    }

    #[test]
    fn json_errors_never_quote_request_values() {
        let bodies = [
            r#"{"token_ids": "my secret, expected \"secret\""}"#,
            r#"{"salt": 5317, "token_ids": [1]}"#,
            r#"{"token_ids": [1, -5317]}"#,
            r#"{"token_ids": [1, 5317.5]}"#,
            r#""my secret""#,
        ];

        for body in bodies {
            let error = both_ways(body.into()).0.unwrap_err();
            let text = error.message;
            assert!(text.contains(", expected "), "{text}");
            assert!(!text.contains("secret") && !text.contains("5317"), "{text}");
        }

        assert_eq!(
            without_values("invalid type: string \"a\", expected a sequence at line 1 column 4"),
            "invalid type: string, expected a sequence at line 1 column 4"
        );
        assert_eq!(
            without_values("unknown variant `a`, expected `b`"),
            "unknown variant, expected `b`"
        );
    }

    #[test]
    fn inner_lists_are_limited_together() {
        #[derive(Debug, Deserialize)]
        struct Batch {
            #[serde(deserialize_with = "rows")]
            rows: List<Vec<u8>, 9>,
        }
        fn rows<'de, D: Deserializer<'de>>(json: D) -> Result<List<Vec<u8>, 9>, D::Error> {
            let cells = InnerLists {
                name: "cells",
                length: Vec::len,
                limit: 3,
            };
            List::deserialize_with_inner(json, cells)
        }

        let within: Batch = super::parse(br#"{"rows": [[1, 2], [3]]}"#).unwrap();
        let beyond = super::parse::<Batch>(br#"{"rows": [[1, 2], [3, 4]]}"#).unwrap_err();

        assert_eq!(within.rows.0.len(), 2);
        assert_eq!(beyond, Failure::too_many("rows[].cells", 3));
    }

    #[test]
    fn json_error_names_its_field() {
        for (body, field) in [
            (r#"{"token_ids": [1, -2]}"#, "token_ids[1]"),
            (r#"{"model": 1}"#, "model"),
            (r#"{"model": "#, "body"),
            (r#"["m", [1], null]"#, "body"),
            ("1", "body"),
        ] {
            let error = both_ways(body.into()).0.unwrap_err();
            assert_eq!(error.field.as_deref(), Some(field), "{body}");
        }
    }

    #[test]
    fn hash_parses_equally_from_unsigned_signed_and_hex_forms() {
        for text in [
            "18446744073709551614",
            "-2",
            "\"-2\"",
            "\"0xfffffffffffffffe\"",
        ] {
            let hash: HashNumber = serde_json::from_str(text).expect(text);
            assert_eq!(hash, HashNumber(u64::MAX - 1), "{text}");
        }

        for text in [
            "1.5",
            "18446744073709551616",
            "\"x\"",
            "null",
            "\"0x\"",
            "true",
        ] {
            assert!(serde_json::from_str::<HashNumber>(text).is_err(), "{text}");
        }
    }
}
