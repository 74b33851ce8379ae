//! Findings about engines that are not what the pool takes them for.

use std::sync::Arc;

use common_engine::{EngineIdentity, EngineKind, ModelList, RankHeaderApiGroup, TransferRole};
use pool_discovery::{PoolEndpoint, PoolView};
use pool_load::Load;
use tokio::sync::watch;

use crate::{EngineMetricsSample, Engines, MonitorSettings};

const ROLE: &str = "llm-d.ai/role";

/// The engines `e1`, `e2` and so on, which all have these labels and this identity.
fn pool(count: u8, labels: &[(&str, &str)], identity: &EngineIdentity) -> Engines {
    let endpoint = |host: u8| {
        let mut endpoint = PoolEndpoint::new(format!("e{host}"), ([10, 0, 0, host], 80).into());
        for (name, value) in labels {
            endpoint
                .labels
                .insert((*name).to_owned(), (*value).to_owned());
        }
        Arc::new(endpoint)
    };
    let view = PoolView {
        endpoints: (1..=count).map(endpoint).collect(),
        ..PoolView::default()
    };
    identified(view, identity)
}

fn identified(view: PoolView, identity: &EngineIdentity) -> Engines {
    let (_, views) = watch::channel(Arc::new(view));
    let engines = Engines::new(MonitorSettings::default(), views).unwrap();
    for engine in engines.current().all() {
        engine.identified(identity.clone());
    }
    engines
}

fn sglang(role: TransferRole) -> EngineIdentity {
    EngineIdentity {
        kind: EngineKind::Sglang,
        role: Some(role),
        bootstrap_port: Some(9001),
        ..EngineIdentity::default()
    }
}

#[test]
fn role_label_that_differs_from_the_reported_role_is_a_finding() {
    use TransferRole::{Decode, Prefill, Whole};

    for (label, listed) in [
        (None, Whole),
        (Some("both"), Whole),
        (Some("prefill"), Prefill),
        (Some("decode"), Decode),
    ] {
        let labels = Vec::from_iter(label.map(|label| (ROLE, label)));
        for reported in [Whole, Prefill, Decode] {
            let found = pool(1, &labels, &sglang(reported)).findings();
            assert_eq!(
                found.len(),
                usize::from(reported != listed),
                "{label:?} {reported:?}"
            );
        }
        assert_eq!(pool(1, &labels, &EngineIdentity::default()).findings(), []);
    }
}

#[test]
fn an_engine_with_the_label_decode_computes_prompts_unless_there_is_a_prefill_engine() {
    let endpoint = |host: u8, role: &str| {
        let mut endpoint = PoolEndpoint::new(role.to_owned(), ([10, 0, 0, host], 80).into());
        endpoint.labels.insert(ROLE.to_owned(), role.to_owned());
        Arc::new(endpoint)
    };

    for (prefill_endpoints, only_decodes) in [(vec![], false), (vec![endpoint(2, "prefill")], true)]
    {
        let view = PoolView {
            endpoints: vec![endpoint(1, "decode")],
            prefill_endpoints,
            ..PoolView::default()
        };
        let engines = identified(view, &EngineIdentity::default());
        engines.publish();
        assert_eq!(
            engines.descriptions().borrow()[0].only_decodes,
            only_decodes
        );
    }
}

#[test]
fn engines_with_the_same_fault_share_a_finding() {
    let found = pool(8, &[], &sglang(TransferRole::Decode)).findings();
    assert_eq!(found.len(), 1);
    assert!(
        found[0]
            .seen
            .ends_with("Likewise e2, e3, e4, e5, e6 and 2 more")
    );
    assert!(found[0].fix.contains("--decode"));
}

#[test]
fn a_bootstrap_port_that_differs_is_a_finding() {
    let findings = |port| {
        let labels = [(ROLE, "prefill"), ("sglang.ai/bootstrap-port", port)];
        pool(1, &labels, &sglang(TransferRole::Prefill)).findings()
    };
    assert_eq!(findings("9001"), []);
    assert!(findings("8998")[0].seen.contains("listens at 9001"));
}

#[test]
fn an_ignored_rank_is_a_finding_from_the_first_such_request_until_the_upgrade() {
    let vllm = |version: &str| EngineIdentity {
        kind: EngineKind::Vllm,
        version: Some(version.to_owned()),
        ..EngineIdentity::default()
    };
    let engines = pool(1, &[], &vllm("0.32.0"));
    let engine = Arc::clone(&engines.current().engines[0]);
    assert_eq!(engines.findings(), []);

    engine.sent_without_rank(RankHeaderApiGroup::Responses);
    assert!(engines.findings()[0].fix.contains("0.33.0"));
    engine.identified(vllm("0.33.0"));
    assert_eq!(engines.findings(), []);
}

#[test]
fn several_engines_behind_one_address_are_a_finding_not_endless_restarts() {
    let engines = pool(1, &[], &EngineIdentity::default());
    let engine = Arc::clone(&engines.current().engines[0]);
    for start_ms in [2, 1].repeat(20) {
        let mut sample = EngineMetricsSample::of(Load::default());
        sample.process_start_ms = Some(start_ms);
        engine.sampled(sample);
    }

    assert_eq!(engine.process.lock().run, 4);
    assert!(engines.findings()[0].seen.contains("several engines"));
}

#[test]
fn a_decode_engine_whose_weights_no_prefill_engine_has_is_a_finding() {
    let endpoint = |host: u8| {
        Arc::new(PoolEndpoint::new(
            format!("e{host}"),
            ([10, 0, 0, host], 80).into(),
        ))
    };
    let view = PoolView {
        endpoints: vec![endpoint(1)],
        prefill_endpoints: vec![endpoint(2)],
        ..PoolView::default()
    };
    let engines = identified(view, &EngineIdentity::default());
    let snapshot = engines.current();

    for (reports, expected) in [
        ([("/a", "1"), ("/b", "1")], None),
        (
            [("/a", "1"), ("/a", "2")],
            Some("e2 (path /a, weight version 2)"),
        ),
        ([("/a", "default"), ("/b", "default")], Some("e2 (path /b)")),
    ] {
        for (engine, (path, version)) in snapshot
            .engines
            .iter()
            .chain(&snapshot.prefill)
            .zip(reports)
        {
            let report = serde_json::json!({"model_path": path, "weight_version": version});
            engine.listed(ModelList::read(br#"{"data": [{"id": "m"}]}"#).unwrap());
            engine.take_reported_weights(0, serde_json::from_value(report).ok());
        }

        let findings = engines.findings();
        let closest = findings
            .first()
            .and_then(|finding| finding.seen.split(" is ").nth(1));
        assert_eq!(closest, expected);
    }
}
