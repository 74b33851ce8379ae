//! Several pickers of one pool, and one picker of several pools.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use loadtest_scripted_engine::TestEngine;
use loadtest_testbed::blocking::{RunningKvatlas, free_address, wait_for};
use loadtest_testbed::{Port, Role};
use serde_json::{Value, json};

use crate::gateway::engine;
use crate::programs::{curl, run, start, text};

fn metric(picker: &RunningKvatlas, name: &str) -> f64 {
    picker.metric(name).expect(name)
}

fn picker(args: &[&str]) -> RunningKvatlas {
    let quick_end = ["--set", "epp.serve.drain_delay=0s"];
    start(Role::Picker, &[args, &quick_end].concat())
}

#[test]
fn pickers_share_load_scrapes_and_scrape_alone_without_the_scorer() {
    let engine = engine();
    let whole = start(Role::StandaloneWithPicker, &["--endpoint", &engine]);
    let scorer = whole.grpc().replace("http://", "");
    let thin = || picker(&["--endpoint", &engine, "--scorer", &scorer]);
    let mut pickers = vec![thin(), thin(), whole];
    let own = |picker: &RunningKvatlas| metric(picker, "kvatlas_epp_scrapes_total");
    let shared = |picker: &RunningKvatlas| metric(picker, "kvatlas_epp_scrapes_shared_total");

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
    let address = free_address();
    let further = format!("epp.pools.b={address}");
    let manifests = folder.path().to_str().expect("UTF-8");
    let args = ["--manifests", manifests, "--set", &further];

    let refused = text(&run(&[&["epp"], &args[..]].concat()).stderr);
    assert!(
        refused.contains("epp.pools") && refused.contains("epp.pool.name"),
        "{refused}"
    );

    let mut picker = picker(&[&args[..], &["--pool-name", "a"]].concat());
    picker.ready();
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
fn scorer_and_pickers(
    front_end: Role,
    engines: &[String],
) -> (RunningKvatlas, [RunningKvatlas; 2]) {
    let scorer = start(Role::Standalone, &[]);
    let grpc = scorer.server.address(Port::Grpc).to_string();

    let mut args = vec!["--scorer", &grpc];
    for engine in engines {
        args.extend(["--endpoint", engine]);
    }
    let pickers = [(); 2].map(|()| start(front_end, &args));
    for picker in &pickers {
        picker.ready();
        reaches(picker, "kvatlas_epp_other_pickers", 1.0);
    }
    (scorer, pickers)
}

fn reaches(picker: &RunningKvatlas, name: &str, wanted: f64) {
    wait_for(name, || (metric(picker, name) == wanted).then_some(()));
}

fn post(url: &str, body: &Value) -> Value {
    let (status, answer) = curl(url, &["--data-binary", &body.to_string()]);
    assert_eq!(status, 200, "{answer}");
    answer.parse().expect("JSON")
}

#[test]
fn pick_ticket_counts_at_every_picker_and_can_be_ended_at_any() {
    const OTHERS: &str = "kvatlas_epp_other_pickers_requests";
    let (mut scorer, [mut owner, other]) = scorer_and_pickers(Role::Picker, &[engine()]);

    let request = json!({"tokens": [1, 2, 3], "ttl_ms": 600_000});
    let pick = |picker: &RunningKvatlas| post(&format!("{}/v1/pick", picker.http()), &request);
    let first = pick(&owner);
    reaches(&other, OTHERS, 1.0);

    // Without a scorer pickers go on alone, and afterwards they learn what they have missed.
    scorer.kill();
    reaches(&other, OTHERS, 0.0);
    pick(&owner);
    scorer.start_again();
    reaches(&other, OTHERS, 2.0);

    let done = json!({"reports": [{"ticket": first["ticket"], "event": "done"}]});
    wait_for("the ticket's end", || {
        post(&format!("{}/v1/pick/report", other.http()), &done);
        (metric(&owner, "kvatlas_pick_tickets") == 1.0).then_some(())
    });
    let again = post(&format!("{}/v1/pick/report", other.http()), &done);
    assert_eq!(again["unknown_tickets"], json!([first["ticket"]]));

    owner.kill();
    reaches(&other, OTHERS, 0.0);
}

/// An engine that stores one response, and counts the requests for stored responses.
fn storing_engine(id: &'static str, lookups: Arc<AtomicUsize>) -> String {
    let engine = TestEngine::on_thread("", move |asked| {
        if asked.head.starts_with("GET /v1/responses/") {
            lookups.fetch_add(1, Relaxed);
        }

        let body = json!({"data": [{"id": "q"}], "id": id}).to_string();
        async move { asked.answer_json(&body).await }
    });
    engine.address.to_string()
}

#[test]
fn a_stored_response_is_found_through_another_gateway_without_asking_engines() {
    let lookups = Arc::new(AtomicUsize::new(0));
    let ids = ["resp_1", "resp_2", "resp_3"];
    let engines = ids.map(|id| storing_engine(id, Arc::clone(&lookups)));
    let (_scorer, gateways) = scorer_and_pickers(Role::GatewayWithoutIndex, &engines);

    let url = |gateway: &RunningKvatlas| format!("{}/responses", gateway.listen());
    let first = post(&url(&gateways[0]), &json!({"model": "q", "input": "a"}));
    let next_turn = json!({"model": "q", "input": "b", "previous_response_id": first["id"]});

    assert_eq!(post(&url(&gateways[1]), &next_turn)["id"], first["id"]);
    assert_eq!(lookups.load(Relaxed), 0);
}
