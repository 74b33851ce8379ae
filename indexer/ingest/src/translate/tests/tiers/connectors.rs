//! The events of real connectors.

use std::time::Duration;

use super::*;

/// LMCache's three stores, which are an hour apart.
fn recorded(algorithm: &str) -> Vec<Vec<u8>> {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../testdata/lmcache/events.jsonl"
    );
    let mut payloads = Vec::new();
    for line in std::fs::read_to_string(path).unwrap().lines() {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        let hex = line["payload"].as_str().unwrap();
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        if line["algorithm"] == algorithm {
            payloads.push((0..hex.len()).step_by(2).map(byte).collect());
        }
    }
    payloads
}

fn prompt() -> Vec<u32> {
    (0..80).collect()
}

fn branch() -> Vec<u32> {
    (0..16).chain(100..140).collect()
}

fn set_lifetime(pipeline: &mut Pipeline, cpu: Duration) {
    let lifetimes = MediumLifetimes {
        cpu,
        ..MediumLifetimes::default()
    };
    pipeline.context.offloaded = OffloadedLimits::new(lifetimes, 1 << 20);
}

fn with_gpu_block(size: u32) -> Pipeline {
    let mut pipeline = Pipeline::plain();
    pipeline.send(&[store("GPU", &[1], size, &prompt()[..size as usize])]);
    pipeline
}

#[test]
fn lmcache_chunks_are_chained_across_stores_and_ingestors() {
    for (gpu_size, restarts) in [(4, false), (4, true), (16, false), (32, false)] {
        let mut pipeline = with_gpu_block(gpu_size);
        for payload in recorded("builtin") {
            if restarts {
                pipeline.restart_ingestor();
            }
            pipeline.send_payload(&payload);
        }

        assert_eq!(pipeline.cached(Medium::Cpu, 16, &prompt()), 80);
        assert_eq!(pipeline.cached(Medium::Cpu, 16, &branch()), 48);
        assert_eq!(pipeline.keys_on(Medium::Cpu).len(), 7);
        assert_eq!(pipeline.state.stats().parked, 0, "partial chunks");
        assert_eq!(pipeline.keys_on(Medium::Gpu).len(), 1);
        assert_eq!(pipeline.trust(), Trust::Exact);
        assert_eq!(pipeline.context.findings.list(), []);
    }
}

#[test]
fn lmcache_chunk_with_unrecoverable_parent_is_a_finding() {
    let mut pipeline = with_gpu_block(4);
    set_lifetime(&mut pipeline, Duration::ZERO);
    for payload in recorded("sha256_cbor") {
        pipeline.send_payload(&payload);
    }

    assert_eq!(pipeline.cached(Medium::Cpu, 16, &prompt()), 48);
    assert_eq!(pipeline.keys_on(Medium::Cpu).len(), 3);
    assert_eq!(pipeline.trust(), Trust::Exact);
    assert!(
        pipeline
            .only_finding()
            .fix
            .contains("pre_caching_hash_algorithm")
    );
}

#[test]
fn lmcache_chunk_expires_unless_a_descendant_is_stored() {
    let mut pipeline = with_gpu_block(4);
    set_lifetime(&mut pipeline, Duration::from_secs(5_000));
    for payload in recorded("builtin") {
        pipeline.send_payload(&payload);
    }

    let an_hour_later = Value::Array(vec![1_700_014_400.into(), Value::Array(vec![])]);
    pipeline.send_payload(&packed(&an_hour_later));
    assert_eq!(pipeline.cached(Medium::Cpu, 16, &branch()), 48);
    assert_eq!(pipeline.cached(Medium::Cpu, 16, &prompt()), 16);
}

#[test]
fn block_and_chunk_with_same_hash_are_independent_in_either_order() {
    let tokens = &prompt()[..16];
    let blocks = store("GPU", &[1, 2, 3, 4], 4, tokens);
    let hidden = store("CPU", &[2, 4], 8, tokens);
    let published = with(hidden.clone(), "extra_keys", vec![Value::Nil; 2]);

    for chunks in [hidden, published] {
        for events in [[blocks.clone(), chunks.clone()], [chunks, blocks.clone()]] {
            let mut pipeline = Pipeline::plain();
            pipeline.send(&events);
            assert_eq!(pipeline.cached(Medium::Cpu, 8, tokens), 16);

            pipeline.send(&[removal("CPU", &[4])]);
            assert_eq!(pipeline.cached(Medium::Gpu, 4, tokens), 16);
            pipeline.send(&[removal("GPU", &[4, 3, 2, 1])]);
            assert_eq!(pipeline.cached(Medium::Cpu, 8, tokens), 8);
            assert_eq!(pipeline.trust(), Trust::Exact);
        }
    }
}

/// As `StorageEventPublisher` of llm-d's storage backend 0.22 packs it.
fn storage_event(medium: &str) -> Value {
    Value::Binary(packed(&Value::Array(vec![
        "BlockStored".into(),
        Value::Array(vec![1.into()]),
        0.into(),
        Value::Array(vec![]),
        0.into(),
        Value::Nil,
        medium.into(),
    ])))
}

#[test]
fn shared_storage_is_indexed_where_its_hashes_have_keys() {
    for medium in ["SHARED_STORAGE", "OBJECT_STORE"] {
        let mut engine = with_gpu_block(4);
        engine.send(&[storage_event(medium)]);
        assert_eq!(engine.cached(Medium::Remote, 4, &prompt()), 4);

        let mut model = ModelSettings::new("m");
        let mut by_content = Pipeline::new(medium, model.clone());
        by_content.send(&[storage_event(medium)]);
        assert!(by_content.only_finding().seen.contains("llm-d"));

        model.profile = Profile::Engine;
        model.block_size = Some(4);
        let mut by_hash = Pipeline::new(medium, model);
        by_hash.send(&[storage_event(medium)]);
        assert_eq!(by_hash.keys_on(Medium::Remote).len(), 1);
        by_hash.send(&[removal(medium, &[1])]);
        assert_eq!(by_hash.keys_on(Medium::Remote).len(), 0);
    }
}

#[test]
fn malformed_tier_event_is_a_finding_and_keeps_trust() {
    let copy = || store("CPU", &[1], 0, &[]);
    let cases = [
        (
            store("CPU", &[2], 4, &[1, 2]),
            "another number of tokens",
            1,
        ),
        (store("TAPE", &[2], 0, &[]), "unknown medium \"TAPE\"", 1),
        (with(copy(), "group_idx", 7), "in KV-cache group 7", 1),
        (with(copy(), "kv_cache_spec_kind", "mamba"), "do not fit", 1),
        (with(copy(), "block_size", "four"), "invalid store", 1),
        (event("BlockRemoved", "CPU"), "blocks were dropped", 0),
    ];

    for (odd, words, copies_left) in cases {
        let mut pipeline = with_gpu_block(4);
        pipeline.send(&[copy(), odd]);

        let seen = pipeline.only_finding().seen;
        assert!(seen.contains(words), "{seen}");
        assert_eq!(pipeline.keys_on(Medium::Cpu).len(), copies_left);
        assert_eq!(pipeline.trust(), Trust::Exact);
    }
}

#[test]
fn invalid_event_that_may_concern_the_gpu_lowers_trust() {
    for invalid in [event("BlockRemoved", "GPU"), Value::Nil] {
        let mut pipeline = with_gpu_block(4);
        pipeline.send(&[invalid]);
        assert_eq!(pipeline.trust(), Trust::Suspect);
    }
}

#[test]
fn vllm_clear_keeps_disk_blocks_despite_sglang_medium_name() {
    let mut pipeline = Pipeline::plain();
    let block = with(
        store("GPU", &[1], 1, &[0]),
        "kv_cache_spec_kind",
        "full_attention",
    );
    pipeline.send(&[block, store("CPU", &[1], 0, &[])]);
    pipeline.send(&[store("DISK", &[1], 0, &[])]);

    pipeline.send(&[Value::Array(vec!["AllBlocksCleared".into()])]);
    assert_eq!(pipeline.keys_on(Medium::Disk).len(), 1);
}

#[test]
fn gpu_clear_raises_suspect_trust_to_partial_despite_orphans_in_storage() {
    let mut pipeline = with_gpu_block(4);
    pipeline.send(&[store("STORAGE", &[7, 8], 0, &[]), Value::Nil]);
    assert_eq!(pipeline.trust(), Trust::Suspect);

    pipeline.send(&[event("AllBlocksCleared", "GPU")]);
    assert_eq!(pipeline.trust(), Trust::Partial);
}

#[test]
fn an_engine_with_only_an_unknown_medium_is_suspect() {
    let mut pipeline = Pipeline::plain();
    for _ in 0..8 {
        pipeline.send(&[store("NPU", &[1], 1, &[0])]);
    }
    assert_eq!(pipeline.trust(), Trust::Suspect);
}

#[test]
fn short_first_prompts_do_not_decide_the_chunk_size() {
    let mut pipeline = with_gpu_block(16);
    let tokens = [7; 256];
    for size in [48_u32, 112, 208, 256] {
        pipeline.send(&[store("cpu", &[size.into()], size, &tokens[..size as usize])]);
    }

    assert_eq!(pipeline.cached(Medium::Cpu, 256, &tokens), 256);
    assert_eq!(pipeline.keys_on(Medium::Cpu).len(), 1);
}

#[test]
fn offloaded_sliding_window_block_may_precede_its_gpu_block() {
    let window = |hashes: &[u64], token| {
        let event = with(
            store("GPU", hashes, 4, &[token; 8]),
            "kv_cache_spec_kind",
            "sliding_window",
        );
        with(event, "kv_cache_spec_sliding_window", 8)
    };
    let mut pipeline = Pipeline::plain();

    pipeline.send(&[window(&[1, 2], 1)]);
    pipeline.send(&[store("CPU", &[3, 4], 0, &[])]);
    pipeline.send(&[window(&[3, 4], 2)]);

    assert_eq!(pipeline.keys_on(Medium::Cpu).len(), 2);
}

#[test]
fn tier_finding_ends_when_gpu_only_is_set() {
    let mut pipeline = with_gpu_block(4);
    for payload in recorded("sha256_cbor") {
        pipeline.send_payload(&payload);
    }
    pipeline.only_finding();

    let gpu_only = ModelSettings {
        gpu_only: true,
        ..ModelSettings::new("m")
    };
    let model = Models::new(&[gpu_only]).resolve("m");
    pipeline.translator.set_model(model, &pipeline.context);

    assert_eq!(pipeline.context.findings.list(), []);
}

#[test]
fn tier_finding_ends_when_the_engine_restarts() {
    let mut pipeline = with_gpu_block(4);
    for payload in recorded("sha256_cbor") {
        pipeline.send_payload(&payload);
    }
    pipeline.only_finding();

    run(&mut pipeline.translator, &pipeline.context, 0, &[]);

    assert_eq!(pipeline.context.findings.list(), []);
}
