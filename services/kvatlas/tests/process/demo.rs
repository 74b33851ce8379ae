//! `kvatlas demo`: every prediction equals vLLM's figure, `--serve` routes better than round robin, and
//! `--replicated` answers through a failover.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};

use loadtest_testbed::blocking::{KillOnDrop, free_port, get, wait_for};
use serde_json::Value;

use crate::browser::Browser;
use crate::programs::{curl, kvatlas, run, text};
use crate::publisher::recordings;

#[test]
fn demo_predictions_match_vllm_with_the_content_hash_profile() {
    // The recordings in the program. Left out are requests that overlapped others, and
    // each first one after a reset of an idle engine.
    every_prediction_equals_vllm(&["demo"], 987, 50);
}

#[test]
fn demo_predictions_match_vllm_with_the_engine_hash_profile() {
    let folder = recordings();
    let folder = folder.to_str().expect("UTF-8");
    let command = ["demo", "--profile", "engine", "--recordings", folder];
    // Left out are also those of adapters whose path, which is hashed, was not recorded.
    every_prediction_equals_vllm(&command, 978, 59);
}

fn every_prediction_equals_vllm(command: &[&str], equal: u32, left_out: u32) {
    let output = run(command);
    let printed = text(&output.stdout);
    assert!(
        output.status.success(),
        "{printed}\n{}",
        text(&output.stderr)
    );
    let verdict = format!(
        "{equal} predictions equal vLLM's own cached tokens, 0 differ, {left_out} cannot be compared"
    );
    assert!(printed.contains(&verdict), "{printed}");
}

/// A recording that claims another hit than the engine had.
#[test]
fn demo_fails_when_a_recorded_hit_differs_from_the_prediction() {
    let folder = tempfile::tempdir().expect("a folder");
    let traces = folder.path().join("traces");
    fs::create_dir(&traces).expect("a folder");
    let model = fs::canonicalize(recordings().join("model")).expect("the model");
    std::os::unix::fs::symlink(model, folder.path().join("model")).expect("a link");
    let tag = "v0.32.0-sha256_cbor-mm";
    for ending in ["meta.json", "events.jsonl"] {
        let name = format!("traces/{tag}.{ending}");
        fs::copy(recordings().join(&name), folder.path().join(&name)).expect("a copy");
    }

    let name = format!("traces/{tag}.requests.jsonl");
    let truth = fs::read_to_string(recordings().join(&name)).expect("requests");
    let lie = truth.replacen(
        "\"cached_tokens\": 32, \"prompt_tokens\"",
        "\"cached_tokens\": 64, \"prompt_tokens\"",
        1,
    );
    assert_ne!(truth, lie);
    fs::write(folder.path().join(&name), lie).expect("a file");

    let output = run(&[
        "demo",
        "--recordings",
        folder.path().to_str().expect("UTF-8"),
    ]);

    let printed = text(&output.stdout);
    assert_eq!(output.status.code(), Some(2), "{printed}");
    assert_eq!(printed.matches("DIFFERENT").count(), 1, "{printed}");
}

fn json_at(url: &str) -> Option<Value> {
    get(url).1.parse().ok()
}

#[test]
fn served_demo_beats_round_robin_and_shows_a_crash_and_a_drain() {
    let port = free_port().to_string();
    let dashboard = format!("http://127.0.0.1:{port}");
    let elsewhere = tempfile::tempdir().expect("a folder");

    // `--only` has no effect, but is released.
    let mut command = kvatlas(&[
        "demo", "--only", "xxhash", "--serve", &port, "--listen", "0",
    ]);
    command.current_dir(elsewhere.path()).stdout(Stdio::null());
    let _demo = KillOnDrop::spawn(&mut command);

    let comparison = wait_for("40 compared requests", || {
        let comparison = json_at(&format!("{dashboard}/v1/overview"))?["demo"].take();
        (comparison["now"]["kvatlas"]["served"].as_u64()? >= 40).then_some(comparison)
    });
    let hit_rate = |router: &str| {
        comparison["now"][router]["hit_rate"]
            .as_f64()
            .expect("a rate")
    };
    assert!(
        hit_rate("kvatlas") > hit_rate("round_robin") + 0.2,
        "{comparison}"
    );

    let script = comparison["curl"].as_str().expect("a command");
    wait_for("a cache hit for the user's own request", || {
        let output = Command::new("sh")
            .args(["-c", script])
            .output()
            .expect("sh");
        let response: Value = text(&output.stdout).parse().ok()?;
        let cached = &response["usage"]["prompt_tokens_details"]["cached_tokens"];
        (cached.as_u64()? > 500).then_some(())
    });

    let browser = Browser::open(&dashboard);
    browser.shows("h1", "simulated engines");
    browser.shows("#comparison .baseline", "round robin");
    browser.shows("#comparison .incidents", "engine-2 crashed");
    browser.shows("#comparison .incidents", "engine-5 was drained");

    // The history keeps the moment at which the gateway had noticed the crash.
    wait_for("a failed and a drained engine", || {
        let overview = json_at(&format!("{dashboard}/v1/overview"))?;
        let mut counts = overview["steps"]
            .as_array()?
            .iter()
            .map(|step| &step["engines"]);
        counts
            .any(|engines| engines["up"] == 4 && engines["all"] == 5)
            .then_some(())
    });
}

#[test]
fn the_served_demo_names_the_flag_for_a_port_that_is_in_use() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = taken.local_addr().expect("an address").to_string();

    let output = run(&["demo", "--serve", &address]);
    let said = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2));
    assert!(
        said.contains("--serve") && said.contains(&address),
        "{said}"
    );
}

#[test]
fn the_replicated_demo_names_the_flag_for_a_port_that_is_in_use() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = taken.local_addr().expect("an address").to_string();

    for (flag, other) in [("--serve", "--listen"), ("--listen", "--serve")] {
        let output = run(&["demo", "--replicated", flag, &address, other, "0"]);
        let said = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2));
        assert!(said.contains(flag) && said.contains(&address), "{said}");
    }
}

#[test]
fn replicated_demo_answers_the_readme_query_and_cleans_up_when_killed() {
    let port = free_port().to_string();
    let dashboard = format!("http://127.0.0.1:{port}");
    let temporary = tempfile::tempdir().expect("a folder");

    let mut command = kvatlas(&["demo", "--replicated", "--serve", &port]);
    command
        .env("TMPDIR", temporary.path())
        .env("KVATLAS_CONFIG", "of-another-deployment.yaml")
        .stdout(Stdio::piped());
    let mut demo = KillOnDrop::spawn(&mut command);

    let output = BufReader::new(demo.0.stdout.as_mut().expect("piped"));
    let lines = output.lines().map_while(Result::ok);
    let printed: Vec<_> = lines.take_while(|line| !line.contains("Ctrl-C")).collect();
    let is_process = |line: &&String| {
        ["store-", "ingestor-", "scorer-"]
            .iter()
            .any(|role| line.starts_with(role))
    };
    let addresses: Vec<_> = printed
        .iter()
        .filter(is_process)
        .filter_map(|line| line.rsplit(' ').next())
        .collect();
    assert_eq!(addresses.len(), 7, "{printed:#?}");
    assert!(printed.concat().contains("The answer stands"));

    let readme = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../README.md"))
        .expect("the README");
    let query = readme
        .split('\'')
        .find(|quoted| quoted.starts_with(r#"{"model": "demo""#));
    let (_, answer) = curl(
        &format!("{dashboard}/v1/score"),
        &["--data", query.expect("a query")],
    );
    let answer: Value = answer.parse().expect("JSON");
    assert_eq!(answer["prompt_tokens"], 34);
    assert_eq!(answer["endpoints"][0]["reusable_tokens"], 32);
    assert_eq!(answer["endpoints"][1]["reusable_tokens"], 16);

    let browser = Browser::open(&dashboard);
    browser.shows("#panels", "Score calls per second");
    browser.shows("#panels", "3 of 3 store nodes up");
    wait_for("data in every panel", || {
        (browser.run("return document.querySelector('#panels .empty') === null") == true)
            .then_some(())
    });

    drop(demo);
    wait_for("the end of all processes", || {
        addresses
            .iter()
            .all(|address| TcpStream::connect(address).is_err())
            .then_some(())
    });
    assert_eq!(fs::read_dir(&temporary).expect("the folder").count(), 0);
}
