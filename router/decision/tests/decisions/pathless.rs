//! Requests from a gateway that sends no path.

use common_openai::Headers;
use pool_discovery::{DeclaredBlockHashing, Strategy};

use crate::pool::{Picker, endpoint_score, patient, pool, post, score_response};
use crate::scorer_double::{Does, ScorerDouble};

const ENGINES: [&str; 3] = ["10.0.0.1:8000", "10.0.0.2:8000", "10.0.0.3:8000"];

#[tokio::test]
async fn request_without_a_path_is_routed_by_prefix_for_every_api() {
    let answer = score_response(vec![endpoint_score(ENGINES[1], 0, 60)]);
    let scorer = ScorerDouble::start(Does::Answer(Box::new(answer))).await;
    let view = pool(
        Strategy::Tracking(DeclaredBlockHashing::default()),
        &ENGINES,
    );
    let picker = Picker::with(view, &[&scorer], patient());

    for body in [
        r#"{"model":"m","messages":[{"role":"user","content":"a"}]}"#,
        r#"{"model":"m","messages":[{"role":"user","content":"a"}],"system":"s","max_tokens":1}"#,
        r#"{"model":"m","prompt":"a"}"#,
        r#"{"model":"m","input":"a"}"#,
        r#"{"model":"m","input_ids":[1]}"#,
    ] {
        assert_eq!(picker.first(post("", body)).await, ENGINES[1], "{body}");
    }
}

#[tokio::test]
async fn request_without_a_path_keeps_its_body_unchanged() {
    let picker = Picker::new(pool(Strategy::LoadOnly, &ENGINES), &[]);
    for (body, model) in [
        ("--boundary", ""),
        ("{}", ""),
        (r#"{"model":"m","prompt":"a"}"#, "m"),
    ] {
        let mut request = post("", body);
        request.headers = Headers::new([("x-llm-d-model-name-rewrite".to_owned(), "other")]);

        let routed = picker.route(request).await.unwrap();
        assert_eq!(routed.model, model);
        assert_eq!(routed.body, None);
    }
}
