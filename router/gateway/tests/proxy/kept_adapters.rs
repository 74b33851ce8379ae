//! Engines that join get the adapters that were loaded through a picker.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use http::Request;
use pool_monitor::{AdapterCommandRecord, Engine};
use serde_json::{Value, json};

use crate::fleet::{Site, eventually};
use crate::world::{PATIENCE, ReceivedRequest, TestEngine};

const LOAD: &str = "/v1/load_lora_adapter";
const UNLOAD: &str = "/v1/unload_lora_adapter";
const SQL: &str = r#"{"lora_name":"sql","lora_path":"/sql","is_3d_lora_weight":true}"#;

async fn vllm(base_model: &'static str) -> TestEngine {
    let has_adapter = Arc::new(AtomicBool::new(false));
    TestEngine::start("", move |mut asked: ReceivedRequest| {
        if asked.head.starts_with("POST") {
            has_adapter.store(asked.head.contains(LOAD), Relaxed);
        }

        let mut models = vec![json!({"id": base_model, "owned_by": "vllm"})];
        if has_adapter.load(Relaxed) {
            models.push(json!({"id": "sql", "root": "/sql", "parent": base_model}));
        }
        let status = if asked.head.contains(" /v1/") {
            200
        } else {
            404
        };
        let list = json!({"data": models}).to_string();
        async move { asked.answer(status, "connection: close\r\n", &list).await }
    })
    .await
}

fn loads(engine: &TestEngine) -> Vec<Value> {
    let asked = engine.asked.lock().unwrap();
    let loads = asked.iter().filter(|(head, _)| head.contains(LOAD));
    loads.map(|(_, body)| body.parse().unwrap()).collect()
}

/// Returns whether the adapter is kept afterwards.
async fn administer(site: &Site, path: &str, selector: &str) -> bool {
    let engines = &site.gateway.engines;
    let selection = engines.select(selector, |_| true).unwrap();
    let request = |_: &Engine| Ok(Request::post(path).body(SQL.into()).unwrap());
    assert!(
        engines
            .administer(selection, request, PATIENCE)
            .await
            .is_ok()
    );

    let records = engines.adapter_records(&mut 0);
    records.iter().any(|record| record.path.is_some())
}

#[tokio::test]
async fn kept_adapter_is_loaded_on_new_engines_of_its_base_model_only_if_listed() {
    let first = vllm("q").await;
    let operated = Site::start().await;
    operated.list(&[first.address], &[]).await;
    administer(&operated, LOAD, "all").await;

    let site = Site::start().await;
    let engines = &site.gateway.engines;
    let record = Arc::unwrap_or_clone(operated.gateway.engines.adapter_records(&mut 0).remove(0));
    engines.take_adapter_record(AdapterCommandRecord {
        name: "never-loaded".to_owned(),
        ..record.clone()
    });
    engines.take_adapter_record(record);

    let new = vllm("q").await;
    let other = vllm("other").await;
    site.list(&[first.address, new.address, other.address], &[])
        .await;
    eventually(async || engines.listing("sql").len() >= 2).await;

    assert_eq!(loads(&new), [SQL.parse::<Value>().unwrap()]);
    assert_eq!(loads(&first).len(), 1);
    assert!(loads(&other).is_empty());
}

#[tokio::test]
async fn an_adapter_is_kept_from_a_load_for_its_model_until_its_last_unload() {
    let engines = [vllm("q").await, vllm("q").await];
    let addresses = engines.each_ref().map(|engine| engine.address);
    let site = Site::start().await;
    site.list(&addresses, &[]).await;
    let [first, second] = addresses.map(|address| address.to_string());

    assert!(!administer(&site, LOAD, &first).await);
    assert!(administer(&site, LOAD, "model=q").await);
    assert!(administer(&site, UNLOAD, &first).await);
    assert!(!administer(&site, UNLOAD, &second).await);
}
