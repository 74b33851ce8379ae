//! A prompt's token ids as a packed protobuf field.
//!
//! With the generated decoder, 7,200 ids cost a scorer about 100 us more than `token_ids_le`, as
//! much as the rest of the request. With this decoder they cost 40 us more.

use bytes::{Buf, BufMut};
use prost::DecodeError;

use super::varints;
use crate::prost_internals::{self, DecodeContext, WireType, uint32};

/// The number of the message's only field.
const IDS: u32 = 1;

/// `kvatlas.v1.TokenIds`: token ids, first to last.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct TokenIds {
    pub ids: Vec<u32>,
}

/// The same as the generated code, except for the decoding of packed runs.
impl prost::Message for TokenIds {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        uint32::encode_packed(IDS, &self.ids, buf);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        if tag != IDS {
            return prost_internals::skip_field(wire_type, tag, buf, ctx);
        }

        if wire_type == WireType::LengthDelimited
            && let Some(consumed) = packed_run(buf.chunk(), &mut self.ids)
        {
            buf.advance(consumed);
            return Ok(());
        }

        // The run is split across chunks, unpacked or malformed. Nothing was consumed yet.
        uint32::merge_repeated(wire_type, &mut self.ids, buf, ctx)
    }

    fn encoded_len(&self) -> usize {
        uint32::encoded_len_packed(IDS, &self.ids)
    }

    fn clear(&mut self) {
        self.ids.clear();
    }
}

/// Appends the ids of the length-prefixed run at the start of `bytes`, and returns the bytes
/// consumed. Returns `None` and appends nothing if the run is incomplete or malformed.
fn packed_run(bytes: &[u8], ids: &mut Vec<u32>) -> Option<usize> {
    let mut rest = bytes;
    let length = usize::try_from(prost_internals::decode_varint(&mut rest).ok()?).ok()?;
    let run = rest.get(..length)?;

    let before = ids.len();
    if varints::append(run, ids).is_none() {
        ids.truncate(before);
        return None;
    }
    Some(bytes.len() - rest.len() + length)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use proptest::prelude::*;
    use prost::Message;

    use super::*;

    /// As the generated code reads it.
    fn generated(bytes: &[u8]) -> Result<Vec<u32>, DecodeError> {
        let (mut ids, mut buf) = (Vec::new(), bytes);
        let ctx = DecodeContext::default();
        while buf.has_remaining() {
            let (tag, wire_type) = prost_internals::decode_key(&mut buf)?;
            match tag {
                IDS => uint32::merge_repeated(wire_type, &mut ids, &mut buf, ctx.clone())?,
                _ => prost_internals::skip_field(wire_type, tag, &mut buf, ctx.clone())?,
            }
        }
        Ok(ids)
    }

    fn id() -> impl Strategy<Value = u32> {
        (any::<u32>(), 0..32_u32).prop_map(|(id, shift)| id >> shift)
    }

    fn wire() -> impl Strategy<Value = Vec<u8>> {
        let ids = prop::collection::vec(id(), 0..40);
        let runs = prop::collection::vec(ids, 0..3).prop_map(|runs| {
            let mut bytes = Vec::new();
            for ids in runs {
                uint32::encode_packed(IDS, &ids, &mut bytes);
                // Numbers that stand alone, and a field of another message.
                uint32::encode(IDS, &7, &mut bytes);
                uint32::encode(2, &9, &mut bytes);
            }
            bytes
        });
        let damage = prop::option::weighted(0.4, (any::<prop::sample::Index>(), any::<u8>()));
        (runs, damage).prop_map(|(mut bytes, damage)| {
            if let Some((place, byte)) = damage
                && !bytes.is_empty()
            {
                let place = place.index(bytes.len());
                bytes[place] = byte;
            }
            bytes
        })
    }

    proptest! {
        #[test]
        fn token_id_decoder_matches_generated_code(
            bytes in wire(),
            cut in any::<prop::sample::Index>(),
        ) {
            let expected = generated(&bytes);
            let read = TokenIds::decode(&bytes[..]).map(|tokens| tokens.ids);
            prop_assert_eq!(&read, &expected);

            // A run may also lie in two pieces.
            let (first, second) = bytes.split_at(cut.index(bytes.len() + 1));
            let pieces = first.chain(second);
            let read = TokenIds::decode(pieces).map(|tokens| tokens.ids);
            prop_assert_eq!(read.ok(), expected.ok());
        }

        #[test]
        fn token_ids_round_trip(ids in prop::collection::vec(id(), 0..40)) {
            let tokens = TokenIds { ids };
            let mut bytes = BytesMut::new();
            tokens.encode(&mut bytes).unwrap();
            prop_assert_eq!(tokens.encoded_len(), bytes.len());
            prop_assert_eq!(TokenIds::decode(bytes), Ok(tokens));
        }
    }

    #[test]
    fn token_id_beyond_32_bits_is_truncated_as_in_protobuf() {
        // 2^32 + 5, in five bytes.
        let bytes = [0x0a, 5, 0x85, 0x80, 0x80, 0x80, 0x10];
        assert_eq!(TokenIds::decode(&bytes[..]).unwrap().ids, [5]);
    }
}
