//! Rewrites, and the other model names that no engine lists.

use std::sync::Arc;

use pool_discovery::{HOP_HEADER, Rewrites};
use router_decision::PickerSettings;
use serde_json::Value;

use crate::fleet::Site;
use crate::guard::keys;
use crate::peers::CHAT;
use crate::world::{ReceivedRequest, TestEngine};
use crate::{busy, cut, good};

const BODY: &str = r#"{"model":"chat"}"#;

fn prefer_v2(site: &Site) {
    let rewrites: Rewrites =
        serde_json::from_str(r#"{"chat": {"v1": 1, "v2": 4000000000}}"#).unwrap();
    site.views
        .send_modify(|view| rewrites.apply_to(Arc::make_mut(view)));
}

async fn listed(site: &Site, headers: &str) -> Vec<Value> {
    let answer = site.gateway.ask("GET /v1/models", headers, "").await;
    let list: Value = answer.split_once("\r\n\r\n").unwrap().1.parse().unwrap();
    let models = list["data"].as_array().unwrap();
    models.iter().map(|model| model["id"].clone()).collect()
}

#[tokio::test]
async fn a_request_leaves_a_canary_that_dies_but_not_one_that_is_busy() {
    let stable = TestEngine::start("v1", good).await;
    for (canary, expected) in [
        (TestEngine::start("v2", cut).await, "good"),
        (TestEngine::start("v2", busy).await, "busy"),
    ] {
        let site = Site::start().await;
        site.list(&[stable.address, canary.address], &[]).await;
        prefer_v2(&site);

        let answer = site.gateway.ask(CHAT, "", BODY).await;
        assert!(answer.contains(expected), "{answer}");
        assert_eq!(canary.count(), 1);
    }
    assert_eq!(stable.asked.lock().unwrap()[0].1, r#"{"model":"v1"}"#);
}

#[tokio::test]
async fn a_key_for_a_rewrite_reaches_its_target_at_a_peer() {
    let engine = TestEngine::start("v2", good).await;
    let peer = Site::start().await;
    peer.list(&[engine.address], &[]).await;
    let site = Site::with_keys(PickerSettings::default(), keys("ann models=chat")).await;
    site.list(&[], &[("peer", peer.address())]).await;
    prefer_v2(&site);

    let key = "x-api-key: ann\r\n";
    let answer = site.gateway.ask(CHAT, key, BODY).await;
    assert!(answer.contains("good"), "{answer}");
    assert_eq!(listed(&site, key).await, ["chat"]);
}

#[tokio::test]
async fn configured_model_without_engines_is_listed_and_gets_503() {
    let names = [("zero", "zero"), ("org/v1", "org/v1"), ("v1", "org/v1")];
    let site = Site::with(PickerSettings {
        model_names: names
            .map(|(name, model)| (name.to_owned(), model.to_owned()))
            .into(),
        ..PickerSettings::default()
    })
    .await;
    let refusing = |mut asked: ReceivedRequest| async move {
        asked.answer(404, "connection: close\r\n", "{}").await
    };
    let engine = TestEngine::start("v1", refusing).await;
    site.list(&[engine.address], &[]).await;
    site.gateway.engines.asked().await;
    prefer_v2(&site);

    assert_eq!(listed(&site, "").await, ["v1", "chat", "zero"]);
    assert_eq!(listed(&site, &format!("{HOP_HEADER}: 0\r\n")).await, ["v1"]);
    for (model, status) in [("zero", "503"), ("org/v1", "404"), ("unknown", "404")] {
        let answer = site
            .gateway
            .ask(CHAT, "", &format!(r#"{{"model":"{model}"}}"#))
            .await;
        assert_eq!(&answer[9..12], status, "{model}");
    }

    let form = "content-type: application/x-www-form-urlencoded\r\n";
    let answer = site
        .gateway
        .ask("POST /v1/audio/transcriptions", form, "model=zero")
        .await;
    assert_eq!(&answer[9..12], "503");
}
