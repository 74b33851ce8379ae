use common_openai::PrefixHash;
use pool_monitor::EngineMetricsSample;

use super::known::{CROWDED_HASHES, HASHES_MAX};
use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn engine(port: u16) -> Arc<Engine> {
    Engine::at(([10, 0, 0, 1], port).into())
}

fn prompt(hashes: &[u64]) -> PromptHashes {
    let prefix = |(hash, bytes): (&u64, usize)| PrefixHash { bytes, hash: *hash };
    PromptHashes {
        prefixes: hashes.iter().zip(1..).map(prefix).collect(),
        ..PromptHashes::default()
    }
}

fn fact(engine: &Engine, hashes: &[u64], at: Instant) -> ConfirmedPrefix {
    ConfirmedPrefix {
        confirmed_at: at,
        endpoint: Placement::whole(engine.id),
        process_start_ms: Some(7),
        hashes: hashes.to_vec(),
    }
}

fn recalled(
    memory: &PrefixMemory,
    engine: &Engine,
    hashes: &[u64],
    now: Instant,
) -> RememberedMatch {
    let recall = PrefixLookupEndpoint {
        engine,
        placement: Placement::whole(engine.id),
        computed_within: Some(5 * SECOND),
    };
    memory.recall(&prompt(hashes), [recall].into_iter(), now)[0]
}

#[test]
fn pending_prefix_moves_with_its_request_and_is_removed_on_drop() {
    let (memory, engines, now) = (
        PrefixMemory::new(CONFIRMED_TTL),
        [1, 2].map(engine),
        Instant::now(),
    );
    let known = |now| {
        let known = engines.iter().map(|at| recalled(&memory, at, &[1, 9], now));
        Vec::from_iter(known.map(|it| (it.share, it.has_refused)))
    };

    let mut intent = memory.add_pending(&engines[0], None, vec![1, 2], None);
    assert_eq!(known(now), [(0.5, false), (0.0, false)]);

    intent.move_to(&engines[1]);
    assert_eq!(known(now), [(0.0, true), (0.5, false)]);

    drop(intent);
    assert_eq!(known(now + 2 * CONFIRMED_TTL), [(0.0, false); 2]);
    assert!(memory.known().recipients.is_empty());
}

#[test]
fn confirmed_prefix_expires_with_its_ttl_or_an_engine_restart() {
    let (memory, engine, now) = (PrefixMemory::new(SECOND), engine(1), Instant::now());
    memory.restore(&fact(&engine, &[1, 2], now));

    let share = |after: u32| recalled(&memory, &engine, &[1, 2], now + after * SECOND).share;
    assert_eq!([share(5), share(6)], [1.0, 0.0]);

    for (start_ms, expected) in [(None, 1.0), (Some(7), 1.0), (Some(8), 0.0)] {
        let mut sample = EngineMetricsSample::of(Default::default());
        sample.process_start_ms = start_ms;
        engine.sampled(sample);
        assert_eq!(share(0), expected, "{start_ms:?}");
    }

    memory.restore(&fact(&engine, &[3], now + CONFIRMED_TTL + SECOND));
    assert_eq!(Vec::from_iter(memory.known().recipients.keys()), [&3]);
}

/// A vLLM with 1,000 tokens in blocks of 50, which has computed 2,000 for so many prompts in the last 20 s.
fn busy_engine(prompts: u32) -> Arc<Engine> {
    let engine = engine(1);
    let began = Instant::now();
    for (seconds, tokens, prompts) in [(0, 0, 0), (20, 2_000, prompts)] {
        let text = format!(
            "vllm:num_requests_waiting 0\nvllm:num_requests_running 0\nvllm:kv_cache_usage_perc 0\n\
             vllm:cache_config_info{{block_size=\"50\",num_gpu_blocks=\"20\"}} 1\n\
             vllm:request_prefill_time_seconds_count {prompts}\n\
             vllm:request_prefill_kv_computed_tokens_sum {tokens}\n"
        );
        let mut sample = EngineMetricsSample::parse(&text).unwrap();
        sample.sampled_at = began + seconds * SECOND;
        engine.sampled(sample);
    }
    engine
}

#[test]
fn retention_ignores_requests_that_fill_no_block() {
    assert_eq!(retention(&busy_engine(2)), 20 * SECOND);
    assert_eq!(retention(&busy_engine(50)), CONFIRMED_TTL);
}

#[test]
fn prompt_ages_only_from_the_end_of_its_request() {
    let (memory, engine, began) = (PrefixMemory::new(SECOND), busy_engine(2), Instant::now());
    let placement = Placement::whole(engine.id);
    let after = |seconds: u32| {
        let recall = PrefixLookupEndpoint {
            engine: &engine,
            placement,
            computed_within: None,
        };
        let recalled = memory.recall(
            &prompt(&[1]),
            [recall].into_iter(),
            began + seconds * SECOND,
        )[0];
        (recalled.share, recalled.expired_share)
    };

    let mut prefix = memory.begin_use(placement, vec![1]);
    prefix.confirm(&engine, began);
    assert_eq!(after(100), (1.0, 0.0));

    prefix.end(began + 100 * SECOND);
    assert_eq!([119, 121].map(after), [(1.0, 0.0), (0.0, 1.0)]);
}

#[test]
fn turns_of_a_conversation_count_each_key_once() {
    let (memory, engine, now) = (PrefixMemory::new(SECOND), engine(1), Instant::now());

    for turn in 1..=50 {
        memory.restore(&fact(&engine, &Vec::from_iter(0..10 * turn), now));
    }

    assert_eq!(memory.known().confirmed_hashes, 500);
}

#[test]
fn saved_prompt_with_only_some_of_its_keys_is_found() {
    let (memory, engine, now) = (PrefixMemory::new(SECOND), engine(1), Instant::now());

    memory.restore(&fact(&engine, &[1, 3], now));

    assert_eq!(recalled(&memory, &engine, &[1, 2, 3, 4], now).share, 0.75);
}

#[test]
fn prefix_memory_evicts_oldest_first_and_keeps_shared_hashes() {
    let (memory, engine, now) = (PrefixMemory::new(SECOND), engine(1), Instant::now());

    for number in 1..=5 {
        let mut fact = fact(&engine, &[0], now + number * SECOND);
        let own = (u64::from(number)..).step_by(10);
        fact.hashes.extend(own.take(HASHES_MAX / 5 + 1));
        memory.restore(&fact);
    }

    assert!(memory.known().confirmed_hashes <= HASHES_MAX);
    let share = |number| recalled(&memory, &engine, &[0, number], now + 5 * SECOND).share;
    assert_eq!([1, 2, 5].map(share), [0.5, 1.0, 1.0]);
}

#[test]
fn open_streams_do_not_grow_the_prefix_memory_past_its_limit() {
    let (memory, engine, now) = (PrefixMemory::new(SECOND), engine(1), Instant::now());
    let placement = Placement::whole(engine.id);

    let _open_streams = [1, 2, 3].map(|first_key| {
        let keys = (first_key..).step_by(10).take(HASHES_MAX / 3 + 1);
        let mut prefix = memory.begin_use(placement, keys.collect());
        prefix.confirm(&engine, now);
        prefix
    });

    assert!(memory.known().recipients.len() <= HASHES_MAX);
    assert_eq!([1, 2, 3].map(|key| memory.knows(key)), [false, true, true]);
}

#[test]
fn crowded_prefix_memory_keeps_few_keys_of_a_prompt_and_still_finds_its_next_turn() {
    let (memory, engine, now) = (PrefixMemory::new(SECOND), engine(1), Instant::now());
    let queued_keys = (10_000..).take(CROWDED_HASHES).collect();
    let _queued = memory.add_pending(&engine, None, queued_keys, None);

    let pending = memory.add_pending(&engine, None, (0..600).collect(), None);

    assert_eq!(memory.known().recipients.len(), CROWDED_HASHES + 16);
    let next_turn = Vec::from_iter(0..800);
    assert_eq!(recalled(&memory, &engine, &next_turn, now).share, 0.75);

    drop(pending);
    assert_eq!(memory.known().recipients.len(), CROWDED_HASHES);
}

#[test]
fn prefix_evicted_during_its_stream_and_sent_again_ages_from_the_last_end() {
    let (memory, engine, began) = (PrefixMemory::new(SECOND), engine(1), Instant::now());
    let placement = Placement::whole(engine.id);
    let mut long_stream = memory.begin_use(placement, vec![1]);
    long_stream.confirm(&engine, began);

    let later = began + CONFIRMED_TTL + SECOND;
    memory.restore(&fact(&engine, &[2], later));
    assert!(!memory.knows(1));

    memory.restore(&fact(&engine, &[1], later));
    long_stream.end(later + 10 * SECOND);

    let recipient = *memory.known().recipients[&1].iter().next().unwrap();
    let age = recipient.since_used(None, later + 15 * SECOND);
    assert_eq!(age, Some(5 * SECOND));
}

#[test]
fn the_engines_of_a_prompt_are_found_among_many() {
    let (memory, now) = (PrefixMemory::new(SECOND), Instant::now());
    for port in 0..1000 {
        memory.restore(&fact(&engine(port), &[1, 1000 + u64::from(port)], now));
    }
    let mut prompt = prompt(&[1, 1007, 5]);
    prompt.id = Some(1009);

    let found = memory.sent_to(&prompt, 4);

    assert_eq!(found.len(), 4);
    assert_eq!(found[..2], [engine(9).id, engine(7).id]);
    assert_eq!(recalled(&memory, &engine(500), &[1, 1007], now).share, 0.5);
}

#[test]
fn a_prefix_is_forgotten_with_the_last_of_its_engines() {
    let (memory, now) = (PrefixMemory::new(SECOND), Instant::now());
    let ports = [1, 2, 1, 3];
    let intents = ports.map(|port| memory.add_pending(&engine(port), None, vec![7], None));

    let mut intents = intents.into_iter();
    for expected in [[1.0, 1.0, 1.0], [1.0, 0.0, 1.0], [0.0, 0.0, 1.0], [0.0; 3]] {
        assert!(memory.knows(7));
        drop(intents.next());
        let shares = [1, 2, 3].map(|port| recalled(&memory, &engine(port), &[7], now).share);
        assert_eq!(shares, expected);
    }

    assert!(!memory.knows(7));
}
