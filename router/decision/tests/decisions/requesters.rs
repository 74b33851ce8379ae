//! The key, the tenant and the conversation in a reported decision.

use common_openai::Headers;
use pool_discovery::{DeclaredBlockHashing, Strategy};
use proto_api::label_of_conversation_id;
use proto_api::v1::Decision;
use router_decision::{KnownClient, RouteRequest};

use crate::eventually;
use crate::pool::{Picker, patient, pool, post, score_response};
use crate::scorer_double::{Does, ScorerDouble};

const CHAT: &str = "/v1/chat/completions";
const TENANT: &str = "x-llm-d-inference-fairness-id";

async fn reported(strategy: Strategy, request: RouteRequest) -> Decision {
    let scorer = ScorerDouble::start(Does::Answer(Box::new(score_response(Vec::new())))).await;
    let picker = Picker::with(pool(strategy, &["10.0.0.1:8000"]), &[&scorer], patient());

    drop(picker.route(request).await);
    eventually("a decision", || scorer.last_decision().is_some()).await;
    scorer.last_decision().unwrap()
}

fn tracking() -> Strategy {
    Strategy::Tracking(DeclaredBlockHashing::default())
}

fn with_headers(body: &str) -> RouteRequest {
    let headers = [(TENANT, "lab"), ("x-session-id", "ann@example.com")];
    RouteRequest {
        headers: Headers::new(headers.map(|(name, value)| (name.to_owned(), value.to_owned()))),
        ..post(CHAT, body)
    }
}

#[tokio::test]
async fn headers_name_tenant_and_conversation_also_by_load_and_in_a_refusal() {
    for (strategy, body) in [
        (tracking(), r#"{"model":"m","messages":[]}"#),
        (Strategy::LoadOnly, r#"{"model":"m","messages":[]}"#),
        (tracking(), "{"),
    ] {
        let decision = reported(strategy, with_headers(body)).await;

        assert!(!format!("{decision:?}").contains("example.com"));
        assert_eq!(decision.key, None);
        assert_eq!(decision.tenant.as_deref(), Some("lab"));
        let label = label_of_conversation_id("ann@example.com");
        assert_eq!(decision.conversation, Some(label));
    }
}

#[tokio::test]
async fn a_known_client_overrules_the_tenant_of_the_header() {
    let client = KnownClient {
        key_name: Some("ann".into()),
        tenant_name: Some("research".into()),
        ..KnownClient::default()
    };
    let request = RouteRequest {
        client: Some(client),
        ..with_headers(r#"{"model":"m","messages":[]}"#)
    };

    let decision = reported(tracking(), request).await;
    assert_eq!(decision.key.as_deref(), Some("ann"));
    assert_eq!(decision.tenant.as_deref(), Some("research"));
}

#[tokio::test]
async fn conversation_id_comes_from_the_prompt_cache_key_or_the_opening_messages() {
    let conversation_of = async |members: &str, messages: &str| {
        let body = format!(r#"{{"model":"m",{members}"messages":[{messages}]}}"#);
        let decision = reported(tracking(), post(CHAT, &body)).await;
        decision.conversation.unwrap()
    };
    let question = |text: &str| format!(r#"{{"role":"user","content":"{}"}}"#, text.repeat(200));
    let first_turn = question("why ");
    let answer = r#"{"role":"assistant","content":"so"}"#;
    let second_turn = format!("{first_turn},{answer},{}", question("and "));

    let recognised = conversation_of("", &first_turn).await;
    assert!(recognised.starts_with("prompt-"), "{recognised}");
    assert_eq!(conversation_of("", &second_turn).await, recognised);
    assert_ne!(conversation_of("", &question("how ")).await, recognised);

    let named = conversation_of(r#""prompt_cache_key":"c1","#, &first_turn).await;
    assert_eq!(named, label_of_conversation_id("c1"));
}
