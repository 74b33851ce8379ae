//! The page for operators, in a browser.

use std::fs;

use serde_json::{Value, json};

use crate::browser::Browser;
use crate::gateway::engine;
use crate::replicated::role::{Role, curl, ready};
use crate::running::{Engine, Running, recordings, settled};

const TAG: &str = "v0.32.0-sha256_cbor";

#[test]
fn the_page_is_there_unless_it_is_turned_off() {
    let standalone = Running::start(&[]);
    let (status, page) = standalone.curl("/", None);
    assert!(status == 200 && page.contains("<title>KVAtlas</title>"));
    let without = Running::start(&["--set", "dashboard=false"]);
    assert_eq!(without.curl("/", None).0, 404);
}

#[test]
fn endpoints_shared_blocks_and_findings_are_shown_and_names_stay_text() {
    let standalone = Running::start(&[]);
    let browser = Browser::open(&standalone.http);
    browser.click("a[href='#findings']");
    browser.shows("#findings", "no publisher has been heard");
    // The page follows without being loaded again.
    let model = format!("<b>m</b>\u{202e}{}", "m".repeat(400));
    let engine = Engine::play(&standalone, TAG, &format!("kv@10.9.8.7:8000@{model}"));
    settled(&standalone, &engine);
    browser.shows("#findings", "no tokenizer");
    browser.click("a[href='#endpoints']");
    browser.shows("#endpoints tbody", "<b>m</b>\\u{202e}mmm");
    browser.click("#endpoints th:nth-child(2) button");
    browser.shows("#endpoints tbody tr:first-child", "default/10.9.8.7:8000");
    // The key leads to the filter.
    browser.write("body", "/nobody");
    browser.shows("#endpoints .faint", "0 of 1");
    let _same = Engine::play(&standalone, TAG, &format!("kv@10.9.8.6:8000@{model}"));
    browser.click("a[href='#sharing']");
    browser.shows("#sharing tbody", "default/10.9.8.6:8000");
}

#[test]
fn the_question_box_says_who_holds_a_prompt_and_where_it_ends() {
    let standalone = Running::start(&[]);
    let engine = Engine::play(&standalone, TAG, "kv@10.9.8.7:8000@Qwen3-32B");
    settled(&standalone, &engine);
    let requests = recordings().join(format!("traces/{TAG}.requests.jsonl"));
    let requests = fs::read_to_string(requests).expect("requests");
    let last: Value = serde_json::from_str(requests.lines().last().expect("a line")).expect("JSON");
    let browser = Browser::open(&standalone.http);
    browser.click("a[href='#ask']");
    browser.write("#ask input", "Qwen3-32B");
    browser.write("#ask textarea", &last["prompt_token_ids"].to_string());
    browser.click("#ask button");
    browser.shows("#ask .said", "1 of 1 endpoints of Qwen3-32B hold a part");
    browser.shows("#ask tbody", "it holds every whole block");
    browser.write("#ask textarea", "]");
    browser.click("#ask button");
    browser.shows("#ask .said", "tokenizer");
    browser.shows("#ask ul", "it is not JSON");
    let body = r#"{"messages":[],"tools":[{"input_schema":{"maximum":1.0}}]}"#;
    let input = browser.run(&format!("return inputOf('{body}')"));
    assert_eq!(input, json!(["messages", body]));
    let input = browser.run(r#"return inputOf('[{"role":"user"}]')"#);
    assert_eq!(input[0], "chat");
}

#[test]
fn a_click_on_a_request_explains_its_decision() {
    let engine = engine();
    let own = ["gateway", "--endpoint", &engine, "--listen", "127.0.0.1:0"];
    let free = ["--http", "127.0.0.1:0", "--grpc", "127.0.0.1:0"];
    let gateway = Role::start(&[&own[..], &free, &["--bind", "tcp://127.0.0.1:0"]].concat());
    ready(&gateway.at("http"));
    let url = format!("{}/chat/completions", gateway.at("listen"));
    for id in ["one", "two"] {
        let id = format!("x-request-id: {id}");
        assert_eq!(curl(&url, &["--request", "POST", "--header", &id]).0, 200);
    }
    let browser = Browser::open(&gateway.at("http"));
    browser.click("a[href='#decisions']");
    browser.click("#decisions td button");
    browser.shows("#why", "there is no other");
    browser.shows("#why tbody", &engine);
    browser.click("#why form button");
    browser.write("#decisions input", "one");
    browser.click("#decisions form button");
    browser.shows("#why h2", "Request one");
    browser.shows("#why p", "0 predicted");
    browser.click("#why form button");
    browser.write("#decisions input", "more");
    browser.click("#decisions form button");
    browser.shows("#decisions output", "not among the latest");
    let column = "return reuseColumn({ predicted_tokens: 8, cached_tokens: 0 }, 16).style.cssText";
    assert_eq!(browser.run(column), "--predicted: 50%; --reported: 0%;");
}

#[test]
fn a_browser_logs_in_where_clients_are_listed() {
    let clients = tempfile::NamedTempFile::new().expect("a file");
    fs::write(clients.path(), "ask token reader r3ader\n").expect("written");
    let access = format!("access.clients={}", clients.path().display());
    let standalone = Running::start(&["--set", &access]);
    assert_eq!(standalone.curl("/v1/stats", None).0, 401);
    let browser = Browser::open(&standalone.http);
    browser.write("#login input", "wrong");
    browser.click("#login button");
    browser.shows("#login", "not known");
    // No header can carry this token.
    let quoted = "find('#login input').value = '“r”'; return find('#login form').checkValidity()";
    assert_eq!(browser.run(quoted), false);
    browser.run("find('#login form').reset()");
    browser.write("#login input", "r3ader");
    browser.click("#login button");
    browser.shows("#status", "0 endpoints");
}

#[test]
fn the_page_says_that_it_is_cut_off_and_recovers() {
    let standalone = Running::start(&[]);
    let browser = Browser::open(&standalone.http);
    browser.shows("#status", "0 endpoints");
    // A proxy without a backend.
    browser.run("window.real = fetch; fetch = async () => new Response('', { status: 404 })");
    browser.click("a[href='#sharing']");
    browser.shows("#status", "answers 404");
    // A process that hangs.
    browser.run(
        "const timeout = AbortSignal.timeout.bind(AbortSignal);
         AbortSignal.timeout = (ms) => timeout(fetch === real ? ms : 1);
         fetch = (path, { signal }) => new Promise((_, fail) => signal && (signal.onabort = fail))",
    );
    browser.click("a[href='#findings']");
    browser.shows("#status", "does not answer");
    browser.shows("#findings", "does not answer");
    browser.run("fetch = real");
    browser.click("a[href='#endpoints']");
    browser.shows("#status", "0 endpoints");
}

#[test]
fn endpoints_are_told_apart_in_findings_and_on_a_phone() {
    let standalone = Running::start(&[]);
    let browser = Browser::open(&standalone.http);
    browser.narrow();
    browser.shows("#status", "0 endpoints");
    let is_whole = browser.run(
        "fleet.show([{ cluster: 'europe-west4-production', address: '10.244.13.100:8000' }]);
         return find('td').scrollWidth <= find('td').clientWidth",
    );
    assert_eq!(is_whole, true);
    browser.run(
        "const findings = [1, 2].map((n) => ({ subject: `e${n}`, seen: `${n} lost`, advice: 'a' }));
         const real = get;
         get = async (path) => (path === 'v1/process' ? { findings } : real(path))",
    );
    browser.click("a[href='#findings']");
    browser.shows("#findings", "e2 (2 lost)");
}
