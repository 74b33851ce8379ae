//! The layers of a model that SGLang caches apart from its full attention, by `config.json`.
//!
//! The rules follow `is_hybrid_swa_model` and `uses_ssm_state` of SGLang 1.0.1. Those read the file
//! through Python classes that fill in defaults, so some models are known only by their architecture.

use serde_json::Value;

/// Multimodal models keep their language model's configuration under one of these.
const TEXT_CONFIGS: [&str; 3] = ["text_config", "llm_config", "language_config"];

const STATE_LAYER_TYPES: [&str; 4] = ["linear_attention", "mamba", "conv", "lightning-attn"];

/// Only models with states have one of these.
const STATE_FIELDS: [&str; 4] = [
    "linear_attn_config",
    "linear_conv_kernel_dim",
    "hybrid_override_pattern",
    "conv_L_cache",
];

/// The beginnings of architectures' names, here and below.
const STATE_ARCHITECTURES: [&str; 18] = [
    "BailingMoeV2_5",
    "BailingMoeV3",
    "FalconH1",
    "FalconMamba",
    "Glm5Next",
    "Inkling",
    "InternS2",
    "Jet",
    "KimiK3",
    "KimiLinear",
    "Lfm2",
    "Lfm3",
    "Mamba",
    "NemotronH",
    "Qwen3Next",
    "Qwen3_5",
    "Qwen4Exp",
    "Zaya",
];

const WINDOW_ARCHITECTURES: [&str; 16] = [
    "DeepseekV4",
    "DiffusionGemma",
    "Ergo",
    "Gemma2For",
    "Gemma3For",
    "Gemma4",
    "GptOss",
    "GraniteMoeSWA",
    "GraniteSWA",
    "IQuestQ1",
    "Llama4ForConditionalGeneration",
    "Mellum",
    "MiMoV2",
    "MuseGlimmer",
    "Step3p",
    "UnlimitedOCR",
];

/// SGLang caches the windows of these like full attention.
const ONE_POOL_ARCHITECTURES: [&str; 3] = ["ExaoneMoE", "ExaoneMoe", "Gemma3n"];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum HybridLayerKind {
    #[default]
    None,
    /// Sliding windows or chunked attention. `--disable-hybrid-swa-memory` caches them like full attention.
    Windows,
    /// Mamba, linear attention or convolutions, with or without windows.
    States,
}

impl HybridLayerKind {
    #[must_use]
    pub fn of_config(config: &Value) -> Self {
        let text_config = TEXT_CONFIGS
            .iter()
            .map(|name| &config[name])
            .find(|inner| inner.is_object())
            .unwrap_or(config);

        let architecture = config["architectures"][0].as_str().unwrap_or_default();
        let is_among = |names: &[&str]| names.iter().any(|name| architecture.starts_with(name));

        if is_among(&STATE_ARCHITECTURES) || has_states(text_config) {
            return Self::States;
        }

        let has_windows = is_among(&WINDOW_ARCHITECTURES) || has_some_windows(text_config);
        if has_windows && !is_among(&ONE_POOL_ARCHITECTURES) {
            Self::Windows
        } else {
            Self::None
        }
    }
}

fn has_states(config: &Value) -> bool {
    STATE_LAYER_TYPES.iter().any(|kind| has_layer(config, kind))
        || STATE_FIELDS.iter().any(|field| !config[field].is_null())
}

/// A model with a window in every layer, such as Mistral 7B, has one pool.
fn has_some_windows(config: &Value) -> bool {
    if config["is_hybrid_swa"] == true {
        return true;
    }
    if config.get("sliding_window").is_some_and(Value::is_null) {
        return false;
    }

    if config["layer_types"].is_array() {
        has_layer(config, "sliding_attention") && has_layer(config, "full_attention")
    } else {
        !config["sliding_window_pattern"].is_null()
    }
}

fn has_layer(config: &Value, kind: &str) -> bool {
    ["layer_types", "layers_block_type", "mixer_types"]
        .iter()
        .filter_map(|field| config[field].as_array())
        .flatten()
        .any(|layer| layer == kind)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hybrid_layers_are_detected_from_model_config_like_sglang() {
        let mixed = ["sliding_attention", "full_attention"];

        #[rustfmt::skip]
        let table = [
            (json!({"architectures": ["Qwen3NextForCausalLM"]}), HybridLayerKind::States),
            (json!({"text_config": {"layer_types": ["linear_attention"]}}), HybridLayerKind::States),
            (json!({"llm_config": {"hybrid_override_pattern": "M*"}}), HybridLayerKind::States),
            (json!({"architectures": ["Gemma3ForCausalLM"]}), HybridLayerKind::Windows),
            (json!({"layer_types": mixed, "sliding_window": 128}), HybridLayerKind::Windows),
            (json!({"sliding_window_pattern": 4, "sliding_window": 4096}), HybridLayerKind::Windows),
            (json!({"architectures": ["Gemma3nForCausalLM"], "layer_types": mixed}), HybridLayerKind::None),
            (json!({"layer_types": mixed, "sliding_window": null}), HybridLayerKind::None),
            (json!({"architectures": ["MistralForCausalLM"], "sliding_window": 4096}), HybridLayerKind::None),
            (json!({"layer_types": ["attention"], "mamba_d_state": 128}), HybridLayerKind::None),
            (json!({"vision_config": {"layer_types": mixed}}), HybridLayerKind::None),
            (json!([]), HybridLayerKind::None),
        ];
        for (config, expected) in table {
            assert_eq!(HybridLayerKind::of_config(&config), expected, "{config}");
        }
    }
}
