//! One request on its way through the engine.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::cpu_tier::{CachedTokens, SecondaryTier};
use super::hash::{ChainedBlockHash, Extras, Hasher};
use super::pool::BlockId;

/// Chosen by the caller, and unique among the requests in flight.
pub type RequestId = u64;

#[derive(Debug, Clone)]
pub struct Submission {
    pub id: RequestId,
    pub prompt: Vec<u32>,
    /// The tokens to generate: a simulated engine has no model to choose them.
    pub reply: Vec<u32>,
    pub extras: Extras,
    /// The KV cache of so many leading tokens comes from a prefill engine.
    pub transferred_tokens: usize,
}

#[derive(Debug)]
pub(crate) struct Sequence {
    pub(crate) id: RequestId,
    /// The prompt, then what was generated so far.
    pub(crate) tokens: Vec<u32>,
    pub(crate) prompt_tokens: usize,
    reply: Vec<u32>,
    pub(crate) extras: Arc<Extras>,
    /// One per full block of `tokens`.
    pub(crate) links: Vec<ChainedBlockHash>,
    pub(crate) blocks: Vec<BlockId>,
    /// How many of `blocks` are in the prefix cache.
    pub(crate) registered: usize,
    /// Tokens whose KV is there.
    pub(crate) computed: usize,
    /// Prompt tokens found in the cache when the sequence was first scheduled.
    pub(crate) cached: Option<CachedTokens>,
    /// Prompt tokens that are still to come from a prefill engine.
    pub(crate) transferred_tokens: usize,
    /// The blocks that were brought into the CPU tier for it.
    pub(crate) fetched: HashMap<ChainedBlockHash, SecondaryTier>,
    /// The blocks that it has loaded from the CPU tier or offered to it.
    pub(crate) offloaded: Range<usize>,
    pub(crate) submitted: Duration,
    /// The beginning of its first step.
    pub(crate) scheduled: Duration,
    /// The scheduler has passed it over for want of an adapter's slot.
    pub(crate) is_deferred: bool,
}

impl Sequence {
    pub(crate) fn new(submission: Submission, submitted: Duration) -> Self {
        Self {
            id: submission.id,
            prompt_tokens: submission.prompt.len(),
            transferred_tokens: submission.transferred_tokens.min(submission.prompt.len()),
            tokens: submission.prompt,
            reply: submission.reply,
            extras: Arc::new(submission.extras),
            links: Vec::new(),
            blocks: Vec::new(),
            registered: 0,
            computed: 0,
            cached: None,
            fetched: HashMap::new(),
            offloaded: 0..0,
            submitted,
            scheduled: submitted,
            is_deferred: false,
        }
    }

    pub(crate) fn adapter(&self) -> Option<u32> {
        self.extras.lora.as_ref().map(|lora| lora.id)
    }

    /// Hashes the blocks that became full.
    pub(crate) fn hash(&mut self, hasher: &Hasher, block_size: usize) {
        let full = self.tokens.len() / block_size;
        for block in self.links.len()..full {
            let tokens = &self.tokens[block * block_size..][..block_size];
            let link = hasher.link(self.links.last(), tokens, &self.extras);
            self.links.push(link);
        }
    }

    /// Tokens generated so far.
    pub(crate) fn generated(&self) -> usize {
        self.tokens.len() - self.prompt_tokens
    }

    /// Generates the next token; true if it was the last.
    pub(crate) fn generate(&mut self) -> (u32, bool) {
        let next = self.generated();
        let token = self.reply[next];
        self.tokens.push(token);
        (token, next + 1 == self.reply.len())
    }
}
