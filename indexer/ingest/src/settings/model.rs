//! What the ingestor needs of section `models`, which it shares with the scorer.

use proto_model::engine::HashRules;
use proto_model::{Lora, Profile};

/// The settings of one base model.
#[derive(Debug, Clone)]
pub struct ModelSettings {
    pub name: String,
    /// Other names under which engines announce it.
    pub aliases: Vec<String>,
    /// How its block keys are derived.
    pub profile: Profile,
    /// Tokens per block, if the engines' setting is known: another size is
    /// reported as a finding.
    pub block_size: Option<u32>,
    /// How its engines hash blocks, if known: then every block whose parent is
    /// known is checked.
    pub hash: Option<HashRules>,
    /// LoRA adapters, for checking their hashes: vLLM 0.31 and later hash the
    /// path, which events never carry.
    pub adapters: Vec<Lora>,
    /// What `AllBlocksCleared` without a medium clears.
    pub engine: EngineKind,
    /// Whether engines announce a block again when a request reuses it. If so, a block counts as
    /// one copy, however often it is announced.
    pub reports_reuse: bool,
    /// Index only blocks on the GPU. For engines that do not report evictions from other media,
    /// where copies would otherwise accumulate.
    pub gpu_only: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum EngineKind {
    /// `AllBlocksCleared` without a medium empties the GPU's pool only.
    #[default]
    Vllm,
    /// `AllBlocksCleared` without a medium empties every medium.
    Sglang,
}

impl ModelSettings {
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            aliases: Vec::new(),
            profile: Profile::Content,
            block_size: None,
            hash: None,
            adapters: Vec::new(),
            engine: EngineKind::Vllm,
            reports_reuse: false,
            gpu_only: false,
        }
    }
}
