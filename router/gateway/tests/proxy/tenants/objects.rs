//! A stored object can be used only by the tenant that has created it.

use router_gateway::Keys;
use serde_json::{Value, json};

use super::{AMY, ANN, BOB, EVE, KEYS, PLAIN, entry_before, last_body};
use crate::guard::{keys, status};
use crate::world::{ReceivedRequest, TestEngine, TestGateway};

const ENGINE_ID: &str = "obj_1";

/// Has the one object [`ENGINE_ID`], which every creation returns.
async fn stores(mut asked: ReceivedRequest) {
    let body: Value = serde_json::from_str(&asked.body).unwrap_or_default();
    let previous = &body["previous_response_id"];
    let named = asked
        .path()
        .split(['/', '?'])
        .nth(3)
        .or_else(|| previous.as_str());
    if named.is_some_and(|id| id != ENGINE_ID) {
        return asked.answer(404, "connection: close\r\n", "{}").await;
    }

    let object = json!({"id": ENGINE_ID, "previous_response_id": previous});
    if body["stream"] != true {
        return asked.answer_json(&object.to_string()).await;
    }
    asked.stream().await;
    for kind in ["response.created", "response.completed"] {
        let event = json!({"type": kind, "response": object});
        asked.event(&event.to_string()).await;
    }
    asked.end_stream().await;
}

async fn gateway_before(engine: &TestEngine, lines: &str) -> TestGateway {
    TestGateway::deciding(&[engine.address], keys(lines)).await
}

/// The values of a field in an answer.
fn values<'a>(field: &str, answer: &'a str) -> Vec<&'a str> {
    let key = format!("\"{field}\":\"");
    let after_keys = answer
        .match_indices(&key)
        .map(|(start, _)| &answer[start + key.len()..]);
    after_keys
        .map(|rest| rest.split('"').next().unwrap())
        .collect()
}

async fn create(gateway: &TestGateway, key: &str, collection: &str) -> String {
    let line = format!("POST /v1/{collection}");
    let answer = gateway.ask(&line, key, r#"{"model":"q"}"#).await;
    assert_eq!(status(&answer), "200", "{answer}");
    values("id", &answer)[0].to_owned()
}

/// The statuses of every way to use a response.
async fn uses_of(gateway: &TestGateway, key: &str, id: &str) -> Vec<String> {
    let next = json!({"model": "q", "previous_response_id": id}).to_string();
    let escaped = next.replace("previous_", r"previous\u005f");

    let mut statuses = Vec::new();
    for (line, body) in [
        (format!("GET /v1/responses/{id}?stream=false"), ""),
        (format!("DELETE /v1/responses/{id}"), ""),
        (format!("POST /v1/responses/{id}/cancel"), ""),
        ("POST /v1/responses".to_owned(), &next),
        ("POST /v1/responses".to_owned(), &escaped),
    ] {
        statuses.push(status(&gateway.ask(&line, key, body).await).to_owned());
    }
    statuses.dedup();
    statuses
}

#[tokio::test]
async fn stored_response_is_usable_only_by_its_tenant_at_any_gateway() {
    let engine = TestEngine::start("q", stores).await;
    let first = gateway_before(&engine, KEYS).await;
    let second = gateway_before(&engine, KEYS).await;
    let id = create(&first, ANN, "responses").await;

    for gateway in [&first, &second] {
        for key in [ANN, AMY] {
            assert_eq!(uses_of(gateway, key, &id).await, ["200"]);
        }

        let before = engine.count();
        for key in [BOB, EVE, PLAIN] {
            assert_eq!(uses_of(gateway, key, &id).await, ["403"]);
            assert_eq!(uses_of(gateway, key, ENGINE_ID).await, ["403"]);
        }
        assert_eq!(engine.count(), before);
    }
}

#[tokio::test]
async fn stored_response_keeps_its_id_in_streams_and_for_other_keys_of_its_tenant() {
    let engine = TestEngine::start("q", stores).await;
    let gateway = gateway_before(&engine, KEYS).await;
    let id = create(&gateway, ANN, "responses").await;

    let next = json!({"model": "q", "stream": true, "previous_response_id": id}).to_string();
    let headers = format!("{AMY}accept-encoding: gzip\r\n");
    let stream = gateway.ask("POST /v1/responses", &headers, &next).await;

    assert_eq!(values("id", &stream), [&id, &id]);
    assert_eq!(values("previous_response_id", &stream), [&id, &id]);
    let (head, _) = engine.asked.lock().unwrap().pop().unwrap();
    assert!(!head.contains("gzip"), "{head}");
}

#[tokio::test]
async fn stored_objects_of_keys_without_a_tenant_are_shared_only_among_them() {
    let engine = TestEngine::start("q", stores).await;
    let gateway = gateway_before(&engine, KEYS).await;
    let id = create(&gateway, PLAIN, "responses").await;

    assert_eq!(uses_of(&gateway, EVE, &id).await, ["200"]);
    assert_eq!(uses_of(&gateway, ANN, &id).await, ["403"]);
}

#[tokio::test]
async fn stored_object_does_not_follow_its_key_to_another_tenant() {
    let engine = TestEngine::start("q", stores).await;
    let id = create(&gateway_before(&engine, KEYS).await, ANN, "responses").await;

    let gateway = gateway_before(&engine, "sk-ann1 tenant=shop").await;

    assert_eq!(uses_of(&gateway, ANN, &id).await, ["403"]);
}

#[tokio::test]
async fn stored_video_is_usable_only_by_its_tenant_and_is_in_no_list() {
    let engine = TestEngine::start("q", stores).await;
    let gateway = gateway_before(&engine, KEYS).await;
    let id = create(&gateway, ANN, "videos").await;

    for (key, line, expected) in [
        (AMY, format!("GET /v1/videos/{id}/content"), "200"),
        (BOB, format!("GET /v1/videos/{id}/content"), "403"),
        (BOB, format!("GET /v1/videos/{ENGINE_ID}/content"), "403"),
        (ANN, format!("GET /v1/responses/{id}"), "403"),
        (BOB, "GET /v1/videos?limit=100".to_owned(), "403"),
        (PLAIN, "GET /v1/videos/".to_owned(), "403"),
        (PLAIN, "POST /v1/batches".to_owned(), "403"),
    ] {
        let answer = gateway.ask(&line, key, "").await;

        assert_eq!(status(&answer), expected, "{line}");
        let names_setting = answer.contains("`gateway.tenant_isolation`");
        assert_eq!(names_setting, expected == "403", "{answer}");
    }
}

#[tokio::test]
async fn stored_response_of_another_tenant_cannot_be_replaced_by_a_request_id() {
    let engine = TestEngine::start("q", stores).await;
    let gateway = gateway_before(&engine, KEYS).await;
    let stored_under = async |key, id: &Value| {
        let body = json!({"model": "q", "request_id": id}).to_string();
        gateway.ask("POST /v1/responses", key, &body).await;
        last_body(&engine)["request_id"].take()
    };

    let of_lab = stored_under(ANN, &json!("mine")).await;

    for key in [BOB, PLAIN] {
        assert_ne!(stored_under(key, &json!("mine")).await, of_lab);
        assert_ne!(stored_under(key, &of_lab).await, of_lab);
    }
}

#[tokio::test]
async fn stored_response_at_a_peer_is_usable_only_by_its_tenant() {
    let engine = TestEngine::start("q", stores).await;
    let far = gateway_before(&engine, KEYS).await;
    let entry = entry_before(&far, keys(KEYS)).await;

    let made_far = create(&far, ANN, "responses").await;
    assert_eq!(uses_of(&entry, AMY, &made_far).await, ["200"]);
    assert_eq!(uses_of(&entry, BOB, &made_far).await, ["403"]);

    let made_through_entry = create(&entry, ANN, "responses").await;
    assert_eq!(uses_of(&far, ANN, &made_through_entry).await, ["200"]);
}

#[tokio::test]
async fn stored_response_of_a_tenant_is_closed_to_a_peer_without_tenants() {
    let engine = TestEngine::start("q", stores).await;
    let far = gateway_before(&engine, KEYS).await;
    let of_lab = create(&far, ANN, "responses").await;
    let entry = entry_before(&far, Keys::default()).await;

    for id in [of_lab.as_str(), ENGINE_ID] {
        let answer = entry.ask(&format!("GET /v1/responses/{id}"), "", "").await;
        assert_eq!(status(&answer), "403", "{answer}");
    }

    let own = create(&entry, "", "responses").await;
    let restarted = entry_before(&far, Keys::default()).await;
    assert_eq!(uses_of(&restarted, "", &own).await, ["200"]);
}
