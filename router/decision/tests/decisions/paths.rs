//! The engines' own paths, and priorities in the engines' own sense.

use common_engine::EngineKind;
use common_openai::RefusedKind;
use pool_discovery::Strategy;
use proto_api::v1::score_request::Input;
use router_decision::{KnownClient, PickerSettings};

use crate::pool::{Picker, endpoint_score, pool, post, score_response};
use crate::tracking::{answering, precise};

const A: &str = "10.0.0.1:8000";
const B: &str = "10.0.0.2:8000";

#[tokio::test]
async fn native_api_prompts_reach_scorers_as_completions_or_chats() {
    let scorer = answering(score_response(vec![endpoint_score(B, 0, 40)])).await;
    let picker = precise(&scorer, &[A, B]);
    let completion = |body: &'static str| Input::Completion(body.into());
    let chat = r#"{"model":"m","messages":[{"role":"user","content":"Hi"}]}"#;

    for (path, body, expected) in [
        (
            "/generate",
            r#"{"text":null,"input_ids":[1,2]}"#,
            completion(r#"{"prompt":[1,2]}"#),
        ),
        (
            "/generate",
            r#"{"text":["a","b"],"lora_path":"l"}"#,
            completion(r#"{"lora_path":"l","prompt":["a","b"]}"#),
        ),
        (
            "/inference/v1/generate",
            r#"{"model":"m","token_ids":[3],"cache_salt":"s"}"#,
            completion(r#"{"cache_salt":"s","prompt":[3]}"#),
        ),
        (
            "/api/generate",
            r#"{"prompt":"Hi","system":"Say \"no\""}"#,
            completion(r#"{"prompt":"Say \"no\"\n\nHi"}"#),
        ),
        ("/api/chat", chat, Input::Chat(chat.into())),
    ] {
        let routed = picker.route(post(path, body)).await.ok().unwrap();

        assert_eq!(
            (routed.endpoints, routed.body),
            (vec![picker.engine(B)], None)
        );
        assert_eq!(scorer.asked().pop().unwrap().input, Some(expected));
    }
}

#[tokio::test]
async fn native_api_prompt_logprobs_reach_scorers_as_a_reuse_limit() {
    let scorer = answering(score_response(Vec::new())).await;
    let picker = precise(&scorer, &[A]);
    let long_list = format!(
        r#""sampling_params":{{"prompt_logprob_token_ids":{:?}}}"#,
        vec![7; 40_000]
    );

    #[rustfmt::skip]
    let table = [
        (r#""sampling_params":{"prompt_logprobs":0}"#, Some(0)),
        (r#""sampling_params":{"prompt_logprobs":null,"logprobs":1}"#, None),
        (r#""sampling_params":{"prompt_logprob_token_ids":[5]}"#, Some(0)),
        (long_list.as_str(), Some(0)),
        (r#""sampling_params":{"skip_reading_prefix_cache":true}"#, Some(0)),
        (r#""sampling_params":{"skip_reading_prefix_cache":false,"prompt_logprobs":1}"#, None),
        (r#""return_logprob":true,"logprob_start_len":0"#, Some(0)),
        (r#""return_logprob":[true,false],"logprob_start_len":[40,0]"#, Some(40)),
        (r#""return_logprob":true,"logprob_start_len":-1"#, None),
        (r#""return_logprob":true"#, None),
        (r#""return_logprob":false,"logprob_start_len":0"#, None),
    ];

    for (members, limit) in table {
        let body = format!(r#"{{"input_ids":[1,2],{members}}}"#);
        picker.first(post("/generate", &body)).await;

        let Some(Input::Completion(sent)) = scorer.asked().pop().unwrap().input else {
            panic!("no completion for {members:.80}");
        };
        let sent: serde_json::Value = serde_json::from_slice(&sent).unwrap();
        assert_eq!(sent["kvatlas_reuse_limit"].as_u64(), limit, "{members:.80}");
    }
}

#[tokio::test]
async fn unknown_body_passes_on_generate_but_not_on_completions() {
    let scorer = answering(score_response(Vec::new())).await;
    let picker = precise(&scorer, &[A]);
    for body in ["--form", r#"{"inputs":"Hi"}"#] {
        assert_eq!(picker.first(post("/generate", body)).await, A);
    }
    assert!(scorer.asked().is_empty());
    let refused = picker.route(post("/v1/completions", "--form")).await;
    assert_eq!(refused.err().unwrap().kind, RefusedKind::BadRequest);
}

#[tokio::test]
async fn generate_gets_its_rank_in_sglangs_header_too() {
    let scorer = answering(score_response(vec![
        endpoint_score(A, 0, 2),
        endpoint_score(A, 3, 40),
    ]))
    .await;
    let picker = precise(&scorer, &[A]);
    let routed = picker.route(post("/generate", r#"{"text":"Hi"}"#)).await;
    let expected = ["x-data-parallel-rank", "x-override-routed-dp-rank"];
    assert_eq!(
        routed.ok().unwrap().set_headers,
        expected.map(|name| (name, "3".to_owned()))
    );
}

#[tokio::test]
async fn priority_replaces_the_clients_own_if_the_setting_says_so() {
    use EngineKind::{Ollama, Sglang, Vllm};
    let for_vllm = Some(r#"{"priority":-5}"#);

    for (pass_priority, kind, path, has_headers, body) in [
        (true, Vllm, "/v1/messages", true, None),
        (true, Vllm, "/v1/embeddings", true, for_vllm),
        (true, Vllm, "/inference/v1/generate", true, for_vllm),
        (true, Vllm, "/v1/chat/completions/batch", true, for_vllm),
        (true, Vllm, "/generative_scoring", true, for_vllm),
        (true, Sglang, "/generate", true, Some(r#"{"priority":5}"#)),
        (true, Ollama, "/api/chat", true, None),
        (true, Sglang, "/v1/tokenize", true, None),
        (true, Vllm, "/invocations", true, for_vllm),
        (false, Sglang, "/generate", false, None),
    ] {
        let settings = PickerSettings {
            pass_priority,
            ..Default::default()
        };
        let picker = Picker::with(pool(Strategy::LoadOnly, &[A]), &[], settings);
        let owner = kind.traits().owner.unwrap();
        picker.lists(A, &format!(r#"{{"id": "m", "owned_by": "{owner}"}}"#));

        let mut request = post(path, r#"{"priority":99}"#);
        request.client = Some(KnownClient {
            priority: Some(5),
            ..KnownClient::default()
        });
        let routed = picker.route(request).await.ok().unwrap();

        assert_eq!(routed.body, body.map(Into::into), "{kind} {path}");
        let headers = [("x-vllm-priority", "-5"), ("x-override-priority", "5")];
        let headers = headers.map(|(name, value)| (name, value.to_owned()));
        assert_eq!(routed.set_headers, headers[..2 * usize::from(has_headers)]);
    }
}
