//! Reads server-sent events: their lines, and how a stream begins.

use memchr::{memchr2, memmem};
use serde::de::IgnoredAny;

use super::first_events::{ChunkProgressSignal, progress_of};

impl ChunkProgressSignal {
    /// Judges a stream that has had no token yet. `opening` begins between two events, and may end
    /// anywhere.
    pub fn of_opening(opening: &[u8]) -> Self {
        let mut name = "";
        let mut rest = opening;

        while let Some(end) = memchr2(b'\n', b'\r', rest) {
            let (line, after) = rest.split_at(end);
            rest = after.strip_prefix(b"\r\n").unwrap_or_else(|| &after[1..]);

            if line.is_empty() {
                name = "";
            } else if let Some(value) = line.strip_prefix(b"event:") {
                name = str::from_utf8(value.trim_ascii()).unwrap_or_default();
            } else if let Some(data) = line.strip_prefix(b"data:") {
                let progress = progress_of(name, data.trim_ascii());
                if progress != Self::None {
                    return progress;
                }
            } else if !may_be_field(line) {
                return Self::Token;
            }
        }

        // The last line of a stream may have no line end.
        match rest.strip_prefix(b"data:") {
            Some(data) if is_whole_object(data) => progress_of(name, data),
            _ if may_be_field(rest) => Self::None,
            _ => Self::Token,
        }
    }
}

/// `piece` begins between two events.
#[must_use]
pub fn has_only_comments(piece: &[u8]) -> bool {
    let mut lines = piece.split(|byte| matches!(byte, b'\n' | b'\r'));
    piece.starts_with(b":")
        && piece.ends_with(b"\n")
        && lines.all(|line| line.is_empty() || line.starts_with(b":"))
}

fn is_whole_object(data: &[u8]) -> bool {
    data.ends_with(b"}") && serde_json::from_slice::<IgnoredAny>(data).is_ok()
}

/// Whether a line or its start belongs to an event stream. Any other output counts as a token.
fn may_be_field(line: &[u8]) -> bool {
    ["data:", "event:", "id:", "retry:", ":"]
        .into_iter()
        .map(str::as_bytes)
        .any(|field| line.starts_with(field) || field.starts_with(line))
}

/// The unfinished event of a stream that has had no token yet. `response.created` repeats the
/// request's instructions and tools, so it often comes in several pieces.
#[derive(Default)]
pub(super) struct FirstEventBuffer(Vec<u8>);

impl FirstEventBuffer {
    pub(super) fn feed(&mut self, piece: &[u8]) -> ChunkProgressSignal {
        if self.0.len() > LINE_BYTES_MAX {
            return ChunkProgressSignal::Token;
        }

        self.0.extend_from_slice(piece);
        let progress = ChunkProgressSignal::of_opening(&self.0);

        // Only the unfinished event is kept, and not the capacity that earlier events took.
        let ends = ["\n\n", "\n\r\n"].map(|end| memmem::rfind(&self.0, end.as_bytes()));
        let last_end = ends.into_iter().flatten().max().unwrap_or(0);
        if last_end > 0 {
            self.0 = self.0[last_end..].to_vec();
        }
        progress
    }
}

/// A line that is longer is skipped, not kept.
const LINE_BYTES_MAX: usize = 256 * 1024;

/// Puts lines together that are split across messages. Which lines come out does
/// not depend on where the pieces were cut.
#[derive(Default)]
pub(super) struct LineAssembler {
    unfinished: Vec<u8>,
    /// The unfinished line is too long already.
    skipping: bool,
}

impl LineAssembler {
    /// Calls `on_line` with every line that ends in `bytes`. A line ends with CR
    /// or LF; of CR LF, the second ends an empty line.
    pub(super) fn feed(&mut self, bytes: &[u8], mut on_line: impl FnMut(&[u8])) {
        let mut rest = bytes;
        while let Some(end) = memchr2(b'\n', b'\r', rest) {
            let line = &rest[..end];
            rest = &rest[end + 1..];

            if !self.unfinished.is_empty() || self.skipping {
                self.keep(line);
                self.take(&mut on_line);
            } else if line.len() <= LINE_BYTES_MAX {
                on_line(line);
            }
        }
        self.keep(rest);
    }

    /// Emits the last line at the end of the stream.
    pub(super) fn finish(&mut self, mut on_line: impl FnMut(&[u8])) {
        self.take(&mut on_line);
    }

    fn take(&mut self, on_line: &mut impl FnMut(&[u8])) {
        if !std::mem::take(&mut self.skipping) {
            on_line(&self.unfinished);
        }
        self.unfinished = Vec::new();
    }

    fn keep(&mut self, bytes: &[u8]) {
        if self.skipping || self.unfinished.len() + bytes.len() > LINE_BYTES_MAX {
            self.skipping = true;
            self.unfinished = Vec::new();
        } else {
            self.unfinished.extend_from_slice(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_token_is_progress() {
        use super::ChunkProgressSignal;

        for (piece, expected) in [
            (": ping\n\n", ChunkProgressSignal::None),
            (
                "event: response.created\ndata: {\"response\":{\"error\":null}}\n\n",
                ChunkProgressSignal::None,
            ),
            (
                "data: {\"type\":\"response.in_progress\"}\n\n",
                ChunkProgressSignal::None,
            ),
            (
                "event: response.created\ndata: {}\n\nevent: delta\ndata: {}\n\n",
                ChunkProgressSignal::Token,
            ),
            (
                "data: {\"text\":\"error\"}\r\n\r\n",
                ChunkProgressSignal::Token,
            ),
            (
                "data: {\"error\": {\"code\": 400}}\n\ndata: [DONE]\n\n",
                ChunkProgressSignal::Error(400),
            ),
            (
                "event: error\ndata: {\"type\":\"error\",\"error\":{}}\n\n",
                ChunkProgressSignal::Error(500),
            ),
        ] {
            assert_eq!(
                ChunkProgressSignal::of_opening(piece.as_bytes()),
                expected,
                "{piece}"
            );
        }
    }

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_opening_event_in_several_pieces_is_no_token() {
        let mut opening = FirstEventBuffer::default();

        for piece in [
            "event: response.created\n",
            "data: {\"response\":{\"instructions\":\"Be",
            " brief\"}}\n\nevent: response.in_progress\r\ndata: {",
            "}\r\n\r\n",
        ] {
            assert_eq!(
                opening.feed(piece.as_bytes()),
                ChunkProgressSignal::None,
                "{piece}"
            );
        }

        assert!(opening.0.len() < 4);
        assert_eq!(
            opening.feed(b"event: delta\ndata: {}\n\n"),
            ChunkProgressSignal::Token
        );
    }

    #[test]
    fn long_events_leave_no_memory_behind() {
        let event = format!("event: response.created\ndata: {}\n\n", "x".repeat(200_000));
        let mut opening = FirstEventBuffer::default();
        let mut lines = LineAssembler::default();

        for piece in event.as_bytes().chunks(16_000) {
            assert_eq!(opening.feed(piece), ChunkProgressSignal::None);
            lines.feed(piece, |_| {});
        }

        assert!(opening.0.capacity() < 100);
        assert!(lines.unfinished.capacity() < 100);
    }

    fn lines(pieces: &[&[u8]]) -> Vec<Vec<u8>> {
        let (mut lines, mut seen) = (LineAssembler::default(), Vec::new());
        for piece in pieces {
            lines.feed(piece, |line| seen.push(line.to_vec()));
        }
        lines.finish(|line| seen.push(line.to_vec()));
        seen.retain(|line: &Vec<u8>| !line.is_empty());
        seen
    }

    #[test]
    fn sse_line_is_reassembled_from_chunks() {
        let seen = lines(&[b"da", b"ta: 1", b"\r\n\r", b"\nda", b"ta: 2"]);
        assert_eq!(seen, [b"data: 1".to_vec(), b"data: 2".to_vec()]);
    }

    #[test]
    fn a_line_that_is_too_long_is_skipped_and_not_kept() {
        let mut lines = LineAssembler::default();
        let mut seen = Vec::new();
        for _ in 0..1_000 {
            lines.feed(&[b'x'; 4_096], |line| seen.push(line.to_vec()));
            assert!(lines.unfinished.capacity() <= 2 * LINE_BYTES_MAX);
        }
        lines.feed(b"end\nnext\n", |line| seen.push(line.to_vec()));
        assert_eq!(seen, [b"next".to_vec()]);
    }

    proptest! {
        #[test]
        fn sse_lines_are_independent_of_chunking(
            words in proptest::collection::vec("[a-c\n\r]{0,6}", 0..20),
            long in prop_oneof![Just(0usize), Just(LINE_BYTES_MAX - 1), Just(LINE_BYTES_MAX + 1)],
        ) {
            let mut pieces: Vec<Vec<u8>> = words.into_iter().map(String::into_bytes).collect();
            pieces.insert(pieces.len() / 2, vec![b'z'; long]);
            let whole = pieces.concat();
            let pieces: Vec<&[u8]> = pieces.iter().map(Vec::as_slice).collect();
            prop_assert_eq!(lines(&pieces), lines(&[&whole]));
        }
    }
}
