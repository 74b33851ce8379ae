//! The marks of a prompt, packed for [`Decision::marks`](crate::v1::Decision::marks). As messages
//! they would cost a gateway one percent of its time.

use bytes::{Buf as _, BufMut as _, Bytes};

const MARK_BYTES: usize = 20;

/// A place in a prompt's JSON, in the order tools, system text, messages. Both hashes differ by
/// model, adapter and salt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PromptCheckpoint {
    /// Of all that precedes the mark.
    pub prefix: u64,
    /// Of the last bytes before the mark. It differs by tenant too.
    pub text: u32,
    /// Bytes before the mark.
    pub end: u32,
    /// Of the tool or the message, from 1; otherwise 0.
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
    pub fn pack(marks: impl ExactSizeIterator<Item = Self>) -> Bytes {
        let mut packed = Vec::with_capacity(marks.len() * MARK_BYTES);
        for mark in marks {
            packed.put_u64_le(mark.prefix);
            packed.put_u32_le(mark.text);
            packed.put_u32_le(mark.end);
            packed.put_u16_le(mark.number);
            packed.put_slice(&[mark.part as u8, mark.ends_part.into()]);
        }
        packed.into()
    }

    #[must_use]
    pub fn unpack(packed: &[u8]) -> Vec<Self> {
        let mark = |mut bytes: &[u8]| Self {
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
        };
        packed.chunks_exact(MARK_BYTES).map(mark).collect()
    }
}
