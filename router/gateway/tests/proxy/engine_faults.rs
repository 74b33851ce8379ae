//! Engines that fail late, hang, or refuse the gateway's own questions.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pool_monitor::EngineState;
use router_gateway::{GatewaySettings, Keys};

use crate::good;
use crate::world::{ReceivedRequest, TestEngine, TestGateway};

#[tokio::test]
async fn an_engine_that_has_worked_on_a_request_does_not_get_it_again() {
    static COMPUTED: AtomicUsize = AtomicUsize::new(0);
    async fn cut_late(mut asked: ReceivedRequest) {
        while asked.head.starts_with("GET") {
            asked.answer(200, "", "{}").await;
            let Some(next) = asked.next_request().await else {
                return;
            };
            asked = next;
        }
        COMPUTED.fetch_add(1, Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(1_100)).await;
    }

    let engine = TestEngine::start("", cut_late).await;
    let gateway = TestGateway::before(&[engine.address]).await;

    assert!(gateway.chat().await.starts_with("HTTP/1.1 502"));
    assert_eq!(COMPUTED.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn model_lists_are_fetched_with_the_first_clients_key() {
    async fn keyed(mut asked: ReceivedRequest) {
        let has_key = asked.head.contains("Bearer secret");
        let status = if has_key { 200 } else { 401 };
        let models = r#"{"data":[{"id":"z"}]}"#;
        asked.answer(status, "connection: close\r\n", models).await;
    }

    let z = TestEngine::start("", keyed).await;
    let q = TestEngine::start("q", good).await;
    let gateway = TestGateway::before(&[z.address, q.address]).await;
    let key = "authorization: Bearer secret\r\n";

    let answer = gateway.ask("GET /v1/audio/voices?model=q", key, "").await;
    assert!(answer.ends_with("good"), "{answer}");

    let models = gateway.ask("GET /v1/models", key, "").await;
    assert!(models.contains(r#""id":"z""#), "{models}");
}

#[tokio::test]
async fn clients_do_not_wait_for_the_models_of_an_engine_that_hangs() {
    let hangs = TestEngine::start("", hang).await;
    let works = TestEngine::start("q", good).await;
    let gateway = TestGateway::before(&[hangs.address, works.address]).await;
    let models = gateway.ask("GET /v1/models", "", "");
    let models = tokio::time::timeout(Duration::from_millis(2_500), models).await;
    assert!(models.expect("it waits").contains(r#""id":"q""#));
}

#[tokio::test]
async fn gateway_health_reports_a_hung_engine_with_a_short_silence_timeout() {
    let hangs = TestEngine::start("", hang).await;
    let settings = GatewaySettings {
        silence_timeout: Duration::from_millis(100),
        ..Default::default()
    };
    let gateway = TestGateway::with(&[hangs.address], Keys::default(), settings).await;
    let health = gateway.ask("GET /health", "", "").await;
    assert!(health.ends_with("no engine answers\n"), "{health}");
}

async fn hang(mut asked: ReceivedRequest) {
    asked.closed().await;
}

fn states(gateway: &TestGateway) -> Vec<EngineState> {
    let snapshot = gateway.engines.current();
    snapshot
        .engines
        .iter()
        .map(|engine| engine.state())
        .collect()
}

async fn fails(mut asked: ReceivedRequest) {
    asked.answer(500, "connection: close\r\n", "dead").await;
}

#[tokio::test]
async fn an_engine_that_only_fails_costs_no_request_and_is_left_out() {
    let broken = TestEngine::start("q", fails).await;
    let works = TestEngine::start("q", good).await;
    let gateway = TestGateway::without_scorer(&[broken.address, works.address]).await;
    for _ in 0..60 {
        assert!(gateway.chat().await.ends_with("good"));
    }
    assert_eq!(states(&gateway), [EngineState::Failing, EngineState::Up]);
}

#[tokio::test]
async fn requests_that_fail_everywhere_take_no_engine_out() {
    async fn picky(asked: ReceivedRequest) {
        match asked.body.contains("bad") {
            true => fails(asked).await,
            false => good(asked).await,
        }
    }

    let mut engines = Vec::new();
    for _ in 0..5 {
        engines.push(TestEngine::start("q", picky).await.address);
    }
    let gateway = TestGateway::without_scorer(&engines).await;

    for _ in 0..20 {
        for _ in 0..3 {
            let body = r#"{"model":"q","prompt":"bad"}"#;
            let answer = gateway.ask("POST /v1/completions", "", body).await;
            assert!(answer.ends_with("dead"), "{answer}");
        }

        assert!(gateway.chat().await.ends_with("good"));
        assert_eq!(states(&gateway), [EngineState::Up; 5]);
    }
}

#[tokio::test]
async fn unlisted_model_is_tried_at_an_engine_of_each_base_model() {
    async fn unknown(mut asked: ReceivedRequest) {
        asked.answer(404, "connection: close\r\n", "its own").await;
    }

    let q = TestEngine::start("q", unknown).await;
    let loads_it = TestEngine::start("z", good).await;
    for (engine, model) in [(&q, "q"), (&loads_it, "z")] {
        let list = format!(r#"{{"data":[{{"id":"{model}","owned_by":"vllm"}}]}}"#);
        engine.route("/v1/models", 200, &list);
    }
    let body = r#"{"model":"on-demand"}"#;

    for (engines, end) in [
        (&[q.address, loads_it.address][..], "good"),
        (&[q.address], "its own"),
    ] {
        let gateway = TestGateway::without_scorer(engines).await;
        for _ in 0..4 {
            let answer = gateway.ask("POST /v1/completions", "", body).await;
            assert!(answer.ends_with(end), "{answer}");
        }
    }
}

#[tokio::test]
async fn an_engine_that_breaks_its_answers_off_is_left_out() {
    async fn one_event(mut asked: ReceivedRequest) {
        asked.stream().await;
        asked.event("{}").await;
    }

    let breaks = TestEngine::start("q", one_event).await;
    let works = TestEngine::start("q", good).await;
    let gateway = TestGateway::without_scorer(&[breaks.address, works.address]).await;

    for _ in 0..60 {
        gateway.chat().await;
    }

    assert_eq!(states(&gateway), [EngineState::Failing, EngineState::Up]);
}

#[tokio::test]
async fn a_retry_passes_over_engines_that_have_just_been_full() {
    async fn full(mut asked: ReceivedRequest) {
        asked.answer(429, "connection: close\r\n", "full").await;
    }
    let mut engines = vec![TestEngine::start("q", good).await.address];
    for _ in 0..6 {
        engines.push(TestEngine::start("q", full).await.address);
    }
    let gateway = TestGateway::without_scorer(&engines).await;

    let mut refused = 0;
    for _ in 0..40 {
        if gateway.chat().await.ends_with("full") {
            refused += 1;
        }
    }
    assert!(refused <= 6, "{refused}");
    assert_eq!(states(&gateway), [EngineState::Up; 7]);
}

#[tokio::test]
async fn keyed_engine_is_asked_for_its_models_again_before_a_name_is_refused() {
    static LISTS_NEW_NAME: AtomicUsize = AtomicUsize::new(0);
    async fn keyed(mut asked: ReceivedRequest) {
        let has_key = asked.head.contains("Bearer secret");
        let status = if has_key { 200 } else { 403 };
        let name = ["old", "new"][LISTS_NEW_NAME.load(Ordering::SeqCst)];
        let models = format!(r#"{{"data":[{{"id":"{name}","owned_by":"llamacpp"}}]}}"#);
        asked.answer(status, "connection: close\r\n", &models).await;
    }

    let engine = TestEngine::start("", keyed).await;
    let gateway = TestGateway::without_scorer(&[engine.address]).await;
    let ask = async |key: &str, model: &str| {
        let body = format!(r#"{{"model":"{model}"}}"#);
        gateway.ask("POST /v1/chat/completions", key, &body).await
    };
    let key = "authorization: Bearer secret\r\n";

    let without_key = ask("", "old").await;
    assert!(without_key.contains("key_file"), "{without_key}");
    assert!(ask(key, "old").await.starts_with("HTTP/1.1 200"));

    LISTS_NEW_NAME.store(1, Ordering::SeqCst);
    assert!(ask(key, "new").await.starts_with("HTTP/1.1 200"));
    assert!(ask(key, "old").await.starts_with("HTTP/1.1 404"));
}

#[tokio::test]
async fn engine_without_a_list_gets_only_names_that_no_other_engine_lists() {
    async fn unlisting(mut asked: ReceivedRequest) {
        let status = if asked.head.starts_with("GET /v1/models") {
            405
        } else {
            200
        };
        asked.answer(status, "connection: close\r\n", "other").await;
    }

    let other = TestEngine::start("", unlisting).await;
    let q = TestEngine::start("q", good).await;
    let gateway = TestGateway::without_scorer(&[other.address, q.address]).await;

    for number in 0..20 {
        let body = format!(r#"{{"model":"q","prompt":"{number}"}}"#);
        let answer = gateway.ask("POST /v1/completions", "", &body).await;
        assert!(answer.ends_with("good"), "{answer}");
    }
    let answer = gateway
        .ask("POST /v1/completions", "", r#"{"model":"u"}"#)
        .await;
    assert!(answer.ends_with("other"), "{answer}");
}
