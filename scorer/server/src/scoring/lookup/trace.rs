//! Collects the facts that explain a cache miss: whether engines other than the query's candidates
//! hold more of the prompt, and whether engines held more of it earlier. A picker puts this trace
//! into its decision, and the savings report derives its causes from it.

use std::time::{Duration, Instant};

use proto_api::v1::prefix_trace::Obstacle;
use proto_api::v1::{PrefixTrace, PromptExtent};
use proto_model::{BlockKey, Holder, Source};
use scorer_analytics::SeenBlocks;
use scorer_index::HolderFilter;
use scorer_replica::{PublisherDirectory, ReplicaContent, Replicas};

use super::index_query::{HolderMatch, IndexQuery};
use super::matches::{LookupBuffers, add_matches};
use super::reuse::ReuseLimits;
use crate::models::PreparedPrompt;
use crate::scoring::keys::{BlockKeyScheme, PromptKeySource};

/// So many of the last tokenised blocks decide whether tokenising goes on.
const TAIL_BLOCKS: usize = 256;

/// Among more holders than this, a lookup is faster without a filter.
const FILTERED_HOLDERS_MAX: usize = 64;

/// Gathers the trace of one prompt from all stores and key plans.
pub(crate) struct CacheMissTracer<'a> {
    /// In the order of the stores.
    seen_by_store: Vec<&'a SeenBlocks>,
    /// The longest prefix that an engine holds, and the key of its last block.
    held_tokens: u32,
    last_held_key: Option<BlockKey>,
    /// The longest prefix that a hybrid model's engine would reuse if it had a state or a window there.
    attention_tokens: u32,
    is_hybrid: bool,
    /// Set if the query's candidates include the best holders among all engines.
    unlisted_blocks: Option<u32>,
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

/// The longest matches that engines have confirmed, in blocks. Each may be another engine's.
#[derive(Default)]
struct LongestMatches {
    held: usize,
    reusable: usize,
    /// 0 unless the model is hybrid.
    attention: usize,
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
            attention_tokens: 0,
            is_hybrid: false,
            unlisted_blocks: None,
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

    /// The candidates include the best holders, and the best hit of any other engine has so many blocks.
    pub(crate) fn note_best_holders(&mut self, unlisted_blocks: u32) {
        self.unlisted_blocks = Some(unlisted_blocks);
    }

    pub(super) fn add(&mut self, traced: &PromptMatchesInStore<'_>, workspace: &mut LookupBuffers) {
        let content = traced.query.content;
        let block_size = traced.plan.space.block_size;
        self.is_hybrid |= content.directory().is_hybrid(&traced.plan.space.model);

        let mut longest = LongestMatches::default();
        longest.extend(content, traced.matches);

        // With a hybrid model, thousands of engines may hold the next block without a state.
        let is_shorter = |blocks: u32| blocks as usize <= longest.held;
        let knows_longest = self.is_hybrid && self.unlisted_blocks.is_some_and(is_shorter);
        if !knows_longest
            && let Some(next) = workspace.keys.get(longest.held)
            && let Some(others) = other_holders(traced.query, *next)
        {
            let mut matches = Vec::new();
            add_matches(&others, traced.plan, traced.source, workspace, &mut matches);
            longest.extend(content, &matches);
        }
        let LongestMatches {
            held,
            reusable,
            attention,
        } = longest;

        let keys = &workspace.keys;
        if tokens(reusable, block_size) > self.held_tokens {
            self.held_tokens = tokens(reusable, block_size);
            self.last_held_key = Some(keys[reusable - 1]);
        }

        // No state or window would let an engine reuse the blocks that these limits take off.
        let attention = attention.min(traced.reuse.max_blocks);
        let attention = attention.saturating_sub(traced.reuse.drops_last.into());
        self.attention_tokens = self.attention_tokens.max(tokens(attention, block_size));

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
        let attention_tokens = if self.attention_tokens > self.held_tokens {
            self.attention_tokens
        } else {
            0
        };
        PrefixTrace {
            block_size: reach.block_size,
            held_tokens: self.held_tokens,
            attention_tokens,
            hybrid: self.is_hybrid,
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

impl LongestMatches {
    fn extend(&mut self, content: &ReplicaContent, matches: &[HolderMatch<'_>]) {
        let directory = content.directory();
        for found in matches {
            let held = found.full.blocks as usize;
            let reusable = found.reusable_blocks() as usize;
            let attention = found.attention.map_or(0, |whole| whole.blocks as usize);

            let is_longer =
                held > self.held || reusable > self.reusable || attention > self.attention;
            if is_longer && is_confirmed(&directory, found.holder) {
                self.held = self.held.max(held);
                self.reusable = self.reusable.max(reusable);
                self.attention = self.attention.max(attention);
            }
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

/// A query for the holders of the block that `query` has left out. Only they can hold a longer prefix
/// than its candidates. `None` if no engine is among them.
fn other_holders<'a>(query: &IndexQuery<'a>, key: BlockKey) -> Option<IndexQuery<'a>> {
    let candidates = query.filter.as_ref()?;
    let holders = query.content.index().holders(key);
    let directory = query.content.directory();

    let others: HolderFilter = holders
        .into_iter()
        .map(|(holder, _)| holder)
        .filter(|holder| !candidates.contains(holder) && is_confirmed(&directory, *holder))
        .take(FILTERED_HOLDERS_MAX + 1)
        .collect();
    match others.len() {
        0 => None,
        1..=FILTERED_HOLDERS_MAX => Some(query.among(others)),
        _ => Some(query.among_all()),
    }
}

fn is_confirmed(directory: &PublisherDirectory, holder: Holder) -> bool {
    matches!(directory.holder(holder), Some((_, Source::Confirmed)))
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
