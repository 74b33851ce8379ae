//! Identifies a cached block whose KV event was missed. The store knows only the engine's hash of
//! that block, as the parent of later ones, and asks about it in a [`Question`](crate::Question).
//! This module hashes a prompt as engines do, and looks for that hash.
//!
//! A block's hash covers all blocks before it. So one equal hash proves the engine's settings and all
//! ancestors, whichever request the tokens came with. A wrong scheme, salt or adapter matches nothing.

mod scheme;

pub use scheme::HashScheme;

use crate::engine::{BlockHashExtras, EngineHasher, sglang};
use crate::{
    Ancestry, BlockKey, CacheSalt, ContentChainHasher, Coverage, EngineHash, Extras, KeySpace,
    LocalHash, Lora, MediaItem, MultimodalKeyForm, Profile, PromptExtrasRef, PromptWithBlockKeys,
    Publisher, Scope, TokenId, content_keys, engine_keys, opaque_local_hash,
};

/// A prompt, and the key space in which an engine may have stored it.
#[derive(Clone, Copy)]
pub struct PromptToLink<'a> {
    pub space: &'a KeySpace,
    pub tokens: &'a [TokenId],
    pub salt: Option<&'a CacheSalt>,
    pub items: &'a [MediaItem],
    /// The space's adapter, once for each path that engines may have loaded it from. Empty if only its
    /// name is known.
    pub adapters: &'a [Lora],
    /// The model's hash settings, which the ingestor has too.
    pub configured: Option<&'a EngineHasher>,
}

/// A prompt's blocks, with the keys that the engine's events would have given them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PromptKeysAndHashes {
    pub keys: Vec<BlockKey>,
    /// One for each key, or none.
    pub hashes: Vec<EngineHash>,
}

impl PromptKeysAndHashes {
    /// Leaves out the blocks that no answer has room for.
    #[must_use]
    pub fn new(mut keys: Vec<BlockKey>, mut hashes: Vec<EngineHash>) -> Self {
        keys.truncate(Ancestry::BLOCKS_MAX);
        hashes.truncate(keys.len());
        Self { keys, hashes }
    }

    /// The number of blocks up to a question's parent. A chain with hashes is searched by hash alone,
    /// because an equal key does not prove its hashes.
    #[must_use]
    pub fn depth_of(&self, parent: EngineHash, key: Option<BlockKey>) -> Option<usize> {
        let index = if self.hashes.is_empty() {
            let key = key?;
            self.keys.iter().position(|own| *own == key)
        } else {
            self.hashes.iter().position(|own| *own == parent)
        };
        Some(index? + 1)
    }

    /// The first `depth` blocks as an answer.
    #[must_use]
    pub fn ancestry(&self, publisher: Publisher, scope: Scope, depth: usize) -> Ancestry {
        Ancestry {
            publisher,
            scope,
            keys: self.keys.iter().take(depth).copied().collect(),
            hashes: self.hashes.iter().take(depth).copied().collect(),
        }
    }
}

impl PromptToLink<'_> {
    /// The chain without hashes. It is empty in profile `engine`, whose keys are made of hashes.
    #[must_use]
    pub fn keys_only(&self) -> PromptKeysAndHashes {
        let mut keys = Vec::new();
        if self.space.profile == Profile::Content {
            let form = self
                .configured
                .map(EngineHasher::item_form)
                .unwrap_or_default();
            let context = self.context(self.adapters.first());
            let _ = content_keys(
                self.space,
                form,
                self.configured,
                self.tokens,
                &context,
                &mut keys,
            );
        }
        PromptKeysAndHashes::new(keys, Vec::new())
    }

    /// One chain for each way in which the engine's versions hash the prompt's adapter, salt and
    /// multimodal items, the newest way first.
    #[must_use]
    pub fn chains(&self, scheme: &HashScheme) -> Vec<PromptKeysAndHashes> {
        let block_size = self.space.block_size;
        if block_size == 0 || self.space.group().is_some() {
            return Vec::new();
        }

        let mut chains = match scheme {
            HashScheme::Sglang => self.sglang_chains(),
            HashScheme::Vllm {
                algorithm,
                seed,
                hashes_per_block,
            } => {
                if !block_size.is_multiple_of(*hashes_per_block) {
                    return Vec::new();
                }
                let hashers = scheme::vllm_hashers(*algorithm, seed.as_deref(), self.space);
                self.vllm_chains(&hashers, *hashes_per_block)
            }
        };

        if self.space.anchor().is_some() {
            let scope = self.space.scope();
            for hash in chains.iter_mut().flat_map(|chain| &mut chain.hashes) {
                *hash = scope.inner_name(*hash);
            }
        }
        chains
    }

    fn vllm_chains(
        &self,
        hashers: &[EngineHasher],
        hashes_per_block: u32,
    ) -> Vec<PromptKeysAndHashes> {
        let adapters = self.possible_adapters();
        let first_block = self.space.block_size as usize + usize::from(self.space.lookahead());

        let mut chains: Vec<PromptKeysAndHashes> = Vec::new();
        for hasher in hashers {
            for adapter in &adapters {
                let context = self.context(adapter.as_ref());
                let hash = |tokens| self.vllm_hashes(hasher, hashes_per_block, tokens, &context);

                // Without multimodal items, versions that agree on the first block agree on all.
                let first = hash(self.tokens.get(..first_block).unwrap_or_default());
                let is_repeated = self.items.is_empty()
                    && chains.iter().any(|chain| chain.hashes.starts_with(&first));
                if !first.is_empty() && !is_repeated {
                    chains.push(self.with_keys(hash(self.tokens), hasher.item_form(), &context));
                }
            }
        }
        chains
    }

    /// Empty if the version hashes something of the adapter that is not known.
    fn vllm_hashes(
        &self,
        hasher: &EngineHasher,
        hashes_per_block: u32,
        tokens: &[TokenId],
        context: &PromptExtrasRef<'_>,
    ) -> Vec<EngineHash> {
        let hashed = KeySpace {
            block_size: self.space.block_size / hashes_per_block,
            ..self.space.clone()
        };
        let mut keys = Vec::new();
        if engine_keys(&hashed, hasher, tokens, context, &mut keys) != Coverage::Complete {
            return Vec::new();
        }

        let scope = hashed.scope();
        keys.chunks_exact(hashes_per_block as usize)
            .filter_map(<[BlockKey]>::last)
            .map(|key| EngineHash(scope.chain(*key)))
            .collect()
    }

    fn sglang_chains(&self) -> Vec<PromptKeysAndHashes> {
        let has_pairs = match self.space.lookahead() {
            0 => false,
            1 => true,
            _ => return Vec::new(),
        };

        // SGLang's events name no multimodal items. The versions that publish no salt hash none
        // either.
        let context = PromptExtrasRef {
            salt: self.salt.filter(|_| self.space.extras != Extras::Hidden),
            ..PromptExtrasRef::default()
        };
        let salt = context.effective_salt();
        let pages =
            sglang::page_hashes(self.tokens, salt, self.space.block_size as usize, has_pairs);

        let mut forms = Vec::new();
        for adapter in self.possible_adapters() {
            let id = adapter.and_then(|lora| Some(sglang::adapter_id(&lora.name, &lora.path?)));
            match &id {
                Some(id) => forms.push(sglang::in_namespace(&pages, Some(id), None)),
                None => forms.push(pages.clone()),
            }
            if salt.is_some() {
                forms.push(sglang::in_namespace(&pages, id.as_deref(), salt));
            }
        }

        let with_keys = |hashes| self.with_keys(hashes, MultimodalKeyForm::default(), &context);
        forms.into_iter().map(with_keys).collect()
    }

    fn with_keys(
        &self,
        hashes: Vec<EngineHash>,
        form: MultimodalKeyForm,
        context: &PromptExtrasRef<'_>,
    ) -> PromptKeysAndHashes {
        let mut keys = Vec::new();
        if self.space.profile == Profile::Engine {
            let scope = self.space.scope();
            keys.extend(hashes.iter().map(|hash| scope.engine_key(*hash)));
        } else if self.space.anchor().is_some() {
            keys = self.inner_keys(form, context);
        } else if self.space.extras == Extras::Hidden {
            keys = self.keys_with_hidden_extras(&hashes, context.lora);
        } else {
            let _ = content_keys(self.space, form, None, self.tokens, context, &mut keys);
        }
        PromptKeysAndHashes::new(keys, hashes)
    }

    fn inner_keys(&self, form: MultimodalKeyForm, context: &PromptExtrasRef<'_>) -> Vec<BlockKey> {
        let outer = self.space.outer();
        let mut block_keys = Vec::new();
        let _ = content_keys(&outer, form, None, self.tokens, context, &mut block_keys);

        let prompt = PromptWithBlockKeys {
            tokens: self.tokens,
            context,
            form,
            block_scope: outer.scope(),
            block_keys: &block_keys,
        };
        prompt.keys(self.space, 0..Ancestry::BLOCKS_MAX)
    }

    /// The ingestor sees only the tokens of such blocks. With hash settings it notices a block whose
    /// hash covers more, and keys that block by its hash (`translate/hash_check.rs`).
    fn keys_with_hidden_extras(
        &self,
        hashes: &[EngineHash],
        adapter: Option<&Lora>,
    ) -> Vec<BlockKey> {
        let mut check = self.configured.and_then(|hasher| {
            let lora = adapter.map(|lora| hasher.lora_key(lora)).transpose().ok()?;
            let extras = BlockHashExtras {
                lora,
                ..BlockHashExtras::default()
            };
            Some((hasher, hasher.root(), extras))
        });

        let scope = self.space.scope();
        let mut content = ContentChainHasher::root();
        let mut keys = Vec::with_capacity(hashes.len());
        for (block, hash) in self
            .tokens
            .chunks(self.space.block_size as usize)
            .zip(hashes)
        {
            let mut local = LocalHash::of(block, &[]);
            if let Some((hasher, mut chain, extras)) = check.take() {
                let next = if chain.push(block, &extras) == *hash {
                    Some(chain)
                } else {
                    local = opaque_local_hash(*hash);
                    hasher.after_published(*hash)
                };
                check = next.map(|chain| (hasher, chain, extras));
            }
            keys.push(scope.key(content.push(local)));
        }
        keys
    }

    /// What the engine may have hashed as the space's adapter. `None` is the base model.
    fn possible_adapters(&self) -> Vec<Option<Lora>> {
        match &self.space.lora {
            None => vec![None],
            Some(name) if self.adapters.is_empty() => {
                let id = name.strip_prefix('#').and_then(|id| id.parse().ok());
                vec![Some(Lora {
                    id,
                    ..Lora::named(name)
                })]
            }
            Some(_) => self.adapters.iter().cloned().map(Some).collect(),
        }
    }

    fn context<'a>(&'a self, lora: Option<&'a Lora>) -> PromptExtrasRef<'a> {
        PromptExtrasRef {
            lora,
            items: self.items,
            salt: self.salt,
            embeds: &[],
        }
    }
}
