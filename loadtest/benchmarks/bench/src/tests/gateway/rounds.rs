//! The two requests that users verify a picker with, one after the other: the
//! same endpoint, and the lines in the log that they look for.

use std::cell::Cell;

use loadtest_testbed::{Port, Server, eventually};
use serde_json::{Value, json};

use crate::gateway::{
    EnvoyClusterKind, EnvoyWithPicker, Fleet, GatewaySetup, Manifests, PickingMode, post,
    start_index,
};
use crate::tests::gateway::bench::{CHAT, HOST, TestBench, echoes, marked, programs, with_header};

pub(crate) const MODEL: &str = "Qwen3-32B";

pub(crate) async fn index() -> Server {
    start_index(programs(), MODEL).await.unwrap()
}

/// Sends one round; which engine answered, and the picker's line.
async fn round(bench: &TestBench, body: &Value, id: &str) -> (String, Value) {
    let request = marked(post(HOST, CHAT, body), "round");
    let request = with_header(request, "x-request-id", id);
    let answer = bench.ask(request).await;
    bench.assert_served(&answer, "round");
    let handled = bench.gateway.handled(id).await.unwrap();
    (answer.header("x-engine").to_owned(), handled)
}

#[tokio::test]
async fn estimation_mode_routes_the_second_turn_to_the_engine_of_the_first() {
    let index = index().await;
    let engines = echoes(&["127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:0"]).await;
    let bench = TestBench::before(engines, EnvoyClusterKind::OriginalDst, |setup| {
        setup.manifests.mode = PickingMode::Estimation;
        setup.scorers = vec![index.address(Port::Grpc)];
    });
    let bench = bench.await;

    // By chance alone, ten of three would meet once in 59,049 runs.
    for user in 0..10 {
        let id = format!("one-{user}");
        let (first, handled) = round(&bench, &round_one(MODEL, user), &id).await;
        assert_eq!(handled["model"], MODEL);
        recorded(&bench, 2 * user + 1).await;

        let id = format!("two-{user}");
        let (second, handled) = round(&bench, &round_two(MODEL, user), &id).await;
        assert_eq!(first, second, "{handled}");
        let address = bench.engine_of(&first).address().to_string();
        assert!(
            handled["endpoint"].to_string().contains(&address),
            "{handled}"
        );

        let line = bench.gateway.line("Do prefix-aware routing!", &id).await;
        let ratio = line.unwrap()["matching ratio"].as_str().unwrap().to_owned();
        let (matched, threshold) = ratio.trim().split_once(" > ").unwrap();
        assert_eq!(threshold, "0.50", "{ratio}");
        assert!(matched.parse::<f64>().unwrap() > 0.5, "{ratio}");
    }
}

#[tokio::test]
async fn tracking_mode_routes_the_second_turn_to_the_engine_that_cached_the_first() {
    let index = index().await;
    let fleet = Fleet::start(3, MODEL, &index, |_| {}).await.unwrap();
    let manifests = Manifests::new(&fleet.addresses(), PickingMode::Tracking);
    let mut setup = GatewaySetup::new(EnvoyClusterKind::OverrideHost, manifests).patient();
    setup.scorers = vec![index.address(Port::Grpc)];
    let gateway = EnvoyWithPicker::start(programs(), &setup).await.unwrap();

    for user in 0..10 {
        let first = tracked(&gateway, &round_one(MODEL, user), &format!("one-{user}")).await;
        let second = tracked(&gateway, &round_two(MODEL, user), &format!("two-{user}")).await;
        assert_eq!(first.engine, second.engine, "{}", second.handled);
        assert_eq!(second.handled["mode"], "tracking", "{}", second.handled);
        assert!(second.cached > 0, "{}", second.handled);

        // Predictions are exact as soon as the engine's events are known.
        let attempt = Cell::new(0);
        let predicted = async || {
            let id = format!("again-{user}-{}", attempt.replace(attempt.get() + 1));
            let again = tracked(&gateway, &round_two(MODEL, user), &id).await;
            let predicted = again.handled["predicted_cached_tokens"].as_u64();
            Ok((predicted == Some(again.cached)).then_some(()))
        };
        eventually("an exact prediction", predicted).await.unwrap();
    }
}

/// One round before simulated engines.
struct TrackedRound {
    engine: String,
    cached: u64,
    handled: Value,
}

async fn tracked(gateway: &EnvoyWithPicker, body: &Value, id: &str) -> TrackedRound {
    let request = with_header(post(HOST, CHAT, body), "x-request-id", id);
    let answer = gateway.ask(request).await.unwrap();
    assert_eq!(answer.status, 200, "{}", answer.text());
    let usage = answer.usage().unwrap();
    TrackedRound {
        engine: answer.header("x-engine").to_owned(),
        cached: usage["prompt_tokens_details"]["cached_tokens"]
            .as_u64()
            .unwrap_or(0),
        handled: gateway.handled(id).await.unwrap(),
    }
}

/// Returns when so many routes have been recorded.
async fn recorded(bench: &TestBench, routes: u32) {
    let recorded = async || {
        let metrics = bench.gateway.picker.metrics().await?;
        let records = metrics.sum("kvatlas_epp_routes_recorded_total", &[]);
        Ok((records >= f64::from(routes)).then_some(()))
    };
    eventually("a recorded route", recorded).await.unwrap();
}

/// The first round, of a user with this number.
fn round_one(model: &str, user: u32) -> Value {
    json!({
        "model": model, "max_tokens": 24, "stream": true,
        "stream_options": {"include_usage": true}, "temperature": 0,
        "messages": [first(user)],
    })
}

/// The second.
fn round_two(model: &str, user: u32) -> Value {
    json!({
        "model": model, "max_tokens": 3, "stream": true,
        "stream_options": {"include_usage": true}, "temperature": 0,
        "messages": [
            first(user),
            {"role": "assistant", "content": "Hi there! It looks like you're setting up a fun test. I'm ready to play Zork! You can"},
            {"role": "user", "content": "% zork\nWelcome to Dungeon. This version created 11-MAR-91.\nYou are in an open field west of a big white house with a boarded\nfront door.\nThere is a small mailbox here.\n>"},
            {"role": "assistant", "content": "Great!"},
            {"role": "user", "content": "Opening the mailbox reveals:\n A leaflet.\n>"},
        ],
    })
}

fn first(user: u32) -> Value {
    let system = ["hi"; 10].join(" ");
    let context = ["hi"; 100].join(" ");
    let content = format!(
        "Hi, here's some system prompt: {system}.For user {user}, here are some other context: \
         {context}.I would like to test your intelligence. for this purpose I would like you to \
         play zork. you can interact with the game by typing in commands. I will forward these \
         commands to the game and type in any response. are you ready?"
    );
    json!({"role": "user", "content": content})
}
