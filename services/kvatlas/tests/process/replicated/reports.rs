//! An index service beside another scheduler, without any picker.

use loadtest_testbed::blocking::{RunningKvatlas, free_address, post, wait_for};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::one_view::{CHAT, LoadedEngine, printed};
use crate::browser::Browser;

struct IndexService {
    scorers: [RunningKvatlas; 2],
    _ingestor: RunningKvatlas,
    _store: Cluster,
}

impl IndexService {
    fn start(engine: &LoadedEngine) -> Self {
        let addresses = [free_address(), free_address()];
        let store = Cluster::start(1, &["--scorer", &addresses[0], "--scorer", &addresses[1]]);
        let scorers = addresses.each_ref().map(|address| store.scorer_at(address));
        for scorer in &scorers {
            scorer.ready();
        }

        Self {
            scorers,
            _ingestor: store.ingestor(&["--endpoint", &engine.address]),
            _store: store,
        }
    }
}

fn call(scorer: &RunningKvatlas, path: &str, body: &Value) -> Value {
    let (status, answer) = scorer.post(path, &body.to_string());
    assert_eq!(status, 200, "{answer}");
    answer.parse().expect("JSON")
}

#[test]
fn report_at_one_scorer_gives_every_scorer_the_estimate_and_the_decision() {
    let engine = LoadedEngine::start();
    let service = IndexService::start(&engine);
    let [asked, told] = &service.scorers;
    let chat =
        json!({"model": "q", "messages": [{"role": "user", "content": "Hello. ".repeat(100)}]});
    let query = json!({"chat": chat, "candidates": [engine.address], "estimates": true, "request_id": "first"});

    // Decisions are passed on only once the scorers have joined each other.
    wait_for("the decision at the other scorer", || {
        let ticket = &call(asked, "/v1/score", &query)["ticket"];
        let sent = json!({"ticket": ticket, "event": "sent", "endpoint": engine.address});
        let done = json!({"ticket": ticket, "event": "done", "endpoint": engine.address,
            "prompt_tokens": 150, "cached_tokens": 16});
        call(
            told,
            "/v1/routes/report",
            &json!({"scheduler": "mine", "reports": [sent, done]}),
        );
        asked.get("/v1/decisions").1.contains("first").then_some(())
    });

    for scorer in &service.scorers {
        wait_for("an estimate", || {
            call(scorer, "/v1/score", &query)["endpoints"][0]["estimated_tokens"].as_u64()
        });
        let why = printed(&["why", "first"], &scorer.http());
        assert!(
            why.contains("picker mine") && why.contains("16 reported"),
            "{why}"
        );
        assert!(!why.contains("cost"), "{why}");
    }

    let browser = Browser::open(&format!("{}/#requests?id=first", asked.http()));
    browser.shows("#why dl", "16 reported");
    let headings = "return [...document.querySelectorAll('#why th:not([hidden])')].map((th) => th.textContent)";
    assert_eq!(browser.run(headings), json!(["engine", "cached"]));
}

#[test]
fn index_service_without_a_picker_has_the_engines_hit_rate() {
    let engine = LoadedEngine::start();
    let service = IndexService::start(&engine);

    for scorer in &service.scorers {
        wait_for("the engine's hit rate", || {
            post(
                &format!("http://{}/v1/chat/completions", engine.address),
                CHAT,
            );
            let report = printed(&["report"], &scorer.http());
            report.contains("33.3% from caches").then_some(())
        });
    }
}
