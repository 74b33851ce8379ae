//! Several pickers of one pool, and one picker of several pools.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use serde_json::{Value, json};

use crate::epp::{FREE, value};
use crate::gateway::engine;
use crate::replicated::role::{Role, curl, free_port, http, ready};
use crate::running::{run, text, wait_for};

fn metric(picker: &Role, name: &str) -> f64 {
    let metrics = http("GET", &format!("{}/metrics", picker.at("http"))).1;
    value(&metrics, name).unwrap_or_else(|| panic!("{name} in {metrics}"))
}

fn picker(args: &[&str]) -> Role {
    Role::start(&[args, &["--http", "127.0.0.1:0"], &FREE].concat())
}

#[test]
fn pickers_share_readings_and_read_by_themselves_without_the_scorer() {
    let engine = engine();
    let own = [
        "standalone",
        "--endpoint",
        &engine,
        "--bind",
        "tcp://127.0.0.1:0",
    ];
    let ports = ["--http", "127.0.0.1:0", "--grpc", "127.0.0.1:0"];
    let whole = Role::start(&[&own[..], &ports, &FREE[..4]].concat());
    let scorer = whole.at("grpc").replace("http://", "");
    let thin = || picker(&["epp", "--endpoint", &engine, "--scorer", &scorer]);
    let mut pickers = vec![thin(), thin(), whole];
    let own = |picker: &Role| metric(picker, "kvatlas_epp_scrapes_total");
    let shared = |picker: &Role| metric(picker, "kvatlas_epp_scrapes_shared_total");
    wait_for("two pickers that take more loads than they read", || {
        let followers = pickers.iter().filter(|it| shared(it) > own(it));
        (followers.count() >= 2).then_some(())
    });
    pickers.pop();
    for picker in &pickers {
        let before = own(picker);
        wait_for("own readings", || {
            (own(picker) > before + 2.0).then_some(())
        });
    }
}

#[test]
fn one_picker_has_a_port_and_metrics_for_each_pool() {
    let pool = |name: &str, engines: &[String]| {
        let endpoints: Vec<_> = engines
            .iter()
            .map(|at| format!("{{address: '{at}'}}"))
            .collect();
        format!(
            "apiVersion: inference.networking.k8s.io/v1\nkind: InferencePool\n\
             metadata: {{name: {name}}}\n\
             spec: {{targetPorts: [{{number: 80}}], selector: {{matchLabels: {{app: {name}}}}}}}\n\
             ---\napiVersion: kvatlas/v1\nkind: KVAtlasEndpoints\nmetadata: {{name: {name}}}\n\
             spec: {{poolRef: {{name: {name}}}, endpoints: [{}]}}\n---\n",
            endpoints.join(", ")
        )
    };
    let folder = tempfile::tempdir().expect("a folder");
    let pools = pool("a", &[engine()]) + &pool("b", &[engine(), engine()]);
    std::fs::write(folder.path().join("pools.yaml"), pools).expect("written");
    let address = format!("127.0.0.1:{}", free_port());
    let further = format!("epp.pools.b={address}");
    let manifests = folder.path().to_str().expect("UTF-8");
    let args = ["epp", "--manifests", manifests, "--set", &further];
    let refused = text(&run(&args).stderr);
    assert!(
        refused.contains("epp.pools") && refused.contains("epp.pool.name"),
        "{refused}"
    );

    let mut picker = picker(&[&args[..], &["--pool-name", "a"]].concat());
    ready(&picker.at("http"));
    let pods = |pool| {
        metric(
            &picker,
            &format!("inference_pool_ready_pods{{name=\"{pool}\"}}"),
        )
    };
    wait_for("the engines of both pools", || {
        ([pods("a"), pods("b")] == [1.0, 2.0]).then_some(())
    });
    std::net::TcpStream::connect(address).expect("the second pool's port");
    assert_eq!(picker.terminate(), Some(0));
}

/// A scorer at a port that stays when it is started again, and two pickers that ask it.
fn scorer_and_pickers(front_end: &[&str], engines: &[String]) -> (Role, [Role; 2]) {
    let grpc = format!("127.0.0.1:{}", free_port());
    let ports = ["--bind", "tcp://127.0.0.1:0", "--http", "127.0.0.1:0"];
    let scorer = Role::start(&[&["standalone", "--grpc", &grpc][..], &ports].concat());

    let mut args = vec!["--http", "127.0.0.1:0", "--scorer", &grpc];
    for engine in engines {
        args.extend(["--endpoint", engine]);
    }
    let pickers = [(); 2].map(|()| Role::start(&[front_end, &args].concat()));
    for picker in &pickers {
        ready(&picker.at("http"));
        reaches(picker, "kvatlas_epp_other_pickers", 1.0);
    }
    (scorer, pickers)
}

fn reaches(picker: &Role, name: &str, wanted: f64) {
    wait_for(name, || (metric(picker, name) == wanted).then_some(()));
}

fn post(url: &str, body: &Value) -> Value {
    let (status, answer) = curl(url, &["--data-binary", &body.to_string()]);
    assert_eq!(status, 200, "{answer}");
    answer.parse().expect("JSON")
}

#[test]
fn a_ticket_counts_at_every_picker_and_ends_at_any() {
    const OTHERS: &str = "kvatlas_epp_other_pickers_requests";
    let epp = [&["epp"][..], &FREE].concat();
    let (mut scorer, [mut owner, other]) = scorer_and_pickers(&epp, &[engine()]);

    let request = json!({"tokens": [1, 2, 3], "ttl_ms": 600_000});
    let pick = |picker: &Role| post(&format!("{}/v1/pick", picker.at("http")), &request);
    let first = pick(&owner);
    reaches(&other, OTHERS, 1.0);

    // Without a scorer pickers go on alone, and afterwards they learn what they have missed.
    scorer.kill();
    reaches(&other, OTHERS, 0.0);
    pick(&owner);
    scorer.again();
    reaches(&other, OTHERS, 2.0);

    let done = json!({"reports": [{"ticket": first["ticket"], "event": "done"}]});
    wait_for("the ticket's end", || {
        post(&format!("{}/v1/pick/report", other.at("http")), &done);
        (metric(&owner, "kvatlas_pick_tickets") == 1.0).then_some(())
    });
    let again = post(&format!("{}/v1/pick/report", other.at("http")), &done);
    assert_eq!(again["unknown_tickets"], json!([first["ticket"]]));

    owner.kill();
    reaches(&other, OTHERS, 0.0);
}

/// An engine that stores one response, and counts the requests for stored responses.
fn storing_engine(id: &'static str, lookups: Arc<AtomicUsize>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();

    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            if head
                .iter()
                .any(|line| line.starts_with("GET /v1/responses/"))
            {
                lookups.fetch_add(1, Relaxed);
            }

            let body = json!({"data": [{"id": "q"}], "id": id}).to_string();
            let head = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-type: application/json";
            // A client that has left is none of the test's concern.
            let _ = write!(
                &stream,
                "{head}\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
        }
    });
    address
}

#[test]
fn a_stored_response_is_found_through_another_gateway_without_asking_engines() {
    let lookups = Arc::new(AtomicUsize::new(0));
    let ids = ["resp_1", "resp_2", "resp_3"];
    let engines = ids.map(|id| storing_engine(id, Arc::clone(&lookups)));
    let (_scorer, gateways) = scorer_and_pickers(&["gateway", "--listen", "127.0.0.1:0"], &engines);

    let url = |gateway: &Role| format!("{}/responses", gateway.at("listen"));
    let first = post(&url(&gateways[0]), &json!({"model": "q", "input": "a"}));
    let next_turn = json!({"model": "q", "input": "b", "previous_response_id": first["id"]});

    assert_eq!(post(&url(&gateways[1]), &next_turn)["id"], first["id"]);
    assert_eq!(lookups.load(Relaxed), 0);
}
