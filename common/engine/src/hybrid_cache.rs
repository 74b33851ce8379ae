//! Detects whether an SGLang engine has a hybrid cache, with separate memory pools for Mamba states or
//! sliding windows. A cache hit needs those too, but SGLang's KV events do not report them. The rules
//! follow the source of SGLang 1.0.2.

use serde_json::Value;

/// SGLang exports these for every model, and leaves them at 0 without such a pool.
const POOL_METRICS: [&[u8]; 6] = [
    b"sglang:mamba_usage",
    b"sglang:mamba_available_tokens",
    b"sglang:mamba_evictable_tokens",
    b"sglang:swa_token_usage",
    b"sglang:swa_available_tokens",
    b"sglang:swa_evictable_tokens",
];

/// Whether a value above 0 of this metric proves a hybrid cache.
#[must_use]
pub fn is_hybrid_cache_metric(name: &[u8]) -> bool {
    POOL_METRICS.contains(&name)
}

/// `None` if the engine does not say. `Some(false)` rules out only windows, because some Mamba models
/// leave `uses_mamba_radix_cache` unset.
pub(crate) fn has_hybrid_cache(server_info: &Value) -> Option<bool> {
    if server_info["uses_mamba_radix_cache"] == true {
        return Some(true);
    }

    // SGLang also sets this flag itself, for some models and attention backends.
    if server_info["disable_hybrid_swa_memory"] == true {
        return Some(false);
    }

    let memory = &server_info["internal_states"][0]["memory_usage"];
    Some(!memory.get("token_capacity_swa")?.is_null())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hybrid_cache_is_detected_from_server_info() {
        let plain = include_str!("../../../testdata/sglang/answers/v1.0.2-decode-server-info.json");

        #[rustfmt::skip]
        let table = [
            (serde_json::from_str(plain).unwrap(), Some(false)),
            (json!({"internal_states": [{"memory_usage": {"token_capacity_swa": 4096}}]}), Some(true)),
            (json!({"uses_mamba_radix_cache": true, "disable_hybrid_swa_memory": true}), Some(true)),
            (json!({"disable_hybrid_swa_memory": true}), Some(false)),
            (json!({"disable_hybrid_swa_memory": false}), None),
            (Value::Null, None),
        ];
        for (server_info, expected) in table {
            assert_eq!(has_hybrid_cache(&server_info), expected, "{server_info}");
        }
    }
}
