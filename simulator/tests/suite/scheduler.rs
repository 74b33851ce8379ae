//! Continuous batching: who runs, who waits, who gives up blocks.

use std::time::Duration;

use simulator::engine::{
    ConfigError, Engine, EngineConfig, EngineStepOutput, Extras, Lora, StepCostModel, Submission,
    SubmitError,
};

/// No time passes but one second per step, so steps are easy to count.
const STEPS: StepCostModel = StepCostModel {
    request: 0.0,
    request_per_token: 0.0,
    step: 1.0,
    prefill: 0.0,
    prefill_attention: 0.0,
    decode: 0.0,
    decode_context: 0.0,
};

/// Blocks of 4 tokens, of which 10 can be used.
fn config() -> EngineConfig {
    EngineConfig {
        block_size: 4,
        kv_tokens: 44,
        max_model_len: 40,
        calibration: STEPS,
        ..EngineConfig::default()
    }
}

fn submit(engine: &mut Engine, id: u64, prompt: std::ops::Range<u32>, reply: usize) {
    let submission = Submission {
        id,
        prompt: prompt.collect(),
        reply: vec![7; reply],
        extras: Extras::default(),
        transferred_tokens: 0,
    };
    engine.submit(Duration::ZERO, submission).unwrap();
}

/// Who got a token.
fn step(engine: &mut Engine) -> Vec<u64> {
    outcome(engine)
        .tokens
        .iter()
        .map(|token| token.id)
        .collect()
}

fn outcome(engine: &mut Engine) -> EngineStepOutput {
    engine.step(Duration::ZERO).expect("somebody runs or waits")
}

#[test]
fn requests_beyond_max_loras_wait_without_blocking_others() {
    let mut engine = Engine::new(&EngineConfig {
        max_loras: 1,
        ..config()
    })
    .unwrap();

    for (id, adapter) in [(1, Some(7)), (2, Some(8)), (3, Some(7)), (4, None)] {
        let lora = adapter.map(|id| Lora {
            id,
            name: id.to_string(),
            path: String::new(),
        });
        let submission = Submission {
            id,
            prompt: vec![1, 2, 3],
            reply: vec![7; 2],
            extras: Extras { lora, salt: None },
            transferred_tokens: 0,
        };
        engine.submit(Duration::ZERO, submission).unwrap();
    }

    assert_eq!(step(&mut engine), [1, 3, 4]);
    assert_eq!(step(&mut engine), [1, 3, 4]);
    assert_eq!(step(&mut engine), [2]);
}

#[test]
fn chunked_prefill_shares_steps_with_decoding() {
    let mut engine = Engine::new(&EngineConfig {
        max_num_batched_tokens: 8,
        ..config()
    })
    .unwrap();
    submit(&mut engine, 1, 0..4, 3);
    submit(&mut engine, 2, 100..110, 1);

    // 4 tokens of the first, 4 of the second; then 1 and 6.
    assert_eq!(step(&mut engine), [1]);
    assert_eq!(step(&mut engine), [1, 2]);
    assert_eq!(step(&mut engine), [1]);
    assert!(engine.step(Duration::ZERO).is_none());
}

#[test]
fn max_num_seqs_limits_running_requests() {
    let mut engine = Engine::new(&EngineConfig {
        max_num_seqs: 2,
        ..config()
    })
    .unwrap();
    for id in 1..=3 {
        let first = u32::try_from(id).unwrap() * 100;
        submit(&mut engine, id, first..first + 4, 2);
    }

    let first = outcome(&mut engine);
    assert_eq!((first.load.running, first.load.waiting), (2, 1));
    assert_eq!(step(&mut engine), [1, 2]);
    assert_eq!(step(&mut engine), [3]);
}

#[test]
fn a_prompt_begins_only_if_all_of_it_fits() {
    let mut engine = Engine::new(&EngineConfig {
        max_num_batched_tokens: 20,
        ..config()
    })
    .unwrap();
    submit(&mut engine, 1, 0..16, 2);
    submit(&mut engine, 2, 100..128, 1);

    // Six blocks are free, which is enough for its first chunk but not for its seven blocks.
    let load = outcome(&mut engine).load;
    assert_eq!((load.running, load.waiting, load.deferred), (1, 1, 0));
    assert_eq!(step(&mut engine), [1]);

    engine.step(Duration::from_secs(2));
    let last_chunk = engine.step(Duration::from_secs(3)).unwrap();
    let first = last_chunk.tokens[0].first.unwrap();
    assert_eq!((first.after.as_secs(), first.prefill.as_secs()), (4, 2));
}

#[test]
fn newest_request_is_preempted_and_recomputed() {
    let mut engine = Engine::new(&config()).unwrap();
    submit(&mut engine, 1, 0..16, 12);
    submit(&mut engine, 2, 100..116, 12);

    let mut last_seen = [0; 2];
    let mut preempted_at = None;
    for number in 0.. {
        let Some(outcome) = engine.step(Duration::ZERO) else {
            break;
        };
        for token in &outcome.tokens {
            last_seen[usize::try_from(token.id).unwrap() - 1] += 1;
        }
        if engine.totals().preemptions > 0 && preempted_at.is_none() {
            preempted_at = Some(number);
            assert_eq!(outcome.tokens.len(), 1, "only the first goes on");
            assert_eq!(engine.load().waiting, 1);
        }
    }

    assert!(preempted_at.is_some(), "ten blocks are not enough for both");
    assert_eq!(last_seen, [12, 12], "no token is lost or given twice");
    assert!(engine.load().kv_usage.abs() < f64::EPSILON);
}

#[test]
fn running_requests_blocks_give_prefix_cache_hits() {
    let mut engine = Engine::new(&config()).unwrap();
    submit(&mut engine, 1, 0..10, 5);
    step(&mut engine);

    submit(&mut engine, 2, 0..10, 1);
    let cached: Vec<_> = outcome(&mut engine)
        .tokens
        .iter()
        .filter_map(|token| token.first)
        .map(|first| first.cached_tokens)
        .collect();

    assert_eq!(cached, [8]);
}

#[test]
fn abort_removes_running_waiting_and_arriving_requests() {
    let mut engine = Engine::new(&EngineConfig {
        max_num_seqs: 1,
        ..config()
    })
    .unwrap();
    submit(&mut engine, 1, 0..10, 5);
    submit(&mut engine, 2, 20..30, 5);
    step(&mut engine);
    submit(&mut engine, 3, 40..50, 5);

    for id in [1, 2, 3] {
        assert!(engine.abort(id), "{id} runs, waits or comes");
        assert!(!engine.abort(id));
    }

    assert!(engine.step(Duration::ZERO).is_none());
    assert!(engine.load().kv_usage.abs() < f64::EPSILON);
}

#[test]
fn submit_refuses_empty_overlong_and_excess_requests() {
    let mut engine = Engine::new(&EngineConfig {
        max_waiting: 1,
        ..config()
    })
    .unwrap();
    let mut ask = |prompt: usize, reply: usize| {
        let submission = Submission {
            id: 1,
            prompt: vec![1; prompt],
            reply: vec![7; reply],
            extras: Extras::default(),
            transferred_tokens: 0,
        };
        engine.submit(Duration::ZERO, submission)
    };

    assert_eq!(ask(0, 1), Err(SubmitError::EmptyPrompt));
    assert_eq!(ask(1, 0), Err(SubmitError::EmptyReply));
    let long = ask(39, 2).unwrap_err();
    assert!(long.to_string().contains("prompt (39) and reply (2)"));

    assert_eq!(ask(39, 1), Ok(()));
    assert_eq!(ask(1, 1), Err(SubmitError::Full { limit: 1 }));
}

#[test]
fn engine_refuses_too_small_cache_and_zero_block_size() {
    let refused = Engine::new(&EngineConfig {
        max_model_len: 41,
        ..config()
    });
    let expected = ConfigError::ModelTooLong {
        max_model_len: 41,
        room: 40,
    };
    assert_eq!(refused.err(), Some(expected));

    let zero = Engine::new(&EngineConfig {
        block_size: 0,
        ..config()
    });
    assert_eq!(
        zero.err(),
        Some(ConfigError::Zero {
            field: "block_size"
        })
    );
}
