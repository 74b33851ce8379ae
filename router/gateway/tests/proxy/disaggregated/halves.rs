//! The answers of a prefill engine and a decode engine make one answer.

use super::*;
use crate::world::until_end;

const JSON: &str = "connection: close\r\ncontent-type: application/json\r\n";
const LOGPROBS: &str = r#"{"text":"Hello","return_logprob":true,"logprob_start_len":0}"#;
const OF_PROMPT: &str = r#""input_token_logprobs":[[null,504,null],"#;

fn recorded(name: &str) -> String {
    let root = env!("CARGO_MANIFEST_DIR");
    std::fs::read_to_string(format!(
        "{root}/../../testdata/sglang/answers/v1.0.2-{name}"
    ))
    .unwrap()
}

#[tokio::test]
async fn a_stream_waits_for_the_prompts_log_probabilities_and_stays_a_stream() {
    let mut apart = Apart::start(Sglang, 1, 1).await;
    let request = LOGPROBS.replace('}', r#","stream":true}"#);
    let headers = "accept-encoding: gzip\r\n";
    let mut client = apart
        .gateway
        .send("POST /generate", headers, &request)
        .await;
    let mut prefill = apart.prefill.next().await;
    let mut decode = apart.decode.next().await;
    assert!(!decode.head.contains("gzip"));

    let stream = recorded("decode-generate.sse");
    let mut events = stream
        .lines()
        .filter_map(|line| line.strip_prefix("data: "));
    decode.stream().await;
    decode.event(events.next().unwrap()).await;

    // Lets the gateway see the decode engine's answer first.
    sleep(Duration::from_millis(50)).await;
    prefill
        .answer(200, JSON, &recorded("prefill-generate.json"))
        .await;
    assert!(until(&mut client, "\n\n").await.contains(OF_PROMPT));

    decode.event(events.next().unwrap()).await;
    assert!(until(&mut client, "e2e_latency").await.contains(OF_PROMPT));
}

#[tokio::test]
async fn an_unstreamed_answer_has_the_prompts_log_probabilities_or_is_refused() {
    for (of_prefill, status, expected) in [
        (recorded("prefill-generate.json"), 200, OF_PROMPT),
        ("{}".to_owned(), 502, "log probabilities"),
    ] {
        let mut apart = Apart::start(Sglang, 1, 1).await;
        let mut client = apart.gateway.send("POST /generate", CLOSE, LOGPROBS).await;
        apart
            .prefill
            .next()
            .await
            .answer(200, JSON, &of_prefill)
            .await;
        apart
            .decode
            .next()
            .await
            .answer(200, JSON, &recorded("decode-generate.json"))
            .await;

        let answer = until_end(&mut client).await;
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status}")),
            "{answer}"
        );
        assert!(answer.contains(expected), "{answer}");
    }
}

#[tokio::test]
async fn cached_tokens_are_those_of_the_engine_that_has_computed_the_prompt() {
    let answer = |cached: u32| {
        let usage =
            json!({"prompt_tokens": 1000, "prompt_tokens_details": {"cached_tokens": cached}});
        json!({"usage": usage, "kv_transfer_params": {}}).to_string()
    };

    for (transfer_fails, expected) in [(false, 16), (true, 999)] {
        let mut apart = Apart::start(Vllm, 1, 1).await;
        let mut client = apart.send().await;
        apart
            .prefill
            .next()
            .await
            .answer(200, JSON, &answer(16))
            .await;
        if transfer_fails {
            apart.decode.next().await.answer(500, CLOSE, "").await;
        }

        let mut decode = apart.decode.next().await;
        decode.stream().await;
        decode.event(&answer(999)).await;
        until(&mut client, &answer(expected)).await;
    }
}

#[tokio::test]
async fn no_engine_gets_a_request_that_sglang_cannot_split() {
    let apart = Apart::start(Sglang, 1, 1).await;

    for (path, request, cause) in [
        (
            "/v1/completions",
            r#"{"model":"q","prompt":"a","n":2}"#,
            "`n`",
        ),
        ("/invocations", r#"{"prompt":"a","n":2}"#, "`n`"),
        ("/v1/score", r#"{"model":"q"}"#, "/v1/score"),
    ] {
        let answer = apart
            .gateway
            .ask(&format!("POST {path}"), "", request)
            .await;
        assert!(
            answer.starts_with("HTTP/1.1 400") && answer.contains(cause),
            "{answer}"
        );
    }

    assert!(apart.prefill.requests.is_empty() && apart.decode.requests.is_empty());
}

#[tokio::test]
async fn the_routes_of_sagemaker_and_vertex_get_a_prefill_engine() {
    for (path, request, room) in [
        (
            "/invocations",
            r#"{"messages":[{"role":"user","content":"a"}]}"#,
            "/bootstrap_room",
        ),
        (
            "/invocations",
            r#"{"model":"q","prompt":"a"}"#,
            "/bootstrap_room",
        ),
        (
            "/vertex_generate",
            r#"{"instances":[{"text":"a"}]}"#,
            "/parameters/bootstrap_room",
        ),
    ] {
        let mut apart = Apart::start(Sglang, 1, 1).await;
        let mut client = apart
            .gateway
            .send(&format!("POST {path}"), "", request)
            .await;
        let prefill = apart.prefill.next().await;
        let decode = apart.decode.next().await;

        assert!(body(&prefill).pointer(room).is_some());
        assert_eq!(body(&prefill).pointer(room), body(&decode).pointer(room));
        answers(decode, &mut client).await;
    }
}
