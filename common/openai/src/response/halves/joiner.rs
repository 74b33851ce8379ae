//! Cuts the decode engine's answer into JSON documents: the lines of a stream, or the whole body.

use std::mem::take;

use bytes::Bytes;
use memchr::memchr2;

use super::PrefillResponseFields;
use crate::response::usage::media_type;

/// The longest body or line that is held back to be joined.
pub(super) const HELD_BYTES_MAX: usize = 32 << 20;

/// No further line is added to a piece of this length. Every event of `/generate` gets the prompt's
/// log probabilities, so one piece of the engine can become a thousand times longer.
const PIECE_BYTES: usize = 64 << 10;

/// Writes a [`PrefillResponseFields`] into the decode engine's answer.
pub struct Joiner {
    half: Box<PrefillResponseFields>,
    is_stream: bool,
    unread: Bytes,
    /// The start of the current document.
    held: Vec<u8>,
    /// The current document is too long, and passes as it is.
    is_skipping: bool,
    has_ended: bool,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the response is too long to add the prompt's log probabilities to it")]
pub struct TooLongToJoin;

impl Joiner {
    /// `None` if the body is compressed. `header` gives a header of the response by its name.
    pub fn for_response<'h>(
        half: Box<PrefillResponseFields>,
        header: impl Fn(&str) -> Option<&'h str>,
    ) -> Option<Self> {
        let encoding = header("content-encoding").unwrap_or("identity");
        if !encoding.trim().eq_ignore_ascii_case("identity") {
            return None;
        }

        Some(Self {
            half,
            is_stream: media_type(header("content-type")).eq_ignore_ascii_case("text/event-stream"),
            unread: Bytes::new(),
            held: Vec::new(),
            is_skipping: false,
            has_ended: false,
        })
    }

    /// Takes the engine's next piece. Call it only after [`Self::next_piece`] has returned `None`.
    pub fn feed(&mut self, piece: Bytes) {
        debug_assert!(self.unread.is_empty());
        self.unread = piece;
    }

    /// The engine's body has ended. [`Self::next_piece`] returns the rest.
    pub fn end(&mut self) {
        self.has_ended = true;
    }

    /// Whether the body has ended, and all of it was returned.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.has_ended && self.unread.is_empty() && self.held.is_empty()
    }

    /// The next piece for the client. `None` if that takes more of the engine's body.
    pub fn next_piece(&mut self) -> Result<Option<Bytes>, TooLongToJoin> {
        let mut piece = Vec::new();

        while !self.unread.is_empty() && piece.len() < PIECE_BYTES {
            let line_end = if self.is_stream {
                memchr2(b'\n', b'\r', &self.unread)
            } else {
                None
            };
            let part = self.unread.split_to(line_end.unwrap_or(self.unread.len()));
            self.hold(&part, &mut piece)?;

            if line_end.is_some() {
                self.end_document(&mut piece);
                piece.extend_from_slice(&self.unread.split_to(1));
            }
        }

        if self.has_ended && self.unread.is_empty() {
            self.end_document(&mut piece);
        }
        Ok((!piece.is_empty()).then(|| piece.into()))
    }

    fn hold(&mut self, part: &[u8], piece: &mut Vec<u8>) -> Result<(), TooLongToJoin> {
        if self.held.len() + part.len() > HELD_BYTES_MAX {
            if self.half.has_logprobs {
                return Err(TooLongToJoin);
            }

            // A count of cached tokens is not worth the answer.
            self.is_skipping = true;
            piece.extend(take(&mut self.held));
        }

        if self.is_skipping {
            piece.extend_from_slice(part);
        } else {
            self.held.extend_from_slice(part);
        }
        Ok(())
    }

    fn end_document(&mut self, piece: &mut Vec<u8>) {
        self.is_skipping = false;
        let document = take(&mut self.held);

        let json = if self.is_stream {
            document
                .strip_prefix(b"data:")
                .map(<[u8]>::trim_ascii_start)
        } else {
            Some(&document[..])
        };

        if let Some(json) = json
            && let Some(joined) = self.half.join(json)
        {
            piece.extend_from_slice(&document[..document.len() - json.len()]);
            piece.extend_from_slice(joined.as_bytes());
        } else {
            piece.extend(document);
        }
    }
}
