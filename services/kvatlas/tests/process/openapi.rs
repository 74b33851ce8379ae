//! The OpenAPI description, held against the process that serves it.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use loadtest_testbed::Role;
use loadtest_testbed::blocking::{RunningKvatlas, wait_for};
use serde_json::{Value, json};

use crate::gateway::engine;
use crate::programs::{curl, start};
use crate::publisher::{Engine, settled};

/// What a value has that its schema does not allow, and every field that the schema does not name.
fn mistakes(spec: &Value, schema: &Value, value: &Value, at: &str) -> Vec<String> {
    if let Some(reference) = schema["$ref"].as_str() {
        let schema = spec.pointer(&reference[1..]).expect(reference);
        return mistakes(spec, schema, value, at);
    }
    let is = |kind: &Value| match kind.as_str().expect("a type") {
        "object" => value.is_object(),
        "array" => value.is_array(),
        "string" => value.is_string(),
        "integer" => value.is_u64() || value.is_i64(),
        "number" => value.is_number(),
        "boolean" => value.is_boolean(),
        _ => value.is_null(),
    };
    let fits = match (&schema["type"], &schema["enum"]) {
        (_, Value::Array(values)) => values.contains(value),
        (Value::Array(kinds), _) => kinds.iter().any(is),
        (kind, _) => kind.is_null() || is(kind),
    };
    let mut found = Vec::from_iter((!fits).then(|| format!("{at} is {value}")));
    for item in value.as_array().into_iter().flatten() {
        found.extend(mistakes(spec, &schema["items"], item, &format!("{at}[]")));
    }
    let Some((fields, known)) = value.as_object().zip(schema["properties"].as_object()) else {
        return found;
    };
    for (name, field) in fields {
        match known.get(name) {
            Some(schema) => found.extend(mistakes(spec, schema, field, &format!("{at}.{name}"))),
            None => found.push(format!("{at}.{name} is not described: {field}")),
        }
    }
    let required = schema["required"].as_array().into_iter().flatten();
    let missing = required.filter(|name| !fields.contains_key(name.as_str().expect("a name")));
    found.extend(missing.map(|name| format!("{at} lacks {name}")));
    found
}

fn send(process: &RunningKvatlas, method: &str, path: &str, body: Option<&str>) -> (u16, Value) {
    let method = method.to_uppercase();
    let mut args = vec![
        "--request",
        &method,
        "--header",
        "content-type: application/json",
    ];
    args.extend(body.into_iter().flat_map(|body| ["--data-binary", body]));
    let (status, text) = curl(&format!("{}{path}", process.http()), &args);
    (status, text.parse().unwrap_or(Value::String(text)))
}

/// The path with the examples of its parameters.
fn example_path(path: &str, operation: &Value) -> String {
    let mut path = path.to_owned();
    for parameter in operation["parameters"].as_array().into_iter().flatten() {
        let name = parameter["name"].as_str().expect("a name");
        match parameter["example"].as_str() {
            Some(it) if parameter["in"] == "path" => {
                path = path.replace(&format!("{{{name}}}"), it)
            }
            Some(it) => path += &format!("?{name}={it}"),
            None => {}
        }
    }
    path
}

#[test]
fn http_api_conforms_to_the_openapi_spec() {
    let address = engine();
    let process = start(Role::StandaloneWithPicker, &["--endpoint", &address]);
    let publisher = Engine::play(
        &process,
        "v0.32.0-sha256_cbor",
        &format!("kv@{address}@qwen"),
    );
    settled(&process, &publisher);

    let (_, spec) = send(&process, "get", "/openapi.json", None);
    assert_eq!(spec["info"]["version"], env!("CARGO_PKG_VERSION"));

    let (_, pick) = send(&process, "post", "/v1/pick", Some(r#"{"text": "a"}"#));
    let done = json!({"reports": [{"ticket": pick["ticket"], "event": "done"}]});
    send(&process, "post", "/v1/pick/report", Some(&done.to_string()));
    wait_for("a decision with its result", || {
        let (_, listed) = send(&process, "get", "/v1/decisions", None);
        listed["decisions"][0]["result"].is_object().then_some(())
    });

    let mut operations = Vec::new();
    for (path, methods) in spec["paths"].as_object().expect("paths") {
        let methods = methods.as_object().expect("methods");
        operations.extend(methods.iter().map(|(method, it)| (method, path, it)));
    }
    // The others need the endpoint.
    operations.sort_by_key(|(method, ..)| *method == "delete");

    let (error, mut found) = (&spec["components"]["schemas"]["Error"], Vec::new());
    for (method, path, operation) in operations {
        let at = format!("{method} {path}");
        let own = |example: String| example.replace("127.0.0.1:8000", &address);
        let path = own(example_path(path, operation));
        let request = &operation["requestBody"]["content"]["application/json"];
        let example = request.get("example").map(|it| own(it.to_string()));
        found.extend(mistakes(
            &spec,
            &request["schema"],
            &request["example"],
            &at,
        ));

        let (status, answer) = send(&process, method, &path, example.as_deref());
        match operation["responses"].get(status.to_string()) {
            Some(it) => {
                let schema = &it["content"]["application/json"]["schema"];
                found.extend(mistakes(&spec, schema, &answer, &at));
            }
            None if operation["tags"][0] == "store node" => assert_eq!(status, 404),
            None => found.push(format!("{at} answers {status}: {answer}")),
        }

        let wrong_body = example.map(|_| (method.as_str(), Some("{")));
        for (method, body) in [("patch", None)].into_iter().chain(wrong_body) {
            let (status, answer) = send(&process, method, &path, body);
            assert!((400..500).contains(&status), "{at}: {status}");
            found.extend(mistakes(&spec, error, &answer, &at));
        }

        // The error for an unknown field lists the known ones.
        let schema = &request["schema"];
        let schema = schema["$ref"]
            .as_str()
            .and_then(|it| spec.pointer(&it[1..]))
            .unwrap_or(schema);
        if schema["additionalProperties"] == false {
            let (_, refused) = send(&process, method, &path, Some(r#"{"?": 0}"#));
            let text = refused["error"].as_str().expect("an error");
            let taken: BTreeSet<_> = text.split('`').skip(3).step_by(2).collect();
            let described = schema["properties"].as_object().expect("fields").keys();
            assert_eq!(taken, described.map(String::as_str).collect(), "{at}");
        }
    }
    assert!(found.is_empty(), "mend src/openapi.yaml: {found:#?}");

    let mut served = BTreeSet::new();
    for folder in [
        "src",
        "../overview/src",
        "../../common/server/src",
        "../../indexer/ingest/src",
        "../../indexer/store/src",
        "../../indexer/store-raft/src",
        "../../router/admin/src",
        "../../scorer/server/src",
    ] {
        routes_in(
            &Path::new(env!("CARGO_MANIFEST_DIR")).join(folder),
            &mut served,
        );
    }
    let described = spec["paths"].as_object().expect("paths").keys();
    assert_eq!(served, described.cloned().collect());
}

/// The paths that the sources give to `Router::route`.
fn routes_in(path: &Path, found: &mut BTreeSet<String>) {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.for_each(|entry| routes_in(&entry.expect("an entry").path(), found));
    }
    if !path.ends_with("tests.rs") {
        let text = fs::read_to_string(path).unwrap_or_default();
        let calls = text.split(".route(").skip(1);
        let paths = calls.filter_map(|call| call.trim_start().strip_prefix('"')?.split('"').next());
        found.extend(paths.map(str::to_owned));
    }
}
