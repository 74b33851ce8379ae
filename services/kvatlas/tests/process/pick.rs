//! `Pick` and the administration of engines, at the ports of each kind of process.

use std::io::Write;

use loadtest_testbed::Role;
use loadtest_testbed::blocking::{block_on, free_address, wait_for};
use proto_api::v1::pick_report::Event;
use proto_api::v1::pick_request::Input;
use proto_api::v1::picker_client::PickerClient;
use proto_api::v1::{PickBatchRequest, PickReport, PickReportRequest, PickRequest, PickTokens};
use rustix::process::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};
use tonic::codec::CompressionEncoding;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::gateway::engine;
use crate::programs::{curl, parsed, run, start, text};
use crate::publisher::{Engine, recordings, settled};

fn post(url: &str, token: &str, body: &Value) -> (u16, Value) {
    let (token, body) = (format!("authorization: Bearer {token}"), body.to_string());
    let (status, text) = curl(url, &["--header", &token, "--data-binary", &body]);
    (status, text.parse().expect(&text))
}

/// A batch of two, a pick, and the end of all three.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn over_grpc(url: String, address: &str) {
    let endpoint = Endpoint::from_shared(url).expect("a URL");
    let channel = endpoint.connect().await.expect("a connection");
    for service in ["", "kvatlas.v1.Picker"].map(str::to_owned) {
        let mut health = HealthClient::new(channel.clone());
        let answer = health.check(HealthCheckRequest { service }).await;
        assert_eq!(
            answer.expect("known").get_ref().status(),
            ServingStatus::Serving
        );
    }

    let mut picker = PickerClient::new(channel).send_compressed(CompressionEncoding::Gzip);
    let request = PickRequest {
        input: Some(Input::TokenIdsLe("abcdefgh".into())),
        candidates: vec![address.to_owned()],
        ..Default::default()
    };
    let batch = PickBatchRequest {
        requests: vec![request.clone(); 2],
        candidates: Vec::new(),
    };
    let mut picks = picker
        .pick_batch(batch)
        .await
        .expect("picks")
        .into_inner()
        .picks;
    let mut confined = tonic::Request::new(request.clone());
    let regions = tonic::metadata::MetadataValue::from_static("eu");
    confined.metadata_mut().insert("x-kvatlas-regions", regions);
    let refused = picker.pick(confined).await.expect_err("another region");
    assert_eq!(refused.code(), tonic::Code::FailedPrecondition);

    picks.push(picker.pick(request).await.expect("a pick").into_inner());
    assert!(picks.iter().all(|it| it.endpoints[0].candidate == address));
    let done = |ticket: &str| PickReport {
        ticket: ticket.to_owned(),
        event: Event::Done.into(),
        ..Default::default()
    };
    let tickets = picks.iter().map(|it| &*it.ticket).chain(["other"]);
    let reports = tickets.map(done).collect();
    let answer = picker.report(PickReportRequest { reports }).await;
    assert_eq!(
        answer.expect("an answer").get_ref().unknown_tickets,
        ["other"]
    );
    let refused = picker
        .pick(PickRequest::default())
        .await
        .expect_err("no prompt");
    assert_eq!(refused.code(), tonic::Code::InvalidArgument);
}

#[test]
fn pick_works_over_http_and_grpc_in_every_picker_role() {
    let address = engine();
    let pool = ["--endpoint", "candidates"];
    let whole = start(Role::Gateway, &pool);
    let (scorer, decisions) = (whole.grpc(), whole.http());
    let own_port = ["--set", "epp.pick_grpc=127.0.0.1:0"];
    let args = [pool, ["--scorer", &scorer], own_port].concat();
    let others = [Role::GatewayWithoutIndex, Role::Picker].map(|role| start(role, &args));

    for (number, role) in others.iter().chain([&whole]).enumerate() {
        let (url, id) = (role.http(), format!("request-{number}"));
        role.ready();
        over_grpc(role.grpc(), &address);

        let request = json!({"request_id": id, "tokens": [1, 2, 3], "ttl_ms": 1});
        let (_, pick) = post(&format!("{url}/v1/pick"), "", &request);
        assert_eq!(pick["endpoints"][0]["address"], address, "{pick}");
        assert_eq!(
            (&pick["model"], &pick["prompt_tokens"]),
            (&json!("q"), &json!(3))
        );

        let confined = json!({"text": "a", "regions": ["eu"]});
        assert_eq!(post(&format!("{url}/v1/pick"), "", &confined).0, 409);
        for (path, body) in [
            ("pick", r#"{"text": "a"}"#),
            ("pick/batch", r#"{"requests": [{"text": "a"}]}"#),
        ] {
            let confined = ["--header", "x-kvatlas-regions: eu", "--data-binary", body];
            assert_eq!(curl(&format!("{url}/v1/{path}"), &confined).0, 409);
        }

        let empty_requests = json!({"requests": vec![json!({}); 5000]});
        let (status, refusal) = post(&format!("{url}/v1/pick/batch"), "", &empty_requests);
        assert_eq!(status, 413);
        assert!(refusal.to_string().contains("more than 4096"), "{refusal}");

        wait_for("the ticket's expiry", || {
            let pool = parsed(&run(&["pool", "--http", &url, "--json"]));
            assert_eq!(pool["endpoints"][0]["listed_by"], "caller");
            (pool["endpoints"][0]["requests"] == 0).then_some(())
        });
        wait_for("the decision", || {
            let why = run(&["why", &id, "--http", &decisions]);
            text(&why.stdout).contains(&address).then_some(())
        });
    }
}

/// Each worker of a large job has a channel of its own.
#[test]
fn pick_port_serves_more_than_1024_connections() {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files).unwrap();
    let own_port = "--set=epp.pick_grpc=127.0.0.1:0";
    let picker = start(Role::Picker, &["--endpoint", "candidates", own_port]);
    picker.ready();

    block_on(async {
        let endpoint = Endpoint::from_shared(picker.grpc())?;
        let mut workers = Vec::new();
        for _ in 0..1_100 {
            let mut worker = PickerClient::new(endpoint.connect().await?);
            worker.report(PickReportRequest::default()).await?;
            workers.push(worker);
        }
        Ok(workers)
    });
}

#[test]
fn pick_adds_candidate_engines_only_for_callers_with_write_access() {
    let clients = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&clients, "ask token reader r\nwrite token trainer w\n").expect("written");
    let clients = format!("access.clients={}", clients.path().display());
    let own = ["--endpoint", "candidates", "--set", &clients];
    let process = start(Role::StandaloneWithPicker, &own);
    let request = json!({"text": "a", "candidates": [engine()]});
    let code = |path: &str, token| {
        let (status, answer) = post(&format!("{}{path}", process.http()), token, &request);
        format!("{status} {}", answer["code"].as_str().unwrap_or("ok"))
    };
    assert_eq!(code("/v1/pick", "other"), "401 unauthenticated");
    assert_eq!(code("/v1/pick", "r"), "409 failed_precondition");
    let (url, body) = (format!("{}/v1/pick", process.http()), request.to_string());
    let page = [
        "-H",
        "origin: https://a.example",
        "-H",
        "authorization: Bearer w",
    ];
    assert_eq!(curl(&url, &[&page[..], &["-d", &body]].concat()).0, 403);
    assert_eq!(code("/v1/pick", "w"), "200 ok");
    assert_eq!(code("/v1/pick", "r"), "200 ok");
    assert_eq!(code("/v1/routes", "r"), "403 permission_denied");
    assert_eq!(code("/v1/pool/administer", "w"), "403 permission_denied");

    let elsewhere = json!({"requests": [{"text": "a", "regions": ["mars"]}], "candidates": request["candidates"]});
    let (_, batch) = post(&(process.http() + "/v1/pick/batch"), "w", &elsewhere);
    assert_eq!(batch["picks"][0]["error"]["code"], "failed_precondition");

    // Each refusal is counted, although no decider or scorer has seen it.
    assert_eq!(code("/v1/score", "other"), "401 unauthenticated");
    let (_, metrics) = curl(
        &(process.http() + "/metrics"),
        &["-H", "authorization: Bearer r"],
    );
    for counted in [
        r#"kvatlas_access_denied_total{result="permission_denied"} 3"#,
        r#"kvatlas_epp_responses_total{status="5xx"} 2"#,
        r#"kvatlas_scorer_requests_total{rpc="http_score",result="unauthenticated"} 1"#,
        r#"kvatlas_scorer_routes_total{kind="unknown",result="permission_denied"} 1"#,
    ] {
        assert!(metrics.lines().any(|line| line == counted), "{counted}");
    }
}

#[test]
fn pick_without_a_picker_names_the_flag_to_enable_it() {
    let (status, answer) = start(Role::Standalone, &[]).post("/v1/pick", "{}");
    assert!(
        status == 409 && answer.contains("--endpoint candidates"),
        "{answer}"
    );
}

#[test]
fn pool_admin_commands_report_the_outcome_per_engine() {
    let (up, away) = (engine(), free_address());
    let args = [
        "--endpoint",
        &up,
        "--endpoint",
        &away,
        "--set=epp.engine_kind=vllm",
    ];
    let picker = start(Role::Picker, &args);
    let url = picker.http();
    let pool = |args: &[&str]| {
        let output = run(&[&["pool"], args, &["--http", &url]].concat());
        (
            output.status.code(),
            text(&output.stdout) + &text(&output.stderr),
        )
    };

    let (code, said) = pool(&["load-adapter", "sql", "/adapters/sql"]);
    let outcome = |address: &str| {
        let mut rows = said
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>());
        rows.find(|row| row[0] == address).expect(&said)[2]
    };
    assert_eq!(
        (code, outcome(&up), outcome(&away)),
        (Some(1), "ok", "failed")
    );

    assert_eq!(pool(&["pause", "--engine", &up]).0, Some(0));
    for (args, text) in [
        (&["reset", "--engine", "x"][..], "no engine"),
        (&["post", "x"], "no path"),
    ] {
        let (code, said) = pool(args);
        assert!(code == Some(2) && said.contains(text), "{said}");
    }
}

/// By the events of a real vLLM that has computed the tokens 100 to 199 in blocks of 32.
#[test]
fn grpc_pick_names_a_fetch_source_until_its_p2p_port_refuses() {
    let (holder, idle) = (engine(), engine());
    let not_listening = tokio::net::TcpSocket::new_v4().unwrap();
    not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let p2p_port = not_listening.local_addr().unwrap().port();
    let ports = format!(
        "epp.fetch.ports=[[{}, {p2p_port}]]",
        &holder["127.0.0.1:".len()..]
    );
    let pool = ["--endpoint", &holder, "--endpoint", &idle, "--fetch"];
    let settings = ["--set", &ports, "--set", "epp.policy.prefill_rate=100"];
    let patient = [
        "--set",
        "epp.scorer_timeout=30s",
        "--set",
        "epp.serve.decision_timeout=60s",
    ];
    let process = start(
        Role::StandaloneWithPicker,
        &[&pool[..], &settings, &patient].concat(),
    );

    let recorded = std::fs::read_to_string(recordings().join("experiments/tiers.jsonl")).unwrap();
    let step: Value = recorded.lines().next().unwrap().parse().unwrap();
    let mut events = tempfile::NamedTempFile::new().expect("a file");
    for (payload, digit) in step["messages"][0]
        .as_array()
        .unwrap()
        .iter()
        .zip("AEIMQ".chars())
    {
        let message = json!({"seq_b64": format!("AAAAAAAAAA{digit}="), "payload_b64": payload});
        writeln!(events, "{message}").expect("written");
    }
    let (to, topic) = ([process.events()], format!("kv@{holder}@q"));
    let mut publisher = Engine::connect(&to, events.path(), &topic, &["--step"]);
    publisher.publish(step["messages"][0].as_array().unwrap().len() as u64);
    settled(&process, &publisher);
    wait_for("engines that are up", || {
        let pool = parsed(&run(&["pool", "--http", &process.http(), "--json"]));
        (0..2)
            .all(|at| pool["endpoints"][at]["state"] == "up")
            .then_some(())
    });

    let findings = || text(&run(&["doctor", "--http", &process.http()]).stdout);
    let found = findings();
    assert!(found.contains("1 endpoint in the index, "), "{found}");
    assert!(
        !found.contains("tokenizer") && !found.contains("p2p"),
        "{found}"
    );

    assert!(
        run(&["pool", "drain", &holder, "--http", &process.http()])
            .status
            .success()
    );
    let pick_up_to = |end| {
        let request = PickRequest {
            input: Some(Input::Tokens(PickTokens {
                ids: (100..end).collect(),
            })),
            ..Default::default()
        };
        block_on(async {
            let mut picker = PickerClient::connect(process.grpc()).await?;
            Ok(picker.pick(request).await?.into_inner())
        })
    };

    let pick = pick_up_to(140);
    let (first, source) = (&pick.endpoints[0], pick.source.as_ref().expect("a source"));
    assert_eq!((&first.address, first.reusable_tokens), (&idle, 32));
    assert_eq!((&source.address, source.tokens), (&holder, 32));
    assert_eq!(
        (&*source.remote_host, source.remote_port),
        ("127.0.0.1", p2p_port.into())
    );
    assert!(!source.kv_request_id.is_empty());

    process.logged("p2p port refuses connections");
    let pick = pick_up_to(200);
    assert_eq!(pick.source, None);
    let found = findings();
    assert!(
        found.contains("p2p port refuses") && !found.contains("tokenizer"),
        "{found}"
    );

    run(&[
        "score",
        "--server",
        &process.grpc(),
        "--model",
        "q",
        "--prompt",
        "Hello",
    ]);
    let found = findings();
    assert!(found.contains("tokenizer"), "{found}");
}

#[test]
fn shared_p2p_port_raises_a_finding_and_a_drained_pool_logs_advice() {
    let (first, second) = (engine(), engine());
    let pool = ["--endpoint", &first, "--endpoint", &second, "--fetch"];
    let process = start(Role::StandaloneWithPicker, &pool);

    wait_for("the finding", || {
        let (_, findings) = process.get("/v1/findings");
        findings.contains("share the p2p port 5710").then_some(())
    });

    for address in [&first, &second] {
        run(&["pool", "drain", address, "--http", &process.http()]);
    }
    process.logged("kvatlas pool add");
}

#[test]
fn a_process_without_a_pool_says_where_engines_are_administered() {
    let process = start(Role::Standalone, &[]);
    let paused = run(&["pool", "pause", "--http", &process.http()]);
    let message = text(&paused.stderr);
    assert!(message.contains("Ask a gateway or a picker"), "{message}");
}
