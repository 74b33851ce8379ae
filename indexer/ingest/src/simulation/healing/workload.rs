//! Endless streams of requests behind a few system prompts.

use std::collections::VecDeque;
use std::ops::Range;

use proto_model::linking::LinkPrompt;
use proto_model::{
    BlockKey, CacheGroup, CacheSalt, Coverage, Extras, ItemForm, KeySpace, Lora, Medium, Profile,
    PromptExtras, TokenId, content_keys,
};

use crate::simulation::Random;

pub(super) const BLOCK_TOKENS: usize = 4;

/// A longer conversation gets no further turn.
const CONTEXT_TOKENS: usize = 17 * BLOCK_TOKENS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    Chats,
    /// A few sessions with many turns, which sometimes rewrite their last tokens.
    Agents,
    /// Each document follows several system prompts, salts and adapters.
    Documents,
    /// Questions that rarely fill a block. Some prompts end inside the system prompt at a block's
    /// end, and vLLM then stores that block a second time.
    ShortQuestions,
    /// Questions behind more system prompts than fit into the GPU's cache. They all fit into the tier.
    ManyCustomers,
    /// Only one request in ten fills a block, as with a hybrid model's large blocks.
    LargeBlocks,
}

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
struct Prompt {
    tokens: Vec<TokenId>,
    extras: PromptExtras,
}

pub(super) struct Workload {
    traffic: Traffic,
    random: Random,
    system_prompts: Vec<Prompt>,
    waiting: VecDeque<Prompt>,
}

impl Workload {
    pub(super) fn new(traffic: Traffic, has_adapter: bool, random: Random) -> Self {
        // All have one length and begin alike, so that only a block's hash tells what it follows.
        let system_prompt = |first: TokenId| Prompt {
            tokens: (0..8).chain(first..first + 9).collect(),
            extras: PromptExtras::default(),
        };
        let mut system_prompts = [100, 200, 100, 100].map(system_prompt).to_vec();
        system_prompts[2].extras.salt = Some(CacheSalt::new("tenant".to_owned()));
        system_prompts[3].extras.lora = has_adapter.then(|| Lora {
            name: "tuned".to_owned(),
            id: Some(1),
            path: Some("/adapters/tuned".to_owned()),
        });

        Self {
            traffic,
            random,
            system_prompts,
            waiting: VecDeque::new(),
        }
    }

    pub(super) fn next_request(&mut self) -> Request {
        match self.traffic {
            Traffic::Chats => self.next_turn(6, 70),
            Traffic::Agents => self.next_turn(4, 100),
            Traffic::Documents => self.next_document(),
            Traffic::ShortQuestions => self.next_question(),
            Traffic::ManyCustomers => {
                let prompt = self.customer_prompt(24, 5);
                self.with_reply(prompt)
            }
            Traffic::LargeBlocks => {
                let prompt = self.customer_prompt(18, 4);
                if self.random.chance(10) {
                    self.with_reply(prompt)
                } else {
                    Request::new(prompt, Vec::new())
                }
            }
        }
    }

    fn next_turn(&mut self, conversations: usize, continued_percent: usize) -> Request {
        while self.waiting.len() < conversations {
            let prompt = self.system_prompt();
            self.waiting.push_back(prompt);
        }

        let next = self.waiting.remove(self.random.below(conversations / 2));
        let mut prompt = next.expect("a conversation waits");
        if self.traffic == Traffic::Agents && self.random.chance(20) {
            prompt.tokens.truncate(prompt.tokens.len() - 6);
        }
        prompt.tokens.extend(self.text(2, 12));

        let request = self.with_reply(prompt);
        if request.tokens.len() <= CONTEXT_TOKENS && self.random.chance(continued_percent) {
            self.waiting.push_back(Prompt {
                tokens: request.tokens.clone(),
                extras: request.extras.clone(),
            });
        }
        request
    }

    fn next_document(&mut self) -> Request {
        if self.waiting.is_empty() {
            let document = self.text(6, 16);
            self.waiting.extend(self.system_prompts.iter().cloned());
            for prompt in &mut self.waiting {
                prompt.tokens.extend(&document);
            }
        }

        let next = self.waiting.remove(self.random.below(self.waiting.len()));
        self.with_reply(next.expect("a prompt waits"))
    }

    fn next_question(&mut self) -> Request {
        let mut prompt = self.system_prompt();
        if self.random.chance(10) {
            let blocks = 2 + self.random.below(3);
            prompt.tokens.truncate(blocks * BLOCK_TOKENS);
        } else {
            prompt.tokens.extend(self.text(1, 3));
        }
        self.with_reply(prompt)
    }

    /// One of so many system prompts with so many blocks, and a question of one token.
    fn customer_prompt(&mut self, customers: usize, blocks: usize) -> Prompt {
        let first = 1000 * self.random.below(customers) as TokenId;
        let mut tokens: Vec<_> = (first..).take(blocks * BLOCK_TOKENS).collect();
        tokens.extend(self.text(1, 1));
        Prompt {
            tokens,
            extras: PromptExtras::default(),
        }
    }

    fn system_prompt(&mut self) -> Prompt {
        self.random.pick(&self.system_prompts)
    }

    fn with_reply(&mut self, prompt: Prompt) -> Request {
        Request::new(prompt, self.text(4, 14))
    }

    fn text(&mut self, shortest: usize, longest: usize) -> Vec<TokenId> {
        let length = shortest + self.random.below(longest - shortest + 1);
        (0..length)
            .map(|_| self.random.below(50_000) as TokenId)
            .collect()
    }
}

impl Request {
    fn new(prompt: Prompt, reply: Vec<TokenId>) -> Self {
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
        let form = ItemForm::default();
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

    /// The most blocks that can hit, because the prompt's last token is always computed.
    pub(super) fn reusable_blocks(&self) -> usize {
        (self.prompt_tokens - 1) / BLOCK_TOKENS
    }

    /// The request's first tokens, as a scorer searches them.
    pub(super) fn link_prompt(&self, tokens: usize) -> LinkPrompt<'_> {
        LinkPrompt {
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
