//! The deltas of one revision, with a faster decoder.
//!
//! The generated decoder takes each number from the connection's buffer, and grows each list of keys
//! step by step. This one runs the same code on a slice, with lists that have their capacity.

use bytes::{Buf, BufMut};
use prost::DecodeError;

use crate::prost_internals::{self, DecodeContext, WireType, message, uint64};
use crate::v1::delta::Change;
use crate::v1::{BlocksChanged, Delta, Fingerprint};

/// Field numbers of `Changes`.
const REVISION: u32 = 1;
const APPLIED_AT_MS: u32 = 2;
const DELTAS: u32 = 3;
const MORE: u32 = 4;
const FINGERPRINT: u32 = 5;

/// Field numbers of `Delta`.
const STORED: u32 = 3;
const REMOVED: u32 = 4;

/// `kvatlas.v1.Changes`, whose definition describes the fields.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Changes {
    pub revision: u64,
    pub applied_at_ms: u64,
    pub deltas: Vec<Delta>,
    pub more: bool,
    pub fingerprint: Option<Fingerprint>,
}

impl prost::Message for Changes {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        if self.revision != 0 {
            uint64::encode(REVISION, &self.revision, buf);
        }
        if self.applied_at_ms != 0 {
            uint64::encode(APPLIED_AT_MS, &self.applied_at_ms, buf);
        }
        message::encode_repeated(DELTAS, &self.deltas, buf);
        if self.more {
            prost_internals::bool::encode(MORE, &self.more, buf);
        }
        message::encode_repeated(FINGERPRINT, self.fingerprint.as_slice(), buf);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        match tag {
            REVISION => uint64::merge(wire_type, &mut self.revision, buf, ctx),
            APPLIED_AT_MS => uint64::merge(wire_type, &mut self.applied_at_ms, buf, ctx),
            DELTAS => append_delta(wire_type, &mut self.deltas, buf, ctx),
            MORE => prost_internals::bool::merge(wire_type, &mut self.more, buf, ctx),
            FINGERPRINT => {
                let fingerprint = self.fingerprint.get_or_insert_default();
                message::merge(wire_type, fingerprint, buf, ctx)
            }
            _ => prost_internals::skip_field(wire_type, tag, buf, ctx),
        }
    }

    fn encoded_len(&self) -> usize {
        let number = |tag, value: u64| match value {
            0 => 0,
            _ => uint64::encoded_len(tag, &value),
        };
        number(REVISION, self.revision)
            + number(APPLIED_AT_MS, self.applied_at_ms)
            + message::encoded_len_repeated(DELTAS, &self.deltas)
            + number(MORE, self.more.into())
            + message::encoded_len_repeated(FINGERPRINT, self.fingerprint.as_slice())
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

fn append_delta(
    wire_type: WireType,
    deltas: &mut Vec<Delta>,
    buf: &mut impl Buf,
    ctx: DecodeContext,
) -> Result<(), DecodeError> {
    let mut rest = buf.chunk();
    let Some((tag, length)) = peek_delta(rest) else {
        return message::merge_repeated(wire_type, deltas, buf, ctx);
    };

    // Decoding merges into a change of the same kind.
    let blocks = || BlocksChanged {
        keys: Vec::with_capacity(length / size_of::<u64>()),
        ..BlocksChanged::default()
    };
    let position = deltas.len();
    deltas.push(Delta::default());
    let delta = &mut deltas[position];
    match tag {
        STORED => delta.change = Some(Change::Stored(blocks())),
        REMOVED => delta.change = Some(Change::Removed(blocks())),
        _ => {}
    }
    message::merge(wire_type, delta, &mut rest, ctx)?;

    let consumed = buf.chunk().len() - rest.len();
    buf.advance(consumed);
    Ok(())
}

/// The first field number and the length of the delta that `bytes` begin with. `None` if the delta is
/// empty, malformed or not whole.
fn peek_delta(mut bytes: &[u8]) -> Option<(u32, usize)> {
    let length = usize::try_from(prost_internals::decode_varint(&mut bytes).ok()?).ok()?;
    let (tag, _) = prost_internals::decode_key(&mut bytes.get(..length)?).ok()?;
    Some((tag, length))
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[derive(Clone, PartialEq, Message)]
    struct DerivedChanges {
        #[prost(uint64, tag = "1")]
        revision: u64,
        #[prost(uint64, tag = "2")]
        applied_at_ms: u64,
        #[prost(message, repeated, tag = "3")]
        deltas: Vec<Delta>,
        #[prost(bool, tag = "4")]
        more: bool,
        #[prost(message, optional, tag = "5")]
        fingerprint: Option<Fingerprint>,
    }

    fn example() -> Vec<u8> {
        let blocks = |count| BlocksChanged {
            holder: 7,
            medium: 1,
            keys: (0..count).collect(),
        };
        let changes = [
            Some(Change::Stored(blocks(20))),
            Some(Change::Removed(blocks(1))),
            None,
            Some(Change::LeaseEnded(3)),
        ];
        let generated = DerivedChanges {
            revision: 300,
            applied_at_ms: 5,
            deltas: changes.map(|change| Delta { change }).into(),
            more: true,
            fingerprint: Some(Fingerprint::default()),
        };
        generated.encode_to_vec()
    }

    /// With the length that the message reports.
    fn encoded_again<M: Message + Default>(bytes: impl Buf) -> Option<Vec<u8>> {
        Some(M::decode(bytes).ok()?.encode_length_delimited_to_vec())
    }

    #[test]
    fn changes_decoder_matches_generated_code_on_split_and_damaged_input() {
        let whole = example();
        for position in 0..whole.len() {
            let (front, back) = whole.split_at(position);
            assert_eq!(
                encoded_again::<Changes>(front.chain(back)),
                encoded_again::<DerivedChanges>(&whole[..])
            );

            for bit in 0..8 {
                let mut damaged = whole.clone();
                damaged[position] ^= 1 << bit;
                for bytes in [&damaged[..], front] {
                    assert_eq!(
                        encoded_again::<Changes>(bytes),
                        encoded_again::<DerivedChanges>(bytes)
                    );
                }
            }
        }
    }
}
