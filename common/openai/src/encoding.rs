//! Decodes bodies: gzip and zstd within a size limit, UTF-16, and byte order marks. Engines accept
//! the last two, so the decision must too. A compressed body is inflated only for reading.

use std::io::{self, Write};

use bytes::Bytes;
use flate2::write::MultiGzDecoder;
use proto_api::json_in_utf8;
use tokio::sync::Semaphore;
use tokio::task::JoinError;
use tokio::time::{Instant, timeout_at};
use zstd::stream::write::Decoder;

use crate::{Headers, Refused, RefusedKind};

/// The longest text that a compressed body may hold.
const TEXT_BYTES_MAX: usize = 32 << 20;

/// The longest body that is parsed on the runtime's own threads.
const INLINE_BYTES_MAX: usize = 1 << 20;

/// Decoded copies of bodies that may be in memory at a time.
const DECODED_BODIES_MAX: usize = 16;

/// Turns requests' bodies into UTF-8 text, and limits how many decoded bodies are in memory.
#[derive(Debug)]
pub struct BodyDecoder(Semaphore);

/// A body as text. A decoded one holds a permit of its [`BodyDecoder`] until it is dropped.
pub struct BodyText<'a> {
    pub bytes: Bytes,
    /// The text differs from the body as it was received.
    pub decoded: bool,
    /// The body is as it was received, because the decoder had no permit.
    is_postponed: bool,
    _permit: Option<tokio::sync::SemaphorePermit<'a>>,
}

impl BodyText<'_> {
    /// Refuses a body that is still compressed, because an engine may decompress it and find unchecked fields.
    pub fn check_decoded(&self, headers: &Headers) -> Result<(), Refused> {
        if self.is_postponed {
            let message = "too many compressed bodies are being read: try again";
            return Err(Refused::new(RefusedKind::Crowded, message));
        }

        // SGLang decompresses zstd by a header of its own, and zstd may begin with a skippable frame.
        let is_compressed = Coding::of(&self.bytes).is_some()
            || matches!(self.bytes[..], [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..]);
        if is_compressed || has_unknown_coding(headers) {
            return Err(Refused::unchecked(&format!(
                "its content-encoding is not gzip or zstd of at most {} MiB",
                TEXT_BYTES_MAX >> 20
            )));
        }
        Ok(())
    }
}

impl Default for BodyDecoder {
    fn default() -> Self {
        Self(Semaphore::new(DECODED_BODIES_MAX))
    }
}

/// Runs `parse` on a body. A long body goes to another thread, so that streams need not wait for it.
pub async fn parse_body<T: Send + 'static>(
    body: &Bytes,
    parse: impl FnOnce(&[u8]) -> T + Send + 'static,
) -> T {
    if body.len() <= INLINE_BYTES_MAX {
        return parse(body);
    }

    let body = body.clone();
    let parsed = tokio::task::spawn_blocking(move || parse(&body)).await;
    match parsed.map_err(JoinError::try_into_panic) {
        Ok(parsed) => parsed,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down.
        Err(Err(_)) => std::future::pending().await,
    }
}

impl BodyDecoder {
    /// Returns the body unchanged if it cannot be inflated, or if no permit is free before `until`.
    /// It then fails to parse as JSON.
    pub async fn read(&self, headers: &Headers, body: &Bytes, until: Instant) -> BodyText<'_> {
        let unchanged = || BodyText {
            bytes: body.clone(),
            decoded: false,
            is_postponed: false,
            _permit: None,
        };

        let coding = if is_encoded(headers) {
            let Some(coding) = Coding::of(body) else {
                return unchanged();
            };
            Some(coding)
        } else if begins_as_utf8(body) {
            return unchanged();
        } else {
            None
        };

        let Ok(Ok(permit)) = timeout_at(until, self.0.acquire()).await else {
            return BodyText {
                is_postponed: true,
                ..unchanged()
            };
        };

        let raw = body.clone();
        // Long bodies take milliseconds, which would block other requests.
        let text = tokio::task::spawn_blocking(move || {
            let text = match coding {
                Some(coding) => Inflater::new(coding, TEXT_BYTES_MAX)?.push(&raw)?.into(),
                None => raw,
            };
            io::Result::Ok(json_in_utf8(text))
        });
        match text.await {
            Ok(Ok(bytes)) => BodyText {
                bytes,
                decoded: true,
                is_postponed: false,
                _permit: Some(permit),
            },
            _ => unchanged(),
        }
    }
}

/// JSON begins with an ASCII character. UTF-16 and byte order marks have a zero or a high byte there.
fn begins_as_utf8(body: &[u8]) -> bool {
    matches!(body.get(..2), None | Some([1..0x80, 1..=255]))
}

/// Whether any value of `content-encoding` names another coding than `identity`.
pub fn is_encoded(headers: &Headers) -> bool {
    codings(headers).next().is_some()
}

/// Whether `content-encoding` names a coding other than gzip and zstd. Such a body cannot be told from a plain
/// one by its first bytes.
pub fn has_unknown_coding(headers: &Headers) -> bool {
    codings(headers).any(|name| str::from_utf8(name).ok().and_then(Coding::named).is_none())
}

fn codings(headers: &Headers) -> impl Iterator<Item = &[u8]> {
    // Some Java clients put the charset there.
    const PLAIN: [&[u8]; 4] = [b"", b"identity", b"utf-8", b"utf8"];

    let values = headers.get_all("content-encoding");
    values
        .flat_map(|value| value.split(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii)
        .filter(|name| !PLAIN.iter().any(|plain| name.eq_ignore_ascii_case(plain)))
}

/// RFC 9659 limits the window of `content-encoding: zstd` to 8 MiB.
const WINDOW_LOG_MAX: u32 = 23;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Coding {
    Gzip,
    Zstd,
}

impl Coding {
    /// Detects the coding by the body's magic number.
    pub(crate) fn of(body: &[u8]) -> Option<Self> {
        match body {
            [0x1f, 0x8b, ..] => Some(Self::Gzip),
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Some(Self::Zstd),
            _ => None,
        }
    }

    /// Parses a value of `content-encoding`.
    pub(crate) fn named(name: &str) -> Option<Self> {
        match name.trim().to_ascii_lowercase().as_str() {
            "gzip" | "x-gzip" => Some(Self::Gzip),
            "zstd" => Some(Self::Zstd),
            _ => None,
        }
    }
}

/// A streaming decompressor.
pub(crate) enum Inflater {
    Gzip(MultiGzDecoder<InflatedBuffer>),
    Zstd(Decoder<'static, InflatedBuffer>),
}

/// Output that has not been taken yet.
pub(crate) struct InflatedBuffer {
    bytes: Vec<u8>,
    bytes_max: usize,
}

impl Inflater {
    /// One piece may inflate to at most `bytes_max`.
    ///
    /// # Errors
    /// If there is no memory.
    pub(crate) fn new(coding: Coding, bytes_max: usize) -> io::Result<Self> {
        let bytes = Vec::new();
        let output = InflatedBuffer { bytes, bytes_max };
        Ok(match coding {
            Coding::Gzip => Self::Gzip(MultiGzDecoder::new(output)),
            Coding::Zstd => {
                let mut decoder = Decoder::new(output)?;
                decoder.window_log_max(WINDOW_LOG_MAX)?;
                Self::Zstd(decoder)
            }
        })
    }

    /// Returns the output of the next piece.
    ///
    /// # Errors
    /// If the body is damaged, or this piece adds more than is allowed.
    pub(crate) fn push(&mut self, piece: &[u8]) -> io::Result<Vec<u8>> {
        let output = match self {
            Self::Gzip(decoder) => {
                decoder.write_all(piece)?;
                decoder.flush()?;
                decoder.get_mut()
            }
            Self::Zstd(decoder) => {
                decoder.write_all(piece)?;
                decoder.flush()?;
                decoder.get_mut()
            }
        };
        Ok(std::mem::take(&mut output.bytes))
    }
}

impl Write for InflatedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.bytes.len() + bytes.len() > self.bytes_max {
            return Err(io::Error::other("more comes out than is allowed"));
        }
        self.bytes.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inflated(body: &[u8], piece: usize, bytes_max: usize) -> io::Result<Vec<u8>> {
        let coding = Coding::of(body).expect("a known kind");
        let mut inflater = Inflater::new(coding, bytes_max)?;
        let pieces = body.chunks(piece).map(|piece| inflater.push(piece));
        Ok(pieces.collect::<io::Result<Vec<_>>>()?.concat())
    }

    fn gzip(text: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), Default::default());
        encoder.write_all(text).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn gzip_and_zstd_round_trip_within_the_size_limit() {
        let text = "Never delete a file. ".repeat(10_000).into_bytes();
        for body in [gzip(&text), zstd::encode_all(&text[..], 3).unwrap()] {
            for piece in [1, 7, usize::MAX] {
                assert_eq!(inflated(&body, piece, text.len()).unwrap(), text);
            }
            assert!(inflated(&body, usize::MAX, text.len() - 1).is_err());
            let mut damaged = body;
            damaged[20] ^= 0xff;
            assert_ne!(inflated(&damaged, 64, text.len()).ok(), Some(text.clone()));
        }

        assert_eq!((Coding::of(b"{}"), Coding::of(b"")), (None, None));
    }

    #[tokio::test]
    async fn only_long_bodies_are_parsed_on_another_thread() {
        let thread = || std::thread::current().id();
        for (bytes, is_inline) in [(INLINE_BYTES_MAX, true), (INLINE_BYTES_MAX + 1, false)] {
            let parsed_on = parse_body(&vec![b' '; bytes].into(), move |_| thread()).await;
            assert_eq!(parsed_on == thread(), is_inline);
        }
    }

    #[test]
    fn zstd_window_over_the_limit_is_refused() {
        let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
        encoder.window_log(27).unwrap();
        encoder.write_all(&[b'x'; 1 << 20]).unwrap();
        let body = encoder.finish().unwrap();
        assert!(inflated(&body, usize::MAX, 2 << 20).is_err());
    }
}
