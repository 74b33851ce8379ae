//! A tenant's prompt reaches no engine that is known to drop its salt.

use common_engine::{EngineIdentity, EngineKind};
use common_openai::RefusedKind;
use pool_discovery::Strategy;
use router_decision::{ISOLATION_HEADER, ISOLATION_TENANT};

use crate::pool::{Picker, pool, post};

const OLD: &str = "10.0.0.1:8000";
const NEW: &str = "10.0.0.2:8000";

fn sglangs(addresses: &[&str]) -> Picker {
    let picker = Picker::new(pool(Strategy::LoadOnly, addresses), &[]);

    for (address, version) in addresses.iter().zip(["0.5.23", "1.0.1"]) {
        picker.lists(address, r#"{"id": "m", "owned_by": "sglang"}"#);
        picker.engine(address).identified(EngineIdentity {
            kind: EngineKind::Sglang,
            version: Some(version.to_owned()),
            ..EngineIdentity::default()
        });
    }
    picker
}

fn of_tenant(path: &str) -> router_decision::RouteRequest {
    let mut request = post(path, r#"{"model":"m"}"#);
    request
        .headers
        .set(ISOLATION_HEADER, ISOLATION_TENANT.to_owned());
    request
}

#[tokio::test]
async fn tenant_avoids_an_engine_whose_release_drops_the_salt_on_its_route() {
    let picker = sglangs(&[OLD, NEW]);

    for _ in 0..20 {
        assert_eq!(picker.first(of_tenant("/v1/messages")).await, NEW);
    }
}

#[tokio::test]
async fn tenant_is_refused_only_the_route_on_which_all_engines_drop_the_salt() {
    let picker = sglangs(&[OLD]);

    let refused = picker.route(of_tenant("/v1/messages")).await.err().unwrap();
    assert_eq!(refused.kind, RefusedKind::Forbidden);
    assert!(refused.message.contains("`gateway.tenant_isolation`"));

    assert_eq!(picker.first(of_tenant("/v1/chat/completions")).await, OLD);
    assert_eq!(
        picker.first(post("/v1/messages", r#"{"model":"m"}"#)).await,
        OLD
    );
}
