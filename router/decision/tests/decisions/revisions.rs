//! No KV cache passes between engines with different weights.

use std::sync::Arc;

use common_engine::{EngineIdentity, EngineKind, WeightsRevision};
use pool_discovery::{PoolEndpoint, PoolView, Strategy};
use pool_load::Load;
use pool_monitor::{Engine, EngineMetricsSample};
use router_decision::{PREFILL_HEADER, PickerSettings, Routed};

use crate::pool::{Picker, chat, pool};

/// An engine's revision label, which may be empty, and its model's path.
pub(crate) type Weights = (&'static str, &'static str);

pub(crate) const OLD: Weights = ("old", "/m");
pub(crate) const NEW: Weights = ("new", "/m");
pub(crate) const HERE: Weights = ("", "/here");
pub(crate) const THERE: Weights = ("", "/there");

/// The engines at `10.0.NETWORK.1:8000` and the following addresses.
pub(crate) fn endpoints(network: u8, role: &str, weights: &[Weights]) -> Vec<Arc<PoolEndpoint>> {
    let mut endpoints = Vec::new();
    for (host, &(label, root)) in (1_u8..).zip(weights) {
        let address = ([10, 0, network, host], 8000).into();
        let mut endpoint = PoolEndpoint::new(format!("{role}-{host}"), address);
        for (name, value) in [
            ("llm-d.ai/role", role),
            (WeightsRevision::LABEL, label),
            ("root", root),
        ] {
            if !value.is_empty() {
                endpoint.labels.insert(name.to_owned(), value.to_owned());
            }
        }
        endpoints.push(Arc::new(endpoint));
    }
    endpoints
}

pub(crate) fn list_roots(picker: &Picker, kind: EngineKind) {
    for engine in picker.engines.current().all() {
        let root = &engine.endpoint.labels["root"];
        picker.lists(
            &engine.to_string(),
            &format!(r#"{{"id":"m","root":"{root}","owned_by":"{kind}"}}"#),
        );
    }
}

fn fleet(kind: EngineKind, transfers_kv: bool, prefill: &[Weights], decode: &[Weights]) -> Picker {
    let view = PoolView {
        endpoints: endpoints(0, "decode", decode),
        prefill_endpoints: endpoints(1, "prefill", prefill),
        ..pool(Strategy::LoadOnly, &[])
    };
    let settings = PickerSettings {
        transfers_kv,
        always_prefill: true,
        choices: 4,
        ..PickerSettings::default()
    };
    let picker = Picker::with(view, &[], settings);

    picker.sampled(&EngineMetricsSample::of(Load::default()));
    list_roots(&picker, kind);
    picker
}

fn prefill_engine(picker: &Picker, routed: &Routed) -> Option<Arc<Engine>> {
    let mut headers = routed.set_headers.iter();
    let (_, address) = headers.find(|(name, _)| *name == PREFILL_HEADER)?;
    Some(picker.engine(address))
}

/// The requests stay in flight, so that they spread over the engines.
async fn assert_pairs_match(picker: &Picker) {
    let mut open = Vec::new();
    for _ in 0..20 {
        let routed = picker.route(chat()).await.unwrap();
        let prefill = prefill_engine(picker, &routed).expect("a pair");
        assert_eq!(routed.endpoints[0].weights(), prefill.weights());

        // Envoy names the same prefill engine to every fallback.
        if routed.transfers.is_none() {
            for fallback in &routed.endpoints {
                assert_eq!(fallback.weights(), prefill.weights());
            }
        }
        open.push(routed);
    }
    drop(open);
}

#[tokio::test]
async fn prefill_and_decode_engines_are_paired_by_revision() {
    for kind in [EngineKind::Vllm, EngineKind::Sglang] {
        for transfers_kv in [false, true] {
            for [old, new] in [[OLD, NEW], [HERE, THERE], [("", "/m"), NEW]] {
                let picker = fleet(kind, transfers_kv, &[old, new], &[new, old, old, old]);
                assert_pairs_match(&picker).await;
            }
        }
    }
}

#[tokio::test]
async fn the_only_engine_of_a_revision_is_found_in_a_large_pool() {
    let with_one = |many, one| [vec![many; 100], vec![one]].concat();
    for (kind, prefill, decode) in [
        (EngineKind::Vllm, with_one(OLD, NEW), vec![NEW]),
        (EngineKind::Sglang, with_one(HERE, THERE), vec![THERE]),
        (EngineKind::Sglang, vec![NEW], with_one(OLD, NEW)),
    ] {
        assert_pairs_match(&fleet(kind, false, &prefill, &decode)).await;
    }
}

#[tokio::test]
async fn engines_with_different_paths_are_paired_only_under_an_equal_label() {
    for transfers_kv in [false, true] {
        for (prefill, decode, is_paired) in [
            (HERE, THERE, false),
            (HERE, NEW, false),
            (("new", "/here"), NEW, true),
            (OLD, NEW, false),
        ] {
            let vllm = fleet(EngineKind::Vllm, transfers_kv, &[prefill], &[decode]);
            let routed = vllm.route(chat()).await.unwrap();
            assert_eq!(prefill_engine(&vllm, &routed).is_some(), is_paired);

            let sglang = fleet(EngineKind::Sglang, transfers_kv, &[prefill], &[decode]);
            assert_eq!(sglang.route(chat()).await.is_ok(), is_paired);
        }
    }
}

#[tokio::test]
async fn a_decode_engine_that_joins_waits_for_its_first_check() {
    let picker = fleet(EngineKind::Sglang, true, &[HERE], &[HERE, THERE]);
    for address in ["10.0.0.1:8000", "10.0.1.1:8000"] {
        picker.engine(address).identified(EngineIdentity::default());
    }
    assert_pairs_match(&picker).await;
}

#[tokio::test]
async fn changed_revision_label_ends_the_prefill_pairing() {
    let picker = fleet(EngineKind::Vllm, false, &[OLD], &[OLD]);
    picker
        .view
        .send_modify(|view| Arc::make_mut(view).endpoints = endpoints(0, "decode", &[NEW]));

    let routed = picker.route(chat()).await.unwrap();
    assert_eq!(prefill_engine(&picker, &routed), None);
}
