//! Requests that kill engines, from clients that repeat them.

use std::sync::{Arc, OnceLock};

use common_live::LiveViewHub;
use futures::future::join_all;
use loadtest_scripted_engine::ProcessState::Running;
use loadtest_scripted_engine::{ReceivedRequest, TestEngine};
use serde_json::json;
use tokio::time::sleep;

use crate::streams::{CHAT, Options, SECOND, Site, TOKEN, read_to_end};

const REFUSAL: &str = "fatal_request";

#[tokio::test(start_paused = true)]
async fn fatal_request_kills_three_engines_however_often_it_is_sent() {
    for script in [
        "crash",
        "error, then crash",
        "token, then crash",
        "sidecar",
        "abort",
    ] {
        for gateways in [1, 2] {
            let sites = start(gateways).await;

            let mut answer = String::new();
            for call in 0..7 {
                let site = &sites[call % gateways];
                answer = ask(site, "sk-1", script, call % 3 == 0).await;
            }
            sleep(5 * SECOND).await;

            assert_eq!(dead(&sites[0]), 3, "{script}, {gateways} gateways");
            assert!(answer.starts_with("HTTP/1.1 400"), "{answer}");
            assert!(answer.contains(REFUSAL), "{answer}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn deaths_of_engines_with_slow_health_checks_count() {
    let site = &start(1).await[0];
    for engine in &site.engines {
        engine.delay_routes(3 * SECOND / 2);
    }

    for _ in 0..3 {
        ask(site, "sk-1", "crash", false).await;
    }

    assert_eq!(dead(site), 3);
}

#[tokio::test(start_paused = true)]
async fn fatal_request_gets_only_the_attempts_that_its_body_has_left() {
    let site = &start(1).await[0];
    ask(site, "sk-1", "token, then crash", true).await;

    let answer = ask(site, "sk-1", "crash", false).await;

    assert_eq!(dead(site), 3);
    assert!(answer.contains(REFUSAL), "{answer}");
}

#[tokio::test(start_paused = true)]
async fn fatal_request_is_refused_for_five_minutes_and_only_with_its_key() {
    let site = &start(1).await[0];
    ask(site, "sk-1", "crash", true).await;

    sleep(100 * SECOND).await;
    assert!(ask(site, "sk-2", "serve", true).await.contains(TOKEN));
    let answer = ask(site, "sk-1", "serve", true).await;
    assert!(
        answer.contains("3 engines have died") && answer.contains("next 200 s"),
        "{answer}"
    );

    sleep(200 * SECOND).await;
    assert!(ask(site, "sk-1", "serve", true).await.contains(TOKEN));
}

#[tokio::test(start_paused = true)]
async fn success_clears_the_deaths_of_a_body_at_all_gateways() {
    let sites = start(2).await;

    for _ in 0..4 {
        ask(&sites[0], "sk-1", "token, then crash", true).await;
        assert!(ask(&sites[1], "sk-1", "serve", true).await.contains(TOKEN));
    }

    assert_eq!(dead(&sites[0]), 4);
}

#[tokio::test(start_paused = true)]
async fn errors_of_engines_that_live_on_refuse_no_request() {
    let site = &start(1).await[0];

    for _ in 0..3 {
        let answer = ask(site, "sk-1", "error", false).await;
        assert!(answer.starts_with("HTTP/1.1 500"), "{answer}");
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_meets_three_engines_of_a_failed_host_is_not_refused() {
    let site = &start(1).await[0];

    // The cores have died, and their API servers still answer.
    for engine in &site.engines {
        engine.route("/health", 503, "");
    }
    ask(site, "sk-1", "error", false).await;
    assert_eq!(site.engines.iter().map(TestEngine::count).sum::<usize>(), 3);

    restart_all(site).await;
    assert!(ask(site, "sk-1", "serve", true).await.contains(TOKEN));
}

#[tokio::test(start_paused = true)]
async fn copies_of_a_request_that_die_with_one_host_are_not_refused() {
    let sites = start(3).await;
    let copies = sites.iter().cycle().take(12);
    let asking = join_all(copies.map(|site| ask(site, "sk-1", "serve slowly", true)));
    let failing = async {
        sleep(SECOND).await;
        sites[0].engines.iter().for_each(TestEngine::kill);
    };
    tokio::join!(asking, failing);

    restart_all(&sites[0]).await;
    assert!(ask(&sites[0], "sk-1", "serve", true).await.contains(TOKEN));
}

/// Gateways that share a scorer and eight engines.
async fn start(gateways: usize) -> Vec<Site> {
    let engines = Vec::from_iter((1..=8).map(fragile_engine));
    let hub = LiveViewHub::new(drop);

    let mut sites = Vec::new();
    for _ in 0..gateways {
        let options = Options {
            hub: Some(Arc::clone(&hub)),
            ..Options::default()
        };
        let site = Site::before(engines.clone(), options).await;
        site.list_all(&engines);
        sites.push(site);
    }
    sleep(SECOND).await;
    sites
}

fn fragile_engine(port: u16) -> TestEngine {
    let itself = Arc::new(OnceLock::<TestEngine>::new());
    let engine = TestEngine::in_memory(([127, 0, 0, 1], port).into(), "q", {
        let itself = Arc::clone(&itself);
        move |asked| play(asked, itself.get().unwrap().clone())
    });
    engine.route("", 404, "");
    itself.get_or_init(|| engine).clone()
}

async fn play(mut asked: ReceivedRequest, engine: TestEngine) {
    let script = asked.header("x-script").unwrap().to_owned();
    if script.starts_with("error") {
        asked.answer(500, "connection: close\r\n", "{}").await;
    } else if script == "sidecar" {
        let headers = "content-type: text/plain\r\nconnection: close\r\n";
        asked.answer(503, headers, "upstream connect error").await;
    } else if script != "crash" {
        asked.stream().await;
        asked.event(TOKEN).await;
    }

    match script.as_str() {
        "serve" => {
            asked.event("[DONE]").await;
            asked.end_stream().await;
        }
        "serve slowly" => sleep(10 * SECOND).await,
        "error" => {}
        "crash" | "sidecar" => engine.kill(),
        "abort" => {
            asked
                .event(r#"{"choices":[{"index":0,"delta":{},"finish_reason":"abort"}]}"#)
                .await;
            asked.event("[DONE]").await;
            asked.end_stream().await;
            sleep(SECOND / 2).await;
            engine.kill();
        }
        _ => {
            sleep(SECOND / 2).await;
            engine.kill();
        }
    }
}

/// Always the same prompt. Returns after a pause that is shorter than any client's backoff.
async fn ask(site: &Site, key: &str, script: &str, is_streamed: bool) -> String {
    let body = json!({"model": "q", "stream": is_streamed});
    let answer = read_to_end(site.post(CHAT, key, script, &body).await, 30).await;
    sleep(SECOND / 10).await;
    answer
}

fn dead(site: &Site) -> usize {
    let engines = site.engines.iter();
    engines.filter(|engine| engine.connect().is_err()).count()
}

/// After the gateways have found them dead.
async fn restart_all(site: &Site) {
    sleep(10 * SECOND).await;
    for engine in &site.engines {
        engine.set_state(Running);
        engine.route("/health", 200, "");
    }
    sleep(10 * SECOND).await;
}
