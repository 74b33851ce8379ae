//! The forms that an event can take, and what each of them means.

use indexer_ingest::decode::{BlockStored, CacheSpecKind, DecodeLimits, ExtraKeys};
use proto_model::{EngineHash, ExtraKey, Medium, Timestamp};

use crate::collect::{Decoded, EngineEvent, decode_batch};
use crate::fabric::{Value, payload, stored_array, stored_with};

fn decode(event: Value) -> Decoded {
    let decoded = decode_batch(&payload(vec![event]), &DecodeLimits::default()).unwrap();
    assert_eq!(decoded.errors, []);
    decoded
}

fn stored(event: Value) -> BlockStored {
    match decode(event).batch.events.remove(0) {
        EngineEvent::BlockStored(stored) => *stored,
        other => panic!("{other:?}"),
    }
}

#[test]
fn unknown_fields_are_skipped_and_counted() {
    let mut values = stored_array(12);
    values.extend([Value::text("new"), Value::Map(vec![])]);
    assert_eq!(decode(Value::Array(values)).unknown_fields, 2);
    let map = stored_with("new_in_next_version", Value::Array(vec![Value::Nil; 20]));
    assert_eq!(decode(map).unknown_fields, 1);
}

#[test]
fn map_event_without_optional_fields_gets_defaults() {
    let pairs = vec![
        ("block_hashes", Value::numbers(&[7])),
        ("token_ids", Value::numbers(&[1, 2])),
        ("block_size", Value::Unsigned(2)),
        // Last, though engines send it first.
        ("type", Value::text("BlockStored")),
    ];

    let stored = stored(Value::map(pairs));

    assert_eq!(stored.extra_keys, ExtraKeys::Published(vec![]));
    assert_eq!(stored.medium, Medium::Gpu);
    assert_eq!(
        (stored.lora_id, stored.lora_name, stored.spec_kind),
        (None, None, None)
    );
}

#[test]
fn unused_fields_are_skipped_whatever_their_value() {
    let plain = stored(stored_with("locality", Value::Nil));
    let long = Value::text(&"s".repeat(100_000));
    for field in ["session_id", "locality", "ownership", "object_key"] {
        for value in [long.clone(), Value::Array(vec![Value::Nil])] {
            assert_eq!(stored(stored_with(field, value)), plain, "{field}");
        }
    }
}

#[test]
fn extra_keys_are_exempt_from_text_length_limit() {
    let long = "s".repeat(100_000);
    let text = || Value::text(&long);
    let item = Value::Array(vec![text(), Value::Unsigned(1)]);
    let keys = vec![
        ExtraKey::Text(long.clone()),
        ExtraKey::Item {
            identifier: long.clone(),
            offset: 1,
        },
    ];

    let lists = Value::Array(vec![Value::Array(vec![text(), item])]);
    assert_eq!(extras(lists), ExtraKeys::Published(vec![keys]));
}

#[test]
fn only_full_attention_kinds_are_prefix_complete() {
    let kind = |text| stored(stored_with("kv_cache_spec_kind", Value::text(text))).spec_kind;
    for text in ["full_attention", "mla_attention", "sink_full_attention"] {
        assert!(kind(text).unwrap().is_prefix_complete(), "{text}");
    }

    for text in [
        "sliding_window",
        "sliding_window_mla",
        "mamba",
        "chunked_local_attention",
        "encoder_only_attention",
        "cross_attention",
    ] {
        let kind = kind(text).unwrap();
        assert!(
            !kind.is_prefix_complete() && !matches!(kind, CacheSpecKind::Other(_)),
            "{text}"
        );
    }

    assert_eq!(kind("unknown"), None);
    let other = kind("ring_attention").unwrap();
    assert_eq!(other, CacheSpecKind::Other("ring_attention".into()));
    assert!(!other.is_prefix_complete());
}

fn extras(lists: Value) -> ExtraKeys {
    stored(stored_with("extra_keys", lists)).extra_keys
}

#[test]
fn tagged_extra_keys_decode_like_untagged_ones() {
    let text = Value::text;
    let lists = Value::Array(vec![Value::Array(vec![
        Value::Array(vec![text("lora"), text("adapter"), text("/path")]),
        Value::Array(vec![text("mm"), text("id"), Value::Signed(-3)]),
        // An item whose identifier happens to be a tag.
        Value::Array(vec![text("mm"), Value::Unsigned(4)]),
        Value::Array(vec![text("cache_salt"), text("salt")]),
        Value::Array(vec![text("prompt_embeds"), Value::Bytes(vec![1, 2])]),
    ])]);

    let keys = vec![
        ExtraKey::Text("adapter".into()),
        ExtraKey::Item {
            identifier: "id".into(),
            offset: -3,
        },
        ExtraKey::Item {
            identifier: "mm".into(),
            offset: 4,
        },
        ExtraKey::Text("salt".into()),
        ExtraKey::Bytes(vec![1, 2]),
    ];
    assert_eq!(extras(lists), ExtraKeys::Published(vec![keys]));
}

#[test]
fn all_nil_extra_keys_decode_to_an_empty_list() {
    let lists = Value::Array(vec![Value::Nil; 5]);
    assert_eq!(extras(lists), ExtraKeys::Published(vec![]));
}

#[test]
fn multimodal_field_before_group_idx_is_skipped_in_array_events() {
    let items = Value::Array(vec![Value::map(vec![("mm_hash", Value::Unsigned(1))])]);
    for items in [items, Value::Nil] {
        let mut values = stored_array(12);
        values.insert(9, items);
        let decoded = decode(Value::Array(values));
        assert_eq!(decoded.unknown_fields, 0);
        let EngineEvent::BlockStored(stored) = &decoded.batch.events[0] else {
            panic!()
        };
        assert_eq!(stored.group_idx, Some(0));
        assert_eq!(stored.spec_kind, Some(CacheSpecKind::FullAttention));
    }
}

#[test]
fn nil_group_does_not_shift_later_array_fields() {
    let mut values = stored_array(9);
    values.extend([Value::Nil, Value::Nil, Value::Unsigned(64)]);
    let stored = stored(Value::Array(values));
    assert_eq!((stored.group_idx, stored.sliding_window), (None, Some(64)));
}

#[test]
fn clear_event_carries_its_medium() {
    let cleared = EngineEvent::AllBlocksCleared {
        medium: Some(Medium::Cpu),
    };
    let tag = ("type", Value::text("AllBlocksCleared"));
    let map = Value::map(vec![tag, ("medium", Value::text("CPU"))]);
    assert_eq!(decode(map).batch.events, std::slice::from_ref(&cleared));
    let array = Value::Array(vec![Value::text("AllBlocksCleared"), Value::text("CPU")]);
    assert_eq!(decode(array).batch.events, [cleared]);
}

#[test]
fn chunks_require_matching_hash_token_and_extra_key_counts() {
    let one_hash_too_many = stored(stored_with("block_hashes", Value::numbers(&[7, 8])));
    assert!(one_hash_too_many.chunks().is_none());
    let no_hash = stored(stored_with("block_hashes", Value::Array(vec![])));
    assert!(no_hash.chunks().is_none());
    let salts = Value::Array(vec![Value::Array(vec![Value::text("s")]); 2]);
    assert!(stored(stored_with("extra_keys", salts)).chunks().is_none());
}

#[test]
fn mooncake_store_event_decodes() {
    let event = Value::map(vec![
        ("event_id", Value::Unsigned(1)),
        ("timestamp", Value::Unsigned(1_763_600_000_000)),
        ("event_type", Value::text("stored")),
        ("type", Value::text("BlockStored")),
        ("model_name", Value::text("m")),
        ("block_size", Value::Nil),
        ("additional_salt", Value::Nil),
        ("lora_name", Value::Nil),
        ("tenant_id", Value::text("default")),
        ("backend_id", Value::text("b")),
        ("medium", Value::text("cpu")),
        ("dp_rank", Value::Unsigned(0)),
        ("object_key", Value::text("k")),
        ("group_id", Value::Nil),
        ("seq_hashes", Value::numbers(&[7])),
        ("block_hashes", Value::Array(vec![])),
        ("base_block_idx", Value::Nil),
        ("parent_hash", Value::Unsigned(6)),
        ("token_ids", Value::Nil),
    ]);
    let millis = Value::Unsigned(1_763_600_000_250);
    let payload = Value::Array(vec![millis, Value::Array(vec![event]), Value::Nil]).encode();

    let decoded = decode_batch(&payload, &DecodeLimits::default()).unwrap();

    assert_eq!((decoded.errors.len(), decoded.unknown_fields), (0, 0));
    assert_eq!(decoded.batch.timestamp, Timestamp(1_763_600_000_250_000));
    assert_eq!(decoded.batch.data_parallel_rank, None);
    let EngineEvent::BlockStored(stored) = &decoded.batch.events[0] else {
        panic!()
    };
    assert_eq!(stored.medium, Medium::Cpu);
    assert_eq!(stored.block_hashes, [EngineHash(7)]);
    assert_eq!(stored.parent_block_hash, Some(EngineHash(6)));
    assert_eq!((stored.token_ids.len(), stored.block_size), (0, 0));
}

#[test]
fn batch_decodes_as_array_or_map_with_optional_fields() {
    let event = || Value::Array(vec![Value::Array(vec![Value::text("AllBlocksCleared")])]);
    let time = || Value::Float(2.5);

    for (batch, rank, unknown) in [
        (Value::Array(vec![time(), event()]), None, 0),
        (Value::Array(vec![time(), event(), Value::Nil]), None, 0),
        (
            Value::Array(vec![time(), event(), Value::Unsigned(3)]),
            Some(3),
            0,
        ),
        (
            Value::Array(vec![time(), event(), Value::Unsigned(3), Value::Nil]),
            Some(3),
            1,
        ),
        (
            Value::map(vec![("ts", time()), ("events", event())]),
            None,
            0,
        ),
        (
            Value::map(vec![
                ("new", Value::Nil),
                ("data_parallel_rank", Value::Unsigned(3)),
                ("events", event()),
                ("ts", time()),
            ]),
            Some(3),
            1,
        ),
    ] {
        let decoded = decode_batch(&batch.encode(), &DecodeLimits::default()).unwrap();

        assert_eq!(decoded.batch.timestamp, Timestamp(2_500_000));
        assert_eq!(decoded.batch.data_parallel_rank, rank);
        assert_eq!(
            decoded.batch.events,
            [EngineEvent::AllBlocksCleared { medium: None }]
        );
        assert_eq!(decoded.unknown_fields, unknown);
    }
}

#[test]
fn heartbeat_is_an_empty_batch() {
    let decoded = decode_batch(&payload(vec![]), &DecodeLimits::default()).unwrap();
    assert!(decoded.batch.events.is_empty() && decoded.errors.is_empty());
}
