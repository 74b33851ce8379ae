//! A recorded workload: requests with their lengths and the blocks of their prompts.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Trace {
    pub(crate) block_tokens: u32,
    /// The number of distinct blocks.
    pub(crate) blocks: usize,
    pub(crate) timing: ArrivalTiming,
    pub(crate) requests: Vec<Request>,
    /// What was assumed in reading it.
    pub(crate) notes: Vec<String>,
}

/// When a trace's requests are sent.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum ArrivalTiming {
    /// At their timestamps, stretched to a rate.
    Timestamps {
        /// The resolution of the trace's clock; 0 if timestamps are exact.
        tick_seconds: f64,
    },
    /// In their order, at random times.
    Poisson,
    /// By users who run one session after the other. A request follows the previous reply.
    Sessions,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Request {
    /// The timestamp, or in a session the pause before the request.
    pub(crate) seconds: f64,
    pub(crate) prompt_tokens: u32,
    pub(crate) reply_tokens: u32,
    /// The prompt's whole blocks. A number stands for a block together with all blocks before it.
    pub(crate) blocks: Vec<u32>,
    pub(crate) conversation: u64,
    /// The conversation has had a request before.
    pub(crate) is_later_turn: bool,
    /// Tokens that a single cache without a limit would hold.
    pub(crate) repeated_tokens: u32,
    /// The number of its LoRA adapter, below 64.
    pub(crate) adapter: Option<u8>,
    /// Set if the chat template leaves out some of what the client sends.
    pub(crate) text: Option<ClientPromptBlocks>,
}

/// What a client sends, in tokens.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ClientPromptBlocks {
    pub(crate) tokens: u32,
    pub(crate) blocks: Vec<u32>,
}

/// Collects requests and numbers their blocks.
pub(crate) struct TraceBuilder {
    block_tokens: u32,
    /// By the previous block's number and the block's own content.
    numbers: HashMap<(Option<u32>, u64), u32>,
    requests: Vec<Request>,
}

impl TraceBuilder {
    pub(crate) fn new(block_tokens: u32) -> Self {
        Self {
            block_tokens,
            numbers: HashMap::new(),
            requests: Vec::new(),
        }
    }

    /// `contents` identify the prompt's blocks. Blocks that the trace does not list are unique.
    pub(crate) fn add(&mut self, mut request: Request, contents: impl Iterator<Item = u64>) {
        request.prompt_tokens = request.prompt_tokens.max(1);
        request.reply_tokens = request.reply_tokens.max(1);
        let known = self.numbers.len() as u32;
        let unique = std::iter::repeat(hash_of(("unlisted", self.requests.len())));
        request.blocks = self.number(request.prompt_tokens, contents.chain(unique));
        let repeated = request.blocks.partition_point(|block| *block < known);
        request.repeated_tokens = request.reusable_tokens(repeated, self.block_tokens);
        self.requests.push(request);
    }

    /// Gives the last request a text that differs from its prompt.
    pub(crate) fn set_text(&mut self, tokens: u32, contents: impl Iterator<Item = u64>) {
        let blocks = self.number(tokens, contents);
        if let Some(request) = self.requests.last_mut() {
            request.text = Some(ClientPromptBlocks { tokens, blocks });
        }
    }

    fn number(&mut self, tokens: u32, contents: impl Iterator<Item = u64>) -> Vec<u32> {
        let mut blocks = Vec::new();
        for content in contents.take((tokens / self.block_tokens) as usize) {
            let next = self.numbers.len() as u32;
            let key = (blocks.last().copied(), content);
            blocks.push(*self.numbers.entry(key).or_insert(next));
        }
        blocks
    }

    pub(crate) fn finish(mut self, timing: ArrivalTiming) -> Trace {
        let mut begun = HashMap::new();
        for request in &mut self.requests {
            request.is_later_turn = begun.contains_key(&request.conversation);
            let order = begun.len();
            begun.entry(request.conversation).or_insert(order);
        }
        if timing == ArrivalTiming::Sessions {
            let order = |request: &Request| begun[&request.conversation];
            self.requests.sort_by_key(order);
        }
        Trace {
            block_tokens: self.block_tokens,
            blocks: self.numbers.len(),
            timing,
            requests: self.requests,
            notes: Vec::new(),
        }
    }
}

impl Request {
    /// The length and the whole blocks of what the client sends.
    pub(crate) fn as_sent(&self) -> (u32, &[u32]) {
        match &self.text {
            Some(text) => (text.tokens, &text.blocks),
            None => (self.prompt_tokens, &self.blocks),
        }
    }

    /// The tokens that `blocks` cached blocks save. An engine computes at least the last token.
    pub(crate) fn reusable_tokens(&self, blocks: usize, block_tokens: u32) -> u32 {
        (blocks as u32).min((self.prompt_tokens - 1) / block_tokens) * block_tokens
    }
}

/// The same in every run.
pub(crate) fn hash_of(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Between 0 and 1, and the same in every run.
pub(crate) fn uniform(value: impl Hash) -> f64 {
    ((hash_of(value) >> 11) as f64 + 0.5) / (1_u64 << 53) as f64
}
