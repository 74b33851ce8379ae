//! Clusters that know each other by TLS and keys.

use std::fs;

use loadtest_testbed::blocking::{Running, post, wait_for};
use loadtest_testbed::{Certificates, Port, Role};
use serde_json::json;

use crate::gateway::engine;
use crate::programs::prepare;

#[test]
fn a_peer_over_tls_gets_requests_and_gives_keys_only_if_its_authority_is_trusted() {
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
    let _far = Running::start(far);

    let peer = format!("far=https://{address},key_file={}", file("key").display());
    let [trusting, wary] = [certificates.ca(), file("none.pem")].map(|authorities| {
        let mut near = prepare(Role::Gateway, &["--peer", &peer]);
        near.variable("SSL_CERT_FILE", authorities.display());
        Running::start(near)
    });

    let status =
        |near: &Running| post(&(near.listen() + "/chat/completions"), r#"{"model": "q"}"#).0;
    let has = |near: &Running, path: &str, text: &str| near.get(path).1.contains(text);
    let sample = "kvatlas_scorer_peer_keys{peer=\"far\"}";
    wait_for("an answer and a sample", || {
        (has(&trusting, "/metrics", sample) && status(&trusting) == 200).then_some(())
    });
    wait_for("a finding", || {
        has(&wary, "/v1/findings", "UnknownIssuer").then_some(())
    });
    assert_eq!(status(&wary), 503);
    assert!(!has(&wary, "/metrics", sample));
}
