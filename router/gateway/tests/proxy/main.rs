//! The proxy between a client and small engines, over sockets.

mod adapter_names;
mod adapters;
mod administration;
mod canary;
mod disaggregated;
mod engine_faults;
mod fleet;
mod guard;
mod kept_adapters;
mod leaving;
mod limits;
mod loops;
mod peer_addresses;
mod peer_faults;
mod peer_limits;
mod peer_load;
mod peers;
mod retries;
mod revoked;
mod stored;
mod tenants;
mod world;

use std::time::Duration;

use common_openai::ResponseFault;
use router_decision::End;
use router_gateway::{GatewaySettings, Keys};
use tokio::io::AsyncWriteExt;

use world::{PATIENCE, ReceivedRequest, TestEngine, TestGateway, nobody, until, until_end};

async fn good(mut asked: ReceivedRequest) {
    asked.answer(200, "", "good").await;
}

async fn cut(_: ReceivedRequest) {}

async fn busy(mut asked: ReceivedRequest) {
    asked.answer(429, "retry-after: 7\r\n", "busy").await;
}

#[tokio::test]
async fn request_is_retried_until_an_engine_answers() {
    let (dies, works) = (
        TestEngine::start("q", cut).await,
        TestEngine::start("q", good).await,
    );
    let engines = [nobody(), dies.address, works.address];
    let gateway = TestGateway::before(&engines).await;
    assert!(gateway.chat().await.ends_with("good"));
    assert_eq!((dies.count(), works.count()), (1, 1));
    assert_eq!(*gateway.ends.lock().unwrap(), [End::Complete]);
}

#[tokio::test]
async fn busy_engine_is_retried_elsewhere_and_the_last_429_is_forwarded() {
    let (first, works) = (
        TestEngine::start("q", busy).await,
        TestEngine::start("q", good).await,
    );
    let gateway = TestGateway::before(&[first.address, works.address]).await;
    assert!(gateway.chat().await.ends_with("good"));

    let alone = TestGateway::before(&[first.address]).await;
    let answer = alone.chat().await;
    assert!(answer.starts_with("HTTP/1.1 429") && answer.contains("retry-after: 7"));
    assert!(answer.ends_with("busy"));
    // A busy engine still gets the next request.
    assert!(alone.chat().await.starts_with("HTTP/1.1 429"));
}

#[tokio::test]
async fn conversations_stay_on_their_engines_while_the_scorer_is_away() {
    let (a, b) = (
        TestEngine::start("q", good).await,
        TestEngine::start("q", good).await,
    );
    let gateway = TestGateway::without_scorer(&[a.address, b.address]).await;

    // By chance alone they would all stay once in a million runs.
    for conversation in 0..10 {
        let before = (a.count(), b.count());
        for turn in 0..3 {
            let text = format!("{conversation}{}", " and so on".repeat(100 + 10 * turn));
            let body = format!(r#"{{"model":"q","prompt":"{text}"}}"#);
            let answer = gateway.ask("POST /v1/completions", "", &body).await;
            assert!(answer.ends_with("good"), "{answer}");
        }

        let more = (a.count() - before.0, b.count() - before.1);
        assert!(more == (3, 0) || more == (0, 3), "{more:?}");
    }
}

#[tokio::test]
async fn a_gateway_is_healthy_while_an_engine_answers() {
    let works = TestEngine::start("q", good).await;
    let gateway = TestGateway::before(&[nobody(), works.address]).await;
    assert!(gateway.ask("GET /health", "", "").await.contains(" 200 "));

    let alone = TestGateway::before(&[nobody()]).await;
    let health = alone.ask("GET /health", "", "").await;
    assert!(health.contains(" 503 ") && health.ends_with("no engine answers\n"));

    // It is unknown whether the model exists.
    let body = r#"{"model":"m"}"#;
    let counted = alone.ask("POST /v1/messages/count_tokens", "", body).await;
    assert!(counted.contains(" 503 "), "{counted}");
}

#[tokio::test]
async fn an_engine_stops_when_its_client_leaves() {
    async fn wait(mut asked: ReceivedRequest) {
        if asked.body.contains("stream") {
            asked.stream().await;
        }
        asked.closed().await;
        tokio::net::TcpStream::connect(asked.body.rsplit('"').nth(1).unwrap())
            .await
            .unwrap();
    }

    let engine = TestEngine::start("q", wait).await;
    let gateway = TestGateway::before(&[engine.address]).await;

    for kind in ["prefill", "stream"] {
        let told = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let body = format!(r#"{{"{kind}":"{}"}}"#, told.local_addr().unwrap());
        let mut client = gateway.send("POST /v1/chat/completions", "", &body).await;
        if kind == "stream" {
            until(&mut client, "\r\n\r\n").await;
        }
        while engine.count() == 0 {
            tokio::task::yield_now().await;
        }
        engine.asked.lock().unwrap().clear();

        drop(client);
        let told = tokio::time::timeout(PATIENCE, told.accept()).await;
        told.expect("the engine computes on").unwrap();
    }
}

#[tokio::test]
async fn broken_stream_is_neither_terminated_cleanly_nor_retried() {
    async fn one_event(mut asked: ReceivedRequest) {
        asked.stream().await;
        asked.event("one").await;
    }

    let engine = TestEngine::start("q", one_event).await;
    let other = TestEngine::start("q", good).await;
    let gateway = TestGateway::before(&[engine.address, other.address]).await;

    let answer = gateway.chat().await;

    assert!(
        answer.contains("data: one\n\n") && !answer.ends_with("0\r\n\r\n"),
        "{answer}"
    );
    assert_eq!(other.count(), 0);
    let broken_off = End::Failed(ResponseFault::BrokenOff);
    assert_eq!(*gateway.ends.lock().unwrap(), [broken_off]);
}

#[tokio::test]
async fn silent_engine_causes_keep_alive_comments_and_then_a_timeout() {
    async fn silent(mut asked: ReceivedRequest) {
        if asked.body.contains("stream") {
            asked.stream().await;
            asked.event("one").await;
        }
        asked.closed().await;
    }

    let engine = TestEngine::start("q", silent).await;
    let other = TestEngine::start("q", good).await;
    let settings = GatewaySettings {
        keep_alive_interval: Duration::from_millis(50),
        silence_timeout: Duration::from_millis(500),
        ..Default::default()
    };
    let engines = [engine.address, other.address];
    let gateway = TestGateway::with(&engines, Keys::default(), settings).await;

    let stream = gateway
        .ask("POST /v1/chat/completions", "", r#"{"stream":true}"#)
        .await;
    let (_, silence) = stream.split_once("data: one\n\n").unwrap();
    assert!(
        silence.matches("\n: ").count() > 1 && !silence.ends_with("0\r\n\r\n"),
        "{stream}"
    );

    assert!(gateway.chat().await.starts_with("HTTP/1.1 504"));
    assert_eq!(other.count(), 0);
}

#[tokio::test]
async fn a_stored_response_is_found_on_the_engine_that_made_it() {
    async fn respond(mut asked: ReceivedRequest) {
        let made = asked.head.starts_with("POST /v1/responses ");
        let has = asked.head.contains("resp_of_b");
        let status = if made || has { 200 } else { 404 };
        asked.answer(status, "", r#"{"id":"resp_of_b"}"#).await;
    }
    async fn has_none(mut asked: ReceivedRequest) {
        asked.answer(404, "", "{}").await;
    }

    let (a, b) = (
        TestEngine::start("q", has_none).await,
        TestEngine::start("q", respond).await,
    );
    let gateway = TestGateway::before(&[a.address, b.address]).await;

    // This gateway has not seen the response, so all engines are asked.
    let answer = gateway.ask("GET /v1/responses/resp_of_b", "", "").await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");

    let before = a.count();
    let next = r#"{"previous_response_id":"resp_of_b"}"#;
    let answer = gateway.ask("POST /v1/responses", "", next).await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    assert_eq!(a.count(), before);
}

#[tokio::test]
async fn model_list_is_merged_and_a_multipart_form_is_routed_by_model() {
    let (q, w) = (
        TestEngine::start("q", cut).await,
        TestEngine::start("whisper", good).await,
    );
    let gateway = TestGateway::before(&[q.address, w.address]).await;

    let models = gateway.ask("GET /v1/models", "", "").await;
    assert!(
        models.contains(r#""id":"q""#) && models.contains(r#""id":"whisper""#),
        "{models}"
    );

    let form = "--x\r\ncontent-disposition: form-data; name=\"model\"\r\n\r\nwhisper\r\n--x--\r\n";
    let kind = "content-type: multipart/form-data; boundary=x\r\n";
    let answer = gateway
        .ask("POST /v1/audio/transcriptions", kind, form)
        .await;
    assert!(answer.ends_with("good"));
    assert_eq!(w.asked.lock().unwrap()[0].1, form);
    assert_eq!(q.count(), 0);
}

#[tokio::test]
async fn clients_need_a_key_and_engines_get_their_own() {
    let folder = tempfile::tempdir().unwrap();
    let (clients, engines) = (folder.path().join("clients"), folder.path().join("engines"));
    std::fs::write(&clients, "\u{feff}key-a # Ann\r\n# key-b\n").unwrap();
    std::fs::write(&engines, "key-of-engines\n").unwrap();
    let keys = Keys::read(Some(clients), Some(engines)).unwrap();
    let engine = TestEngine::start("q", good).await;
    let gateway = TestGateway::with(&[engine.address], keys, Default::default()).await;

    let refused = gateway
        .ask("POST /v1/messages", "x-api-key: key-b\r\n", "{}")
        .await;
    assert!(refused.starts_with("HTTP/1.1 401") && refused.contains(r#""type":"error""#));
    let with_body = gateway.ask("OPTIONS /v1/messages", "", "{}").await;
    assert!(with_body.starts_with("HTTP/1.1 401"), "{with_body}");

    for header in ["authorization: Bearer key-a\r\n", "x-api-key: key-a\r\n"] {
        assert!(
            gateway
                .ask("POST /v1/messages", header, "{}")
                .await
                .ends_with("good")
        );
        let asked = std::mem::take(&mut *engine.asked.lock().unwrap());
        assert!(asked[0].0.contains("authorization: Bearer key-of-engines"));
        assert!(!asked[0].0.contains("key-a"));
    }
}

#[tokio::test]
async fn websocket_is_tunnelled_and_administration_is_refused() {
    async fn echo(mut asked: ReceivedRequest) {
        assert!(asked.head.contains("upgrade: websocket"), "{}", asked.head);
        let head = "HTTP/1.1 101 x\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\nwelcome";
        asked.stream.write_all(head.as_bytes()).await.unwrap();
        let (mut read, mut write) = tokio::io::split(asked.stream);
        tokio::io::copy(&mut read, &mut write).await.unwrap();
    }

    let engine = TestEngine::start("q", echo).await;
    let dies = TestEngine::start("q", cut).await;
    let gateway = TestGateway::before(&[dies.address, engine.address]).await;

    let headers = "connection: Upgrade\r\nupgrade: websocket\r\n";
    let mut client = gateway.send("GET /v1/realtime?model=q", headers, "").await;
    assert!(
        until(&mut client, "welcome")
            .await
            .starts_with("HTTP/1.1 101")
    );
    client.write_all(b"hello").await.unwrap();
    until(&mut client, "hello").await;
    client.shutdown().await.unwrap();
    until_end(&mut client).await;

    for line in ["POST /sleep", "POST /v1/load_lora_adapter", "CONNECT x:80"] {
        let refused = gateway.ask(line, "", "{}").await;
        assert!(refused.starts_with("HTTP/1.1 403"), "{line}: {refused}");
    }
    assert_eq!(engine.count(), 1);
}

#[tokio::test]
async fn bodies_beyond_the_limits_are_refused() {
    let engine = TestEngine::start("q", good).await;
    let settings = GatewaySettings {
        body_bytes_max: 10_000,
        buffered_bytes_max: 8_000,
        ..Default::default()
    };
    let gateway = TestGateway::with(&[engine.address], Keys::default(), settings).await;

    // A body that is only announced takes no memory from others.
    let mut stalled = tokio::net::TcpStream::connect(gateway.address)
        .await
        .unwrap();
    let head = "POST /v1/x HTTP/1.1\r\ncontent-length: 8000\r\nexpect: 100-continue\r\n\r\n";
    stalled.write_all(head.as_bytes()).await.unwrap();
    until(&mut stalled, "100 Continue").await;

    for (bytes, status) in [(10_001, "413"), (9_000, "503"), (8_000, "200")] {
        let answer = gateway
            .ask("POST /v1/audio/speech", "", &"x".repeat(bytes))
            .await;
        assert_eq!(&answer[9..12], status, "{bytes}");
    }
    assert_eq!(engine.count(), 1);
}

#[tokio::test]
async fn a_shutdown_lets_answers_finish() {
    async fn slow(mut asked: ReceivedRequest) {
        asked.stream().await;
        asked.event("one").await;
        tokio::time::sleep(Duration::from_millis(300)).await;
        asked.event("two").await;
        asked.end_stream().await;
    }

    let engine = TestEngine::start("q", slow).await;
    let gateway = TestGateway::before(&[engine.address]).await;
    let mut client = gateway.send("POST /v1/chat/completions", "", "{}").await;
    until(&mut client, "data: one").await;

    gateway.shutdown.cancel();
    let rest = until_end(&mut client).await;

    assert!(
        rest.contains("data: two") && rest.ends_with("0\r\n\r\n"),
        "{rest}"
    );
}

#[tokio::test]
async fn one_http2_connection_may_carry_all_requests() {
    let gateway = TestGateway::before(&[nobody()]).await;
    let mut client = tokio::net::TcpStream::connect(gateway.address)
        .await
        .unwrap();

    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    client.write_all(preface).await.unwrap();
    client.shutdown().await.unwrap();

    // SETTINGS_MAX_CONCURRENT_STREAMS is 16,384.
    let settings = until_end(&mut client).await;
    assert!(
        settings.contains("\x00\x03\x00\x00\x40\x00"),
        "{settings:?}"
    );
}
