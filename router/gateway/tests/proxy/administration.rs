//! Administration for all engines.

use router_gateway::{GatewaySettings, Keys};
use serde_json::{Value, json};

use crate::good;
use crate::guard::keys;
use crate::world::{ReceivedRequest, TestEngine, TestGateway, nobody};

const LOAD: &str = "POST /v1/load_lora_adapter";

fn open() -> GatewaySettings {
    GatewaySettings {
        administration: true,
        ..Default::default()
    }
}

/// The status, and the body.
async fn to(gateway: &TestGateway, line: &str, engines: &str, more: &str) -> (u16, Value) {
    let headers = format!("x-kvatlas-engines: {engines}\r\n{more}");
    let answer = gateway.ask(line, &headers, r#"{"lora_name":"a"}"#).await;
    let (_, body) = answer.split_once("\r\n\r\n").unwrap();
    (answer[9..12].parse().unwrap(), body.parse().unwrap())
}

#[tokio::test]
async fn engines_header_selects_all_engines_a_model_or_one_address() {
    let mut engines = Vec::new();
    for model in ["q", "q", "other"] {
        engines.push(TestEngine::start(model, good).await);
    }
    let addresses: Vec<_> = engines.iter().map(|engine| engine.address).collect();
    let gateway = TestGateway::with(&addresses, Keys::default(), open()).await;
    let counts = || engines.iter().map(TestEngine::count).collect::<Vec<_>>();
    let second = addresses[1].to_string();

    for (wanted, expected) in [
        ("all", [1, 1, 1]),
        ("model=q", [2, 2, 1]),
        (&*second, [2, 3, 1]),
    ] {
        let steering = "x-prefiller-host-port: 192.0.2.1:1\r\n";
        assert_eq!(
            to(&gateway, "POST /pause?mode=keep", wanted, steering)
                .await
                .0,
            200
        );
        assert_eq!(counts(), expected, "{wanted}");
    }

    let (head, body) = engines[2].asked.lock().unwrap()[0].clone();
    assert!(head.starts_with("POST /pause?mode=keep ") && !head.contains("192.0.2.1"));
    assert_eq!(body, r#"{"lora_name":"a"}"#);

    for (line, wanted) in [
        (LOAD, "model=x"),
        (LOAD, ""),
        ("POST /v1/completions", "all"),
    ] {
        assert_eq!(
            to(&gateway, line, wanted, "").await.0,
            400,
            "{line} {wanted}"
        );
    }

    gateway.ask(LOAD, "", "{}").await;
    assert_eq!(counts().iter().sum::<usize>(), 7);
}

#[tokio::test]
async fn admin_broadcast_reports_each_engines_outcome() {
    let busy = |mut asked: ReceivedRequest| async move {
        asked.answer(200, "", r#"{"success":false}"#).await
    };
    let refusing =
        |mut asked: ReceivedRequest| async move { asked.answer(400, "", "no such path").await };
    let closing = TestEngine::start("q", |_: ReceivedRequest| async {}).await;
    let addresses = [
        TestEngine::start("q", good).await.address,
        TestEngine::start("q", busy).await.address,
        TestEngine::start("q", refusing).await.address,
        closing.address,
        nobody(),
    ];
    let gateway = TestGateway::with(&addresses, Keys::default(), open()).await;

    for (round, wanted) in [(1, "all"), (2, "model=q")] {
        let (status, answer) = to(&gateway, LOAD, wanted, "").await;

        let outcomes = addresses.map(|address| {
            let mut all = answer["engines"].as_array().unwrap().iter();
            let it = all.find(|it| it["address"] == address.to_string()).unwrap();
            json!([it["ok"], it["status"], it["error"].is_string()])
        });
        let (refused, unanswered) = (json!([false, 400, false]), json!([false, null, true]));
        let expected = json!([
            [true, 200, false],
            [false, 200, false],
            refused,
            unanswered,
            unanswered
        ]);
        assert_eq!((status, json!(outcomes)), (502, expected));
        assert!(answer.to_string().contains("no such path"));
        assert_eq!(closing.count(), round, "a request is never repeated");
    }
}

#[tokio::test]
async fn broadcast_to_engines_needs_access_and_reaches_only_the_keys_models() {
    let (own, other) = (
        TestEngine::start("q", good).await,
        TestEngine::start("other", good).await,
    );
    let addresses = [own.address, other.address];

    let closed = TestGateway::before(&addresses).await;
    for line in [LOAD, "GET /version"] {
        assert_eq!(to(&closed, line, "all", "").await.0, 403);
    }

    let gateway = TestGateway::with(&addresses, keys("k models=q"), open()).await;
    assert_eq!(to(&gateway, LOAD, "all", "").await.0, 401);
    let like_preflight = gateway
        .ask("OPTIONS /sleep", "x-kvatlas-engines: all\r\n", "")
        .await;
    assert_eq!(&like_preflight[9..12], "401");

    assert_eq!(to(&gateway, LOAD, "all", "x-api-key: k\r\n").await.0, 200);
    assert_eq!((own.count(), other.count()), (1, 0));
}

#[tokio::test]
async fn a_key_opens_administration_only_for_its_own_client() {
    let engine = TestEngine::start("q", good).await;
    let keys = keys("sk-1\nsk-2 name=ann\nsk-3 administration=false\nsk-4 administration=true");
    let gateway = TestGateway::with(&[engine.address], keys, GatewaySettings::default()).await;

    let to_all = "x-kvatlas-engines: all\r\n";
    for (line, selector, body) in [
        (LOAD, "", "{}"),
        (LOAD, to_all, "{}"),
        ("GET /v1/videos", to_all, ""),
        ("POST /api/generate", "", r#"{"model":"q","keep_alive":0}"#),
    ] {
        for (key, expected) in [
            ("sk-1", "403"),
            ("sk-2", "403"),
            ("sk-3", "403"),
            ("sk-4", "200"),
        ] {
            let headers = format!("x-api-key: {key}\r\n{selector}");
            let answer = gateway.ask(line, &headers, body).await;
            assert_eq!(&answer[9..12], expected, "{key} {line}: {answer}");
        }
    }
    assert_eq!(engine.count(), 4);
}

#[tokio::test]
async fn naming_its_model_does_not_let_a_key_administer_a_shared_engine() {
    let engine = TestEngine::start("a", good).await;
    engine.route("/v1/models", 200, r#"{"data":[{"id":"a"},{"id":"b"}]}"#);

    let closed = GatewaySettings::default;
    for (key, settings, expected) in [
        ("k administration=true models=a", closed(), "403"),
        ("k administration=true models=a,b", closed(), "200"),
        ("k models=a", open(), "200"),
    ] {
        let gateway = TestGateway::with(&[engine.address], keys(key), settings).await;
        gateway.engines.asked().await;
        let answer = gateway
            .ask("POST /sleep", "x-api-key: k\r\n", r#"{"model":"a"}"#)
            .await;
        assert_eq!(&answer[9..12], expected, "{key}: {answer}");
    }
}
