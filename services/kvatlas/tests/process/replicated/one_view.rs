//! The page and the commands give one answer at every process of a cluster.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use loadtest_scripted_engine::TestEngine;
use loadtest_testbed::blocking::{RunningKvatlas, free_address, get, post, wait_for};
use loadtest_testbed::{Metrics, Port, Role, loopback};
use serde_json::{Value, json};

use super::cluster::Cluster;
use crate::browser::Browser;
use crate::programs::{curl, parsed, prepare, run, text};

pub(super) const CHAT: &str = r#"{"model": "q", "messages": [{"role": "user", "content": "hi"}]}"#;

/// An engine of the model `q`, whose queue the test sets. Only its metrics show that it takes one of
/// each prompt's three tokens from its cache.
pub(super) struct LoadedEngine {
    pub(super) address: String,
    waiting: Arc<AtomicU32>,
}

impl LoadedEngine {
    pub(super) fn start() -> Self {
        let waiting = Arc::<AtomicU32>::default();
        let shown = Arc::clone(&waiting);
        let tokens = AtomicU32::new(0);
        let chats = AtomicU32::new(0);

        let engine = TestEngine::on_thread("", move |asked| {
            // The count of tokens grows, so that the engine does not look stalled.
            let body = if asked.path() == "/metrics" {
                let chats = chats.load(Ordering::Relaxed);
                format!(
                    "vllm:num_requests_waiting {}\nvllm:num_requests_running 2\n\
                     vllm:kv_cache_usage_perc 0.5\nvllm:generation_tokens_total {}\n\
                     vllm:time_to_first_token_seconds_count {chats}\n\
                     vllm:prompt_tokens_total {}\nvllm:prompt_tokens_cached_total {chats}\n",
                    shown.load(Ordering::Relaxed),
                    tokens.fetch_add(1, Ordering::Relaxed),
                    3 * chats
                )
            } else {
                let is_chat = asked.path().ends_with("/chat/completions");
                chats.fetch_add(is_chat.into(), Ordering::Relaxed);
                let usage = json!({"prompt_tokens": 3, "completion_tokens": 2});
                json!({"data": [{"id": "q"}], "usage": usage}).to_string()
            };
            async move { asked.answer_json(&body).await }
        });

        Self {
            address: engine.address.to_string(),
            waiting,
        }
    }
}

/// Two processes of every role.
struct Deployment {
    store: Cluster,
    ingestors: [RunningKvatlas; 2],
    scorers: [RunningKvatlas; 2],
    gateways: [RunningKvatlas; 2],
}

impl Deployment {
    fn start(engine: &LoadedEngine, gateway_flags: &[&str]) -> Self {
        let scorers = [free_address(), free_address()];
        let to_scorers = ["--scorer", &scorers[0], "--scorer", &scorers[1]];

        let store = Cluster::start(2, &to_scorers);
        let gateway_flags = [&to_scorers, gateway_flags].concat();
        let deployment = Self {
            ingestors: [(); 2].map(|()| store.ingestor(&["--endpoint", &engine.address])),
            scorers: [0, 1].map(|index| store.scorer_at(&scorers[index])),
            gateways: [(); 2].map(|()| gateway(&engine.address, &gateway_flags)),
            store,
        };

        for url in deployment.urls() {
            wait_for("eight ready processes", || {
                (states(&url) == ["ready"; 8]).then_some(())
            });
        }
        deployment
    }

    /// The HTTP address of every process.
    fn urls(&self) -> Vec<String> {
        let nodes = self.store.nodes.iter().map(|node| &node.process);
        let others = [&self.ingestors, &self.scorers, &self.gateways]
            .into_iter()
            .flatten();
        nodes.chain(others).map(|role| role.http()).collect()
    }

    /// Waits until a command prints the same at every process, and that has all of `wanted`.
    fn all_print(&self, command: &[&str], wanted: &[&str]) {
        wait_for(&format!("{wanted:?} from {command:?} everywhere"), || {
            let urls = self.urls();
            let mut outputs = urls.iter().map(|url| printed(command, url));

            let first = outputs.next()?;
            let is_wanted = wanted.iter().all(|part| first.contains(part));
            (is_wanted && outputs.all(|output| output == first)).then_some(())
        });
    }
}

fn gateway(engine: &str, flags: &[&str]) -> RunningKvatlas {
    let mut server = prepare(Role::GatewayWithoutIndex, flags);
    server.args(["--endpoint", engine, "--set", "gateway.drain_delay=1ms"]);
    // A successor gets another port, and so another name.
    server.set_address(Port::Http, loopback(0));

    let gateway = RunningKvatlas::start(server);
    gateway.ready();
    gateway
}

pub(super) fn printed(command: &[&str], url: &str) -> String {
    text(&run(&[command, &["--http", url]].concat()).stdout)
}

fn overview(url: &str) -> Value {
    let (status, answer) = get(&format!("{url}/v1/overview"));
    assert_eq!(status, 200, "{answer}");
    answer.parse().expect("JSON")
}

/// The states of the processes that the page at `url` lists, in the order of the alphabet.
fn states(url: &str) -> Vec<String> {
    let overview = overview(url);
    let processes = overview["processes"].as_array().expect("a list").iter();

    let states = processes.filter_map(|process| process["state"].as_str());
    let mut states: Vec<_> = states.map(str::to_owned).collect();
    states.sort();
    states
}

/// The port of a process, with which its name ends.
fn name_end(role: &RunningKvatlas) -> String {
    let url = role.http();
    url[url.rfind(':').expect("a port")..].to_owned()
}

#[test]
fn every_process_answers_the_commands_for_the_whole_cluster() {
    let engine = LoadedEngine::start();
    let deployment = Deployment::start(&engine, &[]);

    for (gateway, id) in deployment.gateways.iter().zip(["first", "second"]) {
        let url = format!("{}/chat/completions", gateway.listen());
        let header = format!("x-request-id: {id}");
        assert_eq!(
            curl(&url, &["--header", &header, "--data-binary", CHAT]).0,
            200
        );
    }
    deployment.all_print(&["why", "--json"], &["first", "second"]);
    deployment.all_print(&["pool"], &[&engine.address, " up "]);
    let roles = "gateway 2 ready; ingestor 2 ready; scorer 2 ready; store 2 ready";
    deployment.all_print(&["doctor"], &[roles]);

    let store_node = deployment.store.nodes[0].process.http();
    let listed = run(&["endpoints", "--http", &store_node]);
    assert!(listed.status.success(), "{}", text(&listed.stderr));

    for url in deployment.urls() {
        wait_for("both requests in the report", || {
            let report = parsed(&run(&["report", "--json", "--http", &url]));
            (report["fleet"]["requests"] == 2).then_some(())
        });
    }

    // Only one gateway gets this engine, at whose address nobody listens.
    let dead = free_address();
    let [knowing, unaware] = &deployment.gateways;
    run(&["pool", "add", &dead, "--http", &knowing.http()]);
    assert!(printed(&["pool"], &knowing.http()).contains(&dead));

    let problem = format!("error: endpoint {dead}");
    let not_listed = format!("{}; starting at ", name_end(unaware));
    let wanted = [&problem, "pickers disagree: not listed at ", &not_listed];
    deployment.all_print(&["doctor"], &wanted);

    let scorer = deployment.scorers[0].http();
    wait_for("doctor's count in the gauge", || {
        let found = parsed(&run(&["doctor", "--json", "--http", &scorer]));
        let gauge = deployment.scorers[0].metric("kvatlas_process_findings")?;
        (gauge as usize == found.as_array()?.len()).then_some(())
    });

    for page in [scorer, unaware.http()] {
        let browser = Browser::open(&page);
        browser.shows("#verdict", "1 of 2 engines up");
        browser.shows("#verdict", "Pickers disagree about 1 endpoint");
        browser.shows("#processes h2", "8 of 8 ready");
        browser.click("a[href='#requests']");
        browser.shows("#requests tbody", "first");
        browser.click("a[href='#endpoints']");
        browser.shows("#endpoints tbody", "not listed at");
    }
}

#[test]
fn every_scorer_has_the_hit_rate_of_the_engines_counters_and_counts_them_once() {
    let engine = LoadedEngine::start();
    let deployment = Deployment::start(&engine, &[]);
    let scorers = deployment.scorers.each_ref().map(|scorer| scorer.http());
    let report = |url: &str| parsed(&run(&["report", "--json", "--http", url]))["fleet"].take();
    let counted = |url: &str| report(url)["engine_metrics"]["requests"].as_u64();
    let chat = |url: String| {
        let url = format!("{url}/chat/completions");
        assert_eq!(post(&url, CHAT).0, 200);
    };

    // The first reading is a baseline, so requests count only from then on.
    for scorer in &scorers {
        wait_for("another client's requests in the report", || {
            chat(format!("http://{}/v1", engine.address));
            counted(scorer)
        });
        assert_eq!(report(scorer)["hit_rate"], 1.0 / 3.0);
    }

    for gateway in &deployment.gateways {
        chat(gateway.listen());
    }
    for scorer in &scorers {
        wait_for("the counters' hits in the report and on the page", || {
            chat(format!("http://{}/v1", engine.address));
            let report = report(scorer);
            let is_corrected = report["requests"] == 2
                && report["cached_tokens"] == 2
                && report["hits"][0]["from_metrics"] == true
                && overview(scorer)["total"]["from_metrics_tokens"] == 6;
            is_corrected.then_some(())
        });

        let metrics = get(&format!("http://{}/metrics", engine.address)).1;
        let served = Metrics::parse(&metrics).value("vllm:time_to_first_token_seconds_count");
        assert!(counted(scorer) <= served.map(|requests| requests as u64));
    }

    let browser = Browser::open(&scorers[0]);
    browser.shows("#panels", "by the engines’ metrics");
    browser.shows("#capacity", "unknown without KV events");
}

#[test]
fn killed_process_is_reported_until_replaced_but_a_graceful_exit_is_not() {
    let engine = LoadedEngine::start();
    let mut deployment = Deployment::start(&engine, &[]);
    let node = deployment.store.nodes[0].process.http();
    let count = |state: &str| states(&node).iter().filter(|other| *other == state).count();

    assert_eq!(deployment.gateways[0].terminate(), Some(0));
    assert_eq!(deployment.ingestors[0].terminate(), Some(0));
    wait_for("two processes that have left", || {
        (count("left") == 2).then_some(())
    });

    deployment.gateways[1].kill();
    let vanished = format!(
        "{}\n  seen:     it has vanished",
        name_end(&deployment.gateways[1])
    );
    let found = wait_for("the finding", || {
        let found = printed(&["doctor"], &node);
        found.contains(&vanished).then_some(found)
    });
    assert_eq!(found.matches("it has vanished").count(), 1, "{found}");

    deployment.gateways[1].start_again();
    wait_for("its successor", || (count("replaced") == 1).then_some(()));
    assert!(!printed(&["doctor"], &node).contains("vanished"));

    // One scorer is enough, and knows that the other has gone.
    deployment.scorers[0].kill();
    wait_for("a vanished scorer", || {
        (count("vanished") == 1).then_some(())
    });

    deployment.scorers[1].kill();
    let gateway = deployment.gateways[1].http();
    let listed = run(&["pool", "--http", &gateway]);
    assert!(text(&listed.stdout).contains(&engine.address));
    assert!(text(&listed.stderr).contains("because no scorer answers"));
    assert!(text(&run(&["why", "--http", &node]).stderr).contains("no scorer answers"));

    let no_scorer = free_address();
    wait_for("the node's own part", || {
        let found = printed(&["doctor", "--server", &no_scorer], &node);
        found
            .contains("no scorer takes this process's status")
            .then_some(())
    });
    assert_eq!(states(&node).len(), 1);
}

#[test]
fn unready_scorer_relays_the_overview_or_marks_it_as_partial() {
    // Nobody listens at the store's address, so neither scorer becomes ready.
    let store = free_address();
    let [mut first, mut second] = [(); 2].map(|()| prepare(Role::Scorer, &["--store", &store]));
    first.flags("--scorer", [second.address(Port::Grpc)]);
    second.flags("--scorer", [first.address(Port::Grpc)]);

    let first = RunningKvatlas::start(first);
    assert!(overview(&first.http())["own_part_only"].is_string());

    // The second scorer answers itself, and does not pass the question back.
    let _second = RunningKvatlas::start(second);
    let relayed = wait_for("the answer of the second scorer", || {
        let answer = overview(&first.http());
        (answer["is_relayed"] == true).then_some(answer)
    });
    assert!(relayed["own_part_only"].is_null(), "{relayed}");
}

#[test]
fn queued_requests_of_all_gateways_show_in_dashboard_and_doctor() {
    let engine = LoadedEngine::start();
    engine.waiting.store(9, Ordering::Relaxed);
    let flow_control = ["--set", "epp.flow_control={enabled: true, timeout: 5m}"];
    let deployment = Deployment::start(&engine, &flow_control);
    deployment.all_print(
        &["doctor"],
        &["warning: requests for q", "all engines are saturated"],
    );

    let mut clients = Vec::new();
    for gateway in deployment.gateways.iter().cycle().take(3) {
        let client = Command::new("curl")
            .args([
                "--silent",
                "--fail",
                "--max-time",
                "120",
                "--data-binary",
                CHAT,
            ])
            .arg(format!("{}/chat/completions", gateway.listen()))
            .stdout(Stdio::null())
            .spawn();
        clients.push(client.expect("curl is installed"));
    }

    // A `Score` call before the first decision must not make the page show an index service.
    let scorer = deployment.scorers[1].http();
    wait_for("a call in the index's history", || {
        post(
            &format!("{scorer}/v1/score"),
            r#"{"model": "q", "tokens": [1]}"#,
        );
        let calls = overview(&scorer)["index"]["history"]["total"]["calls"].as_u64();
        calls.filter(|calls| *calls > 0)
    });

    let browser = Browser::open(&scorer);
    browser.narrow();
    browser.shows(
        "#trouble.bad #verdict",
        "All engines of q are saturated. 3 requests waiting",
    );
    browser.shows("#panels .panel:nth-child(3)", "3 at pickers, 9 in engines");
    let fits = "const view = document.querySelector('#overview');
        return view.scrollWidth <= view.clientWidth";
    assert_eq!(browser.run(fits), true);
    assert!(printed(&["doctor"], &scorer).contains("error: requests for q"));

    engine.waiting.store(0, Ordering::Relaxed);
    for mut client in clients {
        assert!(client.wait().expect("curl ends").success());
    }
    wait_for("the end of the finding", || {
        (!printed(&["doctor"], &scorer).contains("requests for q")).then_some(())
    });
}
