//! The steps and the refusals of the commands that change weights, and what a restart keeps of commands.

use loadtest_scripted_engine::TestEngine;
use loadtest_testbed::Role;
use loadtest_testbed::blocking::{RunningKvatlas, wait_for};
use serde_json::{Value, json};

use crate::programs::{run, start, text};

const PAUSE: &str = "/pause?mode=wait";
const LOAD: &str = "/collective_rpc";
const SGLANG_LOAD: &str = "/update_weights_from_disk";
const RESET: &str = "/reset_prefix_cache?reset_external=true&reset_running_requests=true";
const RESUME: &str = "/resume";
const LOAD_ADAPTER: &str = "/v1/load_lora_adapter";
const UNLOAD_ADAPTER: &str = "/v1/unload_lora_adapter";

/// Fails the requests whose head has `failing`.
fn engine(kind: &str, failing: &'static str) -> TestEngine {
    let engine = TestEngine::on_thread("", move |mut asked| async move {
        let status = if asked.head.contains(failing) {
            500
        } else {
            200
        };
        asked.answer(status, "connection: close\r\n", "{}").await;
    });

    engine.route("", 404, "");
    engine.route("/server_info", 200, "{}");
    list(&engine, kind, None);
    engine
}

fn list(engine: &TestEngine, kind: &str, adapter_path: Option<&str>) {
    let mut models = vec![json!({"id": "q", "root": "/old", "owned_by": kind})];
    models.extend(adapter_path.map(|path| json!({"id": "sql", "root": path, "parent": "q"})));
    engine.route("/v1/models", 200, &json!({"data": models}).to_string());
}

fn vllm(connector: Option<&str>, failing: &'static str) -> TestEngine {
    let engine = engine("vllm", failing);
    let config = connector.map(|name| json!({"kv_connector": name}));
    let info = json!({"vllm_config": {"kv_transfer_config": config}}).to_string();

    engine.route("/server_info", 200, &info);
    engine.route("/server_info?config_format=json", 200, &info);
    engine.route("/is_paused", 200, r#"{"is_paused": false}"#);
    engine
}

fn plain_vllm() -> TestEngine {
    vllm(None, "no step")
}

fn gateway(engines: &[&TestEngine]) -> RunningKvatlas {
    let flags = Vec::from_iter(
        engines
            .iter()
            .map(|engine| format!("--endpoint={}", engine.address)),
    );
    let flags = Vec::from_iter(flags.iter().map(String::as_str));
    let gateway = start(Role::Gateway, &flags);

    wait_for("the engines' kinds", || {
        let listed = endpoints(&gateway);
        let is_known =
            |endpoint: &&Value| endpoint["models"][0] == "q" && endpoint["kind"] != "unknown";
        (listed.iter().filter(is_known).count() == engines.len()).then_some(())
    });
    gateway
}

fn endpoints(gateway: &RunningKvatlas) -> Vec<Value> {
    let pool: Value = gateway.get("/v1/pool").1.parse().unwrap_or_default();
    pool["endpoints"].as_array().cloned().unwrap_or_default()
}

/// The exit status and the notes.
fn pool(gateway: &RunningKvatlas, line: &str) -> (i32, String) {
    let line = format!("pool {line} --http {}", gateway.http());
    let output = run(&Vec::from_iter(line.split(' ')));
    (
        output.status.code().expect("an exit status"),
        text(&output.stderr),
    )
}

/// The targets of the administrative requests since the last call.
fn steps(engine: &TestEngine) -> Vec<String> {
    let asked = std::mem::take(&mut *engine.asked.lock().unwrap());
    let targets = asked.iter().filter_map(|(head, _)| head.split(' ').nth(1));
    let is_probe = |target: &&str| target.contains("tokenize") || target.contains("render");
    targets
        .filter(|target| !is_probe(target))
        .map(str::to_owned)
        .collect()
}

#[track_caller]
fn assert_refused(outcome: &(i32, String), reason: &str, engines: &[&TestEngine]) {
    let (status, said) = outcome;
    assert!(*status == 2 && said.contains(reason), "{status}: {said}");
    assert!(said.contains("--caches-handled"), "{said}");
    assert!(engines.iter().all(|engine| steps(engine).is_empty()));
}

#[test]
fn load_weights_resumes_only_the_engines_that_it_has_paused() {
    let (running, paused) = (plain_vllm(), plain_vllm());
    paused.route("/is_paused", 200, r#"{"is_paused": true}"#);
    let sglang = engine("sglang", "no step");
    sglang.route("/ready", 200, "");
    let gateway = gateway(&[&running, &paused, &sglang]);

    assert_eq!(pool(&gateway, "load-weights /new"), (0, String::new()));

    assert_eq!(steps(&running), [PAUSE, LOAD, RESET, RESUME]);
    assert_eq!(steps(&paused), [LOAD, RESET]);
    assert_eq!(steps(&sglang), [SGLANG_LOAD]);
}

#[test]
fn load_weights_empties_the_cache_that_a_busy_sglang_has_kept() {
    let sglang = TestEngine::on_thread("", |mut asked| async move {
        let kept = r#"{"success": false, "message": "Weights were updated, but the cache was not flushed"}"#;
        let is_load = asked.path() == "/update_weights_from_disk";
        let (status, body) = if is_load { (400, kept) } else { (200, "{}") };
        asked.answer(status, "connection: close\r\n", body).await;
    });
    sglang.route("", 404, "");
    sglang.route("/server_info", 200, "{}");
    list(&sglang, "sglang", None);
    let gateway = gateway(&[&sglang]);

    assert_eq!(pool(&gateway, "load-weights /new"), (0, String::new()));

    let expected = [
        "/pause_generation",
        "/flush_cache?timeout=30",
        "/continue_generation",
    ];
    assert_eq!(steps(&sglang)[1..], expected);
}

#[test]
fn load_weights_leaves_an_engine_paused_whose_load_or_reset_has_failed() {
    let (good, bad_load, bad_reset) = (plain_vllm(), vllm(None, LOAD), vllm(None, RESET));
    let gateway = gateway(&[&good, &bad_load, &bad_reset]);

    let (status, said) = pool(&gateway, "load-weights /new");

    assert!(status == 1 && said.contains("remain paused"), "{said}");
    assert_eq!(steps(&good), [PAUSE, LOAD, RESET, RESUME]);
    assert_eq!(steps(&bad_load), [PAUSE, LOAD, RESET]);
    assert_eq!(steps(&bad_reset), [PAUSE, LOAD, RESET]);
}

#[test]
fn load_weights_changes_no_engine_if_one_fails_to_pause() {
    let (good, bad) = (plain_vllm(), vllm(None, PAUSE));
    let gateway = gateway(&[&good, &bad]);

    assert_eq!(pool(&gateway, "load-weights /new").0, 1);

    assert_eq!(steps(&good), [PAUSE, RESUME]);
    assert_eq!(steps(&bad), [PAUSE, RESUME]);
}

#[test]
fn load_weights_writes_the_new_path_into_the_version_of_vllm() {
    let engine = plain_vllm();
    engine.route("/weight_info", 200, r#"{"weight_version": "default"}"#);
    let gateway = gateway(&[&engine]);
    wait_for("a second check", || {
        (engine.heads_of("/weight_info").len() > 1).then_some(())
    });

    assert_eq!(pool(&gateway, "load-weights /new"), (0, String::new()));

    let has_path = |(_, body): &(String, String)| body.contains("kvatlas-loaded-from:/new");
    assert!(engine.asked.lock().unwrap().iter().any(has_path));
    assert_eq!(
        steps(&engine),
        [PAUSE, LOAD, RESET, "/update_weight_version", RESUME]
    );
}

#[test]
fn load_weights_at_one_role_is_refused_if_its_engines_report_no_version() {
    let (prefill, decode) = (plain_vllm(), plain_vllm());
    let [prefill_flag, decode_flag] = [("prefill", &prefill), ("decode", &decode)]
        .map(|(role, engine)| format!("--{role}={}", engine.address));
    let gateway = start(Role::Gateway, &[&prefill_flag, &decode_flag]);
    for engine in [&prefill, &decode] {
        wait_for("a second check", || {
            (engine.heads_of("/v1/models").len() > 1).then_some(())
        });
    }

    let refused = pool(
        &gateway,
        &format!("load-weights /new --engine {}", prefill.address),
    );

    assert_refused(&refused, "both roles", &[&prefill, &decode]);
}

#[test]
fn load_weights_is_refused_if_nothing_tells_the_tiers_of_an_engine() {
    let sglang = engine("sglang", "no step");
    sglang.route("/server_info", 404, "");
    let gateway = gateway(&[&sglang]);

    let refused = pool(&gateway, "load-weights /new");

    assert_refused(&refused, "neither /server_info nor the index", &[&sglang]);
}

#[test]
fn replacing_an_adapter_leaves_an_engine_paused_that_has_kept_the_old_one() {
    let engine = vllm(None, "lora_adapter");
    list(&engine, "vllm", Some("/v1"));
    let gateway = gateway(&[&engine]);

    let (status, said) = pool(
        &gateway,
        &format!("load-adapter sql /v2 --engine {}", engine.address),
    );

    assert!(
        status == 1 && said.contains("remain paused") && !said.contains("is unloaded"),
        "{said}"
    );
    assert_eq!(steps(&engine), [PAUSE, UNLOAD_ADAPTER, LOAD_ADAPTER, RESET]);
}

#[test]
fn load_weights_pauses_an_sglang_that_has_kept_the_old_weights_beside_new_ones() {
    let (good, bad) = (engine("sglang", "no step"), engine("sglang", SGLANG_LOAD));
    let gateway = gateway(&[&good, &bad]);

    let (status, said) = pool(&gateway, "load-weights /new");
    assert!(status == 1 && said.contains("remain paused"), "{said}");
    assert_eq!(steps(&good), [SGLANG_LOAD]);
    assert_eq!(steps(&bad)[..2], [SGLANG_LOAD, "/pause_generation"]);

    let alone = format!("load-weights /typo --engine {}", bad.address);
    assert_eq!(pool(&gateway, &alone).0, 1);
    assert_eq!(steps(&bad), [SGLANG_LOAD]);
}

#[test]
fn loading_is_refused_for_several_base_models_and_for_the_name_of_one() {
    let (engine, other) = (plain_vllm(), plain_vllm());
    let gateway = gateway(&[&engine, &other]);
    other.route(
        "/v1/models",
        200,
        r#"{"data": [{"id": "code", "owned_by": "vllm"}]}"#,
    );
    wait_for("the other model", || {
        endpoints(&gateway)
            .iter()
            .any(|it| it["models"][0] == "code")
            .then_some(())
    });

    for (command, reason) in [
        ("load-weights /new", "Add --model NAME"),
        ("load-adapter sql /v1", "Add --model NAME"),
        ("load-adapter code /v1 --model q", "name of a base model"),
        ("load-adapter sql\t /v1 --model q", "spaces at an end"),
    ] {
        let (status, said) = pool(&gateway, command);
        assert!(status == 2 && said.contains(reason), "{command}: {said}");
    }
    assert!(steps(&engine).is_empty() && steps(&other).is_empty());

    assert_eq!(pool(&gateway, "load-weights /new --model q").0, 0);
    assert!(steps(&other).is_empty());
}

#[test]
fn storage_tier_needs_the_flag_and_the_refusal_names_paused_engines() {
    let engine = vllm(Some("HF3FSKVConnector"), "no step");
    let gateway = gateway(&[&engine]);

    let refused = pool(&gateway, "load-weights /new");
    assert_refused(&refused, "no selected engine is paused", &[&engine]);

    engine.route("/is_paused", 200, r#"{"is_paused": true}"#);
    assert_refused(
        &pool(&gateway, "load-weights /new"),
        "remain paused",
        &[&engine],
    );

    assert_eq!(pool(&gateway, "load-weights /new --caches-handled").0, 0);
    assert_eq!(steps(&engine), [LOAD, RESET]);
}

#[test]
fn shared_store_is_emptied_only_for_all_of_its_engines() {
    let [one, other] = [(); 2].map(|()| vllm(Some("MooncakeStoreConnector"), "no step"));
    let apart = plain_vllm();
    let gateway = gateway(&[&one, &other, &apart]);

    for command in ["pause", "reset --offloaded", "load-weights /new"] {
        let refused = pool(&gateway, &format!("{command} --engine {}", one.address));
        assert_refused(&refused, &other.address.to_string(), &[&one, &other]);
    }

    assert_eq!(
        pool(&gateway, &format!("reset --engine {}", one.address)).0,
        0
    );
    assert_eq!(
        pool(&gateway, &format!("pause --engine {}", apart.address)).0,
        0
    );
    assert_eq!(pool(&gateway, "load-weights /new").0, 0);
}

#[test]
fn load_adapter_pauses_engines_only_for_a_name_that_was_in_use() {
    let engine = plain_vllm();
    let gateway = gateway(&[&engine]);

    // With `--engine` the adapter is not kept, so no load comes from the background.
    let steps_of = |command: &str| {
        let line = format!("{command} --engine {}", engine.address);
        assert_eq!(pool(&gateway, &line), (0, String::new()));
        steps(&engine)
    };

    assert_eq!(steps_of("load-adapter sql /v1"), [LOAD_ADAPTER]);
    list(&engine, "vllm", Some("/v1"));
    assert_eq!(steps_of("load-adapter sql /v1"), [LOAD_ADAPTER]);

    let replacement = [PAUSE, UNLOAD_ADAPTER, LOAD_ADAPTER, RESET, RESUME];
    assert_eq!(steps_of("load-adapter sql /v2"), replacement);

    assert_eq!(steps_of("unload-adapter sql"), [UNLOAD_ADAPTER]);
    list(&engine, "vllm", None);
    assert_eq!(
        steps_of("load-adapter sql /v1"),
        [PAUSE, LOAD_ADAPTER, RESET, RESUME]
    );
}

#[test]
fn load_adapter_needs_the_flag_beside_lmcache_and_to_replace_without_a_pause() {
    let (lmcache, unpausable) = (vllm(Some("LMCacheMPConnector"), "no step"), plain_vllm());
    unpausable.route("/is_paused", 404, "");
    list(&unpausable, "vllm", Some("/v1"));
    let gateway = gateway(&[&lmcache, &unpausable]);

    for (engine, reason, expected) in [
        (&lmcache, "cache_salt", &[LOAD_ADAPTER][..]),
        (
            &unpausable,
            "VLLM_SERVER_DEV_MODE",
            &[UNLOAD_ADAPTER, LOAD_ADAPTER],
        ),
    ] {
        let line = format!("load-adapter sql /v2 --engine {}", engine.address);
        assert_refused(&pool(&gateway, &line), reason, &[engine]);

        assert_eq!(pool(&gateway, &format!("{line} --caches-handled")).0, 0);
        assert_eq!(steps(engine), expected);
    }
}

#[test]
fn gateway_without_data_keeps_drains_and_adapters_across_a_restart() {
    let (drained, other) = (plain_vllm(), plain_vllm());
    let mut gateway = gateway(&[&drained, &other]);
    let drained_count = |gateway: &RunningKvatlas| {
        gateway.ready();
        endpoints(gateway)
            .iter()
            .filter(|endpoint| endpoint["drained"] == true)
            .count()
    };
    assert_eq!(pool(&gateway, "load-adapter sql /v1").0, 0);
    list(&other, "vllm", Some("/v1"));
    assert_eq!(pool(&gateway, &format!("drain {}", drained.address)).0, 0);

    gateway.terminate();
    list(&other, "vllm", None);
    steps(&other);
    gateway.start_again();

    assert_eq!(drained_count(&gateway), 1);
    wait_for("the adapter", || {
        steps(&other)
            .iter()
            .any(|step| step == LOAD_ADAPTER)
            .then_some(())
    });

    assert_eq!(pool(&gateway, &format!("add {}", drained.address)).0, 0);
    gateway.restart();
    assert_eq!(drained_count(&gateway), 0);
}
