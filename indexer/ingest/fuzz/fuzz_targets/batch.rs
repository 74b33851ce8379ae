//! Payloads: what decodes must be consistent, and tight limits must hold.

#![no_main]

use indexer_ingest::decode::DecodeLimits;
use libfuzzer_sys::fuzz_target;

#[path = "../../tests/decode/collect.rs"]
mod collect;

use collect::{EngineEvent, decode_batch};

fuzz_target!(|data: &[u8]| {
    if let Ok(decoded) = decode_batch(data, &DecodeLimits::default()) {
        assert!(decoded.batch.events.len() + decoded.errors.len() <= data.len());
        decoded.batch.events.iter().for_each(check);
        for error in &decoded.errors {
            assert!(!error.to_string().is_empty());
        }
    }
    let tight = DecodeLimits {
        events: 4,
        hashes: 4,
        tokens: 64,
        extra_keys: 2,
        text_bytes: 16,
        decoded_bytes: 4096,
        ..DecodeLimits::default()
    };
    if let Ok(decoded) = decode_batch(data, &tight) {
        assert!(decoded.batch.events.len() + decoded.errors.len() <= tight.events);
        for event in &decoded.batch.events {
            if let EngineEvent::BlockStored(stored) = event {
                assert!(stored.block_hashes.len() <= tight.hashes);
                assert!(stored.token_ids.len() <= tight.tokens);
            }
        }
    }
});

fn check(event: &EngineEvent) {
    let EngineEvent::BlockStored(stored) = event else {
        return;
    };
    let Some(chunks) = stored.chunks() else {
        return;
    };
    assert_eq!(chunks.len(), stored.block_hashes.len());
    let mut tokens = 0;
    for chunk in chunks {
        assert_eq!(chunk.tokens.len(), stored.block_size as usize);
        assert_eq!(chunk.lookahead.len(), stored.lookahead_tokens as usize);
        tokens += chunk.tokens.len();
    }
    assert_eq!(tokens, stored.token_ids.len());
}
