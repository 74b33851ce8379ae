//! Objects that only one engine has, and how much work the search for them may cause.

use std::time::Duration;

use futures::future::join_all;
use router_gateway::{GatewaySettings, Keys};
use tokio::time::Instant;

use crate::peers::peer;
use crate::world::{PATIENCE, ReceivedRequest, TestEngine, TestGateway, nobody};

async fn lacks(mut asked: ReceivedRequest) {
    asked.answer(404, "connection: close\r\n", "{}").await;
}

/// Has every response whose id begins with `resp_held`.
async fn holds(mut asked: ReceivedRequest) {
    if asked.head.contains("resp_held") || asked.body.contains("resp_held") {
        asked.answer(200, "connection: close\r\n", "held").await;
    } else {
        lacks(asked).await;
    }
}

/// The last engine holds the responses.
async fn pool(size: usize) -> (Vec<TestEngine>, TestGateway) {
    let mut engines = Vec::new();
    for _ in 1..size {
        engines.push(TestEngine::start("q", lacks).await);
    }
    engines.push(TestEngine::start("q", holds).await);

    let addresses = Vec::from_iter(engines.iter().map(|engine| engine.address));
    let gateway = TestGateway::without_scorer(&addresses).await;
    (engines, gateway)
}

/// How often an engine was asked for an id that begins with `id`.
fn lookups(engine: &TestEngine, id: &str) -> usize {
    let line = format!("GET /v1/responses/{id}");
    let asked = engine.asked.lock().unwrap();
    let lookups = asked.iter().filter(|(head, _)| head.starts_with(&line));
    lookups.count()
}

async fn turn(gateway: &TestGateway, headers: &str, previous: &str) -> String {
    let body = format!(r#"{{"model":"q","input":"x","previous_response_id":"{previous}"}}"#);
    gateway.ask("POST /v1/responses", headers, &body).await
}

#[tokio::test]
async fn stored_response_lookup_asks_the_conversations_engine_first() {
    let (engines, gateway) = pool(6).await;
    let session = "session-id: one\r\n";
    assert!(
        turn(&gateway, session, "resp_held_1")
            .await
            .ends_with("held")
    );

    assert!(
        turn(&gateway, session, "resp_held_2")
            .await
            .ends_with("held")
    );
    let lookups = Vec::from_iter(engines.iter().map(|engine| lookups(engine, "resp_held_2")));
    assert_eq!(lookups, [0, 0, 0, 0, 0, 1]);
}

#[tokio::test]
async fn stored_response_is_found_beyond_the_conversations_engine() {
    async fn creates(mut asked: ReceivedRequest) {
        if asked.body.contains("first turn") {
            asked.answer(200, "", r#"{"id":"resp_0"}"#).await;
        } else {
            lacks(asked).await;
        }
    }
    let first = TestEngine::start("q", creates).await;
    let second = TestEngine::start("q", holds).await;
    let gateway = TestGateway::before(&[first.address, second.address]).await;

    let session = "session-id: one\r\n";
    gateway
        .ask("POST /v1/responses", session, "first turn")
        .await;
    assert!(
        turn(&gateway, session, "resp_held_1")
            .await
            .ends_with("held")
    );
}

#[tokio::test]
async fn lookup_miss_is_cached_per_api_key() {
    let (engines, gateway) = pool(4).await;

    for (headers, expected) in [("", 1), ("", 1), ("authorization: Bearer other\r\n", 2)] {
        let answer = turn(&gateway, headers, "resp_expired_1").await;
        assert!(answer.starts_with("HTTP/1.1 404"), "{answer}");
        for engine in &engines {
            assert_eq!(lookups(engine, "resp_expired_1"), expected);
        }
    }
}

#[tokio::test]
async fn lookup_error_is_not_cached_as_a_miss() {
    let engine = TestEngine::start("q", |mut asked: ReceivedRequest| async move {
        asked.answer(503, "connection: close\r\n", "{}").await;
    })
    .await;
    let gateway = TestGateway::before(&[engine.address]).await;

    turn(&gateway, "", "resp_1").await;
    turn(&gateway, "", "resp_1").await;
    assert_eq!(lookups(&engine, "resp_1"), 2);
}

#[tokio::test]
async fn an_object_is_not_called_missing_while_an_engine_does_not_answer() {
    async fn has_a_route(mut asked: ReceivedRequest) {
        if asked.head.starts_with("POST /v1/audio/v2/speech ") {
            asked.answer(200, "connection: close\r\n", "spoken").await;
        } else {
            lacks(asked).await;
        }
    }
    let engine = TestEngine::start("q", has_a_route).await;
    let gateway = TestGateway::before(&[engine.address, nobody()]).await;

    let fetched = gateway.ask("GET /v1/responses/resp_1", "", "").await;
    for answer in [fetched, turn(&gateway, "", "resp_1").await] {
        assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
    }
    let answer = gateway.ask("POST /v1/audio/v2/speech", "", "{}").await;
    assert!(answer.ends_with("spoken"), "{answer}");
}

#[tokio::test]
async fn an_object_is_not_called_missing_while_a_peer_in_its_regions_is_lost() {
    let engine = TestEngine::start("q", lacks).await;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peers = vec![peer("ohio", silent.local_addr().unwrap(), Some("us"), None)];
    let settings = GatewaySettings::default();
    let engines = [engine.address];
    let gateway = TestGateway::among(Some("eu"), &engines, peers, Keys::default(), settings).await;

    let snapshot = gateway.engines.current();
    let lost = async {
        while !snapshot.peers[0].is_lost_peer() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, lost).await.unwrap();

    for (headers, status) in [("", "503"), ("x-kvatlas-regions: eu\r\n", "404")] {
        let answer = gateway.ask("GET /v1/responses/resp_1", headers, "").await;
        assert_eq!(&answer[9..12], status, "{answer}");
    }
}

#[tokio::test]
async fn lookup_budget_holds_despite_cancelling_clients_and_serves_others() {
    let (engines, gateway) = pool(2).await;
    let began = Instant::now();

    for round in 0..6 {
        let impatient = (0..100).map(|number| {
            let gateway = &gateway;
            async move {
                let body = format!(r#"{{"previous_response_id":"resp_none_{round}_{number}"}}"#);
                let _stream = gateway.send("POST /v1/responses", "", &body).await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
        join_all(impatient).await;
    }
    assert!(turn(&gateway, "", "resp_held_1").await.ends_with("held"));

    // The budget is 100 searches a second, and one second of it can be spent at once.
    let searches = lookups(&engines[0], "resp_none");
    let allowed = 100.0 * (began.elapsed().as_secs_f64() + 1.0) + 1.0;
    assert!(
        searches > 0 && searches as f64 <= allowed,
        "{searches} of {allowed}"
    );
}

#[tokio::test]
async fn engine_404_refreshes_the_model_list_once_but_not_for_a_missing_stored_response() {
    async fn refuses(mut asked: ReceivedRequest) {
        if asked.head.starts_with("GET /v1/models ") {
            let models = r#"{"data":[{"id":"q"}]}"#;
            asked.answer(200, "connection: close\r\n", models).await;
        } else {
            lacks(asked).await;
        }
    }
    let mut engines = Vec::new();
    for _ in 0..3 {
        engines.push(TestEngine::start("", refuses).await);
    }
    let addresses = Vec::from_iter(engines.iter().map(|engine| engine.address));
    let gateway = TestGateway::without_scorer(&addresses).await;

    // The client's key tells its listings from those of the monitor.
    let key = "authorization: Bearer client\r\n";
    let listings = || {
        let asked = engines[0].asked.lock().unwrap();
        let heads = asked.iter().map(|(head, _)| head);
        heads
            .filter(|head| head.starts_with("GET /v1/models ") && head.contains("Bearer client"))
            .count()
    };

    turn(&gateway, key, "resp_expired_1").await;
    assert_eq!(listings(), 0);

    let answer = gateway.ask("POST /v1/chat/completions", key, r#"{"model":"q"}"#);
    assert!(answer.await.starts_with("HTTP/1.1 404"));
    assert_eq!(listings(), 1);
}
