//! Mutual TLS on the store's port.

use std::path::Path;
use std::process::Command;

use super::cluster::{Cluster, engine, settled};
use super::role::{Role, free_port, http, ready};
use crate::running::{run, text, wait_for};

fn openssl(folder: &Path, args: &str) {
    let output = Command::new("openssl")
        .args(args.split_whitespace())
        .current_dir(folder)
        .output()
        .expect("openssl is installed");
    assert!(
        output.status.success(),
        "openssl {args}: {}",
        text(&output.stderr)
    );
}

/// An authority and one certificate of it, for this machine.
pub(crate) fn certificates(folder: &Path) {
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
    openssl(
        folder,
        &format!("req -x509 {key} -keyout ca.key -out ca.pem -subj /CN=authority -days 2"),
    );
    certificate(folder, "node", "key.pem", "cert.pem");
}

/// A certificate of the folder's authority.
pub(super) fn certificate(folder: &Path, common_name: &str, key_file: &str, file: &str) {
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
    openssl(
        folder,
        &format!("req {key} -keyout {key_file} -out request.pem -subj /CN={common_name}"),
    );
    let names =
        "subjectAltName=IP:127.0.0.1,DNS:localhost\nextendedKeyUsage=serverAuth,clientAuth\n";
    std::fs::write(folder.join("names"), names).expect("a file");
    openssl(
        folder,
        &format!(
            "x509 -req -in request.pem -CA ca.pem -CAkey ca.key -CAcreateserial -out {file} \
             -days 2 -extfile names"
        ),
    );
}

fn settings(folder: &Path) -> Vec<String> {
    [
        ("certificate", "cert.pem"),
        ("key", "key.pem"),
        ("ca", "ca.pem"),
    ]
    .iter()
    .flat_map(|(key, file)| {
        let path = folder.join(file);
        [
            "--set".to_owned(),
            format!("store.tls.{key}={}", path.display()),
        ]
    })
    .collect()
}

#[test]
fn a_certificate_gives_the_right_that_is_listed() {
    let folder = tempfile::tempdir().expect("a folder");
    certificates(folder.path());
    certificate(folder.path(), "reader", "reader.key", "reader.pem");
    let clients = folder.path().join("clients");
    let listed = "administer certificate node\nask certificate reader\n";
    std::fs::write(&clients, listed).expect("written");
    let mut own = settings(folder.path());
    own.extend([
        "--set".to_owned(),
        format!("access.clients={}", clients.display()),
    ]);
    let own: Vec<&str> = own.iter().map(String::as_str).collect();
    let cluster = Cluster::of(vec![free_port()], &own);
    let reader: Vec<String> = settings(folder.path())
        .iter()
        .map(|setting| {
            setting
                .replace("cert.pem", "reader.pem")
                .replace("key.pem", "reader.key")
        })
        .collect();
    let reader: Vec<&str> = reader.iter().map(String::as_str).collect();
    let store = |action: &[&str]| {
        let at = ["--at", &cluster.nodes[0].address];
        let output = run(&[&["store"][..], action, &at, &reader].concat());
        (output.status.code(), text(&output.stderr))
    };
    let (code, said) = store(&["status"]);
    assert_eq!(code, Some(0), "{said}");
    let (code, said) = store(&["remove", "1"]);
    assert!(code == Some(2) && said.contains("administer"), "{said}");
}

#[test]
fn only_who_has_a_certificate_of_the_authority_takes_part() {
    let (ours, theirs) = (
        tempfile::tempdir().expect("a folder"),
        tempfile::tempdir().expect("a folder"),
    );
    certificates(ours.path());
    certificates(theirs.path());
    let settings_of = |folder: &tempfile::TempDir| settings(folder.path());
    let own = settings_of(&ours);
    let own: Vec<&str> = own.iter().map(String::as_str).collect();
    let cluster = Cluster::with(&own);
    let (ingestor, scorer) = (cluster.ingestor(&[]), cluster.scorer(&[]));
    ready(&ingestor.at("http"));
    ready(&scorer.at("http"));
    let mut publisher = engine(&[&ingestor], "10.1.2.3:8000", &[]);
    publisher.publish(10);
    assert_eq!(settled(&scorer, &publisher)["trust"], "exact");

    let (_, metrics) = http(
        "GET",
        &format!("{}/metrics", cluster.nodes[0].role.at("http")),
    );
    let ends = "kvatlas_certificate_end_timestamp_seconds{file=";
    assert!(metrics.contains(ends), "{metrics}");

    let at = &cluster.nodes[0].address;
    let status = ["store", "status", "--at", at];
    assert!(run(&[&status[..], &own].concat()).status.success());
    let stranger = settings_of(&theirs);
    let stranger: Vec<&str> = stranger.iter().map(String::as_str).collect();
    for strange in [&[][..], &stranger] {
        let output = run(&[&status[..], strange].concat());
        assert_eq!(output.status.code(), Some(2), "{}", text(&output.stdout));
    }

    // A client without TLS is rejected with advice.
    let (bind, http_at) = (
        format!("tcp://127.0.0.1:{}", free_port()),
        format!("127.0.0.1:{}", free_port()),
    );
    let plain = [
        "ingestor", "--bind", &bind, "--http", &http_at, "--store", at,
    ];
    let plain = Role::start(&plain);
    let url = format!("{}/readyz", plain.at("http"));
    let said = wait_for("words about TLS", || {
        let (status, said) = http("GET", &url);
        assert_ne!(status, 200, "{said}");
        said.contains("last:").then_some(said)
    });
    assert!(said.contains("TLS expected"), "{said}");
}

#[test]
fn connections_to_the_store_take_up_new_certificates() {
    let folder = tempfile::tempdir().expect("a folder");
    certificates(folder.path());
    let own = settings(folder.path());
    let own: Vec<&str> = own.iter().map(String::as_str).collect();
    let mut cluster = Cluster::of(vec![free_port()], &own);
    let (ingestor, scorer) = (cluster.ingestor(&[]), cluster.scorer(&[]));
    ready(&ingestor.at("http"));
    ready(&scorer.at("http"));

    cluster.nodes[0].role.kill();
    certificates(folder.path());
    cluster.nodes[0].role.again();
    let mut publisher = engine(&[&ingestor], "10.1.2.3:8000", &[]);
    publisher.publish(10);
    assert_eq!(settled(&scorer, &publisher)["trust"], "exact");
}
