//! Endless streams of requests behind a few system prompts.

use std::collections::VecDeque;

use proto_model::{CacheSalt, Lora, PromptExtras, TokenId};

use crate::simulation::Random;
use crate::simulation::request::{BLOCK_TOKENS, Prompt, Request};

/// A longer conversation gets no further turn.
const CONTEXT_TOKENS: usize = 17 * BLOCK_TOKENS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WorkloadKind {
    Chats,
    /// A few sessions with many turns, which sometimes rewrite their last tokens.
    Agents,
    /// Each document follows several system prompts, salts and adapters.
    Documents,
    /// Users' messages that rarely fill a block. Some prompts end inside the system prompt at a block's
    /// end, and vLLM then stores that block a second time.
    ShortPrompts,
    /// Users' messages behind more system prompts than fit into the GPU's cache. They all fit into the tier.
    ManyCustomers,
    /// Only one request in ten fills a block, as with a hybrid model's large blocks.
    LargeBlocks,
}

pub(super) struct Workload {
    traffic: WorkloadKind,
    random: Random,
    system_prompts: Vec<Prompt>,
    waiting: VecDeque<Prompt>,
}

impl Workload {
    pub(super) fn new(traffic: WorkloadKind, has_adapter: bool, random: Random) -> Self {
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
            WorkloadKind::Chats => self.next_turn(6, 70),
            WorkloadKind::Agents => self.next_turn(4, 100),
            WorkloadKind::Documents => self.next_document(),
            WorkloadKind::ShortPrompts => self.next_short_prompt(),
            WorkloadKind::ManyCustomers => {
                let prompt = self.customer_prompt(24, 5);
                self.with_reply(prompt)
            }
            WorkloadKind::LargeBlocks => {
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
        if self.traffic == WorkloadKind::Agents && self.random.chance(20) {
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

    fn next_short_prompt(&mut self) -> Request {
        let mut prompt = self.system_prompt();
        if self.random.chance(10) {
            let blocks = 2 + self.random.below(3);
            prompt.tokens.truncate(blocks * BLOCK_TOKENS);
        } else {
            prompt.tokens.extend(self.text(1, 3));
        }
        self.with_reply(prompt)
    }

    /// One of so many system prompts with so many blocks, and a message of one token.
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
