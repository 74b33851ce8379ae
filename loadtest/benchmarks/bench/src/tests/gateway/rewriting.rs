//! InferenceModels that map names: the body changes, and its length with it.

use serde_json::{Value, json};

use crate::gateway::{EnvoyClusterKind, GatewaySetup, InferenceModelManifest, post};
use crate::tests::gateway::bench::{CHAT, HOST, TestBench, marked};

const MODELS: [InferenceModelManifest; 3] = [
    InferenceModelManifest {
        name: "short",
        criticality: "Standard",
        target: Some("a-name-that-is-much-longer"),
    },
    InferenceModelManifest {
        name: "a-name-that-is-to-be-shortened",
        criticality: "Critical",
        target: Some("s"),
    },
    InferenceModelManifest {
        name: "as-it-is",
        criticality: "Sheddable",
        target: None,
    },
];

fn with_models(setup: &mut GatewaySetup) {
    setup.manifests.models = MODELS.to_vec();
}

/// Every other byte stays: order, spaces, escapes, numbers.
fn body(model: &str) -> String {
    format!(
        " {{\"temperature\": 0.70,\"messages\":[{{\"role\":\"user\",\n\"content\":\"\\u00e9 \\\"model\\\": \\\"short\\\"\"}}],  \
         \"model\" : \"{model}\" , \"seed\":1e3}} "
    )
}

async fn rewritten(pool: EnvoyClusterKind, host: &'static str) {
    let bench = TestBench::with(pool, 1, with_models).await;
    for model in &MODELS {
        let request = post(host, CHAT, &Value::Null);
        let sent = body(model.name);
        let request =
            marked(request, "model").map(|_| crate::tests::gateway::requests::whole(sent));
        let answer = bench.ask(request).await;
        let seen = bench.assert_served(&answer, "model");
        let target = model.target.unwrap_or(model.name);
        assert_eq!(seen.body, body(target));
        let length = seen.header("content-length");
        assert!(
            length.is_empty() || length == seen.body.len().to_string(),
            "content-length {length} for {} bytes",
            seen.body.len()
        );
        let handled = bench.gateway.handled(seen.header("x-request-id")).await;
        let handled = handled.unwrap();
        assert_eq!(handled["model"], model.name);
        assert_eq!(handled["resolvedTargetModel"], target);
        assert_eq!(handled["criticality"], model.criticality);
    }
}

#[tokio::test]
async fn model_rewrite_handles_longer_and_shorter_names() {
    rewritten(EnvoyClusterKind::OriginalDst, HOST).await;
}

#[tokio::test]
async fn model_rewrite_handles_longer_and_shorter_names_with_override_host() {
    rewritten(EnvoyClusterKind::OverrideHost, HOST).await;
}

#[tokio::test]
async fn model_rewrite_updates_a_content_length_that_envoy_keeps() {
    rewritten(EnvoyClusterKind::OriginalDst, "length.test").await;
}

#[tokio::test]
async fn model_rewrite_keeps_content_lengths_right_on_a_reused_connection() {
    let bench = TestBench::with(EnvoyClusterKind::OriginalDst, 1, with_models).await;
    let address = bench.gateway.envoy.inference;
    let mut client = crate::gateway::Client::connect(address).await.unwrap();

    for model in [
        "short",
        "a-name-that-is-to-be-shortened",
        "as-it-is",
        "short",
    ] {
        let json = json!({"model": model, "messages": []});
        let request = marked(post("length.test", CHAT, &json), "step");
        let answer = client.ask(request).await.unwrap();

        let seen = bench.assert_served(&answer, "step");
        let length = seen.header("content-length");
        assert_eq!(length, seen.body.len().to_string(), "{model}");
    }
}
