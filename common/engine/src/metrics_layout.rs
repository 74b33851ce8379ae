//! Where an engine serves its metrics, and which of its gauges cover only a part of it.

use serde_json::Value;

/// The default is an engine whose gauges describe all of it, at its own port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MetricsLayout {
    /// SGLang's `--metrics-server-port`.
    pub port: Option<u16>,
    /// A pipeline of SGLang runs its requests in so many micro-batches, and its gauges count one of them.
    pub micro_batches: u32,
    /// SGLang's gauge of the cache's size is of one GPU, as with `--enable-kv-cache-sharding`.
    pub has_sharded_cache: bool,
    /// vLLM's Rust front end reports `num_gpu_blocks` of one rank. Python's reports the sum of all.
    pub has_blocks_per_rank: bool,
}

impl Default for MetricsLayout {
    fn default() -> Self {
        Self {
            port: None,
            micro_batches: 1,
            has_sharded_cache: false,
            has_blocks_per_rank: false,
        }
    }
}

impl MetricsLayout {
    /// From vLLM's `/version`.
    pub(crate) fn of_vllm(version: &Value) -> Self {
        Self {
            has_blocks_per_rank: version["rust_frontend_version"].is_string(),
            ..Self::default()
        }
    }

    /// From SGLang's `/server_info`, which was read at `reached_port`.
    pub(crate) fn of_sglang(server_info: &Value, reached_port: u16) -> Self {
        let number = |field: &str| u16::try_from(server_info[field].as_u64()?).ok();

        // Behind a mapping of ports, the port that the engine names may be another engine's.
        let has_own_ports = number("port").is_none_or(|port| port == reached_port);
        let micro_batches = match number("pp_size") {
            Some(stages @ 2..) => {
                stages.saturating_add(number("pp_async_batch_depth").unwrap_or(0))
            }
            _ => 1,
        };

        Self {
            port: number("metrics_server_port").filter(|_| has_own_ports),
            micro_batches: micro_batches.into(),
            has_sharded_cache: server_info["enable_kv_cache_sharding"] == true,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn metrics_port_is_used_only_without_a_mapping_of_ports() {
        let info = json!({"port": 30000, "metrics_server_port": 9100});

        assert_eq!(MetricsLayout::of_sglang(&info, 30000).port, Some(9100));
        assert_eq!(MetricsLayout::of_sglang(&info, 30001).port, None);
    }

    #[test]
    fn asynchronous_depth_adds_micro_batches_only_to_a_pipeline() {
        let micro_batches = [1, 4].map(|stages| {
            let info = json!({"pp_size": stages, "pp_async_batch_depth": 2});
            MetricsLayout::of_sglang(&info, 80).micro_batches
        });

        assert_eq!(micro_batches, [1, 6]);
    }
}
