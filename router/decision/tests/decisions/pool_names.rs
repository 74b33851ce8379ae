//! What a name means at one engine depends on the models of the whole pool.

use std::sync::Arc;
use std::time::Duration;

use common_openai::RefusedKind;
use pool_discovery::Strategy;
use pool_monitor::AdapterCommandRecord;
use router_decision::{PickerSettings, Subset, SubsetEntry};
use tokio::time::sleep;

use crate::pool::{Picker, pool, post};

const ENGINES: [&str; 2] = ["10.0.0.1:8000", "10.0.0.2:8000"];
const PATH: &str = "/v1/completions";

/// The engine has the base model, and an adapter with this name and path.
fn list(picker: &Picker, address: &str, owner: &str, base: &str, (name, path): (&str, &str)) {
    let base_model = format!(r#"{{"id": "{base}", "owned_by": "{owner}"}}"#);
    let adapter = format!(r#"{{"id": "{name}", "root": "{path}", "parent": "{base}"}}"#);
    picker.lists(address, &format!("{base_model}, {adapter}"));
    picker.engine(address).identified(Default::default());
}

fn chat_and_code(owner: &str, chats_adapter: &str) -> Picker {
    let picker = Picker::new(pool(Strategy::LoadOnly, &ENGINES), &[]);
    list(&picker, ENGINES[0], owner, "chat", (chats_adapter, "/a"));
    list(&picker, ENGINES[1], owner, "code", ("lint", "/b"));
    picker
}

async fn refusal(picker: &Picker, model: &str) -> Option<RefusedKind> {
    let body = format!(r#"{{"model":"{model}","prompt":"x"}}"#);
    let routed = picker.route(post(PATH, &body)).await;
    routed.err().map(|refused| refused.kind)
}

#[tokio::test]
async fn base_model_wins_over_an_adapter_of_its_name() {
    for owner in ["vllm", "sglang"] {
        let picker = chat_and_code(owner, "code");

        for number in 0..20 {
            let body = format!(r#"{{"model":"code","prompt":"{number}"}}"#);
            let routed = picker.route(post(PATH, &body)).await.unwrap();
            let endpoints = Vec::from_iter(routed.endpoints.iter().map(ToString::to_string));
            assert_eq!(endpoints, [ENGINES[1]], "{owner}");
        }
        let qualified = post(PATH, r#"{"model":"chat:code"}"#);
        assert_eq!(picker.first(qualified).await, ENGINES[0], "{owner}");
    }
}

#[tokio::test]
async fn another_engines_base_model_is_no_adapter_at_sglang() {
    let picker = chat_and_code("sglang", "sql");

    for model in ["chat", "chat:sql"] {
        let mut request = post(PATH, &format!(r#"{{"model":"{model}"}}"#));
        request.subset = Subset::Only(vec![SubsetEntry::parse(ENGINES[1]).unwrap()]);
        assert!(picker.route(request).await.is_err(), "{model}");
    }
}

#[tokio::test]
async fn request_without_a_name_is_refused_by_vllms_of_two_models() {
    for chats_adapter in ["sql", "code"] {
        let picker = chat_and_code("vllm", chats_adapter);

        assert_eq!(refusal(&picker, "").await, Some(RefusedKind::UnusableModel));
    }
}

#[tokio::test(start_paused = true)]
async fn model_that_has_left_counts_for_ten_minutes() {
    let picker = chat_and_code("sglang", "sql");
    let view = pool(Strategy::LoadOnly, &ENGINES[1..]);
    picker.view.send_replace(Arc::new(view));

    for model in ["", "default"] {
        let kind = refusal(&picker, model).await;
        assert_eq!(kind, Some(RefusedKind::UnusableModel), "{model}");
    }
    let kind = refusal(&picker, "chat:sql").await;
    assert_eq!(kind, Some(RefusedKind::NoEndpoint));

    sleep(Duration::from_secs(601)).await;
    assert_eq!(refusal(&picker, "").await, None);
}

#[tokio::test]
async fn request_without_a_name_is_refused_if_several_models_are_configured() {
    for (names, expected) in [
        (&["/models/chat"][..], None),
        (&["chat", "code"][..], Some(RefusedKind::UnusableModel)),
    ] {
        let own_name = |name: &&str| ((*name).to_owned(), (*name).to_owned());
        let settings = PickerSettings {
            model_aliases: names.iter().map(own_name).collect(),
            ..PickerSettings::default()
        };
        let picker = Picker::with(pool(Strategy::LoadOnly, &ENGINES[..1]), &[], settings);
        list(&picker, ENGINES[0], "sglang", "chat", ("sql", "/a"));

        assert_eq!(refusal(&picker, "").await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn engine_that_has_started_with_replaced_weights_does_not_serve_the_adapter() {
    for owner in ["vllm", "sglang"] {
        let picker = Picker::new(pool(Strategy::LoadOnly, &ENGINES), &[]);
        list(&picker, ENGINES[0], owner, "q", ("sql", "/v1"));
        list(&picker, ENGINES[1], owner, "q", ("sql", "/v2"));
        picker.engines.take_adapter_record(AdapterCommandRecord {
            name: "sql".to_owned(),
            base_model: "q".to_owned(),
            path: Some("/v2".to_owned()),
            ..AdapterCommandRecord::default()
        });
        picker.engines.confirm_adapters();

        let view = pool(Strategy::LoadOnly, &ENGINES[..1]);
        picker.view.send_replace(Arc::new(view));
        for model in ["sql", "q:sql"] {
            let kind = refusal(&picker, model).await;
            assert_eq!(kind, Some(RefusedKind::NoEndpoint), "{owner}, {model}");
        }
        assert_eq!(refusal(&picker, "q").await, None);

        // An operator tries other weights at this engine.
        list(&picker, ENGINES[0], owner, "q", ("sql", "/v3"));
        assert_eq!(refusal(&picker, "sql").await, None, "{owner}");
    }
}
