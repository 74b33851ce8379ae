//! A pool of two models whose SGLang engines list the path of new weights.

use loadtest_scripted_engine::TestEngine;
use loadtest_testbed::Role;
use loadtest_testbed::blocking::{get, post, wait_for};
use serde_json::{Value, json};

use crate::programs::{run, start};

/// Answers every request with its served name, whatever model the request names.
fn sglang(served_name: &'static str) -> TestEngine {
    let engine = TestEngine::on_thread("", move |asked| async move {
        asked
            .answer_json(&json!({"by": served_name}).to_string())
            .await;
    });

    engine.route("", 404, "");
    engine.route("/ready", 200, "");
    tell(&engine, served_name);
    list(&engine, served_name);
    engine
}

fn tell(engine: &TestEngine, served_name: &str) {
    let info = json!({"version": "1.0.1", "served_model_name": served_name});
    engine.route("/server_info", 200, &info.to_string());
}

fn list(engine: &TestEngine, name: &str) {
    let list = json!({"data": [{"id": name, "root": name, "owned_by": "sglang"}]});
    engine.route("/v1/models", 200, &list.to_string());
}

#[test]
fn renamed_sglang_alone_answers_for_its_served_name_and_its_path() {
    let [chat, code] = ["chat", "code"].map(sglang);
    list(&chat, "/step/1");
    chat.route("/server_info", 503, "");
    let [chat_address, code_address] = [&chat, &code].map(|engine| engine.address.to_string());
    let gateway = start(
        Role::Gateway,
        &["--endpoint", &chat_address, "--endpoint", &code_address],
    );
    gateway.ready();
    let complete = |model: &str| {
        let body = json!({"model": model, "prompt": "Hi"}).to_string();
        post(&format!("{}/completions", gateway.listen()), &body)
    };
    let answer_by = |name: &str| (200, json!({"by": name}).to_string());

    let (status, body) = complete("chat");
    assert!(status == 503 && body.contains("served name"), "{body}");
    assert_eq!(complete("code"), answer_by("code"));

    tell(&chat, "chat");
    wait_for("the served name", || {
        (complete("chat").0 == 200).then_some(())
    });

    // A command lists the models anew before it returns.
    for path in ["/step/2", "/step/3"] {
        list(&chat, path);
        let loaded = run(&[
            "pool",
            "load-weights",
            path,
            "--model",
            "chat",
            "--http",
            &gateway.http(),
        ]);
        assert!(loaded.status.success(), "{loaded:?}");

        for model in ["chat", path].repeat(10) {
            assert_eq!(complete(model), answer_by("chat"), "{model}");
        }
    }

    let (_, listed) = get(&format!("{}/models", gateway.listen()));
    let listed: Value = serde_json::from_str(&listed).unwrap();
    let models = listed["data"].as_array().unwrap().iter();
    let mut names = Vec::from_iter(models.map(|model| model["id"].as_str().unwrap()));
    names.sort_unstable();
    assert_eq!(names, ["/step/3", "chat", "code"]);
}
