//! Mutual TLS on the store's port.

use loadtest_testbed::blocking::{KillOnDrop, wait_for};
use loadtest_testbed::{Certificates, Role};

use super::cluster::{Cluster, engine};
use crate::programs::{kvatlas, run, start, text};
use crate::publisher::{recovered, settled};

/// The flag with which a process or a command uses this certificate.
fn tls_flag(certificates: &Certificates, common_name: &str) -> String {
    format!("--set=store.tls={}", certificates.section(common_name))
}

#[test]
fn client_certificate_grants_only_its_listed_right() {
    let folder = tempfile::tempdir().expect("a folder");
    let certificates = Certificates::make(folder.path()).expect("certificates");
    certificates.issue("reader").expect("a certificate");
    let clients = folder.path().join("clients");
    let listed = "administer certificate node\nask certificate reader\n";
    std::fs::write(&clients, listed).expect("written");

    let own = tls_flag(&certificates, Certificates::NODE);
    let clients = format!("--set=access.clients={}", clients.display());
    let cluster = Cluster::start(1, &[&own, &clients]);

    let reader = tls_flag(&certificates, "reader");
    let store = |action: &[&str]| {
        let at = ["--at", &cluster.nodes[0].address];
        let output = run(&[&["store"][..], action, &at, &[&reader]].concat());
        (output.status.code(), text(&output.stderr))
    };
    let (code, said) = store(&["status"]);
    assert_eq!(code, Some(0), "{said}");
    let (code, said) = store(&["remove", "1"]);
    assert!(code == Some(2) && said.contains("administer"), "{said}");
}

#[test]
fn store_mutual_tls_admits_only_certificates_of_its_authority() {
    let folder = tempfile::tempdir().expect("a folder");
    let [own, stranger] = ["ours", "theirs"].map(|name| {
        let certificates = Certificates::make(&folder.path().join(name)).expect("certificates");
        tls_flag(&certificates, Certificates::NODE)
    });

    let cluster = Cluster::start(3, &[&own]);
    let (ingestor, scorer) = (cluster.ingestor(&[]), cluster.scorer(&[]));
    ingestor.ready();
    scorer.ready();
    let mut publisher = engine(&[&ingestor], "10.1.2.3:8000", &[]);
    publisher.publish(10);
    assert_eq!(settled(&scorer, &publisher)["trust"], "exact");

    let (_, metrics) = cluster.nodes[0].process.get("/metrics");
    let ends = "kvatlas_certificate_end_timestamp_seconds{file=";
    assert!(metrics.contains(ends), "{metrics}");

    let at = &cluster.nodes[0].address;
    let status = ["store", "status", "--at", at];
    assert!(run(&[&status[..], &[&own]].concat()).status.success());

    // Each command tries for several seconds, so they run side by side.
    let strangers = [&[][..], &[stranger.as_str()]]
        .map(|flags| KillOnDrop::spawn(kvatlas(&status).args(flags)));

    // A client without TLS is rejected with advice.
    let plain = start(Role::Ingestor, &["--store", at]);
    let said = wait_for("words about TLS", || {
        let (status, said) = plain.get("/readyz");
        assert_ne!(status, 200, "{said}");
        said.contains("last:").then_some(said)
    });
    assert!(said.contains("TLS expected"), "{said}");

    for mut stranger in strangers {
        assert_eq!(stranger.0.wait().expect("an exit").code(), Some(2));
    }
}

#[test]
fn connections_to_the_store_take_up_new_certificates() {
    let folder = tempfile::tempdir().expect("a folder");
    let certificates = Certificates::make(folder.path()).expect("certificates");
    let mut cluster = Cluster::start(1, &[&tls_flag(&certificates, Certificates::NODE)]);
    let (ingestor, scorer) = (cluster.ingestor(&[]), cluster.scorer(&[]));
    ingestor.ready();
    scorer.ready();

    cluster.nodes[0].process.kill();
    Certificates::make(folder.path()).expect("new certificates");
    cluster.nodes[0].process.start_again();
    let mut publisher = engine(&[&ingestor], "10.1.2.3:8000", &[]);
    publisher.publish(10);
    assert_eq!(recovered(&scorer, &publisher)["trust"], "exact");
}
