//! A picture that is named by its `uuid` alone goes to an engine that has received it.

use common_live::LiveViewHub;
use pool_discovery::{PoolView, Strategy};
use router_decision::{End, PickerSettings, RequestEvent, RouteRequest};
use serde_json::{Value, json};

use crate::live_view::{hear_each_other, joined};
use crate::pool::{Picker, pool, post};
use crate::within;

fn engines(count: u8) -> PoolView {
    let addresses = Vec::from_iter((1..=count).map(|host| format!("10.0.0.{host}:8000")));
    pool(
        Strategy::LoadOnly,
        &Vec::from_iter(addresses.iter().map(String::as_str)),
    )
}

fn question(uuid: &str, image_url: &Value) -> RouteRequest {
    let content = json!([
        {"type": "text", "text": "uuid"},
        {"type": "image_url", "image_url": image_url, "uuid": uuid},
    ]);
    let body = json!({"model": "m", "messages": [{"role": "user", "content": content}]});
    post("/v1/chat/completions", &body.to_string())
}

/// Sends the picture itself, and returns the engine that has answered.
async fn upload(picker: &Picker, uuid: &str) -> String {
    let request = question(uuid, &json!({"url": "data:image/png;base64,AAAA"}));
    let mut routed = picker.route(request).await.unwrap();
    routed.observer.on(RequestEvent::Responded(200));
    routed.observer.on(RequestEvent::Progressed);
    routed.observer.finished(End::Complete, None);
    routed.endpoints[0].to_string()
}

#[tokio::test]
async fn multimodal_uuid_routes_to_the_engine_of_its_latest_upload_despite_load() {
    for count in [4, 100] {
        let picker = Picker::new(engines(count), &[]);
        let mut open = Vec::new();

        for uuid in ["a", "b", "a", "a"] {
            let recipient = upload(&picker, uuid).await;
            for omitted in [
                Value::Null,
                json!({}),
                json!({"url": null, "detail": "auto"}),
            ] {
                let routed = picker.route(question(uuid, &omitted)).await.unwrap();
                assert_eq!(routed.endpoints, [picker.engine(&recipient)]);
                open.push(routed);
            }
        }
        drop(open);

        assert!(
            picker
                .route(question("unknown", &Value::Null))
                .await
                .is_ok()
        );
    }
}

#[tokio::test]
async fn multimodal_uuid_location_reaches_other_pickers_including_later_ones() {
    let hub = LiveViewHub::new(drop);
    let settings = PickerSettings {
        choices: 2,
        ..PickerSettings::default()
    };
    let first = joined(&hub, engines(4), settings.clone());
    let before = upload(&first, "before").await;

    let pickers = [first, joined(&hub, engines(4), settings)];
    hear_each_other(&pickers).await;
    let after = upload(&pickers[0], "after").await;

    // A picker that knows the recipient names no fallback.
    let other = &pickers[1];
    for (uuid, recipient) in [("before", before), ("after", after)] {
        let expected = [other.engine(&recipient)];
        within("news", async {
            while other
                .route(question(uuid, &Value::Null))
                .await
                .unwrap()
                .endpoints
                != expected
            {
                tokio::time::sleep(router_cost::UPDATE_INTERVAL).await;
            }
        })
        .await;
    }
}
