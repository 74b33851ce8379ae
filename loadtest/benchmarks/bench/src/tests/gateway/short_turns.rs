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
const AGENTS: usize = 9;
const LATER_TURNS: usize = 4;

/// Ends just behind a step of the text keys. An agent's own text ends before the next step, so only the keys at
/// the ends of its messages find it.
const SYSTEM_BYTES: usize = 25_500;

/// Unfilled blocks account for less than two. Routing that cannot tell the agents apart loses ten or more.
const LOST_CONTEXTS_MAX: f64 = 6.0;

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

    let greeting = [says("user", "Hi")];
    join_all((0..100).map(|_| ask(address, &greeting, 1))).await;
    spread_system_prompt(address).await;

    let lost = lost_contexts(address).await;

    assert!(lost < LOST_CONTEXTS_MAX, "{lost} contexts");
}

/// Sends bursts of questions until one burst uses all engines.
async fn spread_system_prompt(gateway: SocketAddr) {
    let question = async |number: usize| {
        let messages = [system_prompt(), says("user", &format!("Question {number}"))];
        ask(gateway, &messages, 600).await.engine
    };
    let has_spread = async || {
        let used = BTreeSet::from_iter(join_all((0..24).map(question)).await);
        Ok((used.len() == ENGINES).then_some(()))
    };

    eventually("the system prompt at all engines", has_spread)
        .await
        .unwrap();
}

/// Plays all agents' turns at once. Returns the tokens that the engines have computed again, in multiples of an
/// agent's own text. A conversation may leave a busy engine, so the moves themselves are not counted.
async fn lost_contexts(gateway: SocketAddr) -> f64 {
    let task = |agent: usize| says("user", &format!("Agent {agent} has a task. ").repeat(80));
    let mut chats = Vec::from_iter((0..AGENTS).map(|agent| vec![system_prompt(), task(agent)]));
    let mut previous = join_all(chats.iter().map(|chat| ask(gateway, chat, 100))).await;
    let own_tokens = previous[0].prompt_tokens - previous[0].cached_tokens;

    let mut lost_tokens = 0;
    for step in 1..=LATER_TURNS {
        for chat in &mut chats {
            chat.push(says("assistant", "Done."));
            chat.push(says("user", &format!("Go on with step {step}.")));
        }
        let turns = join_all(chats.iter().map(|chat| ask(gateway, chat, 100))).await;

        for (before, turn) in previous.iter().zip(&turns) {
            lost_tokens += before.prompt_tokens.saturating_sub(turn.cached_tokens);
        }
        previous = turns;
    }
    lost_tokens as f64 / own_tokens as f64
}

fn says(role: &str, text: &str) -> Value {
    json!({"role": role, "content": text})
}

fn system_prompt() -> Value {
    let rule = "Never delete a file. ";
    says("system", &rule.repeat(SYSTEM_BYTES / rule.len()))
}

async fn ask(gateway: SocketAddr, messages: &[Value], reply_tokens: u32) -> Turn {
    let body = json!({"model": MODEL, "max_tokens": reply_tokens, "messages": messages});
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
