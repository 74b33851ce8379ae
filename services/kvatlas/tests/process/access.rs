//! Ports that take TLS and known clients only.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::Command;

use serde_json::json;

use crate::gateway::engine;
use crate::replicated::role::{Role, http};
use crate::replicated::tls::certificates;
use crate::running::{Running, run, text, wait_for};

const CLIENTS: &str = "ask token reader r3ader\nwrite token picker p1cker\n\
                       administer token ops 0ps\nask service-account monitoring/grafana\n";

/// A double of the Kubernetes API server that reviews tokens; one is valid. Its kubeconfig.
fn api_server(valid: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(&stream);
            let mut length = 0;
            for line in reader.by_ref().lines().map_while(Result::ok) {
                let line = line.to_ascii_lowercase();
                if let Some(value) = line.strip_prefix("content-length:") {
                    length = value.trim().parse().expect("a number");
                }
                if line.is_empty() {
                    break;
                }
            }
            let mut body = vec![0; length];
            reader.read_exact(&mut body).expect("a body");
            let review = json!({
                "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "metadata": {},
                "spec": {"token": ""},
                "status": {
                    "authenticated": text(&body).contains(valid),
                    "user": {"username": "system:serviceaccount:monitoring:grafana"},
                },
            });
            let review = review.to_string();
            let head =
                "HTTP/1.1 201 Created\r\nconnection: close\r\ncontent-type: application/json";
            let answer = format!("{head}\r\ncontent-length: {}\r\n\r\n{review}", review.len());
            // A client that has left is none of the test's concern.
            let _ = (&stream).write_all(answer.as_bytes());
        }
    });
    format!(
        "{{apiVersion: v1, kind: Config, current-context: c, users: [{{name: u, user: {{}}}}], \
         clusters: [{{name: c, cluster: {{server: 'http://{address}'}}}}], \
         contexts: [{{name: c, context: {{cluster: c, user: u}}}}]}}"
    )
}

#[test]
fn clients_do_what_they_have_the_right_to() {
    let folder = tempfile::tempdir().expect("a folder");
    certificates(folder.path());
    let file = |name: &str, content: &str| {
        let path = folder.path().join(name);
        if !content.is_empty() {
            fs::write(&path, content).expect("written");
        }
        path.to_str().expect("UTF-8").to_owned()
    };
    let (certificate, key, ca) = (
        file("cert.pem", ""),
        file("key.pem", ""),
        file("ca.pem", ""),
    );
    let clients = file("clients", CLIENTS);
    let [reader, picker, ops] =
        ["r3ader", "p1cker", "0ps"].map(|token| file(token, &format!("{token}\n")));
    let access =
        format!("access={{certificate: {certificate}, key: {key}, ca: {ca}, clients: {clients}}}");
    let kubeconfig = file("kubeconfig", &api_server("gr4fana"));
    let standalone = Running::start_with(&["--set", &access], &[("KUBECONFIG", &kubeconfig)]);
    assert!(standalone.http.starts_with("https://"));
    let curl = |path: &str, header: &str| {
        let output = Command::new("curl")
            .args(["--silent", "--cacert", &ca, "--header", header])
            .args(["--write-out", "%{http_code}"])
            .arg(format!("{}{path}", standalone.http))
            .output();
        text(&output.expect("curl is installed").stdout)
    };
    // Probes send no credentials.
    assert!(curl("/readyz", "x: y").ends_with("200"));
    assert!(curl("/metrics", "x: y").ends_with("401"));

    let command = |name: &[&str], token: &str| {
        let output = run(&[name, &["--ca", &ca, "--token-file", token]].concat());
        (output.status.code(), text(&output.stderr))
    };
    let list = ["endpoints", "--server", &standalone.grpc];
    assert_eq!(command(&list, &reader).0, Some(0));
    assert_eq!(command(&list, &file("gr4fana", "gr4fana")).0, Some(0));
    let (code, said) = command(&list, &file("unknown", "unknown"));
    assert!(code == Some(2) && said.contains("access.clients"), "{said}");
    let forget = [
        "forget",
        "default/10.9.9.9:8000",
        "--http",
        &standalone.http,
    ];
    let (code, said) = command(&forget, &picker);
    assert!(code == Some(2) && said.contains("administer"), "{said}");
    // The client is authorized, but the endpoint does not exist.
    assert_eq!(command(&forget, &ops).0, Some(1));
    let audited = standalone.logged("forget default/10.9.9.9:8000");
    assert!(audited["who"] == "ops" && audited["done"] == false);

    let gateway = |scorer: &str| {
        let access = format!("access={{ca: {ca}, token_file: {picker}}}");
        Role::start(&[
            "gateway",
            "--endpoint",
            &engine(),
            "--listen",
            "127.0.0.1:0",
            "--http",
            "127.0.0.1:0",
            "--scorer",
            scorer,
            "--set",
            &access,
        ])
    };
    let chat = |gateway: &Role| {
        let body =
            r#"{"model": "q", "messages": [{"role": "user", "content": "Hi, how are you?"}]}"#;
        let asked = Command::new("curl")
            .args(["--silent", "--header", "content-type: application/json"])
            .args(["--data", body])
            .arg(format!("{}/chat/completions", gateway.at("listen")))
            .output();
        assert!(asked.expect("curl is installed").status.success());
    };
    let asking = gateway(&standalone.grpc);
    wait_for("a question of the gateway", || {
        chat(&asking);
        let metrics = curl("/metrics", "authorization: Bearer r3ader");
        let scores = |line: &str| {
            line.starts_with("kvatlas_scorer_requests_total{") && line.contains("\"score\"")
        };
        metrics.lines().any(scores).then_some(())
    });

    // TLS at one end only, and an authority that is not known.
    let plain = |url: &str| url.replace("https://", "http://");
    let encrypted = asking.at("http").replace("http://", "https://");
    for (args, advice) in [
        (
            ["endpoints", "--server", &plain(&standalone.grpc)],
            "use https://",
        ),
        (["why", "--http", &plain(&standalone.http)], "use https://"),
        (["endpoints", "--server", &standalone.grpc], "set --ca"),
        (["why", "--http", &standalone.http], "set --ca"),
        (["why", "--http", &encrypted], "without https://"),
    ] {
        let said = text(&run(&args).stderr);
        assert!(said.contains(advice), "{args:?}: {said}");
    }
    let misled = gateway(&plain(&standalone.grpc));
    wait_for("advice to the gateway", || {
        chat(&misled);
        let (_, found) = http("GET", &format!("{}/v1/process", misled.at("http")));
        found.contains("https:// in epp.scorers").then_some(())
    });

    // A file that breaks while in use is reported, and its last content stays in use.
    let examine = || {
        let doctor = [
            "doctor",
            "--server",
            &standalone.grpc,
            "--http",
            &standalone.http,
        ];
        let output = run(&[&doctor[..], &["--ca", &ca, "--token-file", &reader]].concat());
        text(&output.stdout)
    };
    let whole = fs::read(&key).expect("a key");
    fs::write(&key, "").expect("written");
    fs::write(&clients, "ask token\n").expect("written");
    let broken = [format!("{clients}, line 1"), format!("{key:?} holds no")];
    wait_for("both findings", || {
        let found = examine();
        broken.iter().all(|text| found.contains(text)).then_some(())
    });
    standalone.logged("clients, line 1");
    fs::write(&key, whole).expect("written");
    fs::write(&clients, CLIENTS).expect("written");
    wait_for("no finding", || {
        let found = examine();
        let is_found = broken.iter().any(|text| found.contains(text));
        (!is_found && found.contains("findings")).then_some(())
    });
}
