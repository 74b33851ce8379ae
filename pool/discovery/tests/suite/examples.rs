//! The files of each folder in deploy/chart/examples fit each other.

use std::path::Path;

use common_server::config::yaml;
use serde_json::{Value, json};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Each folder with the file of its engines.
const EXAMPLES: [(&str, &str); 2] = [
    ("autoscaling", "engine.yaml"),
    ("prefill-decode", "engines.yaml"),
];

fn documents(folder: &str, file: &str) -> Vec<Value> {
    let examples = Path::new(REPOSITORY).join("deploy/chart/examples");
    let text = std::fs::read_to_string(examples.join(folder).join(file)).expect("readable");

    yaml::documents(&text)
        .map(|document| document.expect("YAML"))
        .collect()
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a text")
}

fn model_of(deployment: &Value) -> &str {
    text(&deployment["spec"]["template"]["spec"]["containers"][0]["args"][0])
}

/// The value of the signal's label `role` for these engines.
fn role_of(deployment: &Value) -> &str {
    let labels = &deployment["spec"]["template"]["metadata"]["labels"];
    labels["llm-d.ai/role"].as_str().unwrap_or("decode")
}

#[test]
fn example_values_select_the_engines_and_grace_periods_cover_shutdown() {
    for (folder, engines) in EXAMPLES {
        let values = documents(folder, "values.yaml").remove(0);
        let selector = values["modelServers"]["matchLabels"].as_object();

        for deployment in documents(folder, engines) {
            let pod = &deployment["spec"]["template"];
            for (label, value) in selector.expect("labels") {
                assert_eq!(pod["metadata"]["labels"][label], *value, "{folder}");
            }
            assert_eq!(values["models"][0]["name"], model_of(&deployment));
            assert!(deployment["spec"]["replicas"].is_null(), "the autoscaler's");

            let container = &pod["spec"]["containers"][0];
            let mut args = container["args"].as_array().expect("arguments").iter();
            let shutdown = args.find_map(|arg| text(arg).strip_prefix("--shutdown-timeout="));
            let shutdown: u64 = shutdown.expect("a timeout").parse().expect("seconds");
            let pause = container["lifecycle"]["preStop"]["sleep"]["seconds"].as_u64();
            let grace = pod["spec"]["terminationGracePeriodSeconds"].as_u64();
            assert!(grace > Some(pause.expect("a pause") + shutdown), "{folder}");
        }
    }
}

#[test]
fn each_deployment_is_scaled_by_the_signal_of_its_model_and_role() {
    let adapter = documents("autoscaling", "prometheus-adapter.yaml").remove(0);
    let rule = &adapter["rules"]["external"][0];

    for (folder, engines) in EXAMPLES {
        let deployments = documents(folder, engines);
        let scaled_objects = documents(folder, "keda.yaml");
        let autoscalers = documents(folder, "hpa.yaml");
        assert_eq!(
            [scaled_objects.len(), autoscalers.len()],
            [deployments.len(); 2]
        );

        for (index, deployment) in deployments.iter().enumerate() {
            let name = &deployment["metadata"]["name"];
            let model = format!("model={:?}", model_of(deployment));
            let role = role_of(deployment);

            let keda = &scaled_objects[index]["spec"];
            assert_eq!(keda["scaleTargetRef"]["name"], *name);
            let trigger = &keda["triggers"][0]["metadata"];
            let query = text(&trigger["query"]);
            assert!(query.contains(&format!("{model},role={role:?}")), "{query}");
            assert_eq!(trigger["threshold"], "1");

            let hpa = &autoscalers[index]["spec"];
            assert_eq!(hpa["scaleTargetRef"]["name"], *name);
            let metric = &hpa["metrics"][0]["external"]["metric"];
            assert_eq!(metric["name"], rule["name"]["as"]);
            assert_eq!(metric["selector"]["matchLabels"], json!({"role": role}));
            assert!(text(&rule["metricsQuery"]).contains(&model));
        }
    }
}
