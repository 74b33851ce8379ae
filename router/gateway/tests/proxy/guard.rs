//! What clients may reach and say, and what browsers and jobs need.

use std::path::PathBuf;

use router_decision::PickerSettings;
use router_gateway::{GatewaySettings, Keys};

use crate::fleet::{Site, eventually};
use crate::good;
use crate::peers::file;
use crate::world::{ReceivedRequest, TestEngine, TestGateway};

pub(crate) fn keys(lines: &str) -> Keys {
    Keys::read(Some(lasting_file(lines)), None).unwrap()
}

/// Is deleted when the test's runtime ends. A gateway reloads its files for as long as it runs.
pub(crate) fn lasting_file(text: &str) -> PathBuf {
    let file = file(text);
    let path = file.path().to_owned();

    tokio::spawn(async move {
        let _file = file;
        std::future::pending::<()>().await;
    });
    path
}

pub(crate) fn status(answer: &str) -> &str {
    &answer[9..12]
}

fn last_head(engine: &TestEngine) -> String {
    engine.asked.lock().unwrap().pop().unwrap().0
}

#[tokio::test]
async fn control_headers_count_only_for_a_trusted_client_without_attributes() {
    let engine = TestEngine::start("q", good).await;
    engine.route("/v1/models", 200, r#"{"data":[{"id":"q"},{"id":"other"}]}"#);
    let steering = "x-prefiller-host-port: 192.0.2.1:1\r\nx-override-bootstrap-host: 192.0.2.1\r\n\
                    x-llm-d-inference-objective: 192.0.2.1\r\nx-vllm-priority: -5\r\n\
                    x-llm-d-model-name-rewrite: other\r\n";

    for (lines, trusts_clients, is_believed) in [
        (None, false, false),
        (Some("sk-1"), false, false),
        (Some("sk-1 name=ann"), true, false),
        (Some("sk-1"), true, true),
        (None, true, true),
    ] {
        let clients = lines.map_or_else(Keys::default, keys);
        let settings = GatewaySettings {
            trusts_clients,
            ..GatewaySettings::default()
        };
        let gateway =
            TestGateway::among(None, &[engine.address], Vec::new(), clients, settings).await;

        let headers = format!("x-api-key: sk-1\r\n{steering}");
        gateway
            .ask("POST /v1/completions", &headers, r#"{"model":"q"}"#)
            .await;

        let (head, body) = engine.asked.lock().unwrap().pop().unwrap();
        assert!(!head.contains("192.0.2.1"), "{head}");
        assert_eq!(head.contains("x-vllm-priority"), is_believed, "{lines:?}");
        assert_eq!(body.contains("other"), is_believed, "{lines:?}");
    }
}

#[tokio::test]
async fn upgrade_to_http2_does_not_reach_an_engine() {
    let engine = TestEngine::start("q", good).await;
    let gateway = TestGateway::without_scorer(&[engine.address]).await;

    for protocol in ["h2c", "websocket, H2C", "HTTP/2.0"] {
        let headers = format!("connection: upgrade\r\nupgrade: {protocol}\r\n");
        gateway.ask("GET /v1/realtime", &headers, "").await;
        assert!(!last_head(&engine).contains("upgrade"), "{protocol}");
    }
}

#[tokio::test]
async fn only_administration_may_unload_ollamas_model() {
    let engine = TestEngine::start("q", good).await;

    for (administration, keep_alive, expected) in [
        (false, "0", "403"),
        (false, "\"5m\"", "200"),
        (true, "0", "200"),
    ] {
        let settings = GatewaySettings {
            administration,
            ..Default::default()
        };
        let gateway = TestGateway::with(&[engine.address], Keys::default(), settings).await;
        let body = format!(r#"{{"model":"q","keep_alive":{keep_alive}}}"#);

        for line in ["POST /api/generate", "POST /api/embed/"] {
            assert_eq!(
                &gateway.ask(line, "", &body).await[9..12],
                expected,
                "{line} {body}"
            );
        }
    }
}

#[tokio::test]
async fn a_key_reaches_only_its_models() {
    // The first choice serves the other model, under any name.
    let (secret, open) = (
        TestEngine::start("s", good).await,
        TestEngine::start("q", good).await,
    );
    let keys = keys("ann models=q,gone\nbob models=none");
    let gateway =
        TestGateway::with(&[secret.address, open.address], keys, Default::default()).await;
    let field =
        |model| format!("--x\r\ncontent-disposition: form-data; name=\"model\"\r\n\r\n{model}\r\n");
    let form = "content-type: Multipart/Form-Data; boundary=x\r\n";

    for (line, headers, body, expected) in [
        ("POST /v1/completions", "", r#"{"model":"q"}"#, "200"),
        ("POST /generate", "", r#"{"text":"no model"}"#, "200"),
        ("POST /v1/audio/transcriptions", form, &field("q"), "200"),
        ("POST /v1/completions", "", r#"{"model":"gone"}"#, "404"),
        ("POST /v1/completions", "", r#"{"model":"s"}"#, "403"),
        (
            "POST /v1/completions",
            "",
            r#"{"model":"q","lora_path":"s"}"#,
            "403",
        ),
        ("POST /api/chat", "", r#"{"model":"q","Model":"s"}"#, "403"),
        ("POST /api/chat?model=q", "", r#"{"model":"s"}"#, "403"),
        ("GET /v1/realtime?model=q&model=s", "", "", "403"),
        (
            "POST /v1/audio/transcriptions",
            form,
            &(field("q") + &field("s")),
            "403",
        ),
        (
            "POST /v1/completions",
            "content-encoding: br\r\n",
            "?",
            "400",
        ),
        ("GET /v1/models/s", "", "", "404"),
    ] {
        let answer = gateway
            .ask(line, &format!("x-api-key: ann\r\n{headers}"), body)
            .await;
        assert_eq!(status(&answer), expected, "{line} {body}: {answer}");
    }

    let models = gateway
        .ask("GET /v1/models", "x-api-key: ann\r\n", "")
        .await;
    assert!(models.contains(r#""id":"q""#) && !models.contains(r#""id":"s""#));

    let unnamed = gateway
        .ask("POST /generate", "x-api-key: bob\r\n", "{}")
        .await;
    assert_eq!(status(&unnamed), "403");
    assert_eq!((secret.count(), open.count()), (0, 3));
}

#[tokio::test]
async fn stored_objects_are_routed_to_their_engine_and_preflights_cause_no_lookup() {
    async fn has_none(mut asked: ReceivedRequest) {
        asked.answer(404, "", "{}").await;
    }
    async fn has_all(mut asked: ReceivedRequest) {
        let lacks = asked.head.starts_with("GET /v1/images/i-1 ");
        asked
            .answer(if lacks { 404 } else { 200 }, "", r#"{"id": "job-1"}"#)
            .await;
    }

    let (a, b) = (
        TestEngine::start("q", has_none).await,
        TestEngine::start("v", has_all).await,
    );
    let gateway = TestGateway::before(&[a.address, b.address]).await;

    gateway.ask("POST /v1/videos", "", r#"{"model":"v"}"#).await;
    for line in [
        "GET /v1/videos/job-1/content",
        "POST /v1/videos/job-1",
        "DELETE /v1/videos/job-1",
    ] {
        assert_eq!(status(&gateway.ask(line, "", "").await), "200", "{line}");
    }
    assert_eq!(a.count(), 0, "the id was in the answer");

    for (line, body) in [
        ("GET /v1/meshes/m-1", ""),
        ("GET /v1/images/i-1/content", ""),
        ("POST /v1/batches/b-1/cancel", ""),
        ("POST /v1/batches", r#"{"input_file_id":"file-1"}"#),
    ] {
        assert_eq!(status(&gateway.ask(line, "", body).await), "200", "{line}");
    }

    let before = a.count() + b.count();
    gateway.ask("OPTIONS /v1/responses/resp_9", "", "").await;
    gateway
        .ask("POST /v1/responses/input_tokens", "", "{}")
        .await;
    assert_eq!(a.count() + b.count(), before + 2);
}

#[tokio::test]
async fn gateway_responses_allow_the_cors_origins_that_engines_allow() {
    /// Wants a key that the gateway lacks, as vLLM does with `--api-key`.
    async fn allows_one(mut asked: ReceivedRequest) {
        let allows = asked.head.contains("origin: https://chat.example");
        let (status, header) = match asked.head.starts_with("OPTIONS") {
            true if allows => (200, "access-control-allow-origin: https://chat.example\r\n"),
            true => (400, ""),
            false => (401, ""),
        };
        asked
            .answer(status, &format!("connection: close\r\n{header}"), "")
            .await;
    }

    let engine = TestEngine::start("", allows_one).await;
    let gateway = TestGateway::with(&[engine.address], keys("sk-key"), Default::default()).await;

    for (line, key) in [
        ("GET /v1/models", "sk-key"),
        ("POST /sleep", "sk-key"),
        ("POST /v1/completions", "wrong"),
    ] {
        for (origin, is_allowed) in [
            ("https://chat.example", true),
            ("https://other.example", false),
        ] {
            let headers = format!("origin: {origin}\r\nx-api-key: {key}\r\n");
            // A slow engine does not hold an answer back, so a busy machine may need another try.
            let mut answer = String::new();
            for _ in 0..10 {
                answer = gateway.ask(line, &headers, "").await;
                if !is_allowed || answer.contains("allow-origin") {
                    break;
                }
            }

            assert_eq!(
                answer.contains("access-control-allow-origin"),
                is_allowed,
                "{answer}"
            );
            assert!(answer.contains("vary: origin"), "{answer}");
        }
    }
}

#[tokio::test]
async fn redirect_stays_on_the_gateway_and_cross_origin_administration_is_refused() {
    async fn redirects(mut asked: ReceivedRequest) {
        let own = asked.address;
        asked
            .answer(
                307,
                &format!("location: http://{own}/v1/completions?a\r\n"),
                "",
            )
            .await;
    }

    let engine = TestEngine::start("q", redirects).await;
    let settings = GatewaySettings {
        path_prefix: "/llm".to_owned(),
        administration: true,
        ..Default::default()
    };
    let gateway = TestGateway::with(&[engine.address], Keys::default(), settings).await;

    let answer = gateway.ask("POST /llm/v1/completions/?a", "", "{}").await;
    assert!(
        answer.contains("location: /llm/v1/completions?a\r\n"),
        "{answer}"
    );

    assert_eq!(status(&gateway.ask("POST /sleep", "", "").await), "307");
    let foreign = gateway
        .ask("POST /sleep", "origin: https://a.example\r\n", "")
        .await;
    assert_eq!(status(&foreign), "403");
}

#[tokio::test]
async fn a_key_with_models_waits_for_a_model_to_start() {
    let mut picker = PickerSettings::default();
    picker.flow_control.enabled = true;
    picker.model_names = [("q".to_owned(), "q".to_owned())].into();
    let site = Site::with_keys(picker, keys("ann models=q")).await;
    let engine = TestEngine::start("q", good).await;

    let asking = site.gateway.ask(
        "POST /v1/completions",
        "x-api-key: ann\r\n",
        r#"{"model":"q"}"#,
    );
    let scaling = async {
        eventually(async || site.decider.needs()[0].engines_needed() > 0.0).await;
        site.list(&[engine.address], &[]).await;
    };
    let (answer, ()) = tokio::join!(asking, scaling);
    assert_eq!(status(&answer), "200", "{answer}");
}
