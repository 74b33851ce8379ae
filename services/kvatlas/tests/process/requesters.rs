//! Whose request it was, and how its tokens are counted, in the commands and on the page.

use std::fs;

use loadtest_testbed::Role;
use loadtest_testbed::blocking::{RunningKvatlas, wait_for};
use proto_api::label_of_conversation_id;
use serde_json::{Value, json};

use crate::browser::Browser;
use crate::gateway::engine;
use crate::programs::{curl, parsed, run, start, text};

/// The id, the API key and the conversation of each request.
const REQUESTS: [(&str, &str, &str); 3] = [
    ("r1", "sk-ann", "first-secret"),
    ("r2", "sk-ann", "second-secret"),
    ("r3", "sk-bob", "second-secret"),
];

/// A gateway whose report has all [`REQUESTS`]. Its engine reports three prompt tokens for each, and
/// no cached tokens.
fn gateway_after_requests() -> (RunningKvatlas, tempfile::NamedTempFile) {
    let keys = tempfile::NamedTempFile::new().expect("a file");
    let lines = "sk-ann name=ann tenant=lab\nsk-bob name=bob\n";
    fs::write(keys.path(), lines).expect("written");

    let engine = engine();
    let keys_path = keys.path().display().to_string();
    let gateway = start(
        Role::Gateway,
        &["--endpoint", &engine, "--keys", &keys_path],
    );
    gateway.ready();

    let url = format!("{}/chat/completions", gateway.listen());
    for (id, key, conversation) in REQUESTS {
        let messages = json!([{"role": "user", "content": format!("{id} ").repeat(100)}]);
        let arguments = [
            "--header",
            &format!("x-request-id: {id}"),
            "--header",
            &format!("x-api-key: {key}"),
            "--header",
            &format!("x-session-id: {conversation}"),
            "--data-binary",
            &json!({"model": "q", "messages": messages}).to_string(),
        ];
        assert_eq!(curl(&url, &arguments).0, 200);
    }

    wait_for("all requests in the report", || {
        (read(&gateway, "/v1/savings")["fleet"]["requests"] == REQUESTS.len()).then_some(())
    });
    (gateway, keys)
}

fn read(gateway: &RunningKvatlas, path: &str) -> Value {
    let (_, body) = gateway.get(path);
    body.parse().expect("JSON")
}

#[test]
fn why_and_report_name_key_tenant_and_conversation_but_no_secret() {
    let (gateway, _keys) = gateway_after_requests();
    let http = gateway.http();

    let explained = text(&run(&["why", "r1", "--http", &http]).stdout);
    let label = label_of_conversation_id("first-secret");
    let line = format!("from key ann, tenant lab, conversation {label}\n");
    assert!(explained.contains(&line), "{explained}");

    let listed = |filters: &[&str]| {
        let found = parsed(&run(
            &[&["why", "--json", "--http", &http], filters].concat()
        ));
        let decisions = found["decisions"].as_array().expect("a list").iter();
        let mut ids: Vec<_> = decisions
            .filter_map(|decision| decision["request_id"].as_str())
            .collect();
        ids.sort_unstable();
        ids.join(" ")
    };
    assert_eq!(listed(&["--key", "ann"]), "r1 r2");
    assert_eq!(listed(&["--tenant", "bob"]), "r3");
    assert_eq!(listed(&["--conversation", "second-secret"]), "r2 r3");
    assert_eq!(listed(&["--conversation", &label, "--key", "ann"]), "r1");
    assert_eq!(listed(&["--key", "sk-ann"]), "");

    let report = text(&run(&["report", "--http", &http]).stdout);
    assert!(report.contains("By key: ann 66.7%, bob 33.3%"), "{report}");

    let everything = json!([
        read(&gateway, "/v1/decisions"),
        read(&gateway, "/v1/savings")
    ]);
    for secret in ["sk-", "secret"] {
        assert!(!everything.to_string().contains(secret), "{everything}");
    }
}

#[test]
fn dashboard_report_and_metrics_count_the_same_tokens() {
    let (gateway, _keys) = gateway_after_requests();
    let report = &read(&gateway, "/v1/savings")["fleet"];
    let page = &read(&gateway, "/v1/overview")["total"];
    let (_, metrics) = gateway.get("/metrics");

    assert_eq!(report["prompt_tokens"], 3 * REQUESTS.len());
    for (field, metric) in [
        ("prompt_tokens", "prompt_tokens"),
        ("cached_tokens", "prompt_cached_tokens"),
        ("unreported_tokens", "prompt_unreported_tokens"),
    ] {
        assert_eq!(page[field], report[field], "{field}");
        let series = format!(
            "kvatlas_epp_{metric}_total{{model=\"q\"}} {}\n",
            page[field]
        );
        assert!(metrics.contains(&series), "{series}");
    }
}

#[test]
fn dashboard_links_a_miss_cause_to_the_requests_of_one_api_key() {
    let (gateway, _keys) = gateway_after_requests();
    let browser = Browser::open(&gateway.http());

    browser.shows("#causes", "By key: ann 67 %, bob 33 %");
    browser.click("#causes a[href='#requests?key=ann']");
    browser.shows("#requests .faint", "2 of the latest 2");

    browser.write("#requests [name=conversation]", "first-secret");
    browser.shows("#requests .faint", "1 of the latest 1");
    browser.click("#requests td a");
    browser.shows("#why dl", &label_of_conversation_id("first-secret"));
}
