//! What vLLM's own classes encode comes out as it was meant.

use indexer_ingest::decode::{BlockRemoved, BlockStored, CacheSpecKind, DecodeLimits, ExtraKeys};
use proto_model::{EngineHash, ExtraKey, Medium};
use rmpv::Value as Packed;
use serde_json::Value;

use crate::collect::{EngineEvent, decode_batch};

const DATA: &str = include_str!("../../../../testdata/vllm/events.jsonl");

fn lines() -> impl Iterator<Item = Value> {
    DATA.lines().map(|line| serde_json::from_str(line).unwrap())
}

/// The bytes of a payload in hexadecimal.
pub(crate) fn payload(line: &Value) -> Vec<u8> {
    unhex(&line["payload"])
}

fn unhex(digits: &Value) -> Vec<u8> {
    let digits = digits.as_str().unwrap().as_bytes();
    let bytes = digits
        .chunks(2)
        .map(|two| std::str::from_utf8(two).unwrap());
    bytes
        .map(|two| u8::from_str_radix(two, 16).unwrap())
        .collect()
}

pub(crate) fn payloads() -> impl Iterator<Item = Vec<u8>> {
    lines().map(|line| payload(&line))
}

fn list<T>(value: &Value, one: impl Fn(&Value) -> T) -> Vec<T> {
    value.as_array().into_iter().flatten().map(one).collect()
}

fn number<T: TryFrom<u64>>(value: &Value) -> Option<T> {
    value.as_u64().and_then(|number| T::try_from(number).ok())
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

fn hash(value: &Value) -> EngineHash {
    let digest = || u64::from_be_bytes(*unhex(&value["hex"]).last_chunk().unwrap());
    let signed = value.as_i64().map(|signed| signed as u64);
    EngineHash(value.as_u64().or(signed).unwrap_or_else(digest))
}

fn medium(value: &Value) -> Medium {
    match value.as_str() {
        Some("CPU") => Medium::Cpu,
        Some("STORAGE") => Medium::Disk,
        _ => Medium::Gpu,
    }
}

fn extra_key(value: &Value) -> ExtraKey {
    match value {
        Value::String(text) => ExtraKey::Text(text.clone()),
        Value::Array(item) => ExtraKey::Item {
            identifier: text(&item[0]).unwrap(),
            offset: item[1].as_i64().unwrap(),
        },
        _ => ExtraKey::Bytes(unhex(&value["hex"])),
    }
}

fn extra_keys(lists: &Value, medium: Medium) -> ExtraKeys {
    if lists.is_null() && medium != Medium::Gpu {
        return ExtraKeys::NotPublished;
    }
    let mut lists = list(lists, |keys| list(keys, extra_key));
    if lists.iter().all(Vec::is_empty) {
        lists.clear();
    }
    ExtraKeys::Published(lists)
}

fn kind(value: &Value) -> Option<CacheSpecKind> {
    match value.as_str()? {
        "full_attention" => Some(CacheSpecKind::FullAttention),
        "sliding_window" => Some(CacheSpecKind::SlidingWindow),
        "mamba" => Some(CacheSpecKind::Mamba),
        "unknown" => None,
        other => Some(CacheSpecKind::Other(other.to_owned())),
    }
}

/// What the decoder should make of the event.
fn meant(event: &Value) -> EngineEvent {
    let medium = medium(&event["medium"]);
    let block_hashes = list(&event["block_hashes"], hash);
    let group_idx = number(&event["group_idx"]);
    match event["type"].as_str().unwrap() {
        "AllBlocksCleared" => EngineEvent::AllBlocksCleared { medium: None },
        "BlockRemoved" => EngineEvent::BlockRemoved(BlockRemoved {
            block_hashes,
            medium,
            group_idx,
            spec_kind: None,
        }),
        _ => {
            let lookahead = &event["lookahead_token_ids"];
            let tokens = |list_of: &Value| list(list_of, |token| number(token).unwrap());
            EngineEvent::BlockStored(Box::new(BlockStored {
                block_hashes,
                parent_block_hash: Some(&event["parent_block_hash"])
                    .filter(|parent| !parent.is_null())
                    .map(hash),
                token_ids: tokens(&event["token_ids"]),
                block_size: number(&event["block_size"]).unwrap(),
                lora_id: event["lora_id"].as_i64(),
                lora_name: text(&event["lora_name"]),
                medium,
                extra_keys: extra_keys(&event["extra_keys"], medium),
                group_idx,
                spec_kind: kind(&event["kv_cache_spec_kind"]),
                sliding_window: number(&event["kv_cache_spec_sliding_window"]),
                lookahead_tokens: lookahead.get(0).map_or(0, |_| 1),
                lookahead_token_ids: list(lookahead, tokens).concat(),
                by_sglang: false,
                by_external_cache: false,
            }))
        }
    }
}

#[test]
fn vllm_events_decode_to_their_recorded_values() {
    for line in lines() {
        let decoded = decode_batch(&payload(&line), &DecodeLimits::DEFAULT).unwrap();
        assert_eq!((decoded.errors, decoded.unknown_fields), (vec![], 0));
        assert_eq!(decoded.batch.events, list(&line["events"], meant));
    }
}

/// Until 0.23 events were arrays, to which versions only ever appended.
#[test]
fn shorter_event_arrays_of_older_vllm_decode() {
    const SINCE: [(usize, &str); 6] = [
        (7, "medium"),
        (8, "lora_name"),
        (9, "extra_keys"),
        (10, "group_idx"),
        (11, "kv_cache_spec_kind"),
        (12, "kv_cache_spec_sliding_window"),
    ];

    for line in lines().filter(|line| line["version"] == "0.23.0") {
        for length in 6..=12 {
            let mut batch = rmpv::decode::read_value(&mut &payload(&line)[..]).unwrap();
            let Packed::Array(fields) = &mut batch else {
                panic!("{batch}");
            };
            let Packed::Array(events) = &mut fields[1] else {
                panic!("{batch}");
            };

            let mut said = line["events"].clone();
            for (event, said) in events.iter_mut().zip(said.as_array_mut().unwrap()) {
                if let (Packed::Array(values), "BlockStored") =
                    (event, said["type"].as_str().unwrap())
                {
                    values.truncate(length);
                    for (_, field) in SINCE.iter().filter(|(since, _)| *since > length) {
                        said[*field] = Value::Null;
                    }
                }
            }
            let mut shorter = Vec::new();
            rmpv::encode::write_value(&mut shorter, &batch).unwrap();

            let mut expected = list(&said, meant);
            for event in &mut expected {
                if let (EngineEvent::BlockStored(stored), 0..9) = (event, length) {
                    stored.extra_keys = ExtraKeys::NotPublished;
                }
            }

            let decoded = decode_batch(&shorter, &DecodeLimits::DEFAULT).unwrap();
            assert_eq!(decoded.batch.events, expected, "{length}");
        }
    }
}
