//! SGLang keeps its served name when new weights rename the model in its list.

use std::sync::Arc;
use std::time::Duration;

use common_engine::Bytes;
use http::Request;
use loadtest_scripted_engine::{Answer, TestEngine};
use serde_json::json;

use super::engine::until;
use super::polls::{Pool, quick};
use crate::Engine;

async fn sglang(served_name: &str, listed_name: &str) -> TestEngine {
    let server = TestEngine::with_metrics(metrics(1)).await;
    server.route("/ready", 200, "");
    tell(&server, served_name);
    list(&server, listed_name);
    server
}

fn metrics(started: u32) -> Answer {
    Answer::Text(format!(
        "process_start_time_seconds {started}\nsglang:num_running_reqs 0\nsglang:num_queue_reqs 0\n"
    ))
}

fn tell(server: &TestEngine, served_name: &str) {
    let info = json!({"version": "1.0.1", "served_model_name": served_name});
    server.route("/server_info", 200, &info.to_string());
}

fn list(server: &TestEngine, name: &str) {
    let list = json!({"data": [
        {"id": name, "root": name, "owned_by": "sglang"},
        {"id": "sql", "root": "/sql", "parent": name, "owned_by": "sglang"},
    ]});
    server.route("/v1/models", 200, &list.to_string());
}

async fn pool_of<const N: usize>(servers: [&TestEngine; N]) -> (Pool, [Arc<Engine>; N]) {
    let addresses = servers.map(|server| server.address);
    let pool = Pool::of(&addresses, quick());
    pool.engines.asked().await;

    let engines = addresses.map(|address| pool.engine(&address).unwrap());
    (pool, engines)
}

#[tokio::test]
async fn served_name_and_revision_outlast_weight_updates() {
    let server = sglang("chat", "chat").await;
    let (pool, [engine]) = pool_of([&server]).await;
    let revision = engine.description().unwrap().revision;

    // The name must not depend on a further answer, which waits for the scheduler.
    server.route("/server_info", 503, "");
    for path in ["/step/1", "/step/2"] {
        list(&server, path);
        pool.engines.relist(None).await;
        until("the new path", || engine.lists(path) == Some(true)).await;

        let models = engine.models().unwrap();
        let names = Vec::from_iter(models.iter().map(|model| model.id.as_str()));
        assert_eq!(names, ["chat", "sql"]);
        assert_eq!(models.find("sql").unwrap().parent.as_deref(), Some("chat"));
        assert_eq!(engine.description().unwrap().revision, revision);
    }
    assert_eq!(engine.lists("/step/1"), Some(false));
}

#[tokio::test]
async fn served_names_tell_apart_models_with_weights_from_one_path() {
    let chat_server = sglang("chat", "/new").await;
    let code_server = sglang("code", "/new").await;
    let (pool, [chat, code]) = pool_of([&chat_server, &code_server]).await;

    assert_eq!(pool.engines.listing("chat"), [chat.id]);
    assert_eq!(pool.engines.listing("code"), [code.id]);
    assert_eq!(chat.lists("/new"), Some(true));
    assert!(!chat.lists_as_base("/new"));
}

#[tokio::test]
async fn served_name_is_awaited_until_server_info_answers() {
    let chat_server = sglang("chat", "/new").await;
    let other_chat_server = sglang("chat", "/new").await;
    let code_server = sglang("code", "code").await;
    let other_code_server = sglang("code", "code").await;
    for server in [&chat_server, &other_chat_server, &other_code_server] {
        server.route("/server_info", 503, "");
    }
    let servers = [
        &chat_server,
        &other_chat_server,
        &code_server,
        &other_code_server,
    ];
    let (pool, [chat, other_chat, code, other_code]) = pool_of(servers).await;

    let engines = [&chat, &other_chat, &code, &other_code];
    let awaited = engines.map(|engine| engine.awaits_served_name());
    assert_eq!(awaited, [true, true, false, true]);

    // A command names the engines that may have its model, and sends them nothing.
    let selection = pool.engines.select("model=chat", |_| true).unwrap();
    let request = |_: &Engine| Ok(Request::get("/ready").body(Bytes::new()).unwrap());
    let results = pool
        .engines
        .administer(selection, request, Duration::from_secs(60))
        .await;
    let statuses = Vec::from_iter(results.engines.iter().map(|engine| engine.status));
    assert_eq!(statuses, [None; 3]);

    tell(&chat_server, "chat");
    chat.check_soon();
    until("the served name", || chat.lists("chat") == Some(true)).await;
    assert!(!chat.awaits_served_name());
}

#[tokio::test]
async fn served_name_is_not_passed_on_to_the_next_process_at_an_address() {
    let server = sglang("chat", "/new").await;
    let (_pool, [engine]) = pool_of([&server]).await;

    server.route("/server_info", 503, "");
    list(&server, "code");
    server.set_metrics(metrics(2));
    until("the other model", || engine.lists_as_base("code")).await;

    assert_eq!(engine.lists("chat"), Some(false));
}
