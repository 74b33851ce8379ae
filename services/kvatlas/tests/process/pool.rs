//! Endpoints that change while requests are served.

use std::process::Command;

use serde_json::Value;

use crate::epp::{Engines, FREE, Killed, value};
use crate::replicated::role::{Role, free_port, http};
use crate::replicated::tls::certificates;
use crate::running::{Engine, Running, kvatlas, parsed, run, text, wait_for};

/// The pool's endpoints as `address drained listed_by`.
fn listed(url: &str) -> Vec<String> {
    let pool = parsed(&run(&["pool", "--http", url, "--json"]));
    let shown = |endpoint: &Value| {
        let word = |name: &str| endpoint[name].to_string().replace('"', "");
        format!(
            "{} {} {}",
            word("address"),
            word("drained"),
            word("listed_by")
        )
    };
    pool["endpoints"]
        .as_array()
        .expect("a list")
        .iter()
        .map(shown)
        .collect()
}

#[test]
fn endpoints_are_added_drained_and_removed_while_a_picker_serves() {
    let engines = Engines::new();
    let [first, second] = engines.addresses();
    let own = ["epp", "--endpoint", &first, "--http", "127.0.0.1:0"];
    let picker = Role::start(&[&own[..], &FREE].concat());
    let url = picker.at("http");
    let change = |change: &str, endpoint: &str| {
        let output = run(&["pool", change, endpoint, "--http", &url]);
        let said = text(&output.stdout) + &text(&output.stderr);
        (output.status.code(), said)
    };
    assert_eq!(listed(&url), [format!("{first} false operator")]);
    let (code, said) = change("add", &format!("http://{second}=two"));
    assert!(
        code == Some(0) && said.contains("two") && !said.contains("drain"),
        "{said}"
    );
    assert!(said.contains("list it in epp.endpoints"), "{said}");
    let (code, said) = change("drain", &first);
    assert!(
        code == Some(0) && said.contains("drained") && said.contains("requests"),
        "{said}"
    );
    let (_, metrics) = http("GET", &format!("{url}/metrics"));
    assert_eq!(value(&metrics, "kvatlas_epp_endpoints"), Some(1.0));
    assert_eq!(change("remove", "two").0, Some(0));
    assert_eq!(listed(&url), [format!("{first} true operator")]);
    let (code, said) = change("remove", "three");
    assert!(
        code == Some(2) && said.contains(&format!("there are: {first}")),
        "{said}"
    );
    assert!(change("add", "no port").1.contains("is not accepted"));
}

#[test]
fn engines_announce_themselves_and_nobody_else() {
    let engines = Engines::new();
    let [address, _] = engines.addresses();
    let own = [
        "--endpoint",
        "announced",
        "--ext-proc",
        "127.0.0.1:0",
        "--health",
        "127.0.0.1:0",
    ];
    let standalone = Running::start(&own);
    assert_eq!(listed(&standalone.http), [""; 0]);
    let connect = |topic: &str| {
        let mut engine = Engine::stepwise(&standalone, "exp-dp", topic);
        engine.publish(1);
        engine
    };
    let _other = connect("kv@127.0.0.9:1@m");
    let engine = connect(&format!("kv@{address}@m"));
    let expected = [format!("{address} false engine")];
    wait_for("the engine", || {
        (listed(&standalone.http) == expected).then_some(())
    });
    let (_, findings) = standalone.curl("/v1/ingest", None);
    assert!(findings.contains("epp.announced_networks"), "{findings}");
    drop(engine);
    wait_for("its end", || {
        listed(&standalone.http).is_empty().then_some(())
    });
}

#[test]
fn engines_loads_are_read_over_tls() {
    let folder = tempfile::tempdir().expect("a folder");
    certificates(folder.path());
    std::fs::create_dir(folder.path().join("a")).expect("new");
    let metrics = "HTTP/1.1 200 OK\r\n\r\nvllm:num_requests_waiting 1\nvllm:num_requests_running 2\n\
                   vllm:kv_cache_usage_perc 0.5\n";
    std::fs::write(folder.path().join("a/metrics"), metrics).expect("written");
    let port = free_port();
    let engine = Command::new("openssl")
        .args([
            "s_server", "-HTTP", "-quiet", "-cert", "cert.pem", "-key", "key.pem",
        ])
        .args(["-accept", &format!("127.0.0.1:{port}")])
        .current_dir(folder.path())
        .spawn()
        .expect("openssl is installed");
    let _engine = Killed(engine);
    let url = format!("https://127.0.0.1:{port}/a");
    let http_address = format!("127.0.0.1:{}", free_port());
    let own = ["epp", "--endpoint", &url, "--http", &http_address];
    let child = kvatlas(&[&own[..], &FREE].concat())
        .env("SSL_CERT_FILE", folder.path().join("ca.pem"))
        .spawn()
        .expect("kvatlas starts");
    let _picker = Killed(child);
    wait_for("a load", || {
        let (_, metrics) = http("GET", &format!("http://{http_address}/metrics"));
        (value(&metrics, "kvatlas_epp_loads_fresh") == Some(1.0)).then_some(())
    });
}
