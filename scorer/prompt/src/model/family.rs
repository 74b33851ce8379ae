//! The models whose chats an engine renders in code, or changes before the template gets them.
//!
//! The lists follow `tokenizer_mode` in vLLM 0.36, and `resolve_chat_encoding_spec` in SGLang 1.0.1.

use serde_json::Value;

use super::{LoadError, ModelFiles, TokenizerConfig, kimi};
use crate::engine::Engine;
use crate::serving::ModelFamily;

pub(super) const MISTRAL_FORMAT: &str = "Mistral's own format";

/// Prefixes of architectures, each with the first minor version that has the renderer. Version 0
/// stands for every version that can load the model.
const VLLM_OWN_RENDERERS: [(&str, u16); 10] = [
    ("Alpamayo2Super", 0),
    ("DeepseekV32", 0),
    ("DeepseekV4", 0),
    ("ErgoForCausalLM", 36),
    ("GptOss", 0),
    ("HYV4VL", 0),
    ("Inkling", 0),
    ("KimiK3", 0),
    ("MoonshotKimia", 0),
    ("Qwen4MoeForConditionalGeneration", 36),
];

/// Prefixes of architectures and of tokenizers' classes.
const SGLANG_OWN_RENDERERS: [&str; 7] = [
    "DeepseekV4",
    "ErgoForCausalLM",
    "Ernie5_5",
    "Inkling",
    "KimiK3",
    "Qwen4Moe",
    "Qwen4Tokenizer",
];
const SGLANG_OWN_MODEL_TYPES: [&str; 4] = ["deepseek_v41", "ernie5_5_moe", "qwen4", "qwen4_moe"];

impl ModelFamily {
    pub(super) fn of(files: &ModelFiles, tokenizer: &TokenizerConfig) -> Result<Self, LoadError> {
        let is_kimi = match &tokenizer.tokenizer_class {
            Some(class) => class == kimi::TOKENIZER_CLASS,
            None => files.tiktoken.is_some(),
        };
        if is_kimi {
            return Ok(Self::Kimi);
        }

        let config = files.config()?.unwrap_or_default();
        Ok(match config["model_type"].as_str() {
            Some("gigachat4") => Self::Gigachat4,
            Some("minimax_m3_vl") => Self::MinimaxM3,
            _ => Self::Other,
        })
    }
}

/// The kind of model, if the engine has a renderer of its own for it.
pub(super) fn own_renderer(
    files: &ModelFiles,
    tokenizer: &TokenizerConfig,
    engine: Engine,
) -> Result<Option<String>, LoadError> {
    let config = files.config()?.unwrap_or_default();
    let kind = match engine {
        Engine::Vllm(_) if files.mistral_params.is_some() => Some(MISTRAL_FORMAT),
        Engine::Vllm(_) => vllm_renderer(&config, engine),
        Engine::Sglang(_) => sglang_renderer(&config, tokenizer),
    };
    Ok(kind.map(str::to_owned))
}

fn vllm_renderer(config: &Value, engine: Engine) -> Option<&str> {
    let text_config = config.get("text_config").unwrap_or(config);
    if text_config["unlimited_ocr2"] == true {
        return Some("Unlimited OCR 2");
    }

    let architecture = config["architectures"][0].as_str()?;
    VLLM_OWN_RENDERERS
        .iter()
        .any(|(prefix, minor)| architecture.starts_with(prefix) && engine.since(0, *minor, 0))
        .then_some(architecture)
}

fn sglang_renderer<'a>(config: &'a Value, tokenizer: &'a TokenizerConfig) -> Option<&'a str> {
    let classes = [
        config["architectures"][0].as_str(),
        tokenizer.tokenizer_class.as_deref(),
    ];
    let by_class = classes.into_iter().flatten().find(|class| {
        SGLANG_OWN_RENDERERS
            .iter()
            .any(|prefix| class.starts_with(prefix))
    });

    let by_type = config["model_type"]
        .as_str()
        .filter(|kind| SGLANG_OWN_MODEL_TYPES.contains(kind));
    by_class.or(by_type)
}
