//! Scorers take tokenizers and rendering rules from what engines say, in one process or in several.

use std::path::Path;

use loadtest_scripted_engine::TestEngine;
use loadtest_testbed::Role;
use loadtest_testbed::blocking::{RunningKvatlas, free_address, post, wait_for};
use serde_json::{Value, json};

use super::cluster::Cluster;
use crate::programs::{run, start, text};
use crate::publisher::recordings;

const KEY: &str = "s3cret";

/// An engine that answers everything with its version and its model `q`, and with three tokens if
/// the request has the [`KEY`]. Returns its address.
fn engine(kind: &str, version: &str, root: &Path) -> String {
    let models = json!([{"id": "q", "owned_by": kind, "root": root}]);
    let description = json!({"version": version, "data": models});

    let engine = TestEngine::on_thread("", move |asked| {
        let mut body = description.clone();
        if asked.head.contains(KEY) {
            body["tokens"] = json!([1, 2, 3]);
        }
        async move { asked.answer_json(&body.to_string()).await }
    });
    engine.address.to_string()
}

/// Asks `/v1/score` or `/v1/pick` about a chat with text parts at one engine.
fn ask(server: &str, path: &str, engine: &str) -> Value {
    let parts = vec![json!({"type": "text", "text": "the"}); 10];
    let chat = json!({"model": "q", "messages": [{"role": "user", "content": parts}]});
    let body = json!({"chat": chat, "candidates": [engine]}).to_string();

    let (_, answer) = post(&format!("{server}{path}"), &body);
    answer.parse().expect("JSON")
}

fn ready_standalone(engine: &str) -> RunningKvatlas {
    let standalone = start(Role::StandaloneWithPicker, &["--endpoint", engine]);
    standalone.ready();
    standalone
}

#[test]
fn scorers_and_gateways_count_prompt_tokens_per_engine_like_a_standalone() {
    let root = recordings().join("model");
    let engines = [
        engine("vllm", "0.32.0", &root),
        engine("sglang", "1.0.1", &root),
    ];
    let lengths = engines.each_ref().map(|engine| {
        let first = ask(&ready_standalone(engine).http(), "/v1/pick", engine);
        assert_eq!(first["mode"], "tracking", "{first}");
        first["prompt_tokens"].clone()
    });
    assert_ne!(lengths[0], lengths[1]);

    let store = Cluster::start(1, &[]);
    let scorers = [(); 2].map(|()| store.scorer(&[]));
    let addresses = scorers
        .each_ref()
        .map(|scorer| scorer.grpc().replace("http://", ""));

    let mut args = Vec::new();
    for (scorer, engine) in addresses.iter().zip(&engines) {
        args.extend(["--scorer", scorer, "--endpoint", engine]);
    }
    let gateways = [(); 2].map(|()| start(Role::GatewayWithoutIndex, &args));

    for (roles, path) in [(&scorers, "/v1/score"), (&gateways, "/v1/pick")] {
        for role in roles {
            let length_at =
                |engine: &String| ask(&role.http(), path, engine)["prompt_tokens"].take();
            wait_for(&format!("lengths {lengths:?} from {path}"), || {
                (engines.each_ref().map(length_at) == lengths).then_some(())
            });
        }
    }
}

#[test]
fn new_scorer_knows_the_engines_of_a_running_one_as_soon_as_it_is_ready() {
    let engine = engine("sglang", "1.0.1", &recordings().join("model"));
    let store = Cluster::start(1, &[]);
    let running = store.scorer(&[]);
    let only_running = format!("epp.scorers={}", json!([running.grpc()]));
    let _ingestor = store.ingestor(&["--endpoint", &engine, "--set", &only_running]);
    let length_at = |scorer: &RunningKvatlas| {
        ask(&scorer.http(), "/v1/score", &engine)["prompt_tokens"].as_u64()
    };
    let length = wait_for("the running scorer's answer", || length_at(&running));
    running.ready();

    let new = store.scorer(&["--set", &only_running]);
    new.ready();

    assert_eq!(length_at(&new), Some(length));
}

#[test]
fn scorer_that_no_ingestor_finds_copies_the_engines_of_a_younger_one() {
    let engine = engine("sglang", "1.0.1", &recordings().join("model"));
    let store = Cluster::start(1, &[]);
    let address = free_address();
    let only_listed = format!("--set=epp.scorers={}", json!([address]));
    let unlisted = store.scorer(&[&only_listed]);
    unlisted.ready();

    let listed = store.scorer_at(&address);
    let _ingestor = store.ingestor(&["--endpoint", &engine, &only_listed]);

    let [copied, reported] = [unlisted.http(), listed.http()].map(|scorer| {
        wait_for("an answer", || {
            ask(&scorer, "/v1/score", &engine)["prompt_tokens"].as_u64()
        })
    });
    assert_eq!(copied, reported);
}

#[test]
fn new_scorer_is_unready_while_only_a_running_one_has_a_tokenizer() {
    let broken = tempfile::tempdir().expect("a folder");
    std::fs::write(broken.path().join("tokenizer.json"), "{").expect("written");
    let model_from = |folder: &Path| format!("--model=other={}", folder.display());
    let store = Cluster::start(1, &[]);
    let running = store.scorer(&[&model_from(&recordings().join("model"))]);
    running.ready();

    let scorers = format!("--set=epp.scorers={}", json!([running.grpc()]));
    let new = store.scorer(&[&model_from(broken.path()), &scorers]);
    wait_for("the reason", || {
        new.get("/readyz")
            .1
            .contains("has a tokenizer for other")
            .then_some(())
    });

    drop(running);
    new.ready();
}

#[test]
fn scorers_tokenize_through_the_ingestors_engines_with_the_api_key() {
    let key = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(key.path(), KEY).expect("written");
    let key = format!("epp.scrape.key_file={}", key.path().display());
    let engine = engine("sglang", "1.0.1", Path::new("/absent"));

    let store = Cluster::start(1, &[]);
    let scorers = [(); 2].map(|()| store.scorer(&["--set", &key]));
    let addresses = scorers.each_ref().map(|scorer| scorer.grpc());
    let addresses = format!("epp.scorers={}", json!(addresses));
    let _ingestors =
        [(); 2].map(|()| store.ingestor(&["--endpoint", &engine, "--set", &addresses]));

    for scorer in &scorers {
        wait_for("the engine's tokens", || {
            (ask(&scorer.http(), "/v1/score", &engine)["prompt_tokens"] == 3).then_some(())
        });
    }
}

#[test]
fn a_broken_tokenizer_is_a_finding_of_a_ready_standalone() {
    let root = tempfile::tempdir().expect("a folder");
    std::fs::write(root.path().join("tokenizer.json"), "{").expect("written");
    let standalone = ready_standalone(&engine("vllm", "0.32.0", root.path()));

    let doctor = run(&[
        "doctor",
        "--server",
        &standalone.grpc(),
        "--http",
        &standalone.http(),
    ]);
    let findings = text(&doctor.stdout);
    assert!(findings.contains("tokenizer.json"), "{findings}");
}
