//! Reusing the decoder's buffers carries no data from one payload into the next.

use indexer_ingest::decode::{DecodeLimits, ScratchBuffers};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::collect::{EngineEvent, decode_batch, decode_with};
use crate::fabric::{Value, payload, stored_with};

/// Vectors that other payloads have used change nothing, errors included.
pub(crate) fn compare(bytes: &[u8], limits: &DecodeLimits, spare: &mut ScratchBuffers) {
    match (
        decode_with(bytes, limits, spare),
        decode_batch(bytes, limits),
    ) {
        // As text: a timestamp that is no number equals nothing.
        (Err(used), Err(fresh)) => assert_eq!(format!("{used:?}"), format!("{fresh:?}")),
        (used, fresh) => assert_eq!(used, fresh),
    }
}

fn number() -> impl Strategy<Value = (u32, Value)> {
    let wide = |shift: u32| any::<u32>().prop_map(move |number| number >> shift);
    let number = prop_oneof![wide(0), wide(8), wide(16), wide(24), wide(26)];
    number.prop_flat_map(|number| {
        let unsigned = Value::Unsigned(u64::from(number));
        let signed = Value::Wide(i64::from(number));
        prop_oneof![4 => Just((number, unsigned)), 1 => Just((number, signed))]
    })
}

proptest! {
    #[test]
    fn token_ids_of_all_widths_round_trip(numbers in vec(number(), 0..200)) {
        let (expected, values): (Vec<u32>, Vec<Value>) = numbers.into_iter().unzip();
        let bytes = payload(vec![stored_with("token_ids", Value::Array(values))]);
        let decoded = decode_batch(&bytes, &DecodeLimits::default()).unwrap();
        let [EngineEvent::BlockStored(stored)] = &decoded.batch.events[..] else {
            panic!("expected one store, got {:?}", decoded.batch.events);
        };
        prop_assert_eq!(&stored.token_ids, &expected);
    }

    #[test]
    fn reused_buffers_leak_nothing_into_the_next_message(
        tokens in vec(vec(any::<u32>(), 0..40), 1..6),
        cut in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let mut spare = ScratchBuffers::default();
        for tokens in tokens {
            let ids: Vec<u64> = tokens.iter().copied().map(u64::from).collect();
            let event = || stored_with("token_ids", Value::numbers(&ids));
            let mut bytes = payload(vec![event(), event()]);
            compare(&bytes, &DecodeLimits::DEFAULT, &mut spare);

            let at = cut.index(bytes.len());
            bytes[at] = byte;
            compare(&bytes, &DecodeLimits::DEFAULT, &mut spare);

            bytes.truncate(at);
            compare(&bytes, &DecodeLimits::DEFAULT, &mut spare);
        }
    }
}

#[test]
fn duplicate_events_key_uses_the_last_list() {
    let cleared = || Value::Array(vec![Value::Array(vec![Value::text("AllBlocksCleared")])]);
    let batch = Value::Map(vec![
        (Value::text("ts"), Value::Unsigned(1)),
        (Value::text("events"), cleared()),
        (Value::text("events"), Value::Array(vec![])),
    ]);
    let bytes = batch.encode();
    let decoded = decode_batch(&bytes, &DecodeLimits::DEFAULT).unwrap();
    assert!(decoded.batch.events.is_empty());
}
