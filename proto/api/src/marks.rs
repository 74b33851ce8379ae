//! Packs prompt checkpoints into the field [`Decision::marks`](crate::v1::Decision::marks). They are
//! hashes at positions in a prompt, which show where it differs from earlier prompts and so explain
//! cache misses. As protobuf messages they would cost a gateway one percent of its time.

use bytes::{Buf as _, BufMut as _, Bytes};

const CHECKPOINT_BYTES: usize = 20;

/// Hashes at a position in a prompt's JSON, which is read in the order tools, system text,
/// messages. Both hashes differ by model, adapter and salt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PromptCheckpoint {
    /// The hash of everything before the checkpoint.
    pub prefix: u64,
    /// The hash of the last bytes before the checkpoint. It differs by tenant too.
    pub text: u32,
    /// The number of bytes before the checkpoint.
    pub end: u32,
    /// The number of the tool or the message, counted from 1. It is 0 in other parts.
    pub number: u16,
    pub part: PromptPart,
    pub ends_part: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PromptPart {
    /// A prompt without messages.
    #[default]
    Text = 0,
    Tool = 1,
    System = 2,
    Message = 3,
}

impl PromptCheckpoint {
    pub fn pack(checkpoints: impl ExactSizeIterator<Item = Self>) -> Bytes {
        let mut packed = Vec::with_capacity(checkpoints.len() * CHECKPOINT_BYTES);
        for checkpoint in checkpoints {
            packed.put_u64_le(checkpoint.prefix);
            packed.put_u32_le(checkpoint.text);
            packed.put_u32_le(checkpoint.end);
            packed.put_u16_le(checkpoint.number);
            packed.put_slice(&[checkpoint.part as u8, checkpoint.ends_part.into()]);
        }
        packed.into()
    }

    #[must_use]
    pub fn unpack(packed: &[u8]) -> Vec<Self> {
        let (whole, _) = packed.as_chunks::<CHECKPOINT_BYTES>();
        whole.iter().map(|bytes| Self::unpack_one(bytes)).collect()
    }

    fn unpack_one(mut bytes: &[u8]) -> Self {
        Self {
            prefix: bytes.get_u64_le(),
            text: bytes.get_u32_le(),
            end: bytes.get_u32_le(),
            number: bytes.get_u16_le(),
            part: match bytes.get_u8() {
                1 => PromptPart::Tool,
                2 => PromptPart::System,
                3 => PromptPart::Message,
                _ => PromptPart::Text,
            },
            ends_part: bytes.get_u8() != 0,
        }
    }
}
