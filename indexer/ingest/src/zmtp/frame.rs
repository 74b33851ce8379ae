//! Bytes to whole messages. Pure: no socket, no clock.

use bytes::{Buf, Bytes, BytesMut};
use smallvec::SmallVec;

use super::ZmtpError;

const MORE: u8 = 0b001;
const LONG: u8 = 0b010;
const COMMAND: u8 = 0b100;

/// Bytes of one command. A READY with its metadata is the longest.
const COMMAND_BYTES: usize = 8 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MessageLimits {
    /// Bytes of all frames of a message together.
    pub(crate) message_bytes: usize,
    /// Frames of one message.
    pub(crate) frames: usize,
}

/// The frames of one message. Those of a live message need no allocation.
pub(crate) type Frames = SmallVec<Bytes, 3>;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Item {
    Message(Frames),
    /// A command, still encoded.
    Command(Bytes),
}

/// Cuts a byte stream into messages. Lengths are checked when they are announced, before anything
/// is allocated for them.
#[derive(Debug)]
pub(crate) struct Decoder {
    limits: MessageLimits,
    frames: Frames,
    /// Bytes of `frames`.
    held: usize,
    announced: usize,
    greeted: bool,
}

struct Header {
    flags: u8,
    length: u64,
    size: usize,
}

impl MessageLimits {
    /// Allows more frames than the three that engines send.
    pub(crate) fn new(message_bytes: usize) -> Self {
        Self {
            message_bytes,
            frames: 16,
        }
    }
}

impl Decoder {
    pub(crate) fn new(limits: MessageLimits) -> Self {
        Self {
            limits,
            frames: Frames::new(),
            held: 0,
            announced: 0,
            greeted: false,
        }
    }

    /// Ends the handshake, during which only commands are accepted.
    pub(crate) fn greeted(&mut self) {
        self.greeted = true;
    }

    /// Bytes of the unfinished message as far as its frames are announced.
    pub(crate) fn announced(&self) -> usize {
        self.announced
    }

    /// Whether the stream is between two messages.
    pub(crate) fn at_boundary(&self) -> bool {
        self.frames.is_empty()
    }

    /// The next whole item in `buffer`, or `None` until more bytes are there.
    pub(crate) fn next(&mut self, buffer: &mut BytesMut) -> Result<Option<Item>, ZmtpError> {
        while let Some(header) = read_header(buffer) {
            let length = self.admit(&header)?;
            if buffer.len() < header.size + length {
                self.announced = self.held + length;
                return Ok(None);
            }

            buffer.advance(header.size);
            let body = buffer.split_to(length).freeze();
            if header.flags & COMMAND != 0 {
                self.announced = self.held;
                return Ok(Some(Item::Command(body)));
            }

            self.held += length;
            self.announced = self.held;
            self.frames.push(body);
            if header.flags & MORE == 0 {
                self.held = 0;
                self.announced = 0;
                return Ok(Some(Item::Message(std::mem::take(&mut self.frames))));
            }
        }
        Ok(None)
    }

    /// The next item, if it is a valid message that lies whole in `buffer`. Anything else is left
    /// to [`Self::next`].
    pub(crate) fn next_message(&mut self, buffer: &mut BytesMut) -> Option<Frames> {
        if !begins_with_message(buffer) {
            return None;
        }
        match self.next(buffer) {
            Ok(Some(Item::Message(frames))) => Some(frames),
            // A refused frame stays in the buffer, and is refused again.
            _ => None,
        }
    }

    /// Checks a frame's header against the protocol and the limits. Returns the frame's length.
    fn admit(&self, header: &Header) -> Result<usize, ZmtpError> {
        if header.flags & !(MORE | LONG | COMMAND) != 0
            || header.flags & (COMMAND | MORE) == (COMMAND | MORE)
        {
            return Err(ZmtpError::Flags {
                flags: header.flags,
            });
        }

        let is_command = header.flags & COMMAND != 0;
        if !is_command && !self.greeted {
            return Err(ZmtpError::Command);
        }
        if self.frames.len() >= self.limits.frames {
            return Err(ZmtpError::TooManyFrames {
                limit: self.limits.frames,
            });
        }

        let limit = if is_command {
            COMMAND_BYTES
        } else {
            self.limits.message_bytes
        };
        let held = if is_command { 0 } else { self.held };
        match usize::try_from(header.length) {
            Ok(length) if length <= limit.saturating_sub(held) => Ok(length),
            _ => Err(ZmtpError::TooLarge {
                bytes: header.length,
                limit,
            }),
        }
    }
}

/// Whether all frames of a message come next, without a command between them.
fn begins_with_message(mut bytes: &[u8]) -> bool {
    while let Some(header) = read_header(bytes)
        && header.flags & COMMAND == 0
        && let Ok(length) = usize::try_from(header.length)
        && let Some(rest) = bytes[header.size..].get(length..)
    {
        if header.flags & MORE == 0 {
            return true;
        }
        bytes = rest;
    }
    false
}

fn read_header(buffer: &[u8]) -> Option<Header> {
    let flags = *buffer.first()?;
    if flags & LONG == 0 {
        let length = u64::from(*buffer.get(1)?);
        return Some(Header {
            flags,
            length,
            size: 2,
        });
    }

    let length = <[u8; 8]>::try_from(buffer.get(1..9)?).ok()?;
    Some(Header {
        flags,
        length: u64::from_be_bytes(length),
        size: 9,
    })
}

/// Appends a message to `out` in wire form.
pub(crate) fn encode_message(frames: &[&[u8]], out: &mut BytesMut) {
    for (index, frame) in frames.iter().enumerate() {
        let more = if index + 1 < frames.len() { MORE } else { 0 };
        encode_frame(more, frame, out);
    }
}

/// Appends a command to `out` in wire form.
pub(crate) fn encode_command(body: &[u8], out: &mut BytesMut) {
    encode_frame(COMMAND, body, out);
}

fn encode_frame(flags: u8, body: &[u8], out: &mut BytesMut) {
    match u8::try_from(body.len()) {
        Ok(length) => out.extend_from_slice(&[flags, length]),
        Err(_) => {
            out.extend_from_slice(&[flags | LONG]);
            out.extend_from_slice(&(body.len() as u64).to_be_bytes());
        }
    }
    out.extend_from_slice(body);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMITS: MessageLimits = MessageLimits {
        message_bytes: 1000,
        frames: 4,
    };

    fn decode(bytes: &[u8], step: usize) -> Result<Vec<Item>, ZmtpError> {
        let mut decoder = Decoder::new(LIMITS);
        decoder.greeted();
        decode_with(decoder, bytes, step)
    }

    fn decode_with(
        mut decoder: Decoder,
        bytes: &[u8],
        step: usize,
    ) -> Result<Vec<Item>, ZmtpError> {
        let (mut buffer, mut items) = (BytesMut::new(), vec![]);
        for piece in bytes.chunks(step.max(1)) {
            buffer.extend_from_slice(piece);
            while let Some(item) = decoder.next(&mut buffer)? {
                items.push(item);
            }
        }
        Ok(items)
    }

    #[test]
    fn a_huge_length_is_refused_from_its_header_alone() {
        for length in [1001_u64, 1 << 46, u64::MAX] {
            let mut bytes = vec![LONG];
            bytes.extend_from_slice(&length.to_be_bytes());
            assert!(matches!(decode(&bytes, 9), Err(ZmtpError::TooLarge { .. })));
        }
    }

    #[test]
    fn message_size_limit_covers_all_frames() {
        let mut bytes = BytesMut::new();
        encode_message(&[&[0; 600], &[0; 600]], &mut bytes);
        assert!(matches!(decode(&bytes, 7), Err(ZmtpError::TooLarge { .. })));
        let mut bytes = BytesMut::new();
        encode_message(&[&[0; 600]], &mut bytes);
        encode_message(&[&[0; 600]], &mut bytes);
        assert_eq!(decode(&bytes, 7).map(|items| items.len()).unwrap(), 2);
    }

    #[test]
    fn message_with_too_many_frames_is_refused() {
        let bytes = [MORE, 0].repeat(6);
        assert!(matches!(
            decode(&bytes, 2),
            Err(ZmtpError::TooManyFrames { limit: 4 })
        ));
    }

    #[test]
    fn impossible_flags_are_refused() {
        for flags in [0b1000_u8, 0xff, COMMAND | MORE] {
            assert!(matches!(
                decode(&[flags; 9], 9),
                Err(ZmtpError::Flags { .. })
            ));
        }
    }

    #[test]
    fn command_limit_is_8_kib_regardless_of_message_limit() {
        let limits = MessageLimits {
            message_bytes: 1 << 30,
            frames: 4,
        };
        let decode = |length: usize| {
            let mut bytes = BytesMut::new();
            encode_command(&vec![0; length], &mut bytes);
            decode_with(Decoder::new(limits), &bytes, 4096).map(|items| items.len())
        };

        assert_eq!(decode(COMMAND_BYTES).unwrap(), 1);
        assert!(matches!(
            decode(COMMAND_BYTES + 1),
            Err(ZmtpError::TooLarge {
                limit: COMMAND_BYTES,
                ..
            })
        ));
    }

    #[test]
    fn no_message_is_taken_before_the_handshake() {
        let error = decode_with(Decoder::new(LIMITS), &[0, 200], 2).unwrap_err();
        assert!(matches!(error, ZmtpError::Command));
    }

    proptest! {
        #[test]
        fn messages_round_trip_in_any_chunking(
            messages in prop::collection::vec(
                prop::collection::vec(prop::collection::vec(any::<u8>(), 0..300), 1..4), 0..6),
            step in 1_usize..400,
        ) {
            let mut bytes = BytesMut::new();
            for message in &messages {
                let frames: Vec<&[u8]> = message.iter().map(Vec::as_slice).collect();
                encode_message(&frames, &mut bytes);
            }

            let expected: Vec<Item> = messages
                .into_iter()
                .map(|m| Item::Message(m.into_iter().map(Bytes::from).collect()))
                .collect();

            prop_assert_eq!(decode(&bytes, step).unwrap(), expected);
        }

        #[test]
        fn frame_decoder_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200), step in 1_usize..50) {
            let _ = decode(&bytes, step);
        }
    }
}
