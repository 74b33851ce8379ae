//! What engines do not reuse although it is there: hybrid models, drafting, the
//! prompt's last token.

use crate::common::groups::{group, publish_groups};
use crate::common::grpc::serve;
use crate::common::routes::Route;
use crate::common::{World, publisher, reusable, space, stored, tokens};
use proto_api::v1::ListEndpointsRequest;
use proto_api::v1::Trust;
use proto_api::v1::index_client::IndexClient;
use proto_api::{Input, ScoreQuery};
use proto_model::{GroupNeeds, KeySpace, Medium};
use scorer_server::{ModelSettings, ModelsSettings, ScorerSettings};
use serde_json::json;

/// Tokens reused of each of the prompt's beginnings of 1, 2, ... blocks, with one
/// more token behind.
async fn reused(world: &World, prompt: &[u32]) -> Vec<u32> {
    let mut reused = Vec::new();
    for blocks in 1..=prompt.len() / 4 {
        let mut asked = prompt[..blocks * 4].to_vec();
        asked.push(7);
        let answer = world.score_tokens("m", asked).await;
        let endpoint = answer.endpoints.first();
        if let Some(endpoint) = endpoint {
            assert_eq!(endpoint.matched_blocks * 4, endpoint.reusable_tokens);
            assert_eq!(endpoint.trust(), Trust::Exact);
        }
        reused.push(endpoint.map_or(0, |endpoint| endpoint.reusable_tokens));
    }
    reused
}

#[tokio::test]
async fn reuse_ends_at_the_limit_of_a_native_request() {
    let (world, prompt) = (World::new().await, tokens(1, 17));
    publish_groups(&world, &publisher("10.0.0.1", 0), &prompt, &[]).await;

    for (limit, expected) in [(0, 0), (3, 0), (8, 8), (11, 8), (99, 16)] {
        let body = json!({"kvatlas_reuse_limit": limit, "prompt": prompt});
        let query = ScoreQuery::new("m", Input::Completion(body.to_string().into()));

        let answer = world.score(query).await.unwrap();

        let reused: u32 = reusable(&answer).iter().map(|(_, tokens)| tokens).sum();
        assert_eq!(reused, expected, "limit {limit}");
    }
}

#[tokio::test]
async fn hybrid_reuse_ends_at_the_last_cached_state() {
    let (world, prompt) = (World::new().await, tokens(1, 24));
    let state = group(1, GroupNeeds::State);
    let engine = publisher("10.0.0.1:8000", 0);
    publish_groups(&world, &engine, &prompt, &[(state, &[2, 5])]).await;
    assert_eq!(reused(&world, &prompt).await, [0, 8, 8, 8, 20, 20]);
}

#[tokio::test]
async fn sliding_window_reuse_needs_the_whole_window_cached() {
    let (world, prompt) = (World::new().await, tokens(1, 32));
    // Six tokens: of the next token's window five are before it, in two blocks.
    let window = group(0, GroupNeeds::Window(6));
    let engine = publisher("10.0.0.1:8000", 0);
    publish_groups(&world, &engine, &prompt, &[(window, &[1, 4, 6, 7])]).await;
    assert_eq!(reused(&world, &prompt).await, [4, 4, 4, 4, 4, 4, 28, 28]);
}

#[tokio::test]
async fn hybrid_reuse_needs_a_hit_in_every_cache_group() {
    let (world, prompt) = (World::new().await, tokens(1, 24));
    let (state, window) = (GroupNeeds::State, GroupNeeds::Window(5));
    let groups: [(KeySpace, &[usize]); 3] = [
        (group(0, state), &[1, 3, 4, 6]),
        (group(1, state), &[1, 2, 4, 5]),
        (group(3, window), &[1, 2, 3, 5, 6]),
    ];
    publish_groups(&world, &publisher("10.0.0.1", 0), &prompt, &groups).await;
    assert_eq!(reused(&world, &prompt).await, [4, 4, 4, 4, 4, 4]);
}

#[tokio::test]
async fn reuse_is_limited_by_each_endpoints_own_cache_groups() {
    let (world, prompt) = (World::new().await, tokens(1, 17));
    let (a, b) = (publisher("10.0.0.1", 0), publisher("10.0.0.2", 0));
    let state = group(1, GroupNeeds::State);
    publish_groups(&world, &a, &prompt, &[(state, &[3])]).await;
    publish_groups(&world, &b, &prompt, &[]).await;

    let answer = world.score_tokens("m", prompt).await;

    let expected = [("10.0.0.2#0".into(), 16), ("10.0.0.1#0".into(), 12)];
    assert_eq!(reusable(&answer), expected);
    let trust: Vec<_> = answer.endpoints.iter().map(|each| each.trust()).collect();
    assert_eq!(trust, [Trust::Exact, Trust::Exact]);
}

#[tokio::test]
async fn unknown_cache_group_kind_makes_trust_suspect() {
    let (world, prompt) = (World::new().await, tokens(1, 17));
    let engine = publisher("10.0.0.1", 0);
    let unknown = group(1, GroupNeeds::Unknown);
    publish_groups(&world, &engine, &prompt, &[(unknown, &[])]).await;
    let answer = world.score_tokens("m", prompt).await;
    assert_eq!(reusable(&answer), [("10.0.0.1#0".into(), 16)]);
    assert_eq!(answer.endpoints[0].trust(), Trust::Suspect);
}

#[tokio::test]
async fn partial_blocks_missing_from_an_older_format_lower_trust() {
    let (world, prompt) = (World::new().await, tokens(1, 17));
    let state = group(1, GroupNeeds::State);
    let tails = KeySpace {
        block_size: 2,
        ..state.clone()
    };
    publish_groups(
        &world,
        &publisher("10.0.0.1", 0),
        &prompt,
        &[(state, &[3]), (tails, &[])],
    )
    .await;

    let answer = world.score_tokens("m", prompt).await;
    assert_eq!(reusable(&answer), [("10.0.0.1#0".into(), 12)]);
    assert_eq!(answer.endpoints[0].trust(), Trust::Partial);
}

#[tokio::test]
async fn speculative_routes_add_no_reuse_for_hybrid_models() {
    let (world, prompt) = (World::new().await, tokens(1, 17));
    let (engine, unheard) = (publisher("10.0.0.1", 0), publisher("10.0.0.2", 0));
    let state = group(1, GroupNeeds::State);
    publish_groups(&world, &engine, &prompt[..8], &[(state, &[2])]).await;

    let query = ScoreQuery {
        include_route_keys: true,
        ..ScoreQuery::new("m", Input::Tokens(prompt.clone()))
    };
    let answer = world.score(query).await.expect("an answer");
    for endpoint in [&engine, &unheard] {
        let route = Route::speculative(answer.route_keys[0].keys.clone());
        world.record(endpoint, route).await;
    }

    let answer = world.score_tokens("m", prompt).await;
    assert_eq!(reusable(&answer), [("10.0.0.1#0".into(), 8)]);
}

#[tokio::test]
async fn endpoint_listing_does_not_count_cache_group_entries_as_blocks() {
    let (world, prompt) = (World::new().await, tokens(1, 16));
    let state = group(1, GroupNeeds::State);
    publish_groups(&world, &publisher("10.0.0.1", 0), &prompt, &[(state, &[2])]).await;
    let mut index = IndexClient::new(serve(&world).await);
    let page = index.list_endpoints(ListEndpointsRequest::default()).await;
    let listed = page.expect("a page").into_inner().endpoints;
    assert_eq!(listed[0].blocks.expect("set").gpu, 4);
}

#[tokio::test]
async fn eagle_engines_recompute_the_last_matched_block() {
    let model = ModelSettings {
        name: "m".to_owned(),
        eagle: true,
        ..ModelSettings::default()
    };
    let config = ModelsSettings {
        models: vec![model],
    };
    let world = World::with(config, ScorerSettings::default()).await;
    let prompt = tokens(1, 16);
    publish_groups(&world, &publisher("10.0.0.1", 0), &prompt, &[]).await;

    for (length, reused) in [(5, 0), (9, 4), (15, 8), (16, 8)] {
        let answer = world.score_tokens("m", prompt[..length].to_vec()).await;
        assert_eq!(
            reusable(&answer),
            [("10.0.0.1#0".into(), reused)],
            "{length}"
        );
    }
}

#[tokio::test]
async fn last_prompt_block_is_reusable_from_an_offload_tier() {
    let (world, full) = (World::new().await, space("m", None, 4));
    let (engine, prompt) = (publisher("10.0.0.1", 0), tokens(1, 16));
    let offloaded = stored(&full, &prompt[..12], Medium::Cpu);
    let changes = vec![stored(&full, &prompt, Medium::Gpu), offloaded];
    world.publish(&engine, &full, changes).await;

    for (length, reused) in [(16, 12), (12, 12), (8, 8)] {
        let query = ScoreQuery::new("m", Input::Tokens(prompt[..length].to_vec()));
        let answer = world.score(query).await.expect("an answer");
        assert_eq!(
            reusable(&answer),
            [("10.0.0.1#0".into(), reused)],
            "{length}"
        );
    }
}

#[tokio::test]
async fn prompt_logprobs_request_reuses_no_tokens() {
    let (world, prompt) = (World::new().await, tokens(1, 17));
    publish_groups(&world, &publisher("10.0.0.1", 0), &prompt, &[]).await;

    for (mut body, reused) in [
        (json!({"logprobs": 1}), 16),
        (json!({"echo": true}), 16),
        (json!({"echo": true, "logprobs": 1}), 0),
        (json!({"prompt_logprobs": 0}), 0),
    ] {
        body["prompt"] = json!(prompt);
        let query = ScoreQuery::new("m", Input::Completion(body.to_string().into()));
        let answer = world.score(query).await.expect("an answer");
        let found: u32 = answer
            .endpoints
            .iter()
            .map(|each| each.reusable_tokens)
            .sum();
        assert_eq!(found, reused, "{body}");
    }
}
