//! The decoder beside the slow one of `reference.rs`: the same payloads are accepted,
//! and they say the same, errors included. Every payload is also decoded through vectors that all
//! payloads share.
//!
//! Seeds are fixed, so a failure is the same everywhere; the fuzz target `reference`
//! goes on where these end.

use bytes::Bytes;
use indexer_ingest::decode::{DecodeLimits, ScratchBuffers};

use crate::collect::decode_batch;
use crate::noise::Noise;
use crate::reference::{Reading, read};
use crate::{recordings, reuse, sglang, vllm};

/// So that some payloads go beyond each limit. Tags and media are recognised by their
/// first bytes, before any limit, so all of them must fit.
const TIGHT: DecodeLimits = DecodeLimits {
    events: 3,
    hashes: 4,
    tokens: 6,
    extra_keys: 2,
    text_bytes: 16,
    ..DecodeLimits::DEFAULT
};

/// What became of the payloads.
#[derive(Debug, Default)]
struct Tally {
    whole: u32,
    with_errors: u32,
    refused: u32,
    unreadable: u32,
    too_deep: u32,
}

impl Tally {
    fn compare(&mut self, payload: &[u8], limits: &DecodeLimits, spare: &mut ScratchBuffers) {
        let decoded = decode_batch(payload, limits);
        reuse::compare(payload, limits, spare);
        match read(payload, limits) {
            Reading::TooDeep => self.too_deep += 1,
            Reading::Unreadable => {
                assert!(decoded.is_err(), "{payload:02x?}: {decoded:?}");
                self.unreadable += 1;
            }
            // As text: a timestamp that is no number equals nothing.
            Reading::Refused(error) => {
                let expected = format!("{error:?}");
                let found = decoded.map_err(|error| format!("{error:?}"));
                assert_eq!(found, Err(expected), "{payload:02x?}");
                self.refused += 1;
            }
            Reading::Read(expected) => {
                let errors = expected.errors.len();
                assert_eq!(decoded.as_ref(), Ok(&expected), "{payload:02x?}");
                match errors {
                    0 => self.whole += 1,
                    _ => self.with_errors += 1,
                }
            }
        }
    }
}

fn encoded() -> Vec<Bytes> {
    let payloads = vllm::payloads().chain(sglang::payloads());
    payloads.map(Bytes::from).collect()
}

#[test]
fn decoder_matches_reference_on_mixed_messages() {
    let payloads = encoded();
    let (mut tally, mut spare) = (Tally::default(), ScratchBuffers::default());

    for seed in 0..8_000 {
        let mut noise = Noise::new(seed);
        let [payload, other] = [0; 2].map(|_| &payloads[noise.below(payloads.len())]);
        let limits = if seed % 3 == 0 {
            TIGHT
        } else {
            DecodeLimits::DEFAULT
        };
        tally.compare(&noise.mix(payload, other), &limits, &mut spare);
    }

    // Or the messages tell nothing.
    assert!(tally.whole > 800, "{tally:?}");
    assert!(tally.with_errors > 1_600, "{tally:?}");
    assert!(tally.refused > 100, "{tally:?}");
    assert_eq!(tally.too_deep, 0, "{tally:?}");
}

#[test]
fn decoder_matches_reference_on_damaged_recordings() {
    let encoded = vllm::payloads().chain(sglang::payloads()).map(Bytes::from);
    let payloads: Vec<_> = recordings::live_payloads()
        .into_iter()
        .chain(encoded)
        .collect();
    let (mut tally, mut spare) = (Tally::default(), ScratchBuffers::default());

    for (seed, payload) in (0..).zip(&payloads) {
        tally.compare(payload, &DecodeLimits::DEFAULT, &mut spare);
        if payload.len() > 4096 {
            continue;
        }

        let mut noise = Noise::new(seed);
        for _ in 0..4 {
            let other = &payloads[noise.below(payloads.len())];
            let damaged = noise.damage(payload, other);
            tally.compare(&damaged, &DecodeLimits::DEFAULT, &mut spare);
        }
    }

    assert!(tally.whole > 1_500, "{tally:?}");
    assert!(tally.with_errors > 100, "{tally:?}");
    assert!(tally.refused > 10, "{tally:?}");
    assert!(tally.unreadable > 1_000, "{tally:?}");
}

#[test]
fn decoder_matches_reference_on_fuzz_corpus() {
    let corpus = concat!(env!("CARGO_MANIFEST_DIR"), "/fuzz/corpus/batch");
    let (mut tally, mut spare) = (Tally::default(), ScratchBuffers::default());
    for file in std::fs::read_dir(corpus).unwrap() {
        let payload = std::fs::read(file.unwrap().path()).unwrap();
        tally.compare(&payload, &DecodeLimits::DEFAULT, &mut spare);
        tally.compare(&payload, &TIGHT, &mut spare);
    }
    assert!(tally.whole > 10, "{tally:?}");
}

#[test]
fn decoder_and_reference_skip_deeply_nested_values() {
    let (mut tally, mut spare) = (Tally::default(), ScratchBuffers::default());
    for depth in [1_usize, 30, 400, 5_000] {
        for head in [
            &b"\x91"[..],
            b"\x81\xa1k",
            b"\xdc\x00\x01",
            b"\xdf\x00\x00\x00\x01\xc0",
        ] {
            let deep = [head.repeat(depth), vec![0xc3]].concat();
            // Beside the events, as an event, and as a field that no version knows.
            for (before, after) in [
                (&b"\x94\x01\x90\xc0"[..], &b""[..]),
                (b"\x92\x01\x92", b"\x91\xb0AllBlocksCleared"),
                (b"\x92\x01\x91\x82\xa4type\xb0AllBlocksCleared\xa3new", b""),
            ] {
                let payload = [before, &deep, after].concat();
                tally.compare(&payload, &DecodeLimits::DEFAULT, &mut spare);
            }
        }
    }

    // The tree ends at 512 levels; the decoder has no such end.
    assert_eq!((tally.unreadable, tally.too_deep), (0, 12), "{tally:?}");

    let payload = Bytes::from([&b"\x94\x01\x90\xc0"[..], &[0x91; 5_000], b"\xc0"].concat());
    assert_eq!(
        decode_batch(&payload, &DecodeLimits::DEFAULT)
            .unwrap()
            .unknown_fields,
        1
    );
}

#[test]
fn reserved_byte_is_accepted_inside_a_value_and_refused_as_a_value() {
    let (mut tally, mut spare) = (Tally::default(), ScratchBuffers::default());
    let batch_with_unknown_field = |value: &[u8]| [b"\x94\x01\x90\xc0", value].concat();

    let nan32: &[u8] = b"\xca\x7f\xc0\x00\xc1";
    let nan64 = b"\xcb\x7f\xf8\x00\x00\x00\x00\x00\xc1";
    let integer = b"\xcc\xc1";
    let invalid_utf8 = b"\xa1\xc1";
    let byte_string = b"\xc4\x01\xc1";
    for value in [nan32, nan64, integer, invalid_utf8, byte_string] {
        let payload = batch_with_unknown_field(value);
        tally.compare(&payload, &DecodeLimits::DEFAULT, &mut spare);
    }
    assert_eq!(tally.whole, 5, "{tally:?}");

    // Alone, and in an array after a NaN.
    for value in [&b"\xc1"[..], b"\x92\xca\x7f\xc0\x00\x00\xc1"] {
        let payload = batch_with_unknown_field(value);
        tally.compare(&payload, &DecodeLimits::DEFAULT, &mut spare);
    }
    assert_eq!(tally.unreadable, 2, "{tally:?}");
}

/// `[ts, [event]]`, with the event packed into a byte string. The event's last field is
/// `innermost` inside 1,000 arrays.
fn batch_with_deep_packed_event(innermost: &[u8]) -> Vec<u8> {
    let head = b"\x82\xa4type\xb0AllBlocksCleared\xa3new";
    let event = [&head[..], &[0x91; 1_000], innermost].concat();
    let length = u16::try_from(event.len()).unwrap().to_be_bytes();
    [&b"\x92\x01\x91\xc5"[..], &length, &event].concat()
}

#[test]
fn packed_event_too_deep_for_the_reference_is_decoded_unless_damaged() {
    let (mut tally, mut spare) = (Tally::default(), ScratchBuffers::default());
    let mut events_and_errors = |innermost: &[u8]| {
        let payload = batch_with_deep_packed_event(innermost);
        tally.compare(&payload, &DecodeLimits::DEFAULT, &mut spare);
        let decoded = decode_batch(&payload, &DecodeLimits::DEFAULT).unwrap();
        (decoded.batch.events.len(), decoded.errors.len())
    };

    assert_eq!(events_and_errors(b"\xc0"), (1, 0), "a nil");
    assert_eq!(events_and_errors(b"\xc1"), (0, 1), "the reserved byte");
    assert_eq!(events_and_errors(b""), (0, 1), "a truncated event");
    assert_eq!(tally.too_deep, 3, "{tally:?}");
}
