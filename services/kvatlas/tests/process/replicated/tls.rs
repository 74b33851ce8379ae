//! Mutual TLS on the store's port.

use loadtest_testbed::blocking::{KillOnDrop, wait_for};
use loadtest_testbed::{Certificates, Role};
use serde_json::Value;

use super::cluster::{Cluster, Node, engine};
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
fn shrunken_store_is_a_finding_until_the_command_of_its_fix_has_run() {
    let folder = tempfile::tempdir().expect("a folder");
    let certificates = Certificates::make(folder.path()).expect("certificates");
    let config = folder.path().join("kvatlas.yaml");
    let tls = certificates.section(Certificates::NODE);
    std::fs::write(&config, format!("store: {{tls: {tls}}}")).expect("written");
    let cluster = Cluster::start(3, &[&tls_flag(&certificates, Certificates::NODE)]);
    let [first, second, third] = &cluster.nodes[..] else {
        unreachable!()
    };

    let findings_of = |node: &Node| {
        let report: Value = serde_json::from_str(&node.process.get("/v1/process").1).expect("JSON");
        let mut findings = report["findings"].as_array().expect("a list").clone();
        findings.retain(|finding| finding["kind"] != "store_slow_disk");
        findings
    };
    let follow_fix = |kind: &str, node: &Node| {
        let finding = wait_for(kind, || {
            findings_of(first)
                .into_iter()
                .find(|finding| finding["kind"] == kind)
        });
        let fix = finding["advice"].as_str().expect("text");
        assert!(fix.contains("add --config FILE"), "{fix}");

        let command = fix.split('`').nth(1).expect("a command");
        let command = command.replace("ID=HOST:PORT", &format!("{}={}", node.id, node.address));
        let mut args = Vec::from_iter(command.split(' ').skip(1));
        args.extend(["--config", config.to_str().expect("text")]);
        let output = run(&args);
        assert!(
            output.status.success(),
            "{command}: {}",
            text(&output.stderr)
        );
    };

    for id in ["3", "2"] {
        let output = cluster.command(&first.address, &["remove", id]);
        assert!(output.status.success(), "{}", text(&output.stderr));

        // Only the leader reports it.
        let subject = format!("store node {id} ");
        wait_for("a finding about the removed node", || {
            let mut findings = [first, second].into_iter().flat_map(findings_of);
            findings.find(|finding| {
                finding["kind"] == "store_node_unjoined"
                    && finding["subject"].to_string().contains(&subject)
            })
        });
    }
    follow_fix("store_node_unjoined", second);
    follow_fix("store_few_voters", third);

    wait_for("no finding", || findings_of(first).is_empty().then_some(()));
    let status = cluster.status(&first.address);
    assert_eq!(
        status.to_string().matches(r#""voter":true"#).count(),
        3,
        "{status}"
    );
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
