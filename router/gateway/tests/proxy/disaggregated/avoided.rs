//! What earlier requests and the engines' own reports change about the choice of a pair.

use common_engine::EngineIdentity;

use super::*;

#[tokio::test]
async fn pair_with_failing_kv_transfers_is_avoided() {
    let mut apart = Apart::start(Vllm, 1, 1).await;
    for _ in 0..2 {
        let (client, mut asked) = apart.handed_over().await;
        asked.answer(500, CLOSE, "").await;
        apart.ends_plain(client).await;
    }

    let client = apart.send().await;
    apart.ends_plain(client).await;
    assert!(apart.prefill.requests.is_empty());
}

#[tokio::test]
async fn prefill_without_kv_transfer_params_is_avoided_only_if_decode_has_no_cache_hits() {
    for (cached_tokens, avoided) in [(1000, 0), (0, 1)] {
        let mut apart = Apart::start(Vllm, 1, 1).await;
        let details = json!({"cached_tokens": cached_tokens});
        let usage = json!({"usage": {"prompt_tokens": 1000, "prompt_tokens_details": details}});
        let headers = format!("{CLOSE}content-type: application/json\r\n");

        for letter in ["a ", "b ", "c "] {
            let body = json!({"model": "q", "prompt": letter.repeat(2000)}).to_string();
            let engines = async {
                apart.prefill.next().await.answer(200, CLOSE, "{}").await;
                apart
                    .decode
                    .next()
                    .await
                    .answer(200, &headers, &usage.to_string())
                    .await;
            };
            tokio::join!(
                apart.gateway.ask("POST /v1/completions", "", &body),
                engines
            );
        }
        assert_eq!(apart.gateway.engines.avoided_paths(), avoided);
    }
}

#[tokio::test]
async fn a_decode_engine_gets_a_prefill_engine_of_its_version() {
    for same in 0..3 {
        let mut apart = Apart::start(Vllm, 3, 1).await;
        let snapshot = apart.gateway.engines.current();
        for engine in snapshot.all() {
            let is_new = *engine == snapshot.prefill[same] || *engine == snapshot.engines[0];
            engine.identified(EngineIdentity {
                kind: Vllm,
                version: Some(if is_new { "0.35.0" } else { "0.34.0" }.to_owned()),
                ..EngineIdentity::default()
            });
        }

        let _client = apart.send().await;
        assert_eq!(
            address(&apart.prefill.next().await),
            snapshot.prefill[same].id.address
        );
    }
}

#[tokio::test]
async fn a_prompt_counts_at_its_prefill_engine_until_the_decode_engine_has_read_it() {
    let mut apart = Apart::start(Vllm, 1, 1).await;
    let prefill = Arc::clone(&apart.gateway.engines.current().prefill[0]);

    let (mut client, asked) = apart.handed_over().await;
    assert_eq!(apart.decider.own_in_flight(&prefill), 1);

    answers(asked, &mut client).await;
    assert_eq!(apart.decider.own_in_flight(&prefill), 0);
}

#[tokio::test]
async fn a_pair_is_not_blamed_for_requests_that_fail_without_a_transfer_too() {
    let mut apart = Apart::start(Vllm, 1, 1).await;

    for _ in 0..4 {
        let (mut client, mut asked) = apart.handed_over().await;
        asked.answer(422, CLOSE, "").await;
        apart
            .decode
            .next()
            .await
            .answer(422, CLOSE, "no such picture")
            .await;
        until(&mut client, "no such picture").await;
    }

    assert_eq!(apart.gateway.engines.avoided_paths(), 0);
}

#[tokio::test]
async fn a_retry_mixes_no_revisions() {
    for (field, decode_engines) in [("weight_version", 2), ("model_path", 2), ("model_path", 1)] {
        let mut apart = Apart::start(Sglang, 2, decode_engines).await;
        for side in [&apart.prefill, &apart.decode] {
            for (engine, revision) in side.engines.iter().zip(["old", "new"]) {
                engine.route("/model_info", 200, &json!({field: revision}).to_string());
            }
        }

        let snapshot = apart.gateway.engines.current();
        let reported = async {
            while snapshot.all().any(|it| it.weights() == Arc::default()) {
                snapshot.all().for_each(|engine| engine.check_soon());
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(PATIENCE, reported).await.unwrap();

        let weights_at = |asked: &ReceivedRequest| {
            let engine = snapshot.all().find(|it| it.id.address == asked.address);
            engine.unwrap().weights()
        };
        let mut client = apart.send().await;
        for _ in 0..decode_engines {
            let mut prefill = apart.prefill.next().await;
            let mut decode = apart.decode.next().await;
            assert_eq!(weights_at(&prefill), weights_at(&decode), "{field}");

            prefill.answer(429, CLOSE, "").await;
            decode.closed().await;
        }

        until(&mut client, "HTTP/1.1").await;
        assert!(apart.prefill.requests.is_empty());
    }
}
