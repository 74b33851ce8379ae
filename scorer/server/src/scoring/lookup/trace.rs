//! Collects the facts that explain a cache miss: whether engines other than the query's candidates
//! hold more of the prompt, and whether engines held more of it earlier. A picker puts this trace
//! into its decision, and the savings report derives its causes from it.

use std::time::{Duration, Instant};

use proto_api::v1::prefix_trace::Obstacle;
use proto_api::v1::{PrefixTrace, PromptExtent};
use proto_model::{BlockKey, Source};
use scorer_analytics::SeenBlocks;
use scorer_replica::{ReplicaContent, Replicas};

use super::index_query::{HolderMatch, IndexQuery};
use super::matches::{LookupBuffers, add_matches};
use super::reuse::ReuseLimits;
use crate::models::PreparedPrompt;
use crate::scoring::keys::{BlockKeyScheme, PromptKeySource};

/// So many of the last tokenised blocks decide whether tokenising goes on.
const TAIL_BLOCKS: usize = 256;

/// Gathers the trace of one prompt from all stores and key plans.
pub(crate) struct CacheMissTracer<'a> {
    /// In the order of the stores.
    seen_by_store: Vec<&'a SeenBlocks>,
    /// The longest prefix that an engine holds, and the key of its last block.
    held_tokens: u32,
    last_held_key: Option<BlockKey>,
    /// Of the store and the plan that know the most of the prompt.
    furthest: Option<KnownPrefixLengths>,
}

/// How far one store knows the prompt under one plan. The numbers are blocks.
#[derive(Clone, Copy)]
struct KnownPrefixLengths {
    store: usize,
    block_size: u32,
    held: usize,
    /// After the held ones: the blocks that have left the index, and then those that it never had.
    past: usize,
    unseen: usize,
    has_engine_ended: bool,
}

/// The prompt's keys under one plan, and what one store's candidates hold of them.
pub(super) struct PromptMatchesInStore<'a> {
    pub(super) store: usize,
    pub(super) query: &'a IndexQuery<'a>,
    pub(super) plan: &'a BlockKeyScheme,
    pub(super) source: &'a PromptKeySource<'a>,
    pub(super) reuse: &'a ReuseLimits,
    pub(super) matches: &'a [HolderMatch<'a>],
}

impl<'a> CacheMissTracer<'a> {
    pub(crate) fn new(replicas: &'a Replicas) -> Self {
        Self {
            seen_by_store: replicas.seen_blocks().collect(),
            held_tokens: 0,
            last_held_key: None,
            furthest: None,
        }
    }

    /// Whether engines have had the prompt about as far as it is tokenised. To go on then costs what
    /// a hit would have cost.
    pub(super) fn may_know_more(&self, keys: &[BlockKey]) -> bool {
        let tail = &keys[keys.len().saturating_sub(TAIL_BLOCKS)..];
        self.seen_by_store
            .iter()
            .any(|seen_blocks| seen_blocks.may_continue(tail))
    }

    pub(super) fn add(&mut self, traced: &PromptMatchesInStore<'_>, workspace: &mut LookupBuffers) {
        let content = traced.query.content;
        let block_size = traced.plan.space.block_size;

        let (mut held, mut reusable) = longest_confirmed(content, traced.matches);
        if traced.query.filter.is_some() && is_held(content, workspace.keys.get(held)) {
            let among_all = traced.query.among_all();
            let mut matches = Vec::new();
            add_matches(
                &among_all,
                traced.plan,
                traced.source,
                workspace,
                &mut matches,
            );
            (held, reusable) = longest_confirmed(content, &matches);
        }

        let keys = &workspace.keys;
        if tokens(reusable, block_size) > self.held_tokens {
            self.held_tokens = tokens(reusable, block_size);
            self.last_held_key = Some(keys[reusable - 1]);
        }

        let end = traced.reuse.max_blocks.clamp(held, keys.len());
        let reach = self.reach(traced, held, &keys[held..end]);
        if self
            .furthest
            .is_none_or(|known| reach.tokens() > known.tokens())
        {
            self.furthest = Some(reach);
        }
    }

    /// `missing` are the keys after the `held` blocks.
    fn reach(
        &self,
        traced: &PromptMatchesInStore<'_>,
        held: usize,
        missing: &[BlockKey],
    ) -> KnownPrefixLengths {
        let seen_blocks = self.seen_by_store[traced.store];
        let found = seen_blocks.find(missing);

        let unseen = missing.len() - found.stored;
        let (past, unseen) = if is_held(traced.query.content, missing.first()) {
            // An engine has just stored the next block, or its hybrid model cannot continue there.
            (found.removed, 0)
        } else if found.stored == 0 || found.removed > 0 || seen_blocks.has_losses() {
            (found.stored, unseen)
        } else {
            // The blocks were stored and never left, so the index had no room for them.
            (0, 0)
        };

        KnownPrefixLengths {
            store: traced.store,
            block_size: traced.plan.space.block_size,
            held,
            past,
            unseen,
            has_engine_ended: past > 0 && found.removed == 0,
        }
    }

    pub(crate) fn into_trace(self, prepared: &PreparedPrompt) -> PrefixTrace {
        let obstacle = obstacle_of(prepared).into();
        let Some(reach) = self.furthest else {
            return PrefixTrace {
                obstacle,
                ..PrefixTrace::default()
            };
        };

        let seen_blocks = self.seen_by_store[reach.store];
        let now = Instant::now();
        PrefixTrace {
            block_size: reach.block_size,
            held_tokens: self.held_tokens,
            last_held_key: self.last_held_key.map(|key| key.0),
            past_tokens: if reach.past > 0 { reach.tokens() } else { 0 },
            engine_ended: reach.has_engine_ended,
            unseen_tokens: tokens(reach.unseen, reach.block_size),
            intact_ms: millis(seen_blocks.intact_for(now)),
            window_ages_ms: seen_blocks
                .window_ages(now)
                .into_iter()
                .map(millis)
                .collect(),
            obstacle,
        }
    }
}

impl KnownPrefixLengths {
    fn tokens(&self) -> u32 {
        tokens(self.held + self.past, self.block_size)
    }
}

fn obstacle_of(prepared: &PreparedPrompt) -> Obstacle {
    if prepared.bypasses_cache() {
        Obstacle::PromptLogprobs
    } else if matches!(prepared, PreparedPrompt::Tokens(prompt) if prompt.text.is_truncated()) {
        Obstacle::Truncated
    } else if prepared.extent() == PromptExtent::FirstPrompt {
        Obstacle::SeveralPrompts
    } else {
        Obstacle::Unspecified
    }
}

/// The most matched and the most reusable blocks that engines have confirmed.
fn longest_confirmed(content: &ReplicaContent, matches: &[HolderMatch<'_>]) -> (usize, usize) {
    let directory = content.directory();
    let mut matched = 0;
    let mut reusable = 0;
    for found in matches {
        let is_longer = found.full.blocks > matched || found.reusable_blocks() > reusable;
        if is_longer && matches!(directory.holder(found.holder), Some((_, Source::Confirmed))) {
            matched = matched.max(found.full.blocks);
            reusable = reusable.max(found.reusable_blocks());
        }
    }
    (matched as usize, reusable as usize)
}

fn is_held(content: &ReplicaContent, key: Option<&BlockKey>) -> bool {
    key.is_some_and(|key| content.has_confirmed(*key))
}

fn tokens(blocks: usize, block_size: u32) -> u32 {
    (blocks as u32).saturating_mul(block_size)
}

fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}
