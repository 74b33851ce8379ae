//! What a reset does to an engine's offload tiers, as the engine's configuration tells. The rules follow
//! the sources of vLLM 0.36 and SGLang 1.0.2.
//!
//! A connector or a tier that is not known here counts as one that outlasts a reset.

use hyper::StatusCode;
use serde_json::Value;

use crate::connector::{CONFIG_PATH, CONFIG_TIMEOUT};
use crate::{EngineClient, EngineKind};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OffloadTiers {
    /// Some blocks stay, such as those in files.
    pub outlasts_reset: bool,
    /// A reset also empties a store that other engines may use.
    pub shares_reset: bool,
    /// The keys of a tier name no adapter.
    pub mixes_adapters: bool,
}

impl OffloadTiers {
    pub const NONE: Self = Self {
        outlasts_reset: false,
        shares_reset: false,
        mixes_adapters: false,
    };
    pub const STORAGE: Self = Self {
        outlasts_reset: true,
        ..Self::NONE
    };
    pub const SHARED_STORE: Self = Self {
        shares_reset: true,
        ..Self::NONE
    };
    /// A reset empties the memory of LMCache's servers, but not their backends, which no engine names.
    pub const LMCACHE: Self = Self {
        outlasts_reset: true,
        shares_reset: true,
        mixes_adapters: true,
    };

    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self {
            outlasts_reset: self.outlasts_reset || other.outlasts_reset,
            shares_reset: self.shares_reset || other.shares_reset,
            mixes_adapters: self.mixes_adapters || other.mixes_adapters,
        }
    }

    /// `config` is vLLM's `--kv-transfer-config`.
    fn of_vllm(config: &Value) -> Self {
        let extra = &config["kv_connector_extra_config"];
        let Some(connector) = config["kv_connector"].as_str() else {
            return Self::NONE;
        };

        match connector {
            name if name.starts_with("LMCache") => Self::LMCACHE,
            "MultiConnector" => {
                let parts = extra["connectors"].as_array().into_iter().flatten();
                parts.map(Self::of_vllm).fold(Self::NONE, Self::union)
            }
            "OffloadingConnector" if offloads_only_to_memory(extra) => Self::NONE,
            "MooncakeStoreConnector" => Self::SHARED_STORE,
            "UMBPStoreConnector" | "FlexKVConnectorV1" => Self::SHARED_STORE.union(Self::STORAGE),
            "NixlConnector"
            | "NixlPullConnector"
            | "NixlPushConnector"
            | "MooncakeConnector"
            | "MooncakePullConnector"
            | "MoRIIOConnector"
            | "HiSparseConnector"
            | "SimpleCPUOffloadConnector" => Self::NONE,
            _ => Self::STORAGE,
        }
    }

    /// SGLang's reset reaches only its own memory.
    fn of_sglang(server_info: &Value) -> Self {
        let has_lmcache = server_info["enable_lmcache"] == true;
        let has_storage = server_info["hicache_storage_backend"].is_string()
            || server_info["enable_flexkv"] == true
            || server_info["enable_unified_cache_external_linker"] == true;

        Self {
            outlasts_reset: has_storage || has_lmcache,
            shares_reset: false,
            mixes_adapters: has_lmcache,
        }
    }
}

/// A plugin that takes `secondary_tiers` extends vLLM's own tiering. A `p2p` tier only reads other engines' memory.
fn offloads_only_to_memory(extra: &Value) -> bool {
    match extra["secondary_tiers"].as_array() {
        Some(tiers) => tiers.iter().all(|tier| tier["type"] == "p2p"),
        None => matches!(
            extra["spec_name"].as_str(),
            None | Some("CPUOffloadingSpec" | "TieringOffloadingSpec")
        ),
    }
}

impl EngineClient {
    /// `None` if the engine does not show its configuration.
    pub async fn configured_tiers(&self, kind: EngineKind) -> Option<OffloadTiers> {
        match kind {
            EngineKind::Vllm => {
                let info = self.configuration(CONFIG_PATH).await?;
                let config = info["vllm_config"].get("kv_transfer_config")?;
                Some(OffloadTiers::of_vllm(config))
            }
            EngineKind::Sglang => {
                let info = self.configuration("/server_info").await?;
                Some(OffloadTiers::of_sglang(&info))
            }
            _ => None,
        }
    }

    async fn configuration(&self, path: &str) -> Option<Value> {
        let answer = self.get(path, CONFIG_TIMEOUT).await.ok()?;
        let info = serde_json::from_slice(&answer.body).ok()?;
        (answer.status == StatusCode::OK).then_some(info)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn offload_tiers_of_vllm_follow_its_connector() {
        let config =
            |name, extra| json!({"kv_connector": name, "kv_connector_extra_config": extra});
        let plain = |name| config(name, json!({}));
        let offloading = |extra| config("OffloadingConnector", extra);
        let tiering = |tier| {
            offloading(
                json!({"spec_name": "TieringOffloadingSpec", "secondary_tiers": [{"type": tier}]}),
            )
        };
        let parts =
            json!({"connectors": [plain("NixlConnector"), plain("MooncakeStoreConnector")]});

        #[rustfmt::skip]
        let table = [
            (Value::Null, OffloadTiers::NONE),
            (plain("OffloadingConnector"), OffloadTiers::NONE),
            (tiering("p2p"), OffloadTiers::NONE),
            (tiering("fs"), OffloadTiers::STORAGE),
            (offloading(json!({"spec_name": "FSOffloadingSpec"})), OffloadTiers::STORAGE),
            (offloading(json!({"spec_name": "Plugin", "secondary_tiers": []})), OffloadTiers::NONE),
            (plain("LMCacheMPConnector"), OffloadTiers::LMCACHE),
            (plain("SomePlugin"), OffloadTiers::STORAGE),
            (config("MultiConnector", parts), OffloadTiers::SHARED_STORE),
        ];
        for (config, expected) in table {
            assert_eq!(OffloadTiers::of_vllm(&config), expected, "{config}");
        }
    }

    #[test]
    fn offload_tiers_of_sglang_outlast_a_reset_with_a_storage_backend() {
        let plain = include_str!("../../../testdata/sglang/answers/v1.0.2-decode-server-info.json");
        let mut info: Value = serde_json::from_str(plain).unwrap();
        assert_eq!(OffloadTiers::of_sglang(&info), OffloadTiers::NONE);

        info["hicache_storage_backend"] = json!("file");
        assert_eq!(OffloadTiers::of_sglang(&info), OffloadTiers::STORAGE);
    }
}
