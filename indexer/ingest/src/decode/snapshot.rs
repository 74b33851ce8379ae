//! The messages of SGLang's snapshot socket.
//!
//! The answer to a request is a series of chunks, each `[delimiter][header][payload]`. The payload is
//! an ordinary batch of stores, parents first. The header is a MessagePack array:
//! `[format, status, cursor, index, total, publisher_id, topic]`.

use bytes::Bytes;
use proto_model::StreamId;
use rmp::decode::{read_array_len, read_bin_len, read_int, read_str_len};

use super::REPLAY_END;

/// As a DEALER socket must send it.
pub(crate) const SNAPSHOT_REQUEST: [&[u8]; 2] = [b"", b"snapshot"];

const FORMAT: u64 = 1;
const HEADER_FIELDS: u32 = 7;

const STATUS_OK: u64 = 0;
const STATUS_BUSY: u64 = 2;

/// What all chunks of a snapshot have in common.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SnapshotHeader {
    /// The snapshot is the cache after the message with this sequence. `None` before the first message.
    pub(crate) sequence: Option<u64>,
    pub(crate) chunks: u64,
    pub(crate) stream: StreamId,
    pub(crate) topic: Box<[u8]>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SnapshotChunk<'a> {
    pub(crate) header: SnapshotHeader,
    /// From 0.
    pub(crate) index: u64,
    pub(crate) payload: &'a [u8],
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SnapshotFrameError {
    #[error("the response is not a snapshot")]
    Malformed,
    #[error("the snapshot has format {0}; this version reads format {FORMAT}")]
    Format(u64),
    #[error("the engine has too many requests for snapshots")]
    Busy,
    #[error("the engine has given up its snapshots until it restarts")]
    GivenUp,
}

pub(crate) fn parse_snapshot(frames: &[Bytes]) -> Result<SnapshotChunk<'_>, SnapshotFrameError> {
    let [_delimiter, header, payload] = frames else {
        return Err(SnapshotFrameError::Malformed);
    };
    let rest = &mut &header[..];

    let fields = read_array_len(rest).map_err(|_| SnapshotFrameError::Malformed)?;
    let format = read_int(rest).map_err(|_| SnapshotFrameError::Malformed)?;
    if format != FORMAT {
        return Err(SnapshotFrameError::Format(format));
    }

    match read_int::<u64, _>(rest) {
        Ok(STATUS_OK) if fields >= HEADER_FIELDS => {
            read_chunk(rest, payload).ok_or(SnapshotFrameError::Malformed)
        }
        Ok(STATUS_OK) | Err(_) => Err(SnapshotFrameError::Malformed),
        Ok(STATUS_BUSY) => Err(SnapshotFrameError::Busy),
        Ok(_) => Err(SnapshotFrameError::GivenUp),
    }
}

/// `rest` is the header after its status.
fn read_chunk<'a>(rest: &mut &[u8], payload: &'a [u8]) -> Option<SnapshotChunk<'a>> {
    let sequence = read_int::<i64, _>(rest).ok()?.cast_unsigned();
    let index = read_int(rest).ok()?;
    let chunks = read_int(rest).ok()?;

    let length = read_bin_len(rest).ok()? as usize;
    let stream = StreamId(rest.split_off(..length)?.try_into().ok()?);
    let length = read_str_len(rest).ok()? as usize;
    let topic = rest.split_off(..length)?.into();

    let header = SnapshotHeader {
        sequence: (sequence != REPLAY_END).then_some(sequence),
        chunks,
        stream,
        topic,
    };
    (index < chunks).then_some(SnapshotChunk {
        header,
        index,
        payload,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As SGLang 1.0.2 encodes a header.
    const HEADER: &[u8] = b"\x97\x01\x00\xcd\x01\x2c\x02\x03\xc4\x100123456789abcdef\xa2kv";

    fn parse(header: &[u8]) -> Result<(SnapshotHeader, u64), SnapshotFrameError> {
        let frames = [Bytes::new(), Bytes::copy_from_slice(header), Bytes::new()];
        parse_snapshot(&frames).map(|chunk| (chunk.header, chunk.index))
    }

    #[test]
    fn snapshot_header_of_sglang_is_read() {
        let header = SnapshotHeader {
            sequence: Some(300),
            chunks: 3,
            stream: StreamId(*b"0123456789abcdef"),
            topic: b"kv"[..].into(),
        };
        assert_eq!(parse(HEADER), Ok((header, 2)));

        let before_first_message = [&HEADER[..3], b"\xff", &HEADER[6..]].concat();
        assert_eq!(parse(&before_first_message).unwrap().0.sequence, None);
    }

    #[test]
    fn snapshot_header_is_refused_if_cut_off_or_of_another_format_or_status() {
        for length in 0..HEADER.len() {
            assert_eq!(parse(&HEADER[..length]), Err(SnapshotFrameError::Malformed));
        }

        for (position, byte, expected) in [
            (1, 2, SnapshotFrameError::Format(2)),
            (2, 1, SnapshotFrameError::GivenUp),
            (2, 2, SnapshotFrameError::Busy),
            (6, 3, SnapshotFrameError::Malformed),
        ] {
            let mut header = HEADER.to_vec();
            header[position] = byte;
            assert_eq!(parse(&header), Err(expected));
        }
    }
}
