//! What each model's `config.json` says about its layers. These facts stay known if the model's
//! tokenizer is not usable, or is evicted.

use std::sync::atomic::{AtomicBool, Ordering};

use quick_cache::sync::Cache;
use serde_json::Value;

use crate::model::HybridLayerKind;

/// Beyond this many models with unusual layers, rarely used ones are dropped.
const MODELS_MAX: usize = 4096;

#[derive(Debug)]
pub(super) struct LayersByModel {
    unusual: Cache<String, AttentionLayerLayout>,
    /// Keeps queries off the cache's locks while all models are plain.
    has_unusual: AtomicBool,
}

impl LayersByModel {
    pub(super) fn new() -> Self {
        Self {
            unusual: Cache::new(MODELS_MAX),
            has_unusual: AtomicBool::new(false),
        }
    }

    pub(super) fn get(&self, model: &str) -> AttentionLayerLayout {
        if !self.has_unusual.load(Ordering::Relaxed) {
            return AttentionLayerLayout::default();
        }
        self.unusual.get(model).unwrap_or_default()
    }

    pub(super) fn note(&self, model: &str, config: &Value) {
        let layers = AttentionLayerLayout::of_config(config);
        if layers == AttentionLayerLayout::default() {
            self.unusual.remove(model);
        } else {
            self.unusual.insert(model.to_owned(), layers);
            self.has_unusual.store(true, Ordering::Relaxed);
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct AttentionLayerLayout {
    pub(super) hybrid: HybridLayerKind,
    pub(super) attention_chunk_size: Option<u32>,
    pub(super) replayed_window: Option<u32>,
}

impl AttentionLayerLayout {
    fn of_config(config: &Value) -> Self {
        let tokens = |field: &str| {
            let mut sections = [&config["text_config"], config].into_iter();
            let size = sections.find_map(|section| section[field].as_u64())?;
            u32::try_from(size).ok().filter(|size| *size > 0)
        };
        let model_type = config["model_type"].as_str().unwrap_or_default();

        Self {
            hybrid: HybridLayerKind::of_config(config),
            attention_chunk_size: tokens("attention_chunk_size"),
            replayed_window: tokens("sliding_window")
                .filter(|_| model_type.starts_with("deepseek_v41")),
        }
    }
}
