//! Clusters that know each other by TLS and keys.

use std::fs;
use std::path::Path;

use loadtest_testbed::blocking::{RunningKvatlas, free_address, post, wait_for};
use loadtest_testbed::{Certificates, Port, Role};
use serde_json::{Value, json};

use crate::gateway::engine;
use crate::programs::{curl, prepare, run, text};

#[test]
fn tls_peer_is_routed_to_and_sampled_only_if_its_ca_is_trusted() {
    let folder = tempfile::tempdir().expect("a folder");
    let certificates = Certificates::make(folder.path()).expect("certificates");
    let file = |name: &str| folder.path().join(name);
    fs::copy(
        certificates.certificate(Certificates::NODE),
        file("tls.crt"),
    )
    .expect("copied");
    fs::copy(certificates.key(Certificates::NODE), file("tls.key")).expect("copied");
    for (name, text) in [
        ("keys", "between peer=near"),
        ("key", "between"),
        ("none.pem", ""),
    ] {
        fs::write(file(name), text).expect("written");
    }

    let mut far = prepare(Role::Gateway, &["--endpoint", &engine()]);
    far.set(json!({"gateway": {"certificates": folder.path(), "keys": file("keys")}}));
    far.variable("SSL_CERT_FILE", file("none.pem").display());
    let address = far.address(Port::Listen);
    let _far = RunningKvatlas::start(far);

    let peer = format!("far=https://{address},key_file={}", file("key").display());
    let [trusting, wary] = [certificates.ca(), file("none.pem")].map(|authorities| {
        let mut near = prepare(Role::Gateway, &["--peer", &peer]);
        near.variable("SSL_CERT_FILE", authorities.display());
        RunningKvatlas::start(near)
    });

    let status =
        |near: &RunningKvatlas| post(&(near.listen() + "/chat/completions"), r#"{"model": "q"}"#).0;
    let has = |near: &RunningKvatlas, path: &str, text: &str| near.get(path).1.contains(text);
    let sample = "kvatlas_scorer_peer_keys{peer=\"far\"}";
    wait_for("an answer and a sample", || {
        (has(&trusting, "/metrics", sample) && status(&trusting) == 200).then_some(())
    });
    assert!(has(&trusting, "/v1/stats", r#""tokens_per_key":256"#));
    wait_for("a finding", || {
        has(&wary, "/v1/findings", "UnknownIssuer").then_some(())
    });
    assert_eq!(status(&wary), 503);
    assert!(!has(&wary, "/metrics", sample));
}

/// The index service of the cluster `far`, with an authority of its own. `folder` gets a peer's `token`.
fn far_index(folder: &Path) -> (RunningKvatlas, Certificates) {
    let certificates = Certificates::make(folder).expect("certificates");
    fs::write(folder.join("clients"), "sample token peers s4mple").expect("written");
    fs::write(folder.join("token"), "s4mple").expect("written");

    let mut far = prepare(Role::Standalone, &["--set", "cluster=far"]);
    far.settings["access"] = certificates.section(Certificates::NODE);
    far.settings["access"]["clients"] = json!(folder.join("clients"));
    (RunningKvatlas::start(far), certificates)
}

#[test]
fn peer_token_cannot_score_write_back_up_or_list_endpoints() {
    let folder = tempfile::tempdir().expect("a folder");
    let (far, certificates) = far_index(folder.path());
    let ca = certificates.ca().display().to_string();
    let token = folder.path().join("token").display().to_string();

    for (method, path) in [
        ("POST", "/v1/score"),
        ("GET", "/v1/store/backup"),
        ("POST", "/v1/routes"),
        ("DELETE", "/v1/endpoints"),
    ] {
        let options = ["--cacert", &ca, "--oauth2-bearer", "s4mple", "-X", method];
        assert_eq!(curl(&(far.http() + path), &options).0, 403, "{path}");
    }

    let listing = run(&[
        "endpoints",
        "--server",
        &far.grpc(),
        "--ca",
        &ca,
        "--token-file",
        &token,
    ]);
    assert!(text(&listing.stderr).contains("has the `sample` permission"));
}

#[test]
fn global_scorer_names_each_peer_misconfiguration_and_recovers_without_a_restart() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = |name: &str| folder.path().join(name);
    let (far, certificates) = far_index(folder.path());
    let other_authority = Certificates::make(&file("other")).expect("certificates");
    fs::write(file("old-token"), "expired").expect("written");

    let peer = |name: &str, setting: &str, value: Value| {
        let mut peer = json!({"name": name, "urls": [far.grpc()], "ca": certificates.ca()});
        peer["token_file"] = json!(file("token"));
        peer[setting] = value;
        peer
    };
    let mut outdated = peer("far", "ca", json!(other_authority.ca()));
    outdated["token_file"] = json!(file("old-token"));
    let mistakes = [
        (outdated, "set scorer.peers[].ca"),
        (peer("a", "token_file", Value::Null), "permission `sample`"),
        (peer("b", "server_name", json!("b.example")), "server_name"),
        (
            peer("c", "server_name", json!("localhost")),
            "cluster far, not of c",
        ),
        (peer("d", "urls", json!([far.http()])), "gRPC port"),
        (
            peer("e", "ca", json!(file("missing"))),
            "file of scorer.peers[].ca",
        ),
    ];

    let list_peers = |peers: Vec<&Value>| {
        let settings = json!({"cluster": "near", "scorer": {"peers": peers}});
        fs::write(file("near.yaml"), settings.to_string()).expect("written");
    };
    list_peers(mistakes.iter().map(|(peer, _)| peer).collect());

    let config = file("near.yaml").display().to_string();
    let near = RunningKvatlas::start(prepare(Role::Scorer, &["--config", &config]));
    let doctor_with = |wanted: &str| {
        wait_for(wanted, || {
            let printed = text(&run(&["doctor", "--http", &near.http()]).stdout);
            printed.contains(wanted).then_some(printed)
        })
    };

    for (peer, advice) in &mistakes {
        let subject = format!("keys of peer {}\n", peer["name"].as_str().expect("a name"));
        let printed = doctor_with(&subject);
        let mut findings = printed.split("\n\n");
        assert!(
            findings.any(|found| found.contains(&subject) && found.contains(advice)),
            "{advice}: {printed}"
        );
    }
    assert_eq!(
        near.metric("kvatlas_scorer_peer_lost{peer=\"far\"}"),
        Some(1.0)
    );
    assert!(near.get("/v1/overview").1.contains(r#""state":"lost""#));

    fs::copy(certificates.ca(), other_authority.ca()).expect("copied");
    fs::copy(file("token"), file("old-token")).expect("copied");
    doctor_with("peer far: live");
    assert!(near.get("/v1/stats").1.contains(r#""tokens_per_key":256"#));
    assert!(near.get("/v1/overview").1.contains(r#""cluster":"near""#));

    let dead = format!("https://{}", free_address());
    let with_dead_scorer = peer("far", "urls", json!([dead, far.grpc()]));
    let itself = json!({"name": "near", "urls": [free_address()]});
    list_peers(vec![&itself, &with_dead_scorer]);
    doctor_with(" 0 findings");
    assert!(!doctor_with("peer far: live").contains("peer near"));
    let notes = text(&run(&["doctor", "--http", &near.http()]).stderr);
    assert!(!notes.contains("ingestor"), "{notes}");
}
