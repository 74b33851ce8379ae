//! Whether a vLLM's KV connector takes the `kv_transfer_params` that KVAtlas sends for disaggregated
//! prefill. The rules follow the sources of vLLM 0.32 to 0.36.
//!
//! A connector is incompatible only on evidence. One that merely returns no parameters may still pass
//! the prompt's blocks on through a shared store.

use std::time::Duration;

use hyper::StatusCode;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::{EngineCallError, EngineClient, is_transient};

/// vLLM has this route only with `VLLM_SERVER_DEV_MODE=1`.
pub(crate) const CONFIG_PATH: &str = "/server_info?config_format=json";
/// The first answer waits for a list of all installed packages.
pub(crate) const CONFIG_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum KvConnector {
    /// NIXL in its pull or push mode, alone or in a `MultiConnector`.
    Nixl,
    /// A connector that needs other parameters, by its name in vLLM.
    Incompatible(&'static str),
    /// Any other connector, or none.
    #[default]
    Unknown,
}

impl KvConnector {
    /// Needs the prefill engine's bootstrap address, which that engine's answer does not give.
    const MOONCAKE: Self = Self::Incompatible("MooncakeConnector");
    /// In its write mode, a request without `remote_host` ends the engine.
    const MORI_IO: Self = Self::Incompatible("MoRIIOConnector");
    /// With `enable_pd`, it needs a `disagg_spec`.
    const LMCACHE: Self = Self::Incompatible("LMCacheConnectorV1");

    /// The encoding of a connector is its position here.
    const ALL: [Self; 5] = [
        Self::Unknown,
        Self::Nixl,
        Self::MOONCAKE,
        Self::MORI_IO,
        Self::LMCACHE,
    ];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Nixl => "NixlConnector",
            Self::Incompatible(name) => name,
            Self::Unknown => "unknown",
        }
    }

    /// `config` is vLLM's `--kv-transfer-config`.
    fn of_config(config: &Value) -> Self {
        // A plugin's class may have the name of one of vLLM's, and other parameters.
        if config["kv_connector_module_path"].is_string() {
            return Self::Unknown;
        }

        let extra = &config["kv_connector_extra_config"];
        match config["kv_connector"].as_str().unwrap_or_default() {
            "NixlConnector" | "NixlPullConnector" | "NixlPushConnector" => Self::Nixl,
            "MooncakeConnector" => Self::MOONCAKE,
            "MoRIIOConnector" if !is_true(&extra["read_mode"]) => Self::MORI_IO,
            "LMCacheConnectorV1" if is_true(&extra["lmcache.enable_pd"]) => Self::LMCACHE,
            "MultiConnector" => {
                let parts = extra["connectors"].as_array().into_iter().flatten();
                Self::of_several(&Vec::from_iter(parts.map(Self::of_config)))
            }
            _ => Self::Unknown,
        }
    }

    fn of_several(parts: &[Self]) -> Self {
        // NIXL works beside any other, MoRI-IO ends the engine, and an unknown one may be a shared store.
        let decisive = [Self::Nixl, Self::MORI_IO, Self::Unknown];
        let found = decisive.into_iter().find(|one| parts.contains(one));
        found.or_else(|| parts.first().copied()).unwrap_or_default()
    }
}

/// vLLM also takes a switch as text or as a number.
fn is_true(switch: &Value) -> bool {
    match switch {
        Value::String(text) => matches!(&*text.trim().to_lowercase(), "true" | "1"),
        _ => *switch == true || *switch == 1,
    }
}

impl Serialize for KvConnector {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let position = Self::ALL.iter().position(|known| known == self);
        serializer.serialize_u8(position.unwrap_or(0) as u8)
    }
}

impl<'de> Deserialize<'de> for KvConnector {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let position = usize::from(u8::deserialize(deserializer)?);
        Ok(Self::ALL.get(position).copied().unwrap_or_default())
    }
}

/// The connectors that have metrics on an engine's page. MoRI-IO has none, and Mooncake had none in
/// vLLM 0.32.
#[derive(Debug, Default)]
pub struct ConnectorsSeenInMetrics {
    has_nixl: bool,
    has_mooncake: bool,
    pub has_store: bool,
    pub has_lmcache: bool,
}

impl ConnectorsSeenInMetrics {
    /// The metrics of further connectors that keep blocks where another engine may find them.
    const OF_STORES: [&[u8]; 4] = [
        b"vllm:hf3fs_",
        b"vllm:kv_offload_",
        b"vllm:mooncake_store_",
        b"vllm:umbp_",
    ];

    pub fn add(&mut self, metric: &[u8]) {
        self.has_nixl |= metric.starts_with(b"vllm:nixl_");
        self.has_mooncake |= metric.starts_with(b"vllm:mooncake_num_failed_transfers");
        self.has_lmcache |= metric.starts_with(b"lmcache") || metric.starts_with(b"vllm:lmcache_");
        self.has_store |=
            self.has_lmcache || Self::OF_STORES.iter().any(|name| metric.starts_with(name));
    }

    #[must_use]
    pub fn connector(&self) -> KvConnector {
        if self.has_nixl {
            KvConnector::Nixl
        } else if self.has_mooncake && !self.has_store {
            KvConnector::MOONCAKE
        } else {
            KvConnector::Unknown
        }
    }
}

impl EngineClient {
    /// The connector in a vLLM's configuration. `None` if the engine does not show its configuration.
    /// An error means that asking again may tell more.
    pub async fn configured_connector(&self) -> Result<Option<KvConnector>, EngineCallError> {
        let answer = self.get(CONFIG_PATH, CONFIG_TIMEOUT).await?;
        if is_transient(answer.status) {
            return Err(EngineCallError::Transient(answer.status));
        }
        if answer.status != StatusCode::OK {
            return Ok(None);
        }

        let info: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        let config = info["vllm_config"].get("kv_transfer_config");
        Ok(config.map(KvConnector::of_config))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn config(name: &str, extra: &Value) -> Value {
        json!({"kv_connector": name, "kv_connector_extra_config": extra, "kv_connector_module_path": null})
    }

    #[test]
    fn kv_connector_is_classified_from_its_config() {
        let plain = |name| config(name, &json!({}));
        let several = |names: [&'static str; 2]| {
            config("MultiConnector", &json!({"connectors": names.map(plain)}))
        };
        let plugin =
            json!({"kv_connector": "MooncakeConnector", "kv_connector_module_path": "a.b"});

        #[rustfmt::skip]
        let table = [
            (Value::Null, KvConnector::Unknown),
            (plain("NixlConnector"), KvConnector::Nixl),
            (plain("MooncakeConnector"), KvConnector::MOONCAKE),
            (plugin, KvConnector::Unknown),
            (plain("MooncakeStoreConnector"), KvConnector::Unknown),
            (plain("OffloadingConnector"), KvConnector::Unknown),
            (plain("MoRIIOConnector"), KvConnector::MORI_IO),
            (config("MoRIIOConnector", &json!({"read_mode": "True"})), KvConnector::Unknown),
            (plain("LMCacheConnectorV1"), KvConnector::Unknown),
            (config("LMCacheConnectorV1", &json!({"lmcache.enable_pd": true})), KvConnector::LMCACHE),
            (several(["MooncakeConnector", "NixlConnector"]), KvConnector::Nixl),
            (several(["MooncakeConnector", "MooncakeStoreConnector"]), KvConnector::Unknown),
            (several(["OffloadingConnector", "MoRIIOConnector"]), KvConnector::MORI_IO),
            (plain("MultiConnector"), KvConnector::Unknown),
        ];
        for (config, expected) in table {
            assert_eq!(KvConnector::of_config(&config), expected, "{config}");
        }
    }

    #[test]
    fn kv_connector_is_detected_from_metric_names() {
        let mooncake = "vllm:mooncake_num_failed_transfers_total";
        let store = "vllm:mooncake_store_operation_total";

        for (names, expected) in [
            (&[mooncake][..], KvConnector::MOONCAKE),
            (&[store], KvConnector::Unknown),
            (&[mooncake, store], KvConnector::Unknown),
            (
                &[mooncake, "vllm:nixl_post_time_seconds_sum"],
                KvConnector::Nixl,
            ),
        ] {
            let mut metrics = ConnectorsSeenInMetrics::default();
            for name in names {
                metrics.add(name.as_bytes());
            }

            assert_eq!(metrics.connector(), expected, "{names:?}");
        }
    }

    #[test]
    fn kv_connector_round_trips_through_json() {
        let encoded = serde_json::to_string(&KvConnector::ALL).unwrap();
        let decoded: Vec<KvConnector> = serde_json::from_str(&encoded).unwrap();
        assert_eq!(decoded, KvConnector::ALL);
    }
}
