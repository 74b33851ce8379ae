//! What is stored in Redis: the names of the keys, and the formats of their values.
//!
//! All keys share one hash tag, so that a Redis Cluster keeps them on one node. A value is a format
//! byte, then postcard.
//!
//! ```text
//!  {prefix}:meta      hash: epoch, revision, server, origin, publishers, total, cp and cp_* (the active
//!                     checkpoint), lease and lease_end (who writes the next one), configuration
//!  {prefix}:readers   hash: process -> its offer, the time of renewal, uptime
//!  {prefix}:leases    hash: ingestor -> its lease's term; ingestor:publishers -> its list
//!  {prefix}:stream    entry <revision>-0: b (batch), t (bytes of all batches so far); a begins an epoch
//!  {prefix}:headers:<cluster>/<address>    hash: rank -> publisher without blocks; v, its version
//!  {prefix}:checkpoint:<number>:<index>    format | number | index | image pieces, 128 to 256 KiB
//! ```

use indexer_state::{ImagePiece, PublisherImage};
use proto_model::{Batch, Endpoint, Rules};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::LinkError;

/// Names keys under one prefix.
#[derive(Debug, Clone)]
pub(crate) struct RedisKeyNames {
    base: String,
}

impl RedisKeyNames {
    pub(crate) fn new(prefix: &str) -> Self {
        Self {
            base: format!("{{{prefix}}}:"),
        }
    }

    /// Epoch, revision, counters, the active checkpoint.
    pub(crate) fn meta(&self) -> String {
        format!("{}meta", self.base)
    }

    /// The batches, one entry each.
    pub(crate) fn stream(&self) -> String {
        format!("{}stream", self.base)
    }

    /// What each process can read, and its limit.
    pub(crate) fn readers(&self) -> String {
        format!("{}readers", self.base)
    }

    /// The ingestors' leases.
    pub(crate) fn leases(&self) -> String {
        format!("{}leases", self.base)
    }

    /// A temporary key for trying commands.
    pub(crate) fn probe(&self) -> String {
        format!("{}probe", self.base)
    }

    /// The headers of an endpoint's publishers, by rank.
    pub(crate) fn headers(&self, endpoint: &Endpoint) -> String {
        format!("{}headers:{endpoint}", self.base)
    }

    pub(crate) fn piece(&self, number: u64, index: u64) -> String {
        format!("{}checkpoint:{number}:{index}", self.base)
    }
}

/// The newest format. Format 5 lacks the command for a sweep, format 4 also learning, format 3 also
/// drains, format 2 also a configuration, and format 1 also routes.
pub const FORMAT: u8 = 6;

/// The oldest format that has `rules`. A value is written with it, so that the previous release reads all
/// that it can.
fn format_of(rules: Rules) -> u8 {
    match rules {
        Rules::FIRST => 2,
        Rules::SECOND => 3,
        Rules::THIRD => 4,
        Rules::FOURTH => 5,
        _ => FORMAT,
    }
}

pub(crate) fn encode_batch(batch: &Batch) -> Result<Vec<u8>, LinkError> {
    encode(format_of(batch.rules_needed()), batch, "a batch")
}

pub(crate) fn decode_batch(bytes: &[u8]) -> Result<Batch, LinkError> {
    decode(bytes, "a batch of the stream")
}

pub(crate) fn encode_header(image: &PublisherImage) -> Result<Vec<u8>, LinkError> {
    encode(format_of(Rules::FIRST), image, "a header")
}

pub(crate) fn decode_header(bytes: &[u8]) -> Result<PublisherImage, LinkError> {
    decode(bytes, "a publisher's header")
}

pub(crate) fn encode_lease_part(part: &impl Serialize) -> Result<Vec<u8>, LinkError> {
    encode(format_of(Rules::THIRD), part, "a lease")
}

pub(crate) fn decode_lease_part<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, LinkError> {
    decode(bytes, "an ingestor's lease")
}

/// Some pieces of an image, as one value of a checkpoint.
#[derive(Debug)]
pub(crate) struct CheckpointPieceWriter {
    bytes: Vec<u8>,
}

impl CheckpointPieceWriter {
    /// Begins the value `index` of checkpoint `number`.
    pub(crate) fn new(number: u64, index: u64, rules: Rules) -> Result<Self, LinkError> {
        let bytes = encode(format_of(rules), &(number, index), "a checkpoint's piece")?;
        Ok(Self { bytes })
    }

    /// Adds an image piece, and returns the value's new length.
    pub(crate) fn push(&mut self, piece: &ImagePiece) -> Result<usize, LinkError> {
        postcard::to_extend(piece, &mut self.bytes).map_err(|_| LinkError::Malformed {
            what: "an image piece",
        })?;
        Ok(self.bytes.len())
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        self.bytes
    }
}

/// Decodes a value of a checkpoint, and checks its number and index.
pub(crate) fn decode_piece(
    bytes: &[u8],
    number: u64,
    index: u64,
) -> Result<Vec<ImagePiece>, LinkError> {
    let malformed = || LinkError::Malformed {
        what: "a checkpoint's piece",
    };

    let rest = after_format_byte(bytes, "a checkpoint's piece")?;
    let (head, mut rest): ((u64, u64), _) =
        postcard::take_from_bytes(rest).map_err(|_| malformed())?;
    if head != (number, index) {
        return Err(malformed());
    }

    let mut pieces = Vec::new();
    while !rest.is_empty() {
        let (piece, after) = postcard::take_from_bytes(rest).map_err(|_| malformed())?;
        pieces.push(piece);
        rest = after;
    }
    Ok(pieces)
}

fn encode(format: u8, value: &impl Serialize, what: &'static str) -> Result<Vec<u8>, LinkError> {
    let mut bytes = vec![format];
    postcard::to_extend(value, &mut bytes).map_err(|_| LinkError::Malformed { what })?;
    Ok(bytes)
}

fn decode<T: DeserializeOwned>(bytes: &[u8], what: &'static str) -> Result<T, LinkError> {
    match postcard::take_from_bytes(after_format_byte(bytes, what)?) {
        Ok((value, [])) => Ok(value),
        _ => Err(LinkError::Malformed { what }),
    }
}

fn after_format_byte<'a>(bytes: &'a [u8], what: &'static str) -> Result<&'a [u8], LinkError> {
    match bytes {
        [1..=FORMAT, rest @ ..] => Ok(rest),
        _ => Err(LinkError::Malformed { what }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_piece_decodes_only_under_its_own_number_and_index() {
        let mut piece = CheckpointPieceWriter::new(3, 7, Rules::NEWEST).expect("begins");
        piece.push(&ImagePiece::End).expect("takes one");
        piece.push(&ImagePiece::End).expect("takes another");
        let bytes = piece.finish();

        let read = decode_piece(&bytes, 3, 7).expect("reads");
        assert_eq!(read, [ImagePiece::End, ImagePiece::End]);

        for (number, index) in [(4, 7), (3, 6)] {
            decode_piece(&bytes, number, index).expect_err("another piece");
        }
        decode_piece(&bytes[..bytes.len() - 1], 3, 8).expect_err("cut short");
    }

    #[test]
    fn stored_batch_with_unknown_format_or_trailing_bytes_is_refused() {
        let mut bytes = encode_batch(&Batch::default()).expect("encodes");
        assert_eq!(decode_batch(&bytes).expect("reads"), Batch::default());

        bytes.push(0);
        decode_batch(&bytes).expect_err("something is left");

        bytes.pop();
        bytes[0] = 1;
        assert_eq!(decode_batch(&bytes).expect("reads"), Batch::default());

        bytes[0] = 9;
        decode_batch(&bytes).expect_err("another format");
        decode_batch(&[]).expect_err("nothing");
    }
}
