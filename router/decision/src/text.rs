//! A body as UTF-8 text, however it was sent. Engines read UTF-16 and byte order
//! marks too; what is compressed reaches them as it is, but is read here.

use std::time::Instant;

use bytes::Bytes;
use proto_api::json_in_utf8;
use tokio::sync::Semaphore;
use tokio::time::timeout_at;

use crate::compressed::{Coding, Inflater};
use crate::{Headers, RouteRequest};

/// The longest text that a compressed body may hold.
const TEXT_BYTES: usize = 32 << 20;

/// Texts at a time that differ from the bodies that came, and so need memory of
/// their own.
const TEXTS: usize = 16;

/// The most that is printed of a text that a client chose, in bytes.
const LOGGED_BYTES: usize = 256;

/// Reads bodies, so many at a time.
#[derive(Debug)]
pub(crate) struct BodyDecoder(Semaphore);

pub(crate) struct BodyText<'a> {
    pub(crate) bytes: Bytes,
    /// The body is not this text.
    pub(crate) decoded: bool,
    _permit: Option<tokio::sync::SemaphorePermit<'a>>,
}

impl Default for BodyDecoder {
    fn default() -> Self {
        Self(Semaphore::new(TEXTS))
    }
}

impl BodyDecoder {
    /// The text of a request's body. What cannot be inflated stays as it is, and is
    /// no JSON; so does everything when there is no permit in time.
    pub(crate) async fn read(
        &self,
        asked: &RouteRequest,
        body: &Bytes,
        until: Instant,
    ) -> BodyText<'_> {
        let as_it_came = || BodyText {
            bytes: body.clone(),
            decoded: false,
            _permit: None,
        };
        let encoded = is_encoded(&asked.headers);
        let coding = Coding::of(body).filter(|_| encoded);
        let is_utf8 = matches!(body.get(..2), None | Some([1..0x80, 1..=255]));
        if coding.is_none() && (encoded || is_utf8) {
            return as_it_came();
        }
        let Ok(Ok(permit)) = timeout_at(until.into(), self.0.acquire()).await else {
            return as_it_came();
        };
        let raw = body.clone();
        // Long texts take milliseconds, which other requests shall not wait for.
        let text = tokio::task::spawn_blocking(move || {
            let text = match coding {
                Some(coding) => Inflater::new(coding, TEXT_BYTES)?.push(&raw)?.into(),
                None => raw,
            };
            std::io::Result::Ok(json_in_utf8(text))
        });
        match text.await {
            Ok(Ok(bytes)) => BodyText {
                bytes,
                decoded: true,
                _permit: Some(permit),
            },
            _ => as_it_came(),
        }
    }
}

/// Any encoding but `identity`, in any of the header's values.
pub(crate) fn is_encoded(headers: &Headers) -> bool {
    let values = headers.get_all("content-encoding");
    let mut codings = values.flat_map(|value| value.split(|byte| *byte == b','));
    codings.any(|coding| {
        let coding = coding.trim_ascii();
        !coding.is_empty() && !coding.eq_ignore_ascii_case(b"identity")
    })
}

/// The beginning of a text that a client chose, for the log: whole characters only.
pub fn cut(text: &str) -> &str {
    cut_to(text, LOGGED_BYTES)
}

/// The beginning of a text, at most so many bytes, whole characters only.
pub(crate) fn cut_to(text: &str, bytes: usize) -> &str {
    if text.len() <= bytes {
        return text;
    }
    let mut end = bytes;
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_texts_are_cut_at_a_character() {
        assert_eq!(cut("short"), "short");
        let long = "é".repeat(300);
        assert_eq!(cut(&long).len(), 256);
        assert_eq!(cut_to("aé", 2), "a");
    }
}
