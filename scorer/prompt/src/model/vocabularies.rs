//! Which of a model's vocabulary files an engine tokenises with.

use std::sync::Arc;

use super::files::{TEKKEN_FILE, TIKTOKEN_FILE};
use super::tokenizer::ModelTokenizer;
use super::{LoadError, ModelFiles, SpecialTokens, TokenizerConfig, kimi, tekken};
use crate::engine::Engine;
use crate::serving::ServingSettings;

#[derive(Debug)]
pub(super) enum Vocabularies {
    /// `tokenizer.json`, or else `tiktoken.model`.
    Usual(Arc<ModelTokenizer>),
    Tekken(Arc<ModelTokenizer>),
    /// Mistral publishes most models in two formats. They differ on texts such as `[INST]`.
    Both {
        usual: Arc<ModelTokenizer>,
        tekken: Arc<ModelTokenizer>,
    },
}

impl Vocabularies {
    /// Takes the vocabularies out of `files`, because they are large.
    pub(super) fn load(
        files: &mut ModelFiles,
        config: &TokenizerConfig,
        special: &SpecialTokens,
    ) -> Result<Self, LoadError> {
        let unusable = |file, reason| LoadError::Vocabulary { file, reason };
        let tokenizer_json = std::mem::take(&mut files.tokenizer);
        let tiktoken = files.tiktoken.take();
        let tekken = files.tekken.take().map(|file| tekken::load(&file));

        if tokenizer_json.is_empty() {
            if let Some(file) = tiktoken {
                let loaded = kimi::load(&file, config);
                let loaded = loaded.map_err(|reason| unusable(TIKTOKEN_FILE, reason))?;
                return Ok(Self::Usual(Arc::new(loaded)));
            }
            if let Some(loaded) = tekken {
                let loaded = loaded.map_err(|reason| unusable(TEKKEN_FILE, reason))?;
                return Ok(Self::Tekken(Arc::new(loaded)));
            }
        }

        let usual = Arc::new(ModelTokenizer::load(
            &tokenizer_json,
            files,
            config,
            special,
        )?);
        Ok(match tekken {
            None => Self::Usual(usual),
            Some(Ok(tekken)) => Self::Both {
                usual,
                tekken: Arc::new(tekken),
            },
            Some(Err(reason)) => {
                tracing::warn!(reason, "tekken.json is not usable; tokenizer.json is used");
                Self::Usual(usual)
            }
        })
    }

    /// The engine's tokenizer, and whether that is Tekken.
    pub(super) fn pick(
        &self,
        files: &ModelFiles,
        options: &ServingSettings,
    ) -> (Arc<ModelTokenizer>, bool) {
        let prefers_tekken = match options.engine {
            _ if options.chat_template.is_some() => false,
            // vLLM looks for weights in Mistral's format, which come with this file.
            Engine::Vllm(_) => files.mistral_params.is_some(),
            Engine::Sglang(_) => options.engine.since(1, 0, 0),
        };

        match self {
            Self::Tekken(tekken) => (Arc::clone(tekken), true),
            Self::Both { tekken, .. } if prefers_tekken => (Arc::clone(tekken), true),
            Self::Usual(usual) | Self::Both { usual, .. } => (Arc::clone(usual), false),
        }
    }
}
