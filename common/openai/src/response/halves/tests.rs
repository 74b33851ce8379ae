use serde_json::{Value, json};

use super::joiner::HELD_BYTES_MAX;
use super::*;
use crate::response::recorded;

const GENERATE: (ApiPath, &str) = (ApiPath::Generate, r#"{"return_logprob":true}"#);
const ECHO: (ApiPath, &str) = (ApiPath::Completion, r#"{"echo":true,"logprobs":2}"#);
const CHAT: (ApiPath, &str) = (ApiPath::Chat, "{}");
const JSON: &str = "application/json";
const EVENTS: &str = "text/event-stream";

fn sglang(name: &str) -> String {
    recorded("sglang", &format!("v1.0.2-{name}"))
}

async fn half((path, body): (ApiPath, &str), prefill: &str) -> Option<Box<PrefillResponseFields>> {
    let request = TransferBodyBuilder::read(body.as_bytes(), path).unwrap();
    PrefillResponseFields::read(&request, prefill.to_owned().into()).await
}

async fn joiner(request: (ApiPath, &str), prefill: &str, kind: &str) -> Joiner {
    let half = half(request, prefill).await.unwrap();
    Joiner::for_response(half, |name| (name == "content-type").then_some(kind)).unwrap()
}

/// The client's answer, which must not depend on how the decode engine's is cut.
async fn joined(request: (ApiPath, &str), prefill: &str, decode: &str) -> String {
    let kind = if decode.contains("data:") {
        EVENTS
    } else {
        JSON
    };
    let mut answers = Vec::new();

    for length in [1, 13, usize::MAX] {
        let mut joiner = joiner(request, prefill, kind).await;
        let mut pieces = decode.as_bytes().chunks(length);
        let mut answer = Vec::new();
        while !joiner.is_finished() {
            match pieces.next() {
                Some(piece) => joiner.feed(Bytes::copy_from_slice(piece)),
                None => joiner.end(),
            }
            while let Some(piece) = joiner.next_piece().unwrap() {
                answer.extend(piece);
            }
        }
        answers.push(String::from_utf8(answer).unwrap());
    }

    answers.dedup();
    assert_eq!(answers.len(), 1);
    answers.remove(0)
}

/// The events of a stream, or the body as one event.
fn documents(answer: &str) -> Vec<Value> {
    let lines = answer.lines().map(|line| line.trim_start_matches("data: "));
    lines.filter_map(|line| line.parse().ok()).collect()
}

#[tokio::test]
async fn merged_generate_logprobs_match_an_aggregated_engine_in_every_event() {
    for form in ["json", "sse"] {
        let decode = sglang(&format!("decode-generate.{form}"));
        let whole = documents(&sglang(&format!("whole-generate.{form}")))
            .pop()
            .unwrap();

        let mut expected = decode.clone();
        for name in ["input_token_logprobs", "input_top_logprobs"] {
            let filled = format!("\"{name}\":{}", whole["meta_info"][name]);
            expected = expected.replace(&format!("\"{name}\":[]"), &filled);
        }

        assert_ne!(expected, decode);
        assert_eq!(
            joined(GENERATE, &sglang("prefill-generate.json"), &decode).await,
            expected
        );
    }
}

#[tokio::test]
async fn merged_echo_logprobs_match_an_aggregated_engine() {
    let entries = |answer: &str, name: &str| -> Vec<Value> {
        let list = |event: &Value| event["choices"][0]["logprobs"][name].as_array().cloned();
        documents(answer)
            .iter()
            .filter_map(list)
            .flatten()
            .collect()
    };

    let prefill = sglang("prefill-echo.json");
    for form in ["json", "sse"] {
        let decode = sglang(&format!("decode-echo.{form}"));
        let whole = sglang(&format!("whole-echo.{form}"));
        let answer = joined(ECHO, &prefill, &decode).await;

        for name in ["text_offset", "token_logprobs", "tokens", "top_logprobs"] {
            assert_eq!(entries(&answer, name), entries(&whole, name), "{name}");
        }
        let last = |answer: &str| documents(answer).pop().unwrap();
        assert_eq!(last(&answer)["usage"], last(&whole)["usage"]);
        assert_eq!(last(&answer)["id"], last(&decode)["id"]);
        assert_eq!(joined(ECHO, &prefill, &whole).await, whole);
    }
}

#[tokio::test]
async fn prompt_logprobs_are_merged_into_the_matching_batch_result() {
    let result = |input: Value, rows: Value| json!({"meta_info": {"input_token_ids_logprobs": input, "output_token_ids_logprobs": rows}});
    let prefill = json!([1, 2].map(|id| result(json!([id]), json!([[id]]))));
    let mut decode =
        json!([json!(null), json!([])].map(|row| result(json!([]), json!([row, [9]]))));
    let mut whole = json!([1, 2].map(|id| result(json!([id]), json!([[id], [9]]))));

    let answer = joined(GENERATE, &prefill.to_string(), &decode.to_string()).await;
    assert_eq!(answer, whole.to_string());

    let vertex = (ApiPath::Vertex, r#"{"parameters":{"return_logprob":true}}"#);
    let wrapped = |results: &Value| json!({"predictions": results}).to_string();
    assert_eq!(
        joined(vertex, &wrapped(&prefill), &wrapped(&decode)).await,
        wrapped(&whole)
    );

    decode[1]["index"] = 1.into();
    whole[1]["index"] = 1.into();
    let answer = joined(
        GENERATE,
        &prefill.to_string(),
        &format!("data: {}\n\n", decode[1]),
    )
    .await;
    assert_eq!(answer, format!("data: {}\n\n", whole[1]));
}

#[tokio::test]
async fn prompt_logprobs_are_merged_once_into_each_streamed_choice() {
    let choice = |index: u8, tokens: &[u8]| json!({"index": index, "logprobs": {"tokens": tokens}});
    let event =
        |index, tokens: &[u8]| format!("data: {}\n\n", json!({"choices": [choice(index, tokens)]}));

    let prefill = json!({"choices": [choice(0, &[1, 2]), choice(1, &[5, 6])]}).to_string();
    let decode = [event(1, &[6]), event(1, &[7]), event(0, &[2])].concat();
    let whole = [event(1, &[5, 6]), event(1, &[7]), event(0, &[1, 2])].concat();
    assert_eq!(joined(ECHO, &prefill, &decode).await, whole);
}

#[tokio::test]
async fn cached_tokens_are_the_prefill_engines_on_every_api() {
    let chat = |details: &str| format!(r#""prompt_tokens":9,"prompt_tokens_details":{details}"#);
    let response = |cached: u8| {
        format!(r#""input_tokens":9,"input_tokens_details":{{"cached_tokens":{cached}}}"#)
    };
    let message = |cached: u8| {
        format!(
            r#""input_tokens":{},"cache_read_input_tokens":{cached}"#,
            9 - cached
        )
    };

    for (of_prefill, of_decode) in [
        (
            chat(r#"{"cached_tokens":4}"#),
            chat(r#"{"cached_tokens":8}"#),
        ),
        (chat("null"), chat(r#"{"cached_tokens":8}"#)),
        (response(0), response(8)),
        (message(4), message(8)),
        (r#""input_tokens":9"#.to_owned(), message(8)),
    ] {
        let prefill =
            format!(r#"{{"usage":{{{of_prefill},"output_tokens":1}},"kv_transfer_params":{{}}}}"#);
        let body =
            r#"{"content":[{"usage":{"input_tokens":1.50}}],"usage":{COUNTS,"output_tokens":7}}"#;

        for form in [
            body.to_owned(),
            format!(": hello\r\ndata:{body}\r\n\r\ndata: [DONE]"),
            format!("event: response.completed\ndata: {{\"response\":{body}}}\n\n"),
            format!(
                "data: {{\"message\":{body}}}\n\ndata: {{\"usage\":{{\"output_tokens\":7}}}}\n\n"
            ),
        ] {
            let answer = joined(CHAT, &prefill, &form.replace("COUNTS", &of_decode)).await;
            assert_eq!(answer, form.replace("COUNTS", &of_prefill));
        }
    }

    let result = |cached: u8| json!({"meta_info": {"cached_tokens": cached}}).to_string();
    assert_eq!(
        joined((ApiPath::Generate, "{}"), &result(4), &result(8)).await,
        result(4)
    );
}

#[tokio::test]
async fn prefill_response_without_cached_tokens_in_its_usage_is_not_merged() {
    for prefill in [
        r#"{"usage":{"prompt_tokens_details":null}}"#,
        r#"{"usage":{},"kv_transfer_params":{"remote_prefill_cached_tokens":4}}"#,
    ] {
        assert!(half(CHAT, prefill).await.is_none());
    }
}

#[tokio::test]
async fn log_probabilities_that_cannot_be_read_are_a_refusal() {
    let too_long = "x".repeat(PREFILL_BYTES_MAX);
    for (prefill, status) in [("{}", 502), (too_long.as_str(), 400)] {
        for request in [GENERATE, ECHO] {
            let refused = half(request, prefill).await.unwrap().refusal().unwrap();
            assert_eq!(refused.kind.status(), status);
        }
        assert!(half(CHAT, prefill).await.is_none());
    }
}

#[tokio::test]
async fn an_answer_that_is_too_long_passes_unless_it_would_lack_log_probabilities() {
    let long = Bytes::from(vec![b'x'; HELD_BYTES_MAX + 1]);
    for (request, expected) in [(CHAT, Ok(long.len())), (ECHO, Err(TooLongToJoin))] {
        let mut joiner = joiner(request, &sglang("prefill-echo.json"), JSON).await;
        joiner.feed(long.slice(..1));
        assert_eq!(joiner.next_piece(), Ok(None));

        joiner.feed(long.slice(1..));
        assert_eq!(
            joiner.next_piece().map(|piece| piece.unwrap().len()),
            expected
        );
    }
}

#[tokio::test]
async fn many_events_in_one_piece_do_not_multiply_a_long_prompt_in_memory() {
    let prefill = json!({"meta_info": {"input_token_logprobs": vec![0; 50_000]}}).to_string();
    let mut joiner = joiner(GENERATE, &prefill, EVENTS).await;
    joiner.feed("data: {\"meta_info\":{}}\n\n".repeat(100).into());

    let piece = joiner.next_piece().unwrap().unwrap();
    assert!((prefill.len()..2 * prefill.len()).contains(&piece.len()));
}
