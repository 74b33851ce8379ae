//! Differential fuzzing: the decoder and a slow reference decoder must agree on every payload.

#![no_main]

use indexer_ingest::decode::DecodeLimits;
use libfuzzer_sys::fuzz_target;

#[path = "../../tests/decode/collect.rs"]
mod collect;
#[path = "../../tests/decode/reference.rs"]
mod reference;

use collect::decode_batch;
use reference::{Reading, read};

fuzz_target!(|data: &[u8]| {
    // Tags and media are recognised before any limit, so all of them must fit.
    let tight = DecodeLimits {
        events: 3,
        hashes: 4,
        tokens: 6,
        extra_keys: 2,
        text_bytes: 16,
        ..DecodeLimits::DEFAULT
    };
    for limits in [&DecodeLimits::DEFAULT, &tight] {
        let decoded = decode_batch(data, limits);
        match read(data, limits) {
            Reading::TooDeep => {}
            Reading::Unreadable => assert!(decoded.is_err(), "{decoded:?}"),
            Reading::Refused(error) => {
                // As text: a timestamp that is no number equals nothing.
                let found = decoded.map_err(|error| format!("{error:?}"));
                assert_eq!(found, Err(format!("{error:?}")));
            }
            Reading::Read(expected) => assert_eq!(decoded, Ok(expected)),
        }
    }
});
