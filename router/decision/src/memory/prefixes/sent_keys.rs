//! The block keys of the latest prompts of each engine and rank, by which a match by text is checked.
//!
//! Requests that begin with the same text need not begin with the same tokens. A template may put the
//! system text before the tools, drop earlier reasoning, or print a variable of the request.

use std::collections::VecDeque;
use std::time::Duration;

use hashbrown::HashMap;
use proto_api::v1;
use tokio::time::Instant;

use crate::memory::Placement;

/// While an engine has more recent prompts than this, its matches by text are not checked.
const PROMPTS_MAX: usize = 128;

/// Of one prompt. Where all of them are equal, the text tells the rest.
const KEYS_MAX: usize = 512;

/// A prompt's keys at one engine, as far as a scorer has computed them.
#[derive(Clone, Copy)]
pub(crate) struct PromptKeys<'a> {
    pub(crate) list: &'a v1::RouteKeys,
    /// The whole blocks of the prompt, with or without a key.
    pub(crate) blocks: usize,
    /// The leading blocks that the engine's events have announced on its GPU.
    pub(crate) announced_blocks: usize,
}

/// A sent prompt's keys, from the last one that the engine had announced. Empty if the engine's
/// block size was not known yet.
#[derive(Debug, Default)]
pub(crate) struct SentKeys {
    block_size: u32,
    first_block: usize,
    keys: Box<[u64]>,
    /// The whole blocks of the prompt.
    blocks: usize,
}

/// The prompts that are pending, or were confirmed within the time of speculation.
#[derive(Default)]
pub(super) struct RecentPrompts {
    by_endpoint: HashMap<Placement, PromptsOfEndpoint>,
    last_number: u64,
}

#[derive(Default)]
struct PromptsOfEndpoint {
    /// Oldest first.
    prompts: VecDeque<RecentPrompt>,
    /// Until then, `prompts` may lack some.
    incomplete_until: Option<Instant>,
}

struct RecentPrompt {
    number: u64,
    /// The hash of the shortest prefix of its text.
    text_hash: u64,
    /// `None` if no scorer has tokenised the prompt.
    keys: Option<SentKeys>,
    /// `None` while the prompt is pending.
    expires_at: Option<Instant>,
}

impl PromptKeys<'_> {
    pub(crate) fn to_remember(self) -> Option<SentKeys> {
        let keys = &self.list.keys;
        let last_block = keys.len().checked_sub(1)?;
        let first_block = self.announced_blocks.saturating_sub(1).min(last_block);

        Some(SentKeys {
            block_size: self.list.block_size,
            first_block,
            keys: keys[first_block..].iter().copied().take(KEYS_MAX).collect(),
            blocks: self.blocks,
        })
    }
}

impl RecentPrompts {
    /// Returns the prompt's number.
    pub(super) fn add(
        &mut self,
        endpoint: Placement,
        text_hash: u64,
        keys: Option<SentKeys>,
        speculation: Duration,
    ) -> u64 {
        let now = Instant::now();
        let is_current = |prompt: &RecentPrompt| prompt.is_current(now);

        // Engines that have left the pool are forgotten now and then, at a constant cost per prompt.
        self.last_number += 1;
        let prune_interval = (self.by_endpoint.len() + 1) * PROMPTS_MAX;
        if self.last_number.is_multiple_of(prune_interval as u64) {
            self.by_endpoint
                .retain(|_, recent| recent.prompts.iter().any(is_current));
        }

        let recent = self.by_endpoint.entry(endpoint).or_default();
        recent.prompts.retain(is_current);
        if recent.prompts.len() >= PROMPTS_MAX {
            recent.prompts.pop_front();
            recent.incomplete_until = Some(now + speculation);
        }
        recent.prompts.push_back(RecentPrompt {
            number: self.last_number,
            text_hash,
            keys,
            expires_at: None,
        });
        self.last_number
    }

    pub(super) fn confirm(&mut self, endpoint: Placement, number: u64, expires_at: Instant) {
        if let Some((prompts, position)) = self.find(endpoint, number) {
            prompts[position].expires_at = Some(expires_at);
        }
    }

    /// Returns the prompt's keys.
    pub(super) fn remove(&mut self, endpoint: Placement, number: u64) -> Option<SentKeys> {
        let (prompts, position) = self.find(endpoint, number)?;
        prompts.remove(position)?.keys
    }

    /// The most blocks that a prompt shares with a recent one of the engine whose text begins alike.
    /// `None` if the keys cannot tell.
    pub(super) fn shared_blocks(
        &self,
        endpoint: Placement,
        text_hash: u64,
        keys: PromptKeys<'_>,
    ) -> Option<usize> {
        let now = Instant::now();
        let Some(recent) = self.by_endpoint.get(&endpoint) else {
            return Some(0);
        };
        if recent.incomplete_until.is_some_and(|until| now < until) {
            return None;
        }

        recent
            .prompts
            .iter()
            .filter(|sent| sent.text_hash == text_hash && sent.is_current(now))
            .try_fold(0, |most, sent| Some(sent.shared_blocks(keys)?.max(most)))
    }

    fn find(
        &mut self,
        endpoint: Placement,
        number: u64,
    ) -> Option<(&mut VecDeque<RecentPrompt>, usize)> {
        let prompts = &mut self.by_endpoint.get_mut(&endpoint)?.prompts;
        let position = prompts
            .binary_search_by_key(&number, |prompt| prompt.number)
            .ok()?;
        Some((prompts, position))
    }
}

impl RecentPrompt {
    fn is_current(&self, now: Instant) -> bool {
        self.expires_at.is_none_or(|expires_at| now <= expires_at)
    }

    /// 0 where the index knows as much. `None` if the keys cannot tell.
    fn shared_blocks(&self, prompt: PromptKeys<'_>) -> Option<usize> {
        let is_computed = self.expires_at.is_some();
        let sent = self.keys.as_ref()?;
        if sent.block_size != prompt.list.block_size {
            // The engine's first events have come since, and they are this prompt's.
            return is_computed.then_some(0);
        }

        // A key stands for all blocks up to its own.
        let own = prompt.list.keys.get(sent.first_block..).unwrap_or_default();
        let pairs = own.iter().zip(&sent.keys);
        let compared = pairs.len();
        let equal = pairs.take_while(|(own, sent)| own == sent).count();
        if equal == 0 {
            return Some(0);
        }

        let shared = sent.first_block + equal;
        let may_share_more = equal == compared && shared < sent.blocks.min(prompt.blocks);
        let has_events = is_computed && prompt.announced_blocks > shared;
        (!may_share_more || has_events).then_some(shared)
    }
}
