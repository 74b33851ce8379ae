//! A request, the keys of its blocks, and how many of them hit.

use std::ops::Range;
use std::rc::Rc;

use proto_model::linking::PromptToLink;
use proto_model::{
    BlockKey, CacheGroup, Coverage, Extras, KeySpace, Medium, MultimodalKeyForm, Profile,
    PromptExtras, TokenId, content_keys,
};

pub(super) const BLOCK_TOKENS: usize = 4;

pub(super) struct Request {
    /// The prompt and then the reply.
    pub(super) tokens: Vec<TokenId>,
    pub(super) prompt_tokens: usize,
    pub(super) extras: PromptExtras,
    pub(super) space: KeySpace,
    /// One for each full block of `tokens`.
    pub(super) keys: Vec<BlockKey>,
}

#[derive(Clone)]
pub(super) struct Prompt {
    pub(super) tokens: Vec<TokenId>,
    pub(super) extras: PromptExtras,
}

impl Request {
    pub(super) fn new(prompt: Prompt, reply: Vec<TokenId>) -> Self {
        let Prompt { mut tokens, extras } = prompt;
        let prompt_tokens = tokens.len();
        tokens.extend(reply);

        let space = KeySpace {
            profile: Profile::Content,
            model: "m".to_owned(),
            lora: extras.lora_name().map(str::to_owned),
            block_size: BLOCK_TOKENS as u32,
            extras: Extras::Published,
        };
        let mut keys = Vec::new();
        let form = MultimodalKeyForm::default();
        let coverage = content_keys(&space, form, None, &tokens, &extras.context(), &mut keys);
        assert_eq!(coverage, Coverage::Complete);

        Self {
            tokens,
            prompt_tokens,
            extras,
            space,
            keys,
        }
    }

    /// A prompt of whole blocks, which shares none with that of another number.
    pub(super) fn numbered(number: usize, blocks: usize) -> Rc<Self> {
        let prompt = Prompt {
            tokens: vec![number as TokenId; blocks * BLOCK_TOKENS],
            extras: PromptExtras::default(),
        };
        Rc::new(Self::new(prompt, Vec::new()))
    }

    /// The most blocks that can hit, because the prompt's last token is always computed.
    pub(super) fn reusable_blocks(&self) -> usize {
        (self.prompt_tokens - 1) / BLOCK_TOKENS
    }

    /// The request's first tokens, as a scorer searches them.
    pub(super) fn link_prompt(&self, tokens: usize) -> PromptToLink<'_> {
        PromptToLink {
            space: &self.space,
            tokens: &self.tokens[..tokens],
            salt: self.extras.salt.as_ref(),
            items: &[],
            adapters: self.extras.lora.as_slice(),
            configured: None,
        }
    }

    /// The key of a block in a KV-cache group.
    pub(super) fn key(&self, group: u16, block: usize) -> BlockKey {
        if group == 0 {
            return self.keys[block];
        }
        self.space
            .marker_key(self.space.scope(), group, self.keys[block])
    }

    /// The blocks that hit in a cache, or in the index of one.
    pub(super) fn hit(
        &self,
        group: Option<CacheGroup>,
        holds: impl Fn(Medium, BlockKey) -> bool,
    ) -> usize {
        let mut hit = 0;
        for medium in [Medium::Gpu, Medium::Cpu] {
            while hit < self.reusable_blocks() && holds(medium, self.keys[hit]) {
                hit += 1;
            }
        }

        if let Some(group) = group {
            let is_held = |block| holds(Medium::Gpu, self.key(group.number, block));
            while !needed_blocks(group, hit).all(is_held) {
                hit -= 1;
            }
        }
        hit
    }
}

/// The blocks that a group must hold for a hit of this length.
pub(super) fn needed_blocks(group: CacheGroup, hit: usize) -> Range<usize> {
    group.needs.blocks(hit, BLOCK_TOKENS as u32)
}
