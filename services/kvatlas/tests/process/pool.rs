//! Endpoints that change while requests are served.

use std::collections::BTreeSet;
use std::process::Command;

use loadtest_scripted_engine::TestEngine;
use loadtest_testbed::blocking::{KillOnDrop, RunningKvatlas, free_address, wait_for};
use loadtest_testbed::{Certificates, Role};
use serde_json::Value;

use crate::epp::Engines;
use crate::programs::{parsed, prepare, run, start, text};
use crate::publisher::Engine;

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
    let picker = start(Role::Picker, &["--endpoint", &first]);
    let url = picker.http();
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
    assert_eq!(picker.metric("kvatlas_epp_endpoints"), Some(1.0));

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
fn engine_joins_the_pool_only_by_announcing_its_own_address() {
    let engines = Engines::new();
    let [address, _] = engines.addresses();
    let standalone = start(Role::StandaloneWithPicker, &["--endpoint", "announced"]);
    assert_eq!(listed(&standalone.http()), [""; 0]);
    let connect = |topic: &str| {
        let mut engine = Engine::stepwise(&standalone, "exp-dp", topic);
        engine.publish(1);
        engine
    };

    let _other = connect("kv@127.0.0.9:1@m");
    let engine = connect(&format!("kv@{address}@m"));
    let expected = [format!("{address} false engine")];
    wait_for("the engine", || {
        (listed(&standalone.http()) == expected).then_some(())
    });
    let (_, findings) = standalone.get("/v1/ingest");
    assert!(findings.contains("epp.announced_networks"), "{findings}");

    drop(engine);
    wait_for("its end", || {
        listed(&standalone.http()).is_empty().then_some(())
    });
}

#[test]
fn engines_loads_are_read_over_tls() {
    let folder = tempfile::tempdir().expect("a folder");
    let certificates = Certificates::make(folder.path()).expect("certificates");
    std::fs::create_dir(folder.path().join("a")).expect("new");
    let metrics = "HTTP/1.1 200 OK\r\n\r\nvllm:num_requests_waiting 1\nvllm:num_requests_running 2\n\
                   vllm:kv_cache_usage_perc 0.5\n";
    std::fs::write(folder.path().join("a/metrics"), metrics).expect("written");

    let address = free_address();
    let mut engine = Command::new("openssl");
    engine.args(["s_server", "-HTTP", "-quiet", "-accept", &address]);
    engine
        .arg("-cert")
        .arg(certificates.certificate(Certificates::NODE));
    engine.arg("-key").arg(certificates.key(Certificates::NODE));
    let _engine = KillOnDrop::spawn(engine.current_dir(folder.path()));

    let url = format!("https://{address}/a");
    let mut server = prepare(Role::Picker, &["--endpoint", &url]);
    server.variable("SSL_CERT_FILE", certificates.ca().display());
    let picker = RunningKvatlas::start(server);
    wait_for("a load", || {
        (picker.metric("kvatlas_epp_loads_fresh") == Some(1.0)).then_some(())
    });
}

#[test]
fn doctor_merges_the_findings_of_dead_engines_and_lists_each_on_request() {
    let dead = [(); 6].map(|()| free_address());
    let args = Vec::from_iter(dead.iter().flat_map(|address| ["--endpoint", address]));
    let gateway = start(Role::Gateway, &args);
    let doctor = |flags: &[&str]| {
        let output = run(&[&["doctor", "--http", &gateway.http()], flags].concat());
        text(&output.stdout)
    };
    let silent = |printed: &str| printed.matches("accepts no connections").count();

    let each = wait_for("finding for each engine", || {
        Some(doctor(&["--all"])).filter(|printed| silent(printed) == dead.len())
    });
    let merged = doctor(&[]);

    assert!(dead.iter().all(|address| each.contains(address)), "{each}");
    assert_eq!(silent(&merged), 1, "{merged}");
    assert!(
        merged.contains(" and 3 more\n") && merged.contains("kvatlas doctor --all"),
        "{merged}"
    );
}

#[test]
fn dead_engines_behind_one_address_have_a_series_for_the_alerts() {
    let address = free_address();
    let [first, second] = ["a", "b"].map(|path| format!("http://{address}/{path}"));
    let gateway = start(
        Role::Gateway,
        &["--endpoint", &first, "--endpoint", &second],
    );

    let metrics = wait_for("series", || {
        Some(gateway.get("/metrics").1).filter(|all| all.contains("engines_not_up{"))
    });

    let series = Vec::from_iter(metrics.lines().filter(|it| it.contains("engines_not_up{")));
    assert!(series.iter().all(|it| it.contains(&address)), "{series:?}");
    assert_eq!(BTreeSet::from_iter(&series).len(), series.len());
}

#[test]
fn key_that_an_engine_begins_to_refuse_is_a_finding_until_it_is_accepted() {
    let engine = TestEngine::on_thread("q", |asked| async move { asked.answer_json("{}").await });
    let key = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&key, "k3y").expect("written");
    let setting = format!("gateway.engine_key={}", key.path().display());
    let address = engine.address.to_string();
    let gateway = start(Role::Gateway, &["--endpoint", &address, "--set", &setting]);
    gateway.ready();

    for (status, is_found) in [(401, true), (200, false)] {
        engine.route("/v1/models", status, r#"{"data": [{"id": "q"}]}"#);
        wait_for("the finding to follow the status", || {
            let (_, findings) = gateway.get("/v1/findings");
            (findings.contains("the engines' API key\"") == is_found).then_some(())
        });
    }
}

#[test]
fn empty_list_of_engines_is_refused_as_empty() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let setting = format!("epp.manifests=[{}]", file.path().display());

    for content in ["", "\n# none yet\n"] {
        std::fs::write(&file, content).expect("written");
        let said = text(&run(&["config", "check", "--role", "gateway", "--set", &setting]).stderr);

        assert!(
            said.contains("the file is empty") && !said.contains("any name"),
            "{said}"
        );
    }
}
