//! What a trace says of the blocks that a query's candidates lack.

use proto_api::v1::PrefixTrace;
use proto_api::v1::prefix_trace::Obstacle;
use proto_api::{Input, ScoreQuery};
use proto_model::{Change, GroupNeeds, Medium};
use scorer_server::{ModelSettings, ModelsSettings, ScorerSettings};
use serde_json::json;

use crate::common::groups::{group, publish_groups};
use crate::common::trust::reason_of_miss;
use crate::common::{World, publisher, recorded_model, space, stored, tokens};

const BLOCK: u32 = 4;
const CANDIDATE: &str = "10.0.0.1:80";
const OTHER: &str = "10.0.0.2:80";

async fn world_with_tokenizer() -> World {
    let models = vec![ModelSettings {
        name: "m".to_owned(),
        source: Some(recorded_model()),
        ..ModelSettings::default()
    }];
    World::with(ModelsSettings { models }, ScorerSettings::default()).await
}

async fn publish(world: &World, engine: &str, change: Change) {
    let space = space("m", None, BLOCK);
    world
        .publish(&publisher(engine, 0), &space, vec![change])
        .await;
}

fn computed(prompt: &[u32]) -> Change {
    stored(&space("m", None, BLOCK), prompt, Medium::Gpu)
}

fn evicted(prompt: &[u32], kept_blocks: usize) -> Change {
    let Change::Stored { blocks, .. } = computed(prompt) else {
        unreachable!()
    };
    Change::Removed {
        medium: Medium::Gpu,
        group: 0,
        hashes: blocks[kept_blocks..]
            .iter()
            .map(|block| block.hash)
            .collect(),
    }
}

/// An engine with a Mamba model computes the prompt, and keeps a state after `state_at` tokens.
async fn publish_hybrid(world: &World, engine: &str, prompt: &[u32], state_at: usize) {
    let states = (
        group(1, GroupNeeds::State),
        &[state_at / BLOCK as usize][..],
    );
    publish_groups(world, &publisher(engine, 0), prompt, &[states]).await;
}

/// Asks as a picker does.
async fn trace_of(world: &World, input: Input) -> PrefixTrace {
    let query = ScoreQuery {
        candidates: vec![CANDIDATE.parse().expect("an address")],
        held_prefix_only: true,
        include_trace: true,
        ..ScoreQuery::new("m", input)
    };
    world
        .score(query)
        .await
        .expect("scored")
        .trace
        .expect("a trace")
}

#[tokio::test]
async fn trace_shows_a_prefix_as_unseen_then_held_elsewhere_then_evicted() {
    let world = World::new().await;
    let prompt = tokens(1, 41);
    let held_past_unseen = async || {
        let trace = trace_of(&world, Input::Tokens(prompt.clone())).await;
        assert!(!trace.engine_ended);
        [trace.held_tokens, trace.past_tokens, trace.unseen_tokens]
    };

    publish(&world, CANDIDATE, computed(&prompt[..8])).await;
    assert_eq!(held_past_unseen().await, [8, 0, 32]);
    publish(&world, OTHER, computed(&prompt[..32])).await;
    assert_eq!(held_past_unseen().await, [32, 0, 8]);
    publish(&world, OTHER, evicted(&prompt[..32], 3)).await;
    assert_eq!(held_past_unseen().await, [12, 32, 8]);
}

#[tokio::test]
async fn trace_shows_attention_blocks_beyond_the_longest_hit_of_any_engine() {
    let world = World::new().await;
    let prompt = tokens(1, 40);
    let held_past_attention = async || {
        let trace = trace_of(&world, Input::Tokens(prompt.clone())).await;
        assert!(trace.hybrid);
        [trace.held_tokens, trace.past_tokens, trace.attention_tokens]
    };

    publish_hybrid(&world, CANDIDATE, &prompt[..16], 8).await;
    assert_eq!(held_past_attention().await, [8, 0, 16]);
    publish_hybrid(&world, OTHER, &prompt[..24], 12).await;
    assert_eq!(held_past_attention().await, [12, 0, 24]);

    // The prompt's last block is computed in any case.
    publish_hybrid(&world, "10.0.0.3:80", &prompt, 36).await;
    assert_eq!(held_past_attention().await, [36, 0, 0]);
}

#[tokio::test]
async fn trace_finds_the_only_hit_among_many_holders_of_attention_blocks() {
    let world = World::new().await;
    let prompt = tokens(1, 33);
    publish_hybrid(&world, CANDIDATE, &prompt[..8], 8).await;
    for engine in 1..=70 {
        let state_at = if engine == 70 { 32 } else { 8 };
        let address = format!("10.0.1.{engine}:80");
        publish_hybrid(&world, &address, &prompt[..32], state_at).await;
    }

    let trace = trace_of(&world, Input::Tokens(prompt)).await;

    assert_eq!(trace.held_tokens, 32);
}

#[tokio::test]
async fn miss_at_a_vllm_without_the_state_has_the_reason_hybrid_state() {
    let world = World::new().await;
    let first_question = tokens(1, 40);
    publish_hybrid(&world, CANDIDATE, &first_question, 40).await;
    let second_question = [&first_question[..32], &tokens(2, 9)].concat();

    let reason = reason_of_miss(&world, second_question, CANDIDATE).await;

    assert_eq!(reason, "hybrid_state");
}

#[tokio::test]
async fn trace_distinguishes_a_cleared_cache_from_an_eviction() {
    let world = World::new().await;
    let prompt = tokens(1, 41);
    publish(&world, CANDIDATE, computed(&prompt[..32])).await;

    // Blocks that only move to the CPU tier are not evicted.
    let offloaded = stored(&space("m", None, BLOCK), &prompt[..32], Medium::Cpu);
    publish(&world, CANDIDATE, offloaded).await;
    publish(&world, CANDIDATE, evicted(&prompt[..32], 0)).await;
    publish(&world, CANDIDATE, Change::Cleared { medium: None }).await;

    let trace = trace_of(&world, Input::Tokens(prompt)).await;
    assert_eq!((trace.past_tokens, trace.engine_ended), (32, true));
}

#[tokio::test]
async fn trace_of_a_text_prompt_covers_its_whole_evicted_prefix() {
    let text: String = (0..2_000)
        .map(|number| format!("word {number}\n"))
        .collect();
    let whole = ScoreQuery {
        include_token_ids: true,
        ..ScoreQuery::new("m", Input::Text(text.clone()))
    };
    let other_scorer = world_with_tokenizer().await;
    let prompt = other_scorer.score(whole).await.expect("scored").token_ids;

    let world = world_with_tokenizer().await;
    publish(&world, CANDIDATE, computed(&prompt[..3_000])).await;
    publish(&world, CANDIDATE, evicted(&prompt[..3_000], 0)).await;

    let trace = trace_of(&world, Input::Text(text)).await;
    assert_eq!(trace.past_tokens, 3_000);
    assert!(
        (trace.unseen_tokens as usize) < prompt.len() / 2,
        "{trace:?}"
    );
}

#[tokio::test]
async fn trace_names_why_a_request_is_not_cacheable() {
    let world = world_with_tokenizer().await;
    #[rustfmt::skip]
    let table = [
        (json!({"prompt": "a b c", "prompt_logprobs": 0}), Obstacle::PromptLogprobs),
        (json!({"prompt": "a b c", "truncate_prompt_tokens": 2}), Obstacle::Truncated),
        (json!({"prompt": [1, 2, 3], "truncate_prompt_tokens": 2}), Obstacle::Truncated),
        (json!({"prompt": "a b c", "truncate_prompt_tokens": 99}), Obstacle::Unspecified),
        (json!({"prompt": ["a", "b"]}), Obstacle::SeveralPrompts),
    ];

    for (body, expected) in table {
        let trace = trace_of(&world, Input::Completion(body.to_string().into())).await;
        assert_eq!(trace.obstacle(), expected, "{body}");
    }
}
