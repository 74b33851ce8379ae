//! The page for operators, in a browser.

use std::fs;

use loadtest_scripted_engine::TestEngine;
use loadtest_testbed::Role;
use loadtest_testbed::blocking::{RunningKvatlas, free_address, wait_for};
use serde_json::{Value, json};

use crate::browser::Browser;
use crate::gateway::engine;
use crate::programs::{curl, parsed, prepare, run, start, text};
use crate::publisher::{Engine, recordings, settled};

const TAG: &str = "v0.32.0-sha256_cbor";

#[test]
fn dashboard_is_served_unless_disabled() {
    let standalone = start(Role::Standalone, &[]);
    let (status, page) = standalone.get("/");
    assert!(status == 200 && page.contains("<title>KVAtlas</title>"));
    let without = start(Role::Standalone, &["--set", "dashboard=false"]);
    assert_eq!(without.get("/").0, 404);
}

#[test]
fn dashboard_shows_endpoints_sharing_and_findings_with_escaped_names() {
    let standalone = start(Role::Standalone, &[]);
    let browser = Browser::open(&standalone.http());
    browser.shows("#findings", "engine has sent KV events");

    // The page follows without being loaded again.
    let model = format!("<b>m</b>\u{202e}{}", "m".repeat(400));
    let engine = Engine::play(&standalone, TAG, &format!("kv@10.9.8.7:8000@{model}"));
    settled(&standalone, &engine);
    browser.shows("#trouble", "model <b>m</b>\\u{202e}mmm");
    browser.shows("#model", "<b>m</b>\\u{202e}mmm");

    browser.click("a[href='#endpoints']");
    browser.shows("#endpoints tbody", "<b>m</b>\\u{202e}mmm");
    browser.click("#endpoints th:nth-child(2) button");
    browser.shows("#endpoints tbody tr:first-child", "10.9.8.7:8000\tindexed");

    // The key leads to the filter.
    browser.write("body", "/nobody");
    browser.shows("#endpoints .faint", "0 of 1");

    let _same = Engine::play(&standalone, TAG, &format!("kv@10.9.8.6:8000@{model}"));
    browser.click("a[href='#sharing']");
    browser.shows("#sharing tbody", "default/10.9.8.6:8000");
}

#[test]
fn dashboard_and_commands_show_the_same_learning_progress() {
    let events = recordings().join(format!("traces/{TAG}.events.jsonl"));
    let events = fs::read_to_string(events).expect("events");
    let mut messages = events.lines().filter(|line| line.contains("payload_b64"));
    let second = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&second, messages.nth(1).expect("two messages")).expect("written");

    let standalone = start(Role::Standalone, &[]);
    let to = &[standalone.events()];
    let _engine = Engine::connect(to, second.path(), "kv@10.9.8.7:8000@Qwen3-32B", &[]);
    let ask = |command| text(&run(&[command, "--http", &standalone.http()]).stdout);
    wait_for("the second message", || {
        let list = parsed(&run(&[
            "endpoints",
            "--server",
            &standalone.grpc(),
            "--json",
        ]));
        (list[0]["next_sequence"] == 2).then_some(())
    });

    let table = ask("endpoints");
    let progress = table[table.find("linking: ").expect(&table)..].trim();
    let summary = "learning the caches of 1 of 1 endpoints";
    let doctor = ask("doctor");
    assert!(
        doctor.contains(summary) && doctor.contains(progress),
        "{doctor}"
    );
    assert!(!doctor.contains("replay"), "{doctor}");

    let browser = Browser::open(&standalone.http());
    browser.shows("#learning", summary);
    browser.click("#learning a");
    browser.shows("#endpoints tbody", progress);
    browser.click("#endpoints td a");
    browser.shows("#engine dl", progress);
}

#[test]
fn dashboard_prompt_lookup_shows_holders_and_detects_the_input_kind() {
    let standalone = start(Role::Standalone, &[]);
    let engine = Engine::play(&standalone, TAG, "kv@10.9.8.7:8000@Qwen3-32B");
    settled(&standalone, &engine);
    let requests = recordings().join(format!("traces/{TAG}.requests.jsonl"));
    let requests = fs::read_to_string(requests).expect("requests");
    let last: Value = serde_json::from_str(requests.lines().last().expect("a line")).expect("JSON");

    let browser = Browser::open(&standalone.http());
    browser.click("a[href='#ask']");
    // The only model is filled in.
    wait_for("the model", || {
        (browser.run("return document.querySelector('#ask input').value") == "Qwen3-32B")
            .then_some(())
    });

    browser.write("#ask textarea", &last["prompt_token_ids"].to_string());
    browser.click("#ask button");
    browser.shows("#ask .said", "1 of 1 engines of Qwen3-32B hold a part");
    browser.shows("#ask tbody", "it holds every whole block");

    browser.write("#ask textarea", "]");
    browser.click("#ask button");
    browser.shows("#ask .said", "tokenizer");
    browser.shows("#ask ul", "it is not JSON");

    let body = r#"{"messages":[],"tools":[{"input_schema":{"maximum":1.0}}]}"#;
    let input = |text: &str| {
        browser.run(&format!(
            "return import('./page.js').then((it) => it.inputOf('{text}'))"
        ))
    };
    assert_eq!(input(body), json!(["messages", body]));
    assert_eq!(input(r#"[{"role":"user"}]"#)[0], "chat");
}

#[test]
fn dashboard_prompt_lookup_shows_attention_blocks_without_a_window() {
    let standalone = start(Role::Standalone, &[]);
    let mut engine = Engine::stepwise(&standalone, "exp-hybrid", "kv@10.9.8.7:8000@Qwen3-32B");
    engine.publish(1);
    settled(&standalone, &engine);

    // The engine has kept a window only at the end of its prompt of 320 tokens.
    let first_half: Vec<u32> = (0..161).map(|index| 18 + 5 * index).collect();
    let browser = Browser::open(&standalone.http());
    browser.click("a[href='#ask']");
    wait_for("the model", || {
        (browser.run("return document.querySelector('#ask input').value") == "Qwen3-32B")
            .then_some(())
    });
    browser.write("#ask textarea", &json!(first_half).to_string());
    browser.click("#ask button");

    browser.shows("#ask .said", "1 of 1 engines of Qwen3-32B hold a part");
    browser.shows("#ask tbody", "the attention blocks up to token 160, but no");
}

fn gateway(engines: &[&str]) -> RunningKvatlas {
    let mut server = prepare(Role::Gateway, &[]);
    server.flags("--endpoint", engines);

    let gateway = RunningKvatlas::start(server);
    gateway.ready();
    gateway
}

/// The answer's status.
fn send(gateway: &RunningKvatlas, id: &str, body: &str) -> u16 {
    let url = format!("{}/chat/completions", gateway.listen());
    let id = format!("x-request-id: {id}");
    curl(&url, &["--header", &id, "--data-binary", body]).0
}

const CHAT: &str = r#"{"model": "q", "messages": [{"role": "user", "content": "hi"}]}"#;

#[test]
fn dashboard_counts_lists_and_explains_requests() {
    let engine = engine();
    let gateway = gateway(&[&engine]);
    for id in ["one", "t<b>&o"] {
        assert_eq!(send(&gateway, id, CHAT), 200);
    }

    let page = gateway.http();
    let browser = Browser::open(&format!("{page}/#overview?model=q"));
    browser.shows("#panels .panel:nth-child(1)", "1 of 1");
    browser.shows("#panels .panel:nth-child(2)", "2 in ");
    browser.run("document.querySelector('#members').scrollIntoView()");
    browser.shows("#members", &format!("{engine}\nup"));

    browser.click("a[href='#requests']");
    browser.shows("#requests tbody", "t<b>&o\t200");
    browser.write("#requests input", "<B>");
    browser.shows("#requests .faint", "1 of the latest 2");

    browser.click("#requests td a");
    browser.shows("#why h2", "Request t<b>&o");
    browser.shows("#why", "there is no other");
    browser.shows("#why tbody", &engine);

    browser.run("location.hash = '#requests?id=one'");
    browser.shows("#why h2", "Request one");
    browser.shows("#why dl", "ended after");
    browser.run("location.hash = '#requests?id=more'");
    browser.shows("#why dl", "Not found");
}

#[test]
fn dashboard_engine_view_shows_its_state_figures_and_requests() {
    let working = engine();
    let dead = free_address();
    let gateway = gateway(&[&format!("{working}=first"), &format!("{dead}=my engine")]);
    for id in ["one", "two"] {
        assert_eq!(send(&gateway, id, CHAT), 200);
    }

    let browser = Browser::open(&format!("{}/#endpoints?q=first", gateway.http()));
    browser.click("#endpoints td a");
    browser.shows("#engine h2", &format!("first {working} up"));
    browser.shows("#engine dl", "0 requests in flight");
    browser.shows("#engine .panel:nth-child(3)", "2 in the last");
    browser.shows("#engine tbody", "one\t200");
    browser.click("#engine td a");
    browser.shows("#why h2", "Request two");

    browser.run(&format!("location.hash = '#engine?address={dead}'"));
    browser.shows("#engine .findings", "my engine");
    browser.shows("#engine .panel:nth-child(3)", "0 in the last");
    browser.shows("#engine-requests h2", "none");

    browser.run("location.hash = '#engine?address=<b>'");
    browser.shows("#engine h2", "<b> unknown");
}

#[test]
fn dashboard_row_opens_its_own_request_despite_a_duplicate_id() {
    let gateway = gateway(&[&engine()]);
    assert_eq!(send(&gateway, "twice", CHAT), 200);
    assert_eq!(send(&gateway, "twice", "{"), 400);

    let browser = Browser::open(&format!("{}/#requests", gateway.http()));
    browser.click("#requests tr:nth-child(2) td a");
    browser.shows("#why .state", "200");
}

#[test]
fn dashboard_scales_estimates_and_caps_tracked_predictions_to_the_prompt_length() {
    let gateway = gateway(&[&engine()]);
    assert_eq!(send(&gateway, "one", CHAT), 200);
    let mut decision = wait_for("the decision", || {
        let listed: Value = gateway.get("/v1/decisions").1.parse().ok()?;
        listed["decisions"].get(0).cloned()
    });
    decision["prompt_tokens"] = json!(900);
    decision["endpoints"][0]["cached_tokens"] = json!(810);
    decision["tokens"] = json!({"prompt": 500, "cached": 448});

    let browser = Browser::open(&gateway.http());
    for (mode, fallback, fetched, predicted) in [
        ("estimated", None, 0, 450),
        ("estimated", None, 32, 482),
        ("tracking", Some("multimodal"), 0, 450),
        ("tracking", None, 0, 500),
    ] {
        decision["mode"] = json!(mode);
        decision["fallback"] = json!(fallback);
        decision["fetched_tokens"] = json!(fetched);

        let shown = browser.run(&format!(
            "return import('./requests.js').then((it) => {{
                it.explain('one', {decision});
                return document.querySelector('#why dl').textContent;
            }})"
        ));
        let shown = shown.as_str().expect("text");
        assert!(shown.contains(&format!("{predicted} estimated")), "{shown}");
        assert!(shown.contains("for the 900 prompt tokens"), "{shown}");
    }
}

#[test]
fn dashboard_request_view_shows_attention_blocks_only_if_an_engine_has_some() {
    let gateway = gateway(&[&engine()]);
    assert_eq!(send(&gateway, "one", CHAT), 200);
    let mut decision = wait_for("the decision", || {
        let listed: Value = gateway.get("/v1/decisions").1.parse().ok()?;
        listed["decisions"].get(0).cloned()
    });

    let browser = Browser::open(&gateway.http());
    for tokens in [0, 784] {
        decision["endpoints"][0]["attention_only_tokens"] = json!(tokens);

        let shown = browser.run(&format!(
            "return import('./requests.js').then((it) => {{
                it.explain('one', {decision});
                return document.querySelector('#why').innerText.toLowerCase();
            }})"
        ));

        let shown = shown.as_str().expect("text");
        for words in ["attention only", "\t784\t", "nearly cached"] {
            assert_eq!(shown.contains(words), tokens > 0, "{shown}");
        }
    }
}

#[test]
fn dashboard_of_a_gateway_without_a_scorer_shows_its_own_requests() {
    let (engine, scorer) = (engine(), free_address());
    let args = ["--endpoint", &engine, "--scorer", &scorer];
    let gateway = start(Role::GatewayWithoutIndex, &args);
    gateway.ready();
    assert_eq!(send(&gateway, "one", CHAT), 200);

    let browser = Browser::open(&gateway.http());
    browser.shows("#panels .panel:nth-child(2)", "1 in ");
    browser.shows("#source", "Only this picker");
    browser.shows(
        "#scope",
        "only the part of this process, because no scorer answers",
    );
    browser.click("a[href='#endpoints']");
    browser.shows("#endpoints tbody", &engine);
}

#[test]
fn dashboard_highlights_dead_engines_and_failed_requests_like_doctor() {
    let engines = [free_address(), free_address()];
    let gateway = gateway(&[&engines[0], &engines[1]]);
    let page = gateway.http();
    let browser = Browser::open(&page);
    browser.narrow();

    browser.shows("#trouble.bad", "0 of 2 engines up");
    for engine in &engines {
        browser.shows("#findings", engine);
    }
    let is_narrow = "const view = document.querySelector('#overview');
        return view.scrollWidth <= view.clientWidth";
    assert_eq!(browser.run(is_narrow), true);

    wait_for("the same findings", || {
        let served: Value = gateway.get("/v1/findings").1.parse().ok()?;
        let printed = parsed(&run(&["doctor", "--json", "--http", &page]));
        let subjects = |found: &Value| -> Option<Vec<_>> {
            let found = found.as_array()?.iter();
            let found = found.filter(|it| it["level"] == "error");
            Some(found.map(|it| it["subject"].clone()).collect())
        };
        let both = [subjects(&served["findings"])?, subjects(&printed)?];
        (both[0].len() == 2 && both[0] == both[1]).then_some(())
    });

    assert_eq!(send(&gateway, "lost", CHAT), 503);
    assert_eq!(send(&gateway, "broken", "{"), 400);
    browser.shows("#panels .errors", "1 in ");
    browser.shows("#panels .errors", "1 invalid");
    browser.run("location.hash = '#requests?status=failed'");
    browser.shows("#requests tbody", "lost\t503 no endpoint");
    browser.shows("#requests .faint", "1 of the latest 2");
}

#[test]
fn dashboard_requires_login_when_clients_are_listed() {
    let clients = tempfile::NamedTempFile::new().expect("a file");
    fs::write(clients.path(), "ask token reader r3ader\n").expect("written");
    let access = format!("access.clients={}", clients.path().display());
    let standalone = start(Role::Standalone, &["--set", &access]);
    assert_eq!(standalone.get("/v1/stats").0, 401);

    let browser = Browser::open(&standalone.http());
    browser.write("#login input", "wrong");
    browser.click("#login button");
    browser.shows("#login", "not known");

    // No header can carry this token.
    let quoted = "const { elements: [token] } = document.querySelector('#login form');
        token.value = '“r”'; return token.checkValidity()";
    assert_eq!(browser.run(quoted), false);

    browser.run("document.querySelector('#login form').reset()");
    browser.write("#login input", "r3ader");
    browser.click("#login button");
    browser.shows("#status", "No engine");
}

#[test]
fn dashboard_reports_a_lost_backend_and_recovers() {
    let standalone = start(Role::Standalone, &[]);
    let browser = Browser::open(&standalone.http());
    browser.shows("#status", "No engine");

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
    browser.click("nav a[href='#overview']");
    browser.shows("#status", "does not answer");
    browser.shows("#trouble.bad", "does not answer");

    browser.run("fetch = real");
    browser.click("a[href='#endpoints']");
    browser.shows("#status", "No engine");
}

#[test]
fn dashboard_merges_findings_and_lists_their_cause_first() {
    let dead = [(); 6].map(|()| free_address());
    let args = Vec::from_iter(dead.iter().flat_map(|address| ["--endpoint", address]));
    let gateway = start(Role::Gateway, &args);

    let browser = Browser::open(&gateway.http());

    browser.shows("#findings article:first-child", "accepts no connections");
    browser.shows("#findings article:first-child", " and 3 more");
}

#[test]
fn dashboard_warns_while_most_requests_are_invalid() {
    let engine = TestEngine::on_thread("q", |mut asked| async move {
        asked.answer(404, "", "{}").await;
    });
    let gateway = start(Role::Gateway, &["--endpoint", &engine.address.to_string()]);
    gateway.ready();
    let browser = Browser::open(&gateway.http());

    for _ in 0..10 {
        let url = format!("{}/completions", gateway.listen());
        let (status, _) = curl(&url, &["--data", r#"{"model": "typo", "prompt": "hi"}"#]);
        assert_eq!(status, 404);
    }

    browser.shows("#verdict", "of requests are rejected as invalid");
}

#[test]
fn dashboard_folds_away_the_findings_after_the_first_error() {
    let standalone = start(Role::Standalone, &[]);
    let browser = Browser::open(&standalone.http());

    browser.run(
        "const findings = [1, 2, 3, 4, 5].map((n) => ({ level: n > 3 ? 'error' : 'warning', subject: `e${n}`, seen: `${n} lost`, advice: 'a' }));
         const real = fetch;
         fetch = async (...call) => Response.json({ ...(await (await real(...call)).json()), merged_findings: findings });",
    );
    browser.click("#more summary");

    browser.shows("#findings article:first-child", "1 lost");
    browser.shows("#findings article:last-child", "4 lost");
    browser.shows("#more article", "5 lost");
}

#[test]
fn dashboard_of_an_index_service_names_lost_clusters_and_hides_requests() {
    let away = free_address();
    let peers = format!("scorer.peers=[{{name: ohio, urls: ['{away}']}}]");
    let stores = format!("scorer.stores=[{{cluster: east, backend: raft, addresses: ['{away}']}}]");
    let scorer = start(Role::Scorer, &["--set", &peers, "--set", &stores]);

    let browser = Browser::open(&scorer.http());

    browser.shows("#verdict", "The store east cannot be reached");
    browser.shows("#verdict", "ohio is lost");
    browser.shows("nav a[hidden]", "Requests");
}
