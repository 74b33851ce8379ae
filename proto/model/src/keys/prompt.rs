//! Computes the block keys of a request's prompt. They must equal the keys that the same tokens get
//! from an engine's KV events, or no lookup would match.

use super::extras::ExtraKeyWalker;
use crate::engine::{BlockHashExtras, EngineChainHasher, EngineHasher, LoraKeyError, sglang};
use crate::{
    BlockKey, ContentChainHasher, EngineHash, ExtraKeyRef, Extras, KeySpace, LocalHash,
    MultimodalKeyForm, PromptExtrasRef, TokenId, opaque_local_hash,
};

/// How much of a prompt has keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use = "keys may end before the prompt does"]
pub enum Coverage {
    /// Every full block has its key.
    Complete,
    /// The keys end before this block, counted from 0, because its key depends on something
    /// unknown.
    Unknowable {
        from_block: usize,
        reason: UnknowableReason,
    },
}

/// Why a block's key cannot be known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnknowableReason {
    /// Events hide the block's extra keys, and the engine's hash rules are not configured.
    #[error(
        "the engine's events do not carry salts and multimodal items; configure its hash \
         algorithm, seed and version to find such blocks"
    )]
    HiddenExtras,
    /// The adapter is hashed in a form that is not known.
    #[error(transparent)]
    Lora(#[from] LoraKeyError),
}

/// Replaces `out` by the keys of a prompt's full blocks in profile `content`.
///
/// `form` is how the engine names items. `hidden` is used only if events carry no extra keys
/// ([`Extras::Hidden`]). Blocks with extra keys are then identified by the engine's hash, which
/// needs a hasher.
pub fn content_keys(
    space: &KeySpace,
    form: MultimodalKeyForm,
    hidden: Option<&EngineHasher>,
    tokens: &[TokenId],
    context: &PromptExtrasRef<'_>,
    out: &mut Vec<BlockKey>,
) -> Coverage {
    let blocks = full_blocks(space, tokens, out);
    let mut chain = ContentChainHasher::root();
    let scope = space.scope();

    if context.is_plain() {
        out.extend(blocks.map(|block| scope.key(chain.push(LocalHash::of(block, &[])))));
        return Coverage::Complete;
    }
    if space.extras == Extras::Hidden {
        return hidden_keys(space, hidden, tokens, context, out);
    }

    let mut walk = ExtraKeyWalker::new(context, form, space.block_size);
    let mut keys = Vec::new();
    for block in blocks {
        walk.next_block(u64::from(space.lookahead()), &mut keys);
        let local = LocalHash::of_iter(block, keys.iter().copied());
        out.push(scope.key(chain.push(local)));
    }
    Coverage::Complete
}

/// The blocks of a prompt with extra keys, where events hide them. The engine's
/// chain is computed only as far as the last block that needs it.
fn hidden_keys(
    space: &KeySpace,
    hasher: Option<&EngineHasher>,
    tokens: &[TokenId],
    context: &PromptExtrasRef<'_>,
    out: &mut Vec<BlockKey>,
) -> Coverage {
    let mut engine = match hasher {
        Some(hasher) => PromptBlockHasher::new(hasher, space, tokens, context).map_err(Into::into),
        None => Err(UnknowableReason::HiddenExtras),
    };
    // Whether a block has keys does not depend on their form.
    let mut walk = ExtraKeyWalker::new(context, MultimodalKeyForm::Identifier, space.block_size);
    let mut keys = Vec::new();
    let mut chain = ContentChainHasher::root();
    let scope = space.scope();

    for (index, block) in full_blocks(space, tokens, out).enumerate() {
        walk.next_block(0, &mut keys);
        if keys.is_empty() {
            out.push(scope.key(chain.push(LocalHash::of(block, &[]))));
            continue;
        }

        let engine = match &mut engine {
            Ok(engine) => engine,
            Err(reason) => {
                return Coverage::Unknowable {
                    from_block: index,
                    reason: *reason,
                };
            }
        };
        let Some(hash) = engine.block(index) else {
            break;
        };
        out.push(scope.key(chain.push(opaque_local_hash(hash))));
    }
    Coverage::Complete
}

/// Replaces `out` by the keys of a prompt's full blocks in profile `engine`.
///
/// If the engine looks ahead, it has no hash yet for the last blocks, so they get no key.
pub fn engine_keys(
    space: &KeySpace,
    hasher: &EngineHasher,
    tokens: &[TokenId],
    context: &PromptExtrasRef<'_>,
    out: &mut Vec<BlockKey>,
) -> Coverage {
    // This call only prepares `out`. The walk cuts the blocks by the engine's own lookahead.
    let _ = full_blocks(space, tokens, out);

    let mut walk = match PromptBlockHasher::new(hasher, space, tokens, context) {
        Ok(walk) => walk,
        Err(error) => {
            return Coverage::Unknowable {
                from_block: 0,
                reason: error.into(),
            };
        }
    };

    let scope = space.scope();
    while let Some(hash) = walk.next_block() {
        out.push(scope.engine_key(hash));
    }
    Coverage::Complete
}

/// As [`engine_keys`], for SGLang. Its hashes have no settings, and cover multimodal items only by
/// their token ids.
pub fn sglang_keys(
    space: &KeySpace,
    tokens: &[TokenId],
    context: &PromptExtrasRef<'_>,
    out: &mut Vec<BlockKey>,
) -> Coverage {
    out.clear();
    if space.block_size == 0 {
        return Coverage::Complete;
    }

    let page_size = space.block_size as usize;
    let has_pairs = space.lookahead() > 0;
    let mut hashes = sglang::page_hashes(tokens, context.effective_salt(), page_size, has_pairs);

    if let Some(lora) = context.lora {
        let Some(path) = &lora.path else {
            return Coverage::Unknowable {
                from_block: 0,
                reason: LoraKeyError::MissingPath.into(),
            };
        };
        let id = sglang::adapter_id(&lora.name, path);
        hashes = sglang::in_namespace(&hashes, Some(&id), None);
    }

    let scope = space.scope();
    out.extend(hashes.into_iter().map(|hash| scope.engine_key(hash)));
    Coverage::Complete
}

/// Clears `out` and reserves space in it. Returns the prompt's full blocks, each with its lookahead
/// tokens.
fn full_blocks<'a>(
    space: &KeySpace,
    tokens: &'a [TokenId],
    out: &mut Vec<BlockKey>,
) -> impl Iterator<Item = &'a [TokenId]> + use<'a> {
    // A block size of 0 is refused where spaces are made; here it means no blocks.
    let size = (space.block_size as usize).max(1);
    let tokens = if space.block_size == 0 { &[] } else { tokens };

    out.clear();
    out.reserve(tokens.len() / size);

    tokens
        .windows(size + usize::from(space.lookahead()))
        .step_by(size)
}

/// Hashes a prompt's blocks in order as the engine does.
struct PromptBlockHasher<'a> {
    chain: EngineChainHasher<'a>,
    lookahead: usize,
    base: BlockHashExtras<'a>,
    extras: ExtraKeyWalker<'a>,
    keys: Vec<ExtraKeyRef<'a>>,
    block_size: usize,
    rest: &'a [TokenId],
    done: usize,
}

impl<'a> PromptBlockHasher<'a> {
    fn new(
        hasher: &'a EngineHasher,
        space: &KeySpace,
        tokens: &'a [TokenId],
        context: &PromptExtrasRef<'a>,
    ) -> Result<Self, LoraKeyError> {
        let lora = context.lora.map(|lora| hasher.lora_key(lora)).transpose()?;
        Ok(Self {
            chain: hasher.root(),
            lookahead: hasher.lookahead_tokens(),
            base: BlockHashExtras {
                lora,
                ..BlockHashExtras::default()
            },
            extras: ExtraKeyWalker::new(context, hasher.item_form(), space.block_size),
            keys: Vec::new(),
            block_size: space.block_size as usize,
            rest: tokens,
            done: 0,
        })
    }

    fn next_block(&mut self) -> Option<EngineHash> {
        let size = self.block_size;
        if size == 0 || self.rest.len() < size.saturating_add(self.lookahead) {
            return None;
        }

        let (block, rest) = self.rest.split_at(size);
        self.extras
            .next_block(self.lookahead as u64, &mut self.keys);
        let extras = BlockHashExtras {
            keys: &self.keys,
            lookahead: &rest[..self.lookahead],
            ..self.base
        };

        self.rest = rest;
        self.done += 1;
        Some(self.chain.push(block, &extras))
    }

    /// The hash of block `index`, which must not have been hashed yet.
    fn block(&mut self, index: usize) -> Option<EngineHash> {
        while self.done < index {
            self.next_block()?;
        }
        self.next_block()
    }
}
