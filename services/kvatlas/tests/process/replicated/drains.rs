//! A drain reaches all pickers of its pool, through the scorers and the store.

mod support;

use std::fs;
use std::path::Path;

use loadtest_testbed::blocking::{RunningKvatlas, free_address, wait_for};
use loadtest_testbed::{Certificates, Role, Signal};

use self::support::{
    HoldingEngine, awaited, gateway, is_used, pool, progress, scorer_addresses, start_waiting,
};
use super::cluster::Cluster;
use crate::programs::{run, start, text};

fn standalone(more: &[&str]) -> RunningKvatlas {
    let standalone = start(Role::Standalone, more);
    standalone.ready();
    standalone
}

#[test]
fn drain_applies_at_all_gateways_and_survives_restarting_every_process() {
    let mut cluster = Cluster::three();
    let _ingestors = [cluster.ingestor(&[]), cluster.ingestor(&[])];
    let mut scorers = [cluster.scorer(&[]), cluster.scorer(&[])];
    for scorer in &scorers {
        scorer.ready();
    }

    let [drained, other] = [(); 2].map(|()| HoldingEngine::start());
    let addresses = scorer_addresses(&scorers);
    let endpoints = ["--endpoint", &drained.address, &other.address];
    let start = |more: &[&str]| gateway(&addresses, &[&endpoints[..], more].concat());
    let mut gateways = [start(&[]), start(&[])];
    let elsewhere = start(&["--set", "epp.cluster=elsewhere"]);

    // The first gateway waits for a request of the second one.
    let held = drained.hold_request_of(&gateways[1]);
    let said = pool(&gateways[0], &["drain", &drained.address]);
    assert!(!said.contains("only this picker"), "{said}");
    assert_eq!(
        progress(&gateways[1], &drained)["endpoints"][0]["drained"],
        true
    );
    assert!(is_used(&drained, &elsewhere));

    let mut waiting = start_waiting(&gateways[0], &drained);
    wait_for("one awaited picker", || {
        (awaited(&gateways[0], &drained).len() == 1).then_some(())
    });
    assert_eq!(waiting.0.try_wait().expect("wait"), None);
    drop(held);
    let status = wait_for("the end of --wait", || waiting.0.try_wait().expect("wait"));
    assert!(status.success());
    assert!(!is_used(&drained, &gateways[0]) && !is_used(&drained, &gateways[1]));

    for scorer in &mut scorers {
        scorer.kill();
    }
    assert!(!is_used(&drained, &gateways[1]), "without any scorer");

    gateways.iter_mut().for_each(RunningKvatlas::kill);
    cluster
        .nodes
        .iter_mut()
        .for_each(|node| node.process.kill());
    cluster
        .nodes
        .iter_mut()
        .for_each(|node| node.process.start_again());
    for scorer in &mut scorers {
        scorer.start_again();
        scorer.ready();
    }
    for gateway in &mut gateways {
        gateway.start_again();
        assert!(!is_used(&drained, gateway), "from its first request on");
    }

    pool(&gateways[1], &["add", &drained.address]);
    assert!(is_used(&drained, &gateways[0]) && is_used(&drained, &gateways[1]));
}

#[test]
fn drain_command_works_through_scorer_ingestor_and_store_node() {
    let scorer_address = free_address();
    let scorers = format!("epp.scorers=[{scorer_address}]");
    let cluster = Cluster::start(3, &["--set", &scorers]);
    let ingestor = cluster.ingestor(&[]);
    let scorer = cluster.scorer_at(&scorer_address);
    scorer.ready();

    let [drained, other] = [(); 2].map(|()| HoldingEngine::start());
    let endpoints = ["--endpoint", &drained.address, &other.address];
    let gateways = [(); 2].map(|()| gateway(&scorer_address, &endpoints));

    for process in [&scorer, &ingestor, &cluster.nodes[2].process] {
        wait_for("the pickers' pool", || {
            let listed = run(&["pool", "--http", &process.http()]).stdout;
            String::from_utf8_lossy(&listed)
                .contains(&drained.address)
                .then_some(())
        });

        let said = pool(process, &["drain", &drained.address, "--wait"]);
        assert!(said.contains("drained"), "{said}");
        assert!(gateways.iter().all(|gateway| !is_used(&drained, gateway)));

        pool(process, &["add", &drained.address]);
        assert!(gateways.iter().all(|gateway| is_used(&drained, gateway)));
    }

    let url = scorer.http();
    for refused in [
        &["drain", "nobody"][..],
        &["drain", &other.address, "--this-picker"],
    ] {
        let output = run(&[&["pool"], refused, &["--http", &url]].concat());
        assert_eq!(output.status.code(), Some(2), "{refused:?}");
    }
}

#[test]
fn unshared_drain_applies_and_waits_only_at_its_own_picker() {
    let [drained, other] = [(); 2].map(|()| HoldingEngine::start());
    let endpoints = ["--endpoint", &drained.address, &other.address];
    let newest = standalone(&[]);
    let no_scorer = free_address();

    for (scorers, flags, reason) in [
        (scorer_addresses(&[&newest]), &["--this-picker"][..], None),
        (no_scorer, &[], Some("no scorer is reached")),
    ] {
        let [asked, unasked] = [(); 2].map(|()| gateway(&scorers, &endpoints));
        let _held = drained.hold_request_of(&unasked);

        let said = pool(
            &asked,
            &[&["drain", &drained.address, "--wait"], flags].concat(),
        );
        assert_eq!(
            said.contains("only this picker"),
            reason.is_some(),
            "{said}"
        );
        assert!(said.contains(reason.unwrap_or("drained")), "{said}");
        assert!(!is_used(&drained, &asked), "{said}");
        assert_eq!(
            progress(&unasked, &drained)["endpoints"][0]["drained"],
            false
        );
    }
}

#[test]
fn a_running_picker_writes_its_drains_to_a_store_that_has_lost_them() {
    let mut in_memory = standalone(&[]);
    let [drained, other] = [(); 2].map(|()| HoldingEngine::start());
    let endpoints = ["--endpoint", &drained.address, &other.address];
    let scorers = scorer_addresses(&[&in_memory]);
    let running = gateway(&scorers, &endpoints);
    pool(&running, &["drain", &drained.address]);

    in_memory.kill();
    in_memory.start_again();
    in_memory.ready();

    let started_later = gateway(&scorers, &endpoints);
    wait_for("the drain in the new store", || {
        (progress(&started_later, &drained)["endpoints"][0]["drained"] == true).then_some(())
    });
    assert!(!is_used(&drained, &running));
}

#[test]
fn drain_waits_for_a_frozen_picker_but_only_reports_a_dead_one() {
    let scorer = standalone(&[]);
    let [drained, other] = [(); 2].map(|()| HoldingEngine::start());
    let endpoints = ["--endpoint", &drained.address, &other.address];
    let [asked, frozen, mut dead] =
        [(); 3].map(|()| gateway(&scorer_addresses(&[&scorer]), &endpoints));

    frozen.signal(Signal::STOP);
    dead.kill();
    pool(&asked, &["drain", &drained.address]);
    wait_for("the dead picker to be given up", || {
        let problems = progress(&asked, &drained)["troubles"].to_string();
        problems.contains("has vanished").then_some(())
    });
    let names = awaited(&asked, &drained).join("; ");
    assert!(names.contains("which is connected to no scorer"), "{names}");

    frozen.signal(Signal::CONT);
    let said = pool(&asked, &["drain", &drained.address, "--wait"]);
    assert!(
        said.contains("has vanished, and another one runs there"),
        "{said}"
    );
    assert!(!is_used(&drained, &frozen));
}

/// Writes a pool with pods, each with its UID. A pod's name follows from its engine's port.
fn write_pods(file: &Path, pods: &[(&HoldingEngine, &str)]) {
    let mut ports = Vec::new();
    let mut text = String::new();
    for (engine, uid) in pods {
        let (ip, port) = engine.address.split_once(':').expect("a port");
        ports.push(format!("{{number: {port}}}"));
        text += &format!(
            "---\napiVersion: v1\nkind: Pod\nstatus: {{podIP: {ip}}}\n\
             metadata: {{name: pod-{port}, uid: {uid}, labels: {{app: a}}, \
             annotations: {{llm-d.ai/active-ports: '{port}'}}}}\n"
        );
    }

    let pool = format!(
        "apiVersion: inference.networking.k8s.io/v1\nkind: InferencePool\nmetadata: {{name: a}}\n\
         spec: {{targetPorts: [{}], selector: {{matchLabels: {{app: a}}}}}}\n",
        ports.join(", ")
    );
    let unfinished = file.with_extension("new");
    fs::write(&unfinished, pool + &text).expect("written");
    fs::rename(unfinished, file).expect("renamed");
}

#[test]
fn a_terminating_pod_stays_drained_also_for_a_process_without_a_picker() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("pods.yaml");
    let [terminating, other] = [(); 2].map(|()| HoldingEngine::start());
    write_pods(&file, &[(&terminating, "old"), (&other, "new")]);
    let pods = fs::read_to_string(&file).expect("readable");
    let deleted = "uid: old, deletionTimestamp: '2026-01-01T00:00:00Z'";
    fs::write(&file, pods.replace("uid: old", deleted)).expect("written");

    let scorer = standalone(&[]);
    let manifests = ["--manifests", file.to_str().expect("UTF-8")];
    let gateway = gateway(&scorer_addresses(&[&scorer]), &manifests);

    for process in [&gateway, &scorer] {
        wait_for("the pickers' pool", || {
            let listed = run(&["pool", "--http", &process.http()]).stdout;
            text(&listed).contains(&terminating.address).then_some(())
        });
        let listed = &progress(process, &terminating)["endpoints"][0];
        assert_eq!(listed["state"], "draining", "{listed}");
        assert!(listed["drained"] == true && listed["terminating"] == true);

        let said = pool(process, &["add", &terminating.address]);
        assert!(said.contains("Kubernetes is ending its pod"), "{said}");
    }
    assert!(!is_used(&terminating, &gateway));
}

#[test]
fn a_drain_ends_when_its_pod_has_left_all_pickers_and_no_new_pod_inherits_it() {
    let folder = tempfile::tempdir().expect("a folder");
    let files = ["first.yaml", "second.yaml"].map(|name| folder.path().join(name));
    let [drained, other] = [(); 2].map(|()| HoldingEngine::start());
    let with_pod = |file: &Path, uid: &str| write_pods(file, &[(&drained, uid), (&other, "o")]);

    let scorer = standalone(&[]);
    let mut gateways = files.each_ref().map(|file| {
        with_pod(file, "one");
        let manifests = ["--manifests", file.to_str().expect("UTF-8")];
        gateway(&scorer_addresses(&[&scorer]), &manifests)
    });
    let await_listed = |gateway: &RunningKvatlas, count: usize| {
        wait_for("the pool's change", || {
            let listed = progress(gateway, &drained)["endpoints"].as_array()?.len();
            (listed == count).then_some(())
        });
    };
    let await_end = |gateway: &RunningKvatlas| {
        wait_for("the drain's end", || {
            (progress(gateway, &drained)["drain"]["shared"] == false).then_some(())
        });
    };

    // Only the first gateway loses the pod. The second one waits for a round of reports after that.
    pool(&gateways[0], &["drain", &drained.address, "--wait"]);
    write_pods(&files[0], &[(&other, "o")]);
    await_listed(&gateways[0], 0);
    pool(&gateways[1], &["drain", &other.address, "--wait"]);
    pool(&gateways[1], &["add", &other.address]);
    assert!(!is_used(&drained, &gateways[1]));

    write_pods(&files[1], &[(&other, "o")]);
    for (gateway, file) in gateways.iter().zip(&files) {
        await_end(gateway);
        with_pod(file, "one");
        await_listed(gateway, 1);
        assert!(is_used(&drained, gateway));
    }

    // The pod is replaced under the same name and address while no picker runs.
    pool(&gateways[0], &["drain", &drained.address]);
    for gateway in &mut gateways {
        assert_eq!(gateway.terminate(), Some(0));
    }
    with_pod(&files[0], "two");
    gateways[0].start_again();
    assert!(is_used(&drained, &gateways[0]));
    await_end(&gateways[0]);
}

#[test]
fn drain_of_a_departed_pod_awaits_its_requests_and_add_does_not_restore_it() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("pool.yaml");
    let [drained, other] = [(); 2].map(|()| HoldingEngine::start());
    write_pods(&file, &[(&drained, "one"), (&other, "o")]);

    let scorer = standalone(&[]);
    let manifests = ["--manifests", file.to_str().expect("UTF-8")];
    let gateways = [(); 2].map(|()| gateway(&scorer_addresses(&[&scorer]), &manifests));
    let [asked, busy] = &gateways;
    let _held = drained.hold_request_of(busy);
    pool(asked, &["drain", &drained.address]);

    write_pods(&file, &[(&other, "o")]);
    for gateway in &gateways {
        wait_for("the pod's departure", || {
            let answer = progress(gateway, &drained);
            answer["endpoints"].as_array()?.is_empty().then_some(())
        });
    }

    // Another drain takes a round of reports, after which the first one is due at both gateways.
    pool(asked, &["drain", &other.address, "--wait"]);
    pool(asked, &["add", &other.address]);
    assert_eq!(awaited(asked, &drained).len(), 1);

    let said = pool(asked, &["add", &drained.address]);
    assert!(said.contains("only its drain ends"), "{said}");
    assert!(!is_used(&drained, asked));
}

#[test]
fn pool_add_without_a_scorer_says_that_it_applies_only_locally() {
    let engine = HoldingEngine::start();
    let no_scorer = free_address();
    let asked = gateway(&no_scorer, &["--endpoint", &engine.address]);

    let said = pool(&asked, &["add", &engine.address]);
    assert!(said.contains("only at this picker"), "{said}");
    assert!(!said.contains("epp.endpoints"), "{said}");
}

#[test]
fn shared_drain_needs_the_administer_right_at_scorer_and_store() {
    let folder = tempfile::tempdir().expect("a folder");
    let certificates = Certificates::make(folder.path()).expect("certificates");
    let path = |name: &str| folder.path().join(name).display().to_string();
    let allow = |file: &str, text: &str| fs::write(path(file), text).expect("written");
    allow(
        "at-store",
        "administer certificate node\nwrite certificate scorer\n",
    );
    allow(
        "at-scorer",
        "write token picker p1cker\nadminister token trusted tru5ted\n",
    );
    allow("writer", "p1cker");
    allow("administrator", "tru5ted");
    certificates.issue("scorer").expect("a certificate");

    let node_tls = format!("store.tls={}", certificates.section(Certificates::NODE));
    let node_clients = format!("access.clients={}", path("at-store"));
    let mut cluster = Cluster::start(3, &["--set", &node_tls, "--set", &node_clients]);

    cluster.extra.clear();
    let mut own = certificates.section("scorer");
    let scorer_tls = format!("store.tls={own}");
    own["clients"] = path("at-scorer").into();
    let access = format!("access={own}");
    let scorer = cluster.scorer(&["--set", &scorer_tls, "--set", &access]);

    let [drained, other] = [(); 2].map(|()| HoldingEngine::start());
    let [writer, administrator] = ["writer", "administrator"].map(|token| {
        let access = format!(
            "access={{ca: {}, token_file: {}}}",
            certificates.ca().display(),
            path(token)
        );
        let more = [
            "--set",
            &access,
            "--endpoint",
            &drained.address,
            &other.address,
        ];
        gateway(&scorer.grpc(), &more)
    });

    let await_answer = |gateway: &RunningKvatlas, expected: &str| {
        wait_for(expected, || {
            let said = pool(gateway, &["drain", &drained.address]);
            assert!(said.contains("only this picker"), "{said}");
            (said.contains(expected) && said.contains("needs `administer`")).then_some(())
        });
    };
    await_answer(&writer, "rejects this process");
    assert!(is_used(&drained, &administrator));

    // A script must not stop the engine that the other gateway uses.
    let url = writer.http();
    let refusal = wait_for("a --wait that knows the other gateway", || {
        let output = run(&["pool", "drain", &drained.address, "--wait", "--http", &url]);
        (!output.status.success()).then(|| text(&output.stderr))
    });
    assert!(refusal.contains("needs `administer`"), "{refusal}");
    assert!(refusal.contains("--this-picker"), "{refusal}");
    pool(
        &writer,
        &["drain", &drained.address, "--wait", "--this-picker"],
    );
    pool(&writer, &["add", &drained.address]);

    await_answer(&administrator, "the store rejects the scorer");
    assert!(is_used(&drained, &writer));

    // The picker that may only write obeys a drain that has the right at every step.
    allow(
        "at-store",
        "administer certificate node\nadminister certificate scorer\n",
    );
    wait_for("a shared drain", || {
        let said = pool(&administrator, &["drain", &drained.address]);
        (!said.contains("only this picker")).then_some(())
    });
    assert!(!is_used(&drained, &writer));
}
