//! The name of a LoRA adapter, for the front ends that send one body to all fallbacks.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use common_openai::RefusedKind;
use pool_discovery::Strategy;
use pool_monitor::AdapterCommandRecord;
use router_decision::{PickerSettings, Routed, Scorers};
use serde_json::Value;
use tokio::time::sleep;

use crate::in_process::OwnScorer;
use crate::pool::{Picker, patient, pool, post};

const VLLM: [&str; 3] = ["10.0.0.1:8000", "10.0.0.2:8000", "10.0.0.3:8000"];
const SGLANG: [&str; 3] = ["10.0.1.1:8000", "10.0.1.2:8000", "10.0.1.3:8000"];
const CHAT: &str = "/v1/chat/completions";
const SQL: &str = r#"{"model":"sql","messages":[]}"#;

fn list_adapter(picker: &Picker, addresses: &[&str], owner: &str) {
    let models = format!(r#"{{"id": "q", "owned_by": "{owner}"}}, {{"id": "sql", "parent": "q"}}"#);
    for address in addresses {
        picker.lists(address, &models);
    }
}

fn unload_from(base_model: &str, age: Duration) -> AdapterCommandRecord {
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    AdapterCommandRecord {
        version: time.saturating_sub(age).as_millis() as u64,
        name: "sql".to_owned(),
        base_model: base_model.to_owned(),
        ..AdapterCommandRecord::default()
    }
}

fn mixed_pool() -> Picker {
    let mut settings = PickerSettings {
        choices: 3,
        ..PickerSettings::default()
    };
    // Otherwise an adapter would stay at the engine of its first request.
    settings.policy.adapter_load_ms = 0;
    let view = pool(Strategy::LoadOnly, &[VLLM, SGLANG].concat());
    let picker = Picker::with(view, &[], settings);

    list_adapter(&picker, &VLLM, "vllm");
    list_adapter(&picker, &SGLANG, "sglang");
    picker
}

/// Enough chats for every engine to be chosen.
async fn route_chats(picker: &Picker, path: &str) -> Vec<Routed> {
    let mut open = Vec::new();
    for number in 0..40 {
        let chat =
            format!(r#"{{"model":"sql","messages":[{{"role":"user","content":"{number}"}}]}}"#);
        open.push(picker.route(post(path, &chat)).await.unwrap());
    }
    open
}

#[tokio::test]
async fn adapter_request_gets_all_its_fallbacks_of_the_first_engines_kind() {
    let picker = mixed_pool();

    let open = route_chats(&picker, CHAT).await;

    let mut sent_models = Vec::new();
    for routed in &open {
        let body = routed.body.as_deref().unwrap_or(SQL.as_bytes());
        let sent = serde_json::from_slice::<Value>(body).unwrap()["model"].clone();
        let mut endpoints = Vec::from_iter(routed.endpoints.iter().map(ToString::to_string));
        endpoints.sort();

        assert_eq!(endpoints, if sent == "q:sql" { SGLANG } else { VLLM });
        assert_eq!(routed.model, "sql");
        sent_models.push(sent);
    }
    assert!(sent_models.contains(&"sql".into()) && sent_models.contains(&"q:sql".into()));
}

#[tokio::test]
async fn adapter_request_for_vllm_has_sglangs_field_only_if_envoy_may_fall_back_on_sglang() {
    for (other_kind, expected) in [("sglang", Value::from("sql")), ("vllm", Value::Null)] {
        let settings = PickerSettings {
            is_behind_envoy: true,
            ..PickerSettings::default()
        };
        let picker = Picker::with(pool(Strategy::LoadOnly, &VLLM[..2]), &[], settings);
        list_adapter(&picker, &VLLM[..1], "vllm");
        picker.lists(
            VLLM[1],
            &format!(r#"{{"id": "q", "owned_by": "{other_kind}"}}"#),
        );

        let routed = picker.route(post(CHAT, SQL)).await.unwrap();

        let body = routed.body.as_deref().unwrap_or(SQL.as_bytes());
        let sent: Value = serde_json::from_slice(body).unwrap();
        assert_eq!(sent["model"], "sql");
        assert_eq!(sent["lora_path"], expected);
    }
}

#[tokio::test]
async fn adapter_request_avoids_sglang_behind_a_proxy_that_keeps_the_body() {
    let picker = mixed_pool();

    let open = route_chats(&picker, "").await;

    let mut endpoints = open.iter().flat_map(|routed| &routed.endpoints);
    assert!(endpoints.all(|engine| VLLM.contains(&engine.to_string().as_str())));
}

#[tokio::test]
async fn adapter_request_avoids_an_engine_that_has_not_answered_yet() {
    let picker = Picker::new(pool(Strategy::LoadOnly, &[VLLM[0], SGLANG[0]]), &[]);
    // A list is awaited only by a monitor that has been started.
    drop(Arc::clone(&picker.engines).run());
    list_adapter(&picker, &VLLM[..1], "vllm");

    let open = route_chats(&picker, CHAT).await;

    assert!(
        open.iter()
            .all(|routed| routed.endpoints[0].to_string() == VLLM[0])
    );
}

#[tokio::test]
async fn adapter_request_that_sglang_cannot_serve_reaches_no_other_model() {
    let picker = Picker::new(pool(Strategy::LoadOnly, &[VLLM[0], SGLANG[0]]), &[]);
    list_adapter(&picker, &SGLANG[..1], "sglang");
    picker.lists(VLLM[0], r#"{"id": "other", "owned_by": "llamacpp"}"#);

    let routed = picker.route(post("/v1/responses", SQL)).await;

    assert_eq!(routed.err().unwrap().kind, RefusedKind::UnusableModel);
}

#[tokio::test(start_paused = true)]
async fn scorer_is_asked_for_the_adapters_blocks_at_sglang() {
    let scorer = OwnScorer::with_events();
    let scorers = Scorers::in_process(Arc::clone(&scorer) as _, &patient());
    let view = pool(Strategy::Tracking(Default::default()), &SGLANG);
    let picker = Picker::asking(view, scorers, patient());
    list_adapter(&picker, &SGLANG, "sglang");

    picker.first(post(CHAT, SQL)).await;

    assert_eq!(scorer.last_query().lora.as_deref(), Some("sql"));
}

#[tokio::test(start_paused = true)]
async fn adapter_that_is_unloaded_while_its_request_is_scored_is_refused() {
    let scorer = OwnScorer::with_events();
    scorer.stays_silent();
    let scorers = Scorers::in_process(scorer, &PickerSettings::default());
    let view = pool(Strategy::Tracking(Default::default()), &SGLANG[..1]);
    let picker = Picker::asking(view, scorers, PickerSettings::default());
    list_adapter(&picker, &SGLANG[..1], "sglang");
    picker.engine(SGLANG[0]).identified(Default::default());

    let unload = async {
        sleep(Duration::from_millis(1)).await;
        picker
            .engines
            .take_adapter_record(unload_from("q", Duration::ZERO));
        picker.lists(SGLANG[0], r#"{"id": "q", "owned_by": "sglang"}"#);
    };
    let (routed, ()) = tokio::join!(picker.route(post(CHAT, SQL)), unload);

    assert_eq!(routed.err().unwrap().kind, RefusedKind::UnknownModel);
}

#[tokio::test(start_paused = true)]
async fn another_pickers_unload_overrules_sglangs_list_until_that_is_newer() {
    let picker = Picker::new(pool(Strategy::LoadOnly, &SGLANG[..1]), &[]);
    list_adapter(&picker, &SGLANG[..1], "sglang");

    picker
        .engines
        .take_adapter_record(unload_from("q", Duration::ZERO));
    let at_once = picker.route(post(CHAT, SQL)).await;
    sleep(Duration::from_secs(4)).await;
    let still_listed = picker.route(post(CHAT, SQL)).await;

    assert_eq!(at_once.err().unwrap().kind, RefusedKind::UnknownModel);
    assert_eq!(still_listed.unwrap().engine_model.unwrap(), "q:sql");
}

#[tokio::test]
async fn adapter_of_one_base_model_does_not_answer_for_another() {
    let picker = Picker::new(pool(Strategy::LoadOnly, &SGLANG), &[]);
    let other = r#"{"id": "other", "owned_by": "sglang"}, {"id": "lint", "parent": "other"}"#;
    picker.lists(SGLANG[0], other);
    list_adapter(&picker, &SGLANG[1..], "sglang");
    for address in SGLANG {
        picker.engine(address).identified(Default::default());
    }

    for number in 0..20 {
        let chat = format!(r#"{{"model":"other:sql","prompt":"{number}"}}"#);
        assert_eq!(picker.first(post(CHAT, &chat)).await, SGLANG[0]);
    }
}

#[tokio::test]
async fn unload_that_is_old_or_of_another_base_model_does_not_overrule_a_list() {
    for unload in [
        unload_from("q", Duration::from_secs(60)),
        unload_from("other", Duration::ZERO),
    ] {
        let picker = Picker::new(pool(Strategy::LoadOnly, &SGLANG[..1]), &[]);
        list_adapter(&picker, &SGLANG[..1], "sglang");

        picker.engines.take_adapter_record(unload);

        assert_eq!(picker.first(post(CHAT, SQL)).await, SGLANG[0]);
    }
}

#[tokio::test]
async fn request_without_a_name_or_for_default_needs_a_pool_with_one_base_model() {
    for body in ["{}", r#"{"model":"default"}"#, r#"{"model":"default:sql"}"#] {
        let picker = Picker::new(pool(Strategy::LoadOnly, &SGLANG), &[]);
        list_adapter(&picker, &SGLANG, "sglang");
        assert!(picker.route(post(CHAT, body)).await.is_ok(), "{body}");

        picker.lists(SGLANG[0], r#"{"id": "other", "owned_by": "sglang"}"#);
        for address in SGLANG {
            picker.engine(address).identified(Default::default());
        }
        let refused = picker.route(post(CHAT, body)).await.err().unwrap();
        assert_eq!(refused.kind, RefusedKind::UnusableModel, "{body}");
    }
}

#[tokio::test]
async fn lora_path_does_not_let_an_adapter_answer_for_another_base_model() {
    let picker = Picker::new(pool(Strategy::LoadOnly, &SGLANG[..1]), &[]);
    list_adapter(&picker, &SGLANG[..1], "sglang");

    let routed = picker
        .route(post(CHAT, r#"{"model":"other:sql","lora_path":"sql"}"#))
        .await;

    assert!(routed.is_err());
}

fn behind_envoy() -> PickerSettings {
    PickerSettings {
        is_behind_envoy: true,
        choices: 3,
        ..PickerSettings::default()
    }
}

async fn envoys_destinations(picker: &Picker) -> Vec<String> {
    let mut routed = picker.route(post(CHAT, SQL)).await.unwrap();
    routed.fix_destinations(3);
    routed.endpoints.iter().map(ToString::to_string).collect()
}

#[tokio::test]
async fn envoy_retries_at_the_same_engine_if_another_would_answer_with_its_own_model() {
    for (other_kind, tries) in [("sglang", 10), ("vllm", 1)] {
        let picker = Picker::with(pool(Strategy::LoadOnly, &SGLANG[..2]), &[], behind_envoy());
        list_adapter(&picker, &SGLANG[..1], "sglang");
        picker.lists(
            SGLANG[1],
            &format!(r#"{{"id": "other", "owned_by": "{other_kind}"}}"#),
        );

        assert_eq!(envoys_destinations(&picker).await, vec![SGLANG[0]; tries]);
    }
}
