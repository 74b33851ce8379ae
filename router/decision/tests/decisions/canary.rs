//! A traffic split chooses once for a conversation, among the targets that have an engine.

use std::collections::BTreeSet;
use std::sync::Arc;

use pool_discovery::{PoolView, Rewrites, Strategy};
use pool_load::Load;
use pool_monitor::EngineMetricsSample;
use router_decision::{PickerSettings, REWRITE_HEADER, RouteRequest, Subset, SubsetEntry};
use serde_json::{Value, json};

use crate::eventually;
use crate::pool::{Picker, chat, pool, post};

const STABLE: &str = "10.0.0.1:8000";
const CANARY: &str = "10.0.0.2:8000";

fn view(weights: &Value, engines: &[&str]) -> PoolView {
    let rewrites: Rewrites = serde_json::from_value(json!({"m": weights})).unwrap();
    let mut view = pool(Strategy::LoadOnly, engines);
    rewrites.apply_to(&mut view);
    view
}

fn splitting(weights: &Value, settings: PickerSettings) -> Picker {
    let picker = Picker::with(view(weights, &[STABLE, CANARY]), &[], settings);
    picker.lists(STABLE, r#"{"id": "v1"}"#);
    picker.lists(CANARY, r#"{"id": "v2"}"#);
    picker
}

async fn target(picker: &Picker, request: RouteRequest) -> String {
    picker.route(request).await.ok().unwrap().model
}

#[tokio::test]
async fn canary_target_is_the_same_for_all_turns_at_every_picker() {
    let pickers =
        [(); 2].map(|()| splitting(&json!({"v1": 1, "v2": 1}), PickerSettings::default()));

    for has_id in [false, true] {
        let mut of_all = BTreeSet::new();
        for conversation in 0..16 {
            let mut messages =
                vec![json!({"role": "user", "content": format!("Hi {conversation}")})];
            let mut targets = BTreeSet::new();

            for turn in 0..4 {
                // With an id, a client may drop early messages.
                let sent = &messages[if has_id { 2 * turn } else { 0 }..];
                let body = json!({"model": "m", "messages": sent, "tools": [{"name": turn}]});
                let mut request = post("/v1/chat/completions", &body.to_string());
                request.request_id = format!("{conversation} {turn}");
                if has_id {
                    request
                        .headers
                        .set("x-session-id", format!("{conversation}"));
                }
                targets.insert(target(&pickers[turn % 2], request).await);

                messages.push(json!({"role": "assistant", "content": "Yes?"}));
                messages.push(json!({"role": "user", "content": "long ".repeat(100 + turn)}));
            }
            assert_eq!(targets.len(), 1);
            of_all.extend(targets);
        }
        assert_eq!(of_all.len(), 2);
    }
}

#[tokio::test]
async fn a_target_gets_its_share_once_an_engine_lists_it() {
    let picker = splitting(
        &json!({"v1": 1, "v3": 1_000_000}),
        PickerSettings::default(),
    );
    assert_eq!(target(&picker, chat()).await, "v1");

    picker.lists(CANARY, r#"{"id": "v3"}"#);
    assert_eq!(target(&picker, chat()).await, "v3");
}

#[tokio::test]
async fn canary_split_leaves_requests_for_other_models_alone() {
    let picker = splitting(&json!({"v1": 1}), PickerSettings::default());
    assert_eq!(
        target(
            &picker,
            post("/generate", r#"{"model": "v2", "text": "a"}"#)
        )
        .await,
        "v2"
    );

    let mut steered = chat();
    steered.headers.set(REWRITE_HEADER, "v2".to_owned());
    assert_eq!(target(&picker, steered).await, "v2");
}

#[tokio::test]
async fn weight_0_gets_only_requests_that_are_tied_to_its_engine() {
    let weights = json!({"v1": 1, "v2": 0});
    let picker = splitting(&weights, PickerSettings::default());
    let mut tied = chat();
    tied.subset = Subset::Only(vec![SubsetEntry::parse(CANARY).unwrap()]);
    assert_eq!(target(&picker, tied).await, "v2");

    picker
        .view
        .send_replace(Arc::new(view(&weights, &[CANARY])));
    assert!(picker.route(chat()).await.is_err());
}

#[tokio::test]
async fn queued_request_changes_its_canary_target_when_the_engine_leaves() {
    let weights = json!({"v1": 1, "v2": 1_000_000});
    let mut settings = PickerSettings::default();
    settings.flow_control.enabled = true;
    let picker = splitting(&weights, settings);
    picker.sampled(&EngineMetricsSample::of(Load {
        waiting: 50,
        running: 256,
        kv_usage: 1.0,
        ..Load::default()
    }));

    let leaving = async {
        eventually("queued request", || !picker.decider.queued().is_empty()).await;
        picker
            .view
            .send_replace(Arc::new(view(&weights, &[STABLE])));
        picker.engines.current();

        let waits_for_v1 = || {
            picker
                .decider
                .queued()
                .iter()
                .any(|queued| queued.model == "v1")
        };
        eventually("wait for the other target", waits_for_v1).await;
        picker.sampled(&EngineMetricsSample::of(Load::default()));
    };
    let (target, ()) = tokio::join!(target(&picker, chat()), leaving);
    assert_eq!(target, "v1");
}
