//! Several pickers of one pool, and one picker of several pools.

use crate::epp::{FREE, value};
use crate::gateway::engine;
use crate::replicated::role::{Role, free_port, http, ready};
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
