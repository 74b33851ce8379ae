//! LMCache does not tell LoRA adapters apart.

use common_openai::RefusedKind;
use pool_discovery::Strategy;
use pool_monitor::EngineMetricsSample;
use serde_json::{Value, json};

use crate::pool::{Picker, pool, post};

const WITH_LMCACHE: &str = "10.0.0.1:8000";
const PLAIN: &str = "10.0.0.2:8000";

fn engines(addresses: &[&str]) -> Picker {
    let picker = Picker::new(pool(Strategy::LoadOnly, addresses), &[]);

    for address in addresses {
        let models = r#"{"id": "m", "owned_by": "vllm"}, {"id": "sql", "parent": "m"}"#;
        picker.lists(address, models);

        let mut metrics = "vllm:num_requests_running 0\nvllm:num_requests_waiting 0\n".to_owned();
        if *address == WITH_LMCACHE {
            metrics += "vllm:lmcache_mp_lookup_duration_seconds_count 0\n";
        }
        let sample = EngineMetricsSample::parse(&metrics).unwrap();
        picker.engine(address).sampled(sample);
    }
    picker
}

fn completion(model: &str, salt: Value) -> router_decision::RouteRequest {
    let mut body = json!({"model": model, "prompt": "Hi"});
    body["cache_salt"] = salt;
    post("/v1/completions", &body.to_string())
}

#[tokio::test]
async fn adapter_without_a_salt_avoids_the_engines_with_lmcache() {
    let picker = engines(&[WITH_LMCACHE, PLAIN]);

    for _ in 0..20 {
        assert_eq!(picker.first(completion("sql", Value::Null)).await, PLAIN);
    }
}

#[tokio::test]
async fn adapter_beside_lmcache_is_served_only_with_a_salt_of_its_client() {
    let picker = engines(&[WITH_LMCACHE]);

    for salt in [Value::Null, json!(""), json!("kvatlas-tenant-00ff-all")] {
        let refused = picker.route(completion("sql", salt)).await.err().unwrap();
        assert_eq!(refused.kind, RefusedKind::UnusableModel);
        assert!(refused.message.contains("`cache_salt`"));
    }

    for (model, salt) in [
        ("m", Value::Null),
        ("sql", json!("sql-all")),
        ("sql", json!("kvatlas-tenant-00ff")),
    ] {
        assert_eq!(picker.first(completion(model, salt)).await, WITH_LMCACHE);
    }
}
