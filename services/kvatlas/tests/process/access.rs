//! Ports that take TLS and known clients only.

use std::fs;

use loadtest_scripted_engine::TestEngine;
use loadtest_testbed::blocking::{RunningKvatlas, post, wait_for};
use loadtest_testbed::{Certificates, Role};
use serde_json::json;

use crate::gateway::engine;
use crate::programs::{curl, prepare, run, start, text};

const CLIENTS: &str = "ask token reader r3ader\nwrite token picker p1cker\n\
                       administer token ops 0ps\nask service-account monitoring/grafana\n";

/// A double of the Kubernetes API server that reviews tokens; one is valid. Its kubeconfig.
fn api_server(valid: &'static str) -> String {
    let server = TestEngine::on_thread("", move |mut asked| async move {
        let review = json!({
            "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "metadata": {},
            "spec": {"token": ""},
            "status": {
                "authenticated": asked.body.contains(valid),
                "user": {"username": "system:serviceaccount:monitoring:grafana"},
            },
        });
        let headers = "connection: close\r\ncontent-type: application/json\r\n";
        asked.answer(201, headers, &review.to_string()).await;
    });

    let address = server.address;
    format!(
        "{{apiVersion: v1, kind: Config, current-context: c, users: [{{name: u, user: {{}}}}], \
         clusters: [{{name: c, cluster: {{server: 'http://{address}'}}}}], \
         contexts: [{{name: c, context: {{cluster: c, user: u}}}}]}}"
    )
}

#[test]
fn access_control_enforces_client_rights_and_reports_tls_and_file_errors() {
    let folder = tempfile::tempdir().expect("a folder");
    let certificates = Certificates::make(folder.path()).expect("certificates");
    let file = |name: &str, content: &str| {
        let path = folder.path().join(name);
        fs::write(&path, content).expect("written");
        path.to_str().expect("UTF-8").to_owned()
    };
    let key = certificates.key(Certificates::NODE).display().to_string();
    let ca = certificates.ca().display().to_string();
    let clients = file("clients", CLIENTS);
    let [reader, picker, ops] =
        ["r3ader", "p1cker", "0ps"].map(|token| file(token, &format!("{token}\n")));

    let mut server = prepare(Role::Standalone, &[]);
    server.settings["access"] = certificates.section(Certificates::NODE);
    server.settings["access"]["clients"] = json!(clients);
    server.variable("KUBECONFIG", file("kubeconfig", &api_server("gr4fana")));
    // A proxy for downloads must not keep the process from its API server.
    server.variable("HTTPS_PROXY", "http://127.0.0.2:1");
    server.variable("no_proxy", "");
    server.variable("NO_PROXY", ".svc, 127.0.0.0/31");
    let standalone = RunningKvatlas::start(server);
    assert!(standalone.http().starts_with("https://"));

    let ask = |path: &str, header: &str| {
        curl(
            &(standalone.http() + path),
            &["--cacert", &ca, "--header", header],
        )
    };
    // Probes send no credentials.
    assert_eq!(ask("/readyz", "x: y").0, 200);
    assert_eq!(ask("/metrics", "x: y").0, 401);

    let command = |name: &[&str], token: &str| {
        let output = run(&[name, &["--ca", &ca, "--token-file", token]].concat());
        (output.status.code(), text(&output.stderr))
    };
    let list = ["endpoints", "--server", &standalone.grpc()];
    assert_eq!(command(&list, &reader).0, Some(0));
    assert_eq!(command(&list, &file("gr4fana", "gr4fana")).0, Some(0));
    let (code, said) = command(&list, &file("unknown", "unknown"));
    assert!(code == Some(2) && said.contains("access.clients"), "{said}");

    for name in [&list[..], &["doctor", "--http", &standalone.http()]] {
        for (content, cause) in [("", "is empty"), ("\"unknown\"", "has quotes")] {
            let path = file("mistyped", content);
            let (_, said) = command(name, &path);
            assert!(said.contains(&format!("{path} {cause}")), "{said}");
        }
    }

    let forget = [
        "forget",
        "default/10.9.9.9:8000",
        "--http",
        &standalone.http(),
    ];
    let (code, said) = command(&forget, &picker);
    assert!(code == Some(2) && said.contains("administer"), "{said}");
    // The client is authorized, but the endpoint does not exist.
    assert_eq!(command(&forget, &ops).0, Some(1));
    let audited = standalone.logged("forget default/10.9.9.9:8000");
    assert!(audited["who"] == "ops" && audited["done"] == false);

    let gateway = |scorer: &str| {
        let access = format!("access={{ca: {ca}, token_file: {picker}}}");
        let args = [
            "--endpoint",
            &engine(),
            "--scorer",
            scorer,
            "--set",
            &access,
        ];
        start(Role::GatewayWithoutIndex, &args)
    };
    let chat = |gateway: &RunningKvatlas| {
        let body =
            r#"{"model": "q", "messages": [{"role": "user", "content": "Hi, how are you?"}]}"#;
        let (status, answer) = post(&(gateway.listen() + "/chat/completions"), body);
        assert_eq!(status, 200, "{answer}");
    };

    let asking = gateway(&standalone.grpc());
    wait_for("a question of the gateway", || {
        chat(&asking);
        let (_, metrics) = ask("/metrics", "authorization: Bearer r3ader");
        let scores = |line: &str| {
            line.starts_with("kvatlas_scorer_requests_total{") && line.contains("\"score\"")
        };
        metrics.lines().any(scores).then_some(())
    });

    // TLS at one end only, and an authority that is not known.
    let plain = |url: &str| url.replace("https://", "http://");
    let encrypted = asking.http().replace("http://", "https://");
    for (args, advice) in [
        (
            ["endpoints", "--server", &plain(&standalone.grpc())],
            "use https://",
        ),
        (
            ["why", "--http", &plain(&standalone.http())],
            "use https://",
        ),
        (["endpoints", "--server", &standalone.grpc()], "set --ca"),
        (["why", "--http", &standalone.http()], "set --ca"),
        (["why", "--http", &encrypted], "without https://"),
    ] {
        let said = text(&run(&args).stderr);
        assert!(said.contains(advice), "{args:?}: {said}");
    }

    let misled = gateway(&plain(&standalone.grpc()));
    wait_for("advice to the gateway", || {
        chat(&misled);
        let (_, found) = misled.get("/v1/process");
        found.contains("https:// in epp.scorers").then_some(())
    });

    // A file that breaks while in use is reported, and its last content stays in use.
    let examine = || {
        let doctor = [
            "doctor",
            "--server",
            &standalone.grpc(),
            "--http",
            &standalone.http(),
        ];
        let output = run(&[&doctor[..], &["--ca", &ca, "--token-file", &reader]].concat());
        text(&output.stdout)
    };

    let whole = fs::read(&key).expect("a key");
    fs::write(&key, "").expect("written");
    fs::write(&clients, format!("ask token\n{CLIENTS}")).expect("written");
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
        (!is_found && found.contains(" finding")).then_some(())
    });
}
