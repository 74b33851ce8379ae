//! An adapter spreads if engines load it on demand, and otherwise stays where an operator has loaded it.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use futures::future::join_all;

use crate::peers::CHAT;
use crate::world::{PATIENCE, ReceivedRequest, TestEngine, TestGateway};

const ADAPTER: &str = r#"{"model":"sql"}"#;

/// The engines that have a LoRA resolver, and those that have loaded the adapter.
static RESOLVING: Mutex<Vec<SocketAddr>> = Mutex::new(Vec::new());
static LOADED: Mutex<Vec<SocketAddr>> = Mutex::new(Vec::new());

async fn vllm(mut asked: ReceivedRequest) {
    let address = asked.address;
    let is_in = |engines: &Mutex<Vec<SocketAddr>>| engines.lock().unwrap().contains(&address);
    let close = "connection: close\r\n";

    if asked.head.starts_with("GET /v1/models ") {
        let base = r#"{"id":"q","owned_by":"vllm"}"#;
        let models = if is_in(&LOADED) {
            format!(r#"{{"data":[{base},{{"id":"sql","parent":"q"}}]}}"#)
        } else {
            format!(r#"{{"data":[{base}]}}"#)
        };
        asked.answer(200, close, &models).await;
    } else if asked.body == ADAPTER && (is_in(&LOADED) || is_in(&RESOLVING)) {
        LOADED.lock().unwrap().push(address);
        asked.answer(200, close, "served").await;
    } else {
        asked.answer(404, close, "{}").await;
    }
}

async fn pool() -> (Vec<TestEngine>, TestGateway) {
    let engines = join_all((0..3).map(|_| TestEngine::start("", vllm))).await;
    let addresses = Vec::from_iter(engines.iter().map(|engine| engine.address));
    let gateway = TestGateway::without_scorer(&addresses).await;
    gateway.engines.asked().await;
    (engines, gateway)
}

fn requests(engine: &TestEngine) -> usize {
    let asked = engine.asked.lock().unwrap();
    asked.iter().filter(|(_, body)| body == ADAPTER).count()
}

async fn ask(gateway: &TestGateway) {
    let answer = gateway.ask(CHAT, "", ADAPTER).await;
    assert!(answer.ends_with("served"), "{answer}");
}

/// Sends the first request, and waits until its engine lists the adapter.
async fn load(gateway: &TestGateway) {
    ask(gateway).await;
    let listed = async {
        while gateway.engines.listing("sql").is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, listed).await.unwrap();
}

fn loading_on_demand(gateway: &TestGateway) -> usize {
    let snapshot = gateway.engines.current();
    let engines = snapshot.engines.iter();
    engines
        .filter(|engine| engine.loads_on_demand("sql"))
        .count()
}

#[tokio::test]
async fn on_demand_adapter_can_be_routed_to_other_engines() {
    let (engines, gateway) = pool().await;
    let addresses = engines.iter().map(|engine| engine.address);
    RESOLVING.lock().unwrap().extend(addresses);
    load(&gateway).await;
    assert_eq!(loading_on_demand(&gateway), 3);

    // The other engines are eligible, so they get the requests while the first is out of reach.
    let snapshot = gateway.engines.current();
    let first = snapshot.get(gateway.engines.listing("sql")[0]).unwrap();
    let others = || engines.iter().filter(|it| it.address != first.id.address);
    for _ in 0..5 {
        first.attempt(None).end(pool_monitor::Outcome::Unreachable);
        ask(&gateway).await;
    }
    assert!(others().map(requests).sum::<usize>() > 0);
}

#[tokio::test]
async fn an_adapter_that_an_operator_has_just_loaded_reaches_no_other_engine() {
    let (engines, gateway) = pool().await;
    LOADED.lock().unwrap().push(engines[1].address);

    for _ in 0..10 {
        ask(&gateway).await;
    }
    assert_eq!(Vec::from_iter(engines.iter().map(requests)), [0, 10, 0]);
    assert_eq!(loading_on_demand(&gateway), 0);
}

#[tokio::test]
async fn polling_for_an_adapter_is_not_mistaken_for_on_demand_loading() {
    let (engines, gateway) = pool().await;
    let refused = gateway.ask(CHAT, "", ADAPTER).await;
    assert!(refused.starts_with("HTTP/1.1 404"), "{refused}");

    LOADED.lock().unwrap().push(engines[1].address);
    load(&gateway).await;
    assert_eq!(loading_on_demand(&gateway), 0);
}

#[tokio::test]
async fn an_engine_that_refuses_the_adapter_is_not_expected_to_load_it() {
    let (engines, gateway) = pool().await;
    let addresses = engines.iter().map(|engine| engine.address);
    RESOLVING.lock().unwrap().extend(addresses);
    load(&gateway).await;

    let snapshot = gateway.engines.current();
    let mut engines = snapshot.engines.iter();
    let other = engines.find(|it| it.lists("sql") == Some(false)).unwrap();
    other.answered_for_model("sql", 404, tokio::time::Instant::now());
    assert!(!other.loads_on_demand("sql"));
    assert_eq!(loading_on_demand(&gateway), 2);
}
