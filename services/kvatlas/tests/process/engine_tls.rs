//! Discovered engines that serve HTTPS.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use loadtest_testbed::blocking::{KillOnDrop, RunningKvatlas, post, wait_for};
use loadtest_testbed::{Certificates, Role};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::programs::{prepare, python, run, text};

const HTTPS: &str = "--set=epp.pool.scheme=https";
const NAME: &str = "--set=epp.pool.server_name=localhost";

/// A pool of one engine, in a manifest.
struct Pool {
    folder: TempDir,
    certificates: Certificates,
    address: String,
    _engine: KillOnDrop,
}

impl Pool {
    /// `mode` is that of `tls_engine.py`.
    fn start(mode: &str) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let certificates = Certificates::make(folder.path()).expect("certificates");

        let mut command = python("tests/peers/tls_engine.py", &[mode]);
        command.arg(certificates.certificate(Certificates::NODE));
        command.arg(certificates.key(Certificates::NODE));
        let mut engine = KillOnDrop::spawn(command.stdout(Stdio::piped()));
        let mut printed = BufReader::new(engine.0.stdout.take().expect("piped")).lines();
        let address = printed.next().expect("a line").expect("an address");

        let pool = json!({
            "apiVersion": "inference.networking.k8s.io/v1", "kind": "InferencePool", "metadata": {"name": "q"},
            "spec": {"targetPorts": [{"number": 80}], "selector": {"matchLabels": {"app": "q"}}},
        });
        let endpoints = json!({
            "apiVersion": "kvatlas/v1", "kind": "KVAtlasEndpoints", "metadata": {"name": "q"},
            "spec": {"poolRef": {"name": "q"}, "endpoints": [{"address": address}]},
        });
        std::fs::write(
            folder.path().join("pool.yaml"),
            format!("---\n{pool}\n---\n{endpoints}"),
        )
        .expect("written");

        let pool = Self {
            folder,
            certificates,
            address,
            _engine: engine,
        };
        pool.trust_authority();
        pool
    }

    fn trust_authority(&self) {
        std::fs::copy(self.certificates.ca(), self.folder.path().join("trusted")).expect("copied");
    }

    fn gateway(&self, args: &[&str]) -> RunningKvatlas {
        let manifests = format!("--manifests={}", self.folder.path().display());
        let mut server = prepare(Role::Gateway, &[args, &[&manifests]].concat());
        server.variable(
            "SSL_CERT_FILE",
            self.folder.path().join("trusted").display(),
        );
        RunningKvatlas::start(server)
    }
}

fn wait_until_up(gateway: &RunningKvatlas) {
    wait_for("engine with a load", || {
        let pool: Value = gateway.get("/v1/pool").1.parse().ok()?;
        let engine = &pool["endpoints"][0];
        let is_known = engine["load"].is_object() && engine["models"][0] == "q";
        (engine["state"] == "up" && is_known).then_some(())
    });
}

fn wait_for_finding(gateway: &RunningKvatlas, seen: &str) {
    wait_for(seen, || {
        gateway.get("/v1/pool").1.contains(seen).then_some(())
    });
    wait_for("finding of doctor", || {
        let said = text(&run(&["doctor", "--json", "--http", &gateway.http()]).stdout);
        said.contains(seen).then_some(())
    });
}

fn chat() -> Value {
    json!({"model": "q", "messages": [{"role": "user", "content": "Hi"}]})
}

fn status_of_chat(gateway: &RunningKvatlas) -> u16 {
    post(
        &format!("{}/chat/completions", gateway.listen()),
        &chat().to_string(),
    )
    .0
}

#[test]
fn https_pool_is_scraped_and_gets_requests_and_prompts_to_tokenize() {
    let pool = Pool::start("closed");

    let gateway = pool.gateway(&[HTTPS, NAME]);

    wait_until_up(&gateway);
    assert_eq!(status_of_chat(&gateway), 200);
    let query = json!({"chat": chat(), "candidates": [pool.address], "include_token_ids": true})
        .to_string();
    wait_for("tokens of the engine", || {
        gateway
            .post("/v1/score", &query)
            .1
            .contains("[1,2,3]")
            .then_some(())
    });
}

#[test]
fn wrong_scheme_or_certificate_name_is_refused_and_named() {
    for (mode, args, seen) in [
        ("closed", &[][..], "its port speaks TLS"),
        ("400", &[], "its port speaks TLS"),
        ("plain", &[HTTPS, NAME], "its port does not speak TLS"),
        (
            "closed",
            &[HTTPS],
            "for another name (invalid peer certificate",
        ),
    ] {
        let pool = Pool::start(mode);

        let gateway = pool.gateway(args);

        wait_for_finding(&gateway, seen);
        assert_ne!(status_of_chat(&gateway), 200, "{seen}");
    }
}

#[test]
fn new_authority_is_refused_and_named_until_its_file_is_replaced() {
    let pool = Pool::start("closed");
    let gateway = pool.gateway(&[HTTPS, NAME]);
    wait_until_up(&gateway);

    // The monitor's connections stay open, and the request needs a new one.
    Certificates::make(pool.folder.path()).expect("certificates");
    assert_ne!(status_of_chat(&gateway), 200);
    wait_for_finding(&gateway, "not from a trusted authority");

    pool.trust_authority();
    wait_until_up(&gateway);
    assert_eq!(status_of_chat(&gateway), 200);
}

#[test]
fn config_check_reports_an_invalid_or_unused_tls_server_name() {
    for (settings, expected) in [
        (
            [HTTPS, "--set=epp.pool.server_name=engines:8000"],
            "a DNS name",
        ),
        ([NAME, "--set=epp.pool.name=q"], "no certificate to check"),
    ] {
        let checked = run(&[&["config", "check", "--role=gateway"], &settings[..]].concat());

        let said = text(&checked.stderr);
        assert!(said.contains(expected), "{said}");
    }
}
