//! Agents add short turns to a long system prompt, at a lone `kvatlas gateway` that is past its first 100 requests.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use futures::future::join_all;
use loadtest_testbed::{Port, eventually};
use serde_json::{Value, json};
use simulator::{EngineSim, SimConfig};

use crate::gateway::{
    Client, TOKENIZER, post, start_discoverable_engines, start_engines, start_gateway,
};
use crate::tests::gateway::bench::{CHAT, HOST, programs};
use crate::tests::gateway::rounds::MODEL;

const ENGINES: usize = 3;
const AGENTS: u32 = 9;
const TURNS: u32 = 5;

/// An agent's own text is less than an eighth of this, so only the keys at the ends of messages find it.
const SYSTEM_BYTES: usize = 24_000;

/// What an engine has answered to one turn.
struct Turn {
    engine: String,
    prompt_tokens: u64,
    cached_tokens: u64,
}

#[tokio::test]
async fn agents_use_all_engines_and_keep_their_contexts_with_events() {
    let engines = start_discoverable_engines(ENGINES, MODEL, take_time).await;

    assert_agents_spread_and_keep_contexts(&engines.unwrap()).await;
}

#[tokio::test]
async fn agents_use_all_engines_and_keep_their_contexts_without_events() {
    let engines = start_engines(ENGINES, MODEL, take_time).await;

    assert_agents_spread_and_keep_contexts(&engines.unwrap()).await;
}

fn take_time(config: &mut SimConfig) {
    config.speed = 10.0;
}

async fn assert_agents_spread_and_keep_contexts(engines: &[EngineSim]) {
    let addresses = Vec::from_iter(engines.iter().map(EngineSim::address));
    let models = format!("models=[{{name: {MODEL}, source: {TOKENIZER}}}]");
    let settings = [
        &models,
        "epp.scorer_timeout=60s",
        "epp.serve.decision_timeout=90s",
    ];
    let gateway = start_gateway(&programs().kvatlas, &addresses, &[], &settings).await;
    let gateway = gateway.unwrap();
    let address = gateway.address(Port::Listen);

    let greeting = [json!({"role": "user", "content": "Hi"})];
    join_all((0..100).map(|_| ask(address, &greeting))).await;

    let question = [system_prompt(), json!({"role": "user", "content": "Hi"})];
    let has_spread = async || {
        let turns = join_all((0..AGENTS).map(|_| ask(address, &question))).await;
        let used = BTreeSet::from_iter(turns.into_iter().map(|turn| turn.engine));
        Ok((used.len() == ENGINES).then_some(()))
    };
    eventually("the system prompt at all engines", has_spread)
        .await
        .unwrap();

    let lost = join_all((0..AGENTS).map(|agent| lost_contexts(address, agent))).await;

    // A conversation may leave a busy engine, so this limits the tokens that moves cost, and not the moves.
    let lost: f64 = lost.into_iter().sum();
    assert!(lost < f64::from(AGENTS) / 2.0, "{lost} contexts");
}

/// Plays one conversation. Returns what the engines have computed again, as a share of the agent's own tokens.
async fn lost_contexts(gateway: SocketAddr, agent: u32) -> f64 {
    let task = format!("Agent {agent} has a task. ").repeat(100);
    let mut messages = vec![system_prompt(), json!({"role": "user", "content": task})];
    let first = ask(gateway, &messages).await;

    let mut previous_tokens = first.prompt_tokens;
    let mut lost_tokens = 0;
    for number in 1..TURNS {
        messages.push(json!({"role": "assistant", "content": "Done."}));
        messages.push(json!({"role": "user", "content": format!("Go on with step {number}.")}));
        let turn = ask(gateway, &messages).await;

        lost_tokens += previous_tokens.saturating_sub(turn.cached_tokens);
        previous_tokens = turn.prompt_tokens;
    }
    lost_tokens as f64 / (previous_tokens - first.cached_tokens) as f64
}

fn system_prompt() -> Value {
    let rule = "Never delete a file. ";
    json!({"role": "system", "content": rule.repeat(SYSTEM_BYTES / rule.len())})
}

async fn ask(gateway: SocketAddr, messages: &[Value]) -> Turn {
    let body = json!({"model": MODEL, "max_tokens": 40, "messages": messages});
    let answer = Client::once(gateway, post(HOST, CHAT, &body))
        .await
        .unwrap();
    assert_eq!(answer.status, 200, "{}", answer.text());

    let usage = &serde_json::from_str::<Value>(&answer.text()).unwrap()["usage"];
    let cached_tokens = &usage["prompt_tokens_details"]["cached_tokens"];
    Turn {
        engine: answer.header("x-engine").to_owned(),
        prompt_tokens: usage["prompt_tokens"].as_u64().unwrap(),
        cached_tokens: cached_tokens.as_u64().unwrap_or(0),
    }
}
