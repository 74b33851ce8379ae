//! What people type is taken as meant, or refused with the cause.

use std::fs;

use loadtest_testbed::Role;
use loadtest_testbed::blocking::wait_for;

use crate::programs::{kvatlas, parsed, run, start, text};

#[test]
fn config_check_validates_the_files_that_the_role_reads() {
    let folder = tempfile::tempdir().unwrap();
    let mut args = vec!["config".to_owned(), "check".to_owned()];
    let files = [
        ("epp.manifests", "kind: [\n"),
        ("access.clients", "ask tokn anna t0ken\n"),
        ("gateway.keys", "# none yet\n"),
        ("gateway.engine_key", ""),
        ("gateway.certificates", "no folder"),
    ];
    for (key, content) in files {
        let path = folder.path().join(key);
        fs::write(&path, content).unwrap();
        args.push(format!("--set={key}={}", path.display()));
    }
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    let said = |more: &[&str]| text(&run(&[&args, more].concat()).stderr);

    let of_gateway = said(&["--role", "gateway"]);
    for (key, _) in files {
        assert!(of_gateway.contains(&format!("{key}: saw")), "{of_gateway}");
    }
    assert!(said(&["--role", "epp"]).contains("2 mistakes"));
    assert_eq!(said(&["--no-files"]), "");
}

#[test]
fn config_check_notes_ignored_environment_variables() {
    let mut check = kvatlas(&["config", "check", "--json"]);
    check.env_clear().envs([
        ("KVATLAS_LOG_LEVEL", "debug"),
        ("KVATLAS_HTTP", "8090"),
        ("KVATLAS_EPP_SERVICE_HOST", "10.0.0.1"),
        ("KVATLAS_PORT", "tcp://10.0.0.1:80"),
    ]);

    let note = "the variable KVATLAS_LOG_LEVEL is not read; a setting is written \
                KVATLAS__TELEMETRY__LOG_LEVEL";
    assert_eq!(
        parsed(&check.output().unwrap())["notes"],
        serde_json::json!([note])
    );
}

#[test]
fn empty_or_misspelt_variable_fails_the_check_and_the_start() {
    for (name, value) in [
        ("KVATLAS__GATEWAY__KEYS", ""),
        ("KVATLAS__ACCESS__CLIENTS", ""),
        ("KVATLAS_GATEWAY_KEYS", "keys"),
    ] {
        // A gateway that got past its settings would end too, because its file of engines is missing.
        for args in [
            &["config", "check"][..],
            &["gateway", "--manifests=/no/such/file"],
        ] {
            let output = kvatlas(args).env_clear().env(name, value).output().unwrap();

            let said = text(&output.stderr);
            assert!(!output.status.success() && said.contains(name), "{said}");
        }
    }
}

#[test]
fn endpoint_stays_while_the_list_file_or_a_flag_names_it() {
    let folder = tempfile::tempdir().unwrap();
    let sockets = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let [flagged, twice, new] = (sockets.each_ref()).map(|it| it.local_addr().unwrap().to_string());
    let list = folder.path().join("engines.txt");
    fs::write(&list, format!("{flagged}\nhttp://{twice}/v1/\n{twice}\n")).unwrap();
    let pool = [
        "--manifests",
        list.to_str().unwrap(),
        "--endpoint",
        &flagged,
    ];
    let standalone = start(Role::StandaloneWithPicker, &pool);

    fs::write(&list, format!("{twice}\n{new}\n")).unwrap();
    let pool = wait_for("the new endpoint", || {
        Some(standalone.get("/v1/pool").1).filter(|pool| pool.contains(&new))
    });

    assert!(pool.contains(&flagged) && pool.contains(&twice), "{pool}");
}

#[test]
fn command_does_not_fall_back_to_localhost_when_access_is_denied() {
    let folder = tempfile::tempdir().unwrap();
    let clients = folder.path().join("clients");
    fs::write(&clients, "ask token anna t0ken-0123456789abcdef\n").unwrap();
    let closed = start(
        Role::Standalone,
        &["--set", &format!("access.clients={}", clients.display())],
    );
    let said = text(&run(&["endpoints", "--http", &closed.http()]).stderr);
    assert!(said.contains("unknown client"), "{said}");
}

#[test]
fn endpoint_list_file_is_followed_and_one_address_serves_all_commands() {
    let folder = tempfile::tempdir().unwrap();
    let sockets = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let [first, second] = sockets
        .each_ref()
        .map(|socket| socket.local_addr().unwrap());
    let list = folder.path().join("engines.txt");
    fs::write(
        &list,
        format!("\u{feff}# ours\r\nhttp://{first}/v1 # a\r\n"),
    )
    .unwrap();
    let manifests = ["--manifests", list.to_str().unwrap()];
    let standalone = start(Role::StandaloneWithPicker, &manifests);

    let ask = |args: &[&str]| run(&[args, &["--json", "--http", &standalone.http()]].concat());
    let only = |address: std::net::SocketAddr| {
        let pool = parsed(&ask(&["pool"]));
        let listed = pool["endpoints"].as_array()?;
        (listed.len() == 1 && listed[0]["address"] == address.to_string()).then_some(())
    };
    assert_eq!(only(first), Some(()));

    fs::write(&list, "no address").unwrap();
    wait_for("a finding", || {
        standalone
            .get("/v1/process")
            .1
            .contains("line 1")
            .then_some(())
    });
    assert_eq!(only(first), Some(()));

    fs::write(&list, format!("{}\n", second.port())).unwrap();
    wait_for("the other endpoint", || only(second));

    assert!(
        ask(&["pool", "drain", &format!("http://{second}/v1/")])
            .status
            .success()
    );
    assert_eq!(parsed(&ask(&["endpoints"])), serde_json::json!([]));
}

#[test]
fn shell_completion_omits_compatibility_flags() {
    let script = text(&run(&["completion", "bash"]).stdout);
    assert!(script.contains("--manifests") && !script.contains("--zap-encoder"));
}

#[test]
fn config_check_refuses_joined_entries_in_files_lists_variables_and_flags() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("kvatlas.yaml");
    let models =
        "models: [{name: q, source: org/q, chat_template_kwargs: {thinking:false, unset: null}}]";
    fs::write(&file, format!("dashboard:\n{models}\n")).unwrap();

    let mut check = kvatlas(&["config", "check", "--no-files", "--config"]);
    check.arg(&file).env_clear();
    check.env("KVATLAS__EPP__POOL__SELECTOR", "{app: vllm, role=decode}");
    check.arg("--set=store.peers={1: a:1, 2: b:1, 3:c:1}");
    let output = check.output().unwrap();

    let said = text(&output.stderr);
    assert!(said.contains("3 mistakes"), "{said}");
    for (entry, origin) in [
        ("models.0.chat_template_kwargs.thinking:false", "line 2"),
        ("selector.role=decode", "KVATLAS__EPP__POOL__SELECTOR"),
        ("store.peers.3:c:1", "command line"),
    ] {
        let is_named = |line: &str| line.contains(entry) && line.contains(origin);
        assert!(said.lines().any(is_named), "{said}");
    }
}

#[test]
fn config_check_notes_a_store_of_two_nodes() {
    let output = run(&["config", "check", "--set=store.peers={1: a:1, 2: b:1}"]);

    let said = text(&output.stdout);
    assert!(said.contains("store.peers has two nodes"), "{said}");
}

#[test]
fn printed_configuration_with_its_unset_settings_is_valid() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, run(&["config", "print"]).stdout).unwrap();

    let output = run(&["config", "check", "--config", file.path().to_str().unwrap()]);

    assert!(output.status.success(), "{}", text(&output.stderr));
}

#[test]
fn joined_entry_is_named_beside_the_error_that_it_causes() {
    for setting in ["epp.pool.selector={app:vllm}", "epp={choices:2}"] {
        let output = run(&["config", "check", "--role=epp", "--set", setting]);

        let said = text(&output.stderr);
        assert!(said.contains("after a colon and a space"), "{said}");
    }
}
