//! Batches of the store, to the wire and back.

mod read;
mod write;

use bytes::{Buf, BufMut, Bytes};
use prost::{DecodeError, Message};
use proto_model::Batch;

use crate::prost_internals::{
    DecodeContext, WireType, decode_key, decode_varint, message, skip_field,
};
use crate::v1;

/// The field of `AppendRequest`.
const COMMANDS: u32 = 1;

/// A `kvatlas.v1.AppendRequest` in encoded form. It is encoded once, however often it is sent, and
/// decoded only where the limits are known. Clones share the bytes.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct AppendRequest {
    bytes: Bytes,
}

/// Why the bytes of an append are not an acceptable batch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidBatch {
    #[error("{field}: {problem}")]
    Field {
        /// The field's path, such as `commands[0].events.messages[2].sequence`; `batch` if the
        /// bytes are not protobuf.
        field: String,
        problem: String,
    },
    #[error("the batch takes over {limit} bytes of memory when it is read; split it")]
    TooLarge { limit: usize },
}

impl AppendRequest {
    /// Encodes the batch.
    #[must_use]
    pub fn of(batch: &Batch) -> Self {
        let mut bytes = Vec::new();
        for command in &batch.commands {
            message::encode(COMMANDS, &v1::Command::from(command), &mut bytes);
        }
        Self::from_bytes(bytes.into())
    }

    /// Wraps encoded bytes without validating them.
    #[must_use]
    pub fn from_bytes(bytes: Bytes) -> Self {
        Self { bytes }
    }

    /// The encoded size in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether the batch has no commands.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Decodes the batch, using at most `memory_max` bytes of memory, not counting allocator
    /// overhead.
    ///
    /// # Errors
    /// `TooLarge` beyond `memory_max`; otherwise names the first field that violates
    /// `store.proto`.
    pub fn batch(&self, memory_max: usize) -> Result<Batch, InvalidBatch> {
        if self.len() + size_of_messages(&self.bytes, &REPEATED) > memory_max {
            return Err(InvalidBatch::TooLarge { limit: memory_max });
        }

        let wire =
            decode_commands(&self.bytes).map_err(|error| InvalidBatch::of("batch", error))?;
        let commands = read::list("commands", wire, read::command)?;
        Ok(Batch { commands })
    }
}

fn decode_commands(mut bytes: &[u8]) -> Result<Vec<v1::Command>, DecodeError> {
    let mut commands = Vec::new();
    while !bytes.is_empty() {
        let (tag, wire_type) = decode_key(&mut bytes)?;
        let context = DecodeContext::default();
        match tag {
            COMMANDS => message::merge_repeated(wire_type, &mut commands, &mut bytes, context)?,
            _ => skip_field(wire_type, tag, &mut bytes, context)?,
        }
    }
    Ok(commands)
}

/// The repeated messages of a batch. For each nesting level: the tags of the fields that lead to
/// them, and the size of one element in memory.
const REPEATED: [&[(u32, usize)]; 4] = [
    &[(COMMANDS, size_of::<v1::Command>())],
    // `Command.events` and `Command.renew_lease` are not repeated.
    &[(1, 0), (7, 0)],
    // `Events.spaces`, `Events.messages`, `Lease.publishers` and `Lease.ended`.
    &[
        (3, size_of::<v1::Space>()),
        (4, size_of::<v1::EngineMessage>()),
        (5, size_of::<v1::LeasedPublisher>()),
        (6, size_of::<v1::EndedLease>()),
    ],
    // `EngineMessage.changes`.
    &[(4, size_of::<v1::Change>())],
];

/// The memory that a message's repeated messages take when decoded. An empty element takes only two
/// bytes on the wire, so elements are counted before any is allocated. Stops at malformed input.
fn size_of_messages(mut message: &[u8], levels: &[&[(u32, usize)]]) -> usize {
    let Some((fields, below)) = levels.split_first() else {
        return 0;
    };

    let mut total = 0;
    while let Ok((tag, wire_type)) = decode_key(&mut message) {
        if wire_type == WireType::LengthDelimited
            && let Some((_, element_size)) = fields.iter().find(|(field, _)| *field == tag)
        {
            let length = decode_varint(&mut message).unwrap_or(u64::MAX);
            let Some((element, rest)) = message.split_at_checked(length as usize) else {
                break;
            };
            total += element_size + size_of_messages(element, below);
            message = rest;
        } else if skip_field(wire_type, tag, &mut message, DecodeContext::default()).is_err() {
            break;
        }
    }

    total
}

/// Prints only the size, because adapter names may be sensitive.
impl std::fmt::Debug for AppendRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AppendRequest({} bytes)", self.bytes.len())
    }
}

/// For the generated client and server: bytes pass through as they are.
impl Message for AppendRequest {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        buf.put_slice(&self.bytes);
    }

    /// Never called, because `decode` consumes the whole buffer.
    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        skip_field(wire_type, tag, buf, ctx)
    }

    fn decode(mut buf: impl Buf) -> Result<Self, DecodeError> {
        Ok(Self::from_bytes(buf.copy_to_bytes(buf.remaining())))
    }

    fn encoded_len(&self) -> usize {
        self.bytes.len()
    }

    fn clear(&mut self) {
        self.bytes.clear();
    }
}
