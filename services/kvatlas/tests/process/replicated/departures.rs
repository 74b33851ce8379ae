//! The gauges by which the alerts tell a scale-down from an outage.

use loadtest_testbed::blocking::{RunningKvatlas, free_address, wait_for};
use serde_json::{Value, json};

use super::cluster::{Cluster, engine, prepare_scorer};
use crate::gateway;

const OUTAGE: &str = "kvatlas_scorer_events_outage";

fn await_metric(scorer: &RunningKvatlas, series: &str, value: usize) {
    wait_for(&format!("{series} {value}"), || {
        (scorer.metric(series) == Some(value as f64)).then_some(())
    });
}

fn await_ingestors(scorer: &RunningKvatlas, count: usize) {
    wait_for("the ingestors' reports", || {
        let overview: Value = serde_json::from_str(&scorer.get("/v1/overview").1).ok()?;
        let processes = overview["processes"].as_array()?.iter();
        let ingestors = processes.filter(|process| process["role"] == "ingestor");
        (ingestors.count() == count).then_some(())
    });
}

#[test]
fn silent_engine_is_lost_unless_its_ingestor_has_read_a_pool() {
    let read = format!("epp.endpoints=[{}]", gateway::engine());
    let only_peers = format!(
        "epp.peers=[{{name: far, url: 'http://{}'}}]",
        free_address()
    );
    let pools = [
        read.as_str(),
        "epp.endpoints=[]",
        "epp.endpoints=[candidates]",
        "epp.manifests=[absent.yaml]",
        &only_peers,
    ];

    let cluster = Cluster::start(1, &[]);
    let scorer = cluster.scorer(&[]);
    let start_ingestor = |(number, pool)| {
        let name = format!("cluster=c{number}");
        cluster.ingestor(&["--scorer", &scorer.grpc(), "--set", &name, "--set", pool])
    };
    let ingestors = Vec::from_iter(pools.into_iter().enumerate().map(start_ingestor));
    await_ingestors(&scorer, pools.len());

    let mut engines = Vec::from_iter(
        ingestors
            .iter()
            .map(|one| engine(&[one], "127.0.0.9:8000", &[])),
    );
    for engine in &mut engines {
        engine.publish(1);
    }
    await_metric(&scorer, "kvatlas_scorer_publishers", pools.len());
    await_metric(&scorer, OUTAGE, 0);

    drop(engines);
    await_metric(&scorer, "kvatlas_scorer_unheard_publishers", pools.len());
    await_metric(&scorer, OUTAGE, 1);
    await_metric(&scorer, "kvatlas_scorer_lost_publishers", pools.len() - 1);
}

#[test]
fn store_has_an_outage_after_its_engine_is_forgotten_until_that_leaves_the_pool() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("engines.txt");
    let address = gateway::engine();
    std::fs::write(&file, format!("{address}\n")).expect("written");

    let [a, b] = [(); 2].map(|()| Cluster::start(1, &[]));
    let stores = [("a", &a), ("b", &b)].map(
        |(name, store)| json!({"cluster": name, "backend": "raft", "addresses": [store.nodes[0].address]}),
    );
    let stores = format!("scorer.stores={}", json!(stores));
    let scorer = RunningKvatlas::start(prepare_scorer(&["--set", &stores]));

    let of_a = a.ingestor(&["--scorer", &scorer.grpc(), "--set=cluster=a"]);
    let of_b = b.ingestor(&[
        "--scorer",
        &scorer.grpc(),
        "--set=cluster=b",
        "--set=ingest.forget_after=1s",
        &format!("--set=epp.manifests=[{}]", file.display()),
    ]);
    let [mut staying, mut ending] = [&of_a, &of_b].map(|one| engine(&[one], &address, &[]));
    staying.publish(1);
    ending.publish(1);
    let await_of = |store: &str, metric: &str, value| {
        await_metric(&scorer, &format!("{metric}{{cluster=\"{store}\"}}"), value);
    };
    await_of("b", "kvatlas_scorer_publishers", 1);
    await_of("b", OUTAGE, 0);

    drop(ending);
    await_of("b", "kvatlas_scorer_publishers", 0);
    await_metric(&scorer, "kvatlas_scorer_lost_publishers", 0);
    await_of("b", OUTAGE, 1);
    await_of("a", OUTAGE, 0);

    std::fs::write(&file, "# scaled to zero\n").expect("written");
    await_of("b", OUTAGE, 0);
}
