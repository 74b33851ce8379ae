//! The models as they are configured now, and their tokenizers.

mod catalog;
mod tokenize;

pub use catalog::{ModelCatalog, ModelSettings, ModelsSettings};
pub use tokenize::{PromptTokenizers, PromptsError};

pub(crate) use tokenize::{ParsedInput, PreparedPrompt, TokenPrompt};

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arc_swap::{ArcSwap, Guard};
use scorer_prompt::{LibrarySettings, ModelLibrary, ModelReloadReport};

#[derive(Debug)]
pub struct Models {
    catalog: ArcSwap<ModelCatalog>,
    prompts: PromptTokenizers,
}

impl Models {
    pub(crate) fn new(catalog: Arc<ModelCatalog>, prompts: PromptTokenizers) -> Self {
        Self {
            catalog: ArcSwap::new(catalog),
            prompts,
        }
    }

    pub fn catalog(&self) -> Guard<Arc<ModelCatalog>> {
        self.catalog.load()
    }

    pub(crate) fn prompts(&self) -> &PromptTokenizers {
        &self.prompts
    }

    pub fn library(&self) -> &Arc<ModelLibrary> {
        self.prompts.library()
    }

    /// Whether the tokenizer of this model, alias or adapter is loaded.
    pub(crate) fn is_loaded(&self, name: &str) -> bool {
        let catalog = self.catalog();
        let found = catalog.find(name);
        let model = found.map_or(name, |(model, _)| &model.name);
        self.library().loaded(model).is_some()
    }

    /// Blocks while changed tokenizers load.
    pub(crate) fn replace(&self, models: ModelsSettings) -> ModelReloadReport {
        let sources = models.with_sources(LibrarySettings::default()).models;
        self.catalog.store(Arc::new(ModelCatalog::new(models)));
        self.library().set_sources(&sources)
    }

    /// A missing tokenizer is no fault until a prompt needs one.
    pub fn expect_no_prompts(&self) {
        self.prompts
            .needs_tokenizers
            .store(false, Ordering::Relaxed);
    }

    pub(crate) fn needs_tokenizers(&self) -> bool {
        self.prompts.needs_tokenizers.load(Ordering::Relaxed)
    }

    /// Whether a tokenizer is loading and worth waiting for. A load that has stalled is a finding.
    pub fn is_preparing(&self) -> bool {
        self.library().is_making_progress()
    }
}
