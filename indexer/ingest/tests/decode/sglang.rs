//! What SGLang's own code encodes comes out as it was meant.

use indexer_ingest::decode::{BlockStored, DecodeLimits, ExtraKeys};
use proto_model::engine::hash_of_tokens;
use proto_model::{EngineHash, ExtraKey, Medium};

use crate::collect::{EngineEvent, decode_batch};
use crate::vllm;

const DATA: &str = include_str!("../../../../testdata/sglang/events.jsonl");

/// The events of a case in each version that has it, oldest version first.
fn recorded(case: &str) -> Vec<Vec<EngineEvent>> {
    let lines = DATA.lines().map(|line| {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        (line["case"] == case, vllm::payload(&line))
    });
    let wanted = lines.filter(|(wanted, _)| *wanted);
    let events = wanted.map(|(_, payload)| {
        let decoded = decode_batch(&payload, &DecodeLimits::default()).unwrap();
        assert_eq!((decoded.errors, decoded.unknown_fields), (vec![], 0));
        decoded.batch.events
    });
    let versions: Vec<_> = events.collect();
    assert!(!versions.is_empty(), "{case}");
    versions
}

pub(crate) fn payloads() -> impl Iterator<Item = Vec<u8>> {
    let lines = DATA.lines().map(|line| serde_json::from_str(line).unwrap());
    lines.map(|line| vllm::payload(&line))
}

fn stores(events: &[EngineEvent]) -> impl Iterator<Item = &BlockStored> {
    events.iter().filter_map(|event| match event {
        EngineEvent::BlockStored(stored) => Some(&**stored),
        _ => None,
    })
}

/// Hash, tokens and lookahead of each block.
fn blocks(events: &[EngineEvent]) -> Vec<(u64, Vec<u32>, Vec<u32>)> {
    let chunks = stores(events).flat_map(|stored| stored.chunks().unwrap());
    chunks
        .map(|chunk| {
            (
                chunk.hash.0,
                chunk.tokens.to_vec(),
                chunk.lookahead.to_vec(),
            )
        })
        .collect()
}

#[test]
fn token_pairs_decode_to_tokens_and_lookahead() {
    for events in recorded("pairs") {
        let expected = [
            (0x21, vec![1, 2, 3, 4], vec![5]),
            (0x22, vec![5, 6, 7, 8], vec![9]),
            (0x23, vec![9, 10, 11, 12], vec![13]),
        ];
        assert_eq!(blocks(&events), expected);
        assert!(stores(&events).all(|stored| stored.extra_keys == ExtraKeys::Published(vec![])));
    }
}

#[test]
fn tokens_alone_have_no_lookahead() {
    for events in recorded("tokens") {
        let expected = [
            (0x11, vec![1, 2, 3, 4], vec![]),
            (0x12, vec![5, 6, 7, 8], vec![]),
            (0x13, vec![9, 10, 11, 12], vec![]),
        ];
        assert_eq!(blocks(&events), expected);
    }
}

/// So old versions can be told.
#[test]
fn hashes_up_to_0_5_5_are_of_the_blocks_own_tokens() {
    for events in recorded("unchained") {
        let mut stores = stores(&events);
        assert!(stores.all(|stored| stored.block_hashes == [hash_of_tokens(&stored.token_ids)]));
    }
}

#[test]
fn a_salt_belongs_to_the_first_block() {
    let versions = recorded("salt");
    assert_eq!(versions.len(), 2, "as metadata, and as a field");
    for events in versions {
        let salt = ExtraKey::Text("tenant".into());
        let keys: Vec<_> = stores(&events).map(|stored| &stored.extra_keys).collect();
        assert_eq!(keys, [&ExtraKeys::Published(vec![vec![salt], vec![]])]);
    }
}

#[test]
fn adapter_name_is_decoded() {
    for events in recorded("adapter") {
        let names: Vec<_> = stores(&events)
            .map(|stored| stored.lora_name.as_deref())
            .collect();
        assert_eq!(names, [Some("my-adapter")]);
    }
}

#[test]
fn host_copies_removals_and_flushes_decode() {
    for events in recorded("host copy, removal, flush") {
        assert!(stores(&events).all(|stored| stored.medium == Medium::Cpu && stored.by_sglang));
        let [.., EngineEvent::BlockRemoved(removed), cleared] = &events[..] else {
            panic!("{events:?}");
        };
        assert_eq!(removed.block_hashes, [0x21, 0x22].map(EngineHash));
        assert_eq!(removed.medium, Medium::Gpu);
        assert_eq!(*cleared, EngineEvent::AllBlocksCleared { medium: None });
    }
}
