//! The tiers that vLLM's `AllBlocksCleared` empties.

use super::*;

fn cleared() -> Value {
    Value::Map(vec![("type".into(), "AllBlocksCleared".into())])
}

/// A prompt of two blocks.
fn on_gpu(prompt: u32) -> Value {
    let hash = u64::from(prompt) * 10;
    store("GPU", &[hash, hash + 1], 4, &[prompt; 8])
}

fn placeholder(prompt: u32) -> Value {
    store("CPU", &[u64::from(prompt) * 10], 0, &[])
}

fn self_describing(prompt: u32) -> Value {
    let event = store("CPU", &[u64::from(prompt) * 10], 4, &[prompt; 4]);
    with(event, "kv_cache_spec_kind", "full_attention")
}

fn mooncake(prompt: u32) -> Value {
    store("cpu", &[u64::from(prompt) * 10], 4, &[prompt; 4])
}

fn lmcache_in_process(prompt: u32) -> Value {
    store("cpu", &[prompt.into()], 8, &[prompt; 8])
}

fn lmcache_server(prompt: u32) -> Value {
    store("CPU", &[prompt.into()], 8, &[prompt; 8])
}

type TierStore = fn(u32) -> Value;

const OWN: [TierStore; 2] = [placeholder, self_describing];
const EXTERNAL: [TierStore; 3] = [mooncake, lmcache_in_process, lmcache_server];

fn filled(offloaded: TierStore) -> Pipeline {
    let mut pipeline = Pipeline::plain();
    pipeline.send(&[on_gpu(1), offloaded(1), store("STORAGE", &[10], 0, &[])]);
    assert_eq!(pipeline.keys_on(Medium::Cpu).len(), 1);
    pipeline
}

#[test]
fn vllm_clear_drops_its_own_cpu_tier_and_keeps_storage() {
    for offloaded in OWN {
        let mut pipeline = filled(offloaded);

        pipeline.send(&[cleared()]);

        assert_eq!(pipeline.keys_on(Medium::Cpu).len(), 0);
        assert_eq!(pipeline.keys_on(Medium::Disk).len(), 1);
        assert_eq!(pipeline.trust(), Trust::Exact);
    }
}

#[test]
fn vllm_clear_keeps_lmcache_and_mooncake_also_at_a_new_ingestor() {
    for (offloaded, is_new) in EXTERNAL
        .into_iter()
        .flat_map(|it| [(it, false), (it, true)])
    {
        let mut pipeline = filled(offloaded);
        if is_new {
            pipeline.restart_ingestor();
        }

        pipeline.send(&[cleared(), on_gpu(2)]);
        pipeline.send(&[offloaded(2)]);

        assert_eq!(pipeline.keys_on(Medium::Cpu).len(), 2, "{}", offloaded(1));
    }
}

#[test]
fn vllm_clear_keeps_a_cpu_tier_that_lmcache_shares_with_vllm() {
    let mut pipeline = filled(placeholder);
    pipeline.send(&[lmcache_server(1)]);

    pipeline.send(&[cleared()]);

    assert_eq!(pipeline.cached(Medium::Cpu, 8, &[1; 8]), 8);
}

#[test]
fn vllm_clear_keeps_a_cpu_tier_that_is_declared_as_shared() {
    let mut pipeline = filled(self_describing);
    pipeline.context.is_cpu_tier_shared = true;

    pipeline.send(&[cleared()]);

    assert_eq!(pipeline.keys_on(Medium::Cpu).len(), 1);
}

#[test]
fn new_ingestor_drops_vllms_cpu_tier_with_its_next_store() {
    for offloaded in OWN {
        let mut pipeline = filled(offloaded);
        pipeline.restart_ingestor();

        pipeline.send(&[cleared(), on_gpu(2)]);
        pipeline.send(&[on_gpu(3)]);
        pipeline.send(&[offloaded(2)]);
        pipeline.send(&[offloaded(3)]);

        let cached = [1, 2, 3].map(|prompt| pipeline.cached(Medium::Cpu, 4, &[prompt; 4]));
        assert_eq!(cached, [0, 4, 4]);
    }
}

/// Translates a message whose changes the store takes from elsewhere, or not yet.
fn overhear(pipeline: &mut Pipeline, sequence: u64, events: &[Value]) -> Vec<Change> {
    let payload = packed(&Value::Array(vec![1.into(), events.to_vec().into()]));
    let received = read(sequence, &payload);
    let pending = pipeline.translator.translate(received, &pipeline.context);
    pending.message.changes
}

#[test]
fn vllms_cpu_tier_is_dropped_if_the_store_takes_the_clear_from_a_newer_ingestor() {
    let mut pipeline = filled(placeholder);
    let clear = [cleared(), on_gpu(2)];
    overhear(&mut pipeline, 1, &clear);
    let older = pipeline.restart_ingestor();

    pipeline.send(&clear);
    pipeline.translator = older;
    pipeline.send(&[placeholder(2)]);

    let cached = [1, 2].map(|prompt| pipeline.cached(Medium::Cpu, 4, &[prompt; 4]));
    assert_eq!(cached, [0, 4]);
}

#[test]
fn store_behind_a_gap_does_not_clear_what_the_replay_returns() {
    let mut pipeline = filled(placeholder);
    pipeline.send(&[cleared(), on_gpu(2), on_gpu(3)]);

    let live = overhear(&mut pipeline, 3, &[placeholder(3)]);
    let replayed = overhear(&mut pipeline, 2, &[placeholder(2)]);

    assert!(
        matches!(live[..], [Change::StoredByHash { .. }]),
        "{live:?}"
    );
    assert!(matches!(replayed[0], Change::Cleared { .. }));
}
