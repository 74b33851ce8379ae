//! How much of a matched prefix an engine reuses.

use hashbrown::{HashMap, HashSet};
use proto_model::{BlockKey, Holder, Medium};
use scorer_index::PrefixIndex;
use scorer_prompt::Engine;

use super::index_query::HolderMatch;
use crate::scoring::keys::{BlockKeyScheme, PromptKeySource};

/// SGLang computes fewer tokens than this again, although its host tier has them.
const SGLANG_LOADED_TOKENS_MIN: u32 = 10;

/// The limits on an engine's reuse of cached blocks that apply to all models.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReuseLimits {
    /// The engine always computes the prompt's last token, so not every block may be reusable.
    pub(super) max_blocks: usize,
    /// Whether the engine recomputes the last matched block. vLLM does that for its draft model,
    /// unless the block's hash says that the next token is the same.
    pub(super) drops_last: bool,
    /// vLLM loads the prompt's last block from an offload tier, although it still computes the last
    /// token.
    loads_last: bool,
    /// The fewest blocks that the engine loads from an offload tier.
    loaded_blocks_min: usize,
    pub(super) bypasses_cache: bool,
}

impl ReuseLimits {
    pub(crate) fn of(
        source: &PromptKeySource<'_>,
        plan: &BlockKeyScheme,
        keys: &[BlockKey],
    ) -> Self {
        let blocks_before = |left_out: u32| match source.prepared.reusable_tokens() {
            Some(tokens) => {
                (tokens.saturating_sub(left_out) / plan.space.block_size.max(1)) as usize
            }
            None => keys.len(),
        };

        // SGLang leaves out the last token first, and then pairs each token with the next one for its
        // draft model.
        let at_sglang = blocks_before(plan.space.lookahead().into());
        let sglang_loads = SGLANG_LOADED_TOKENS_MIN.div_ceil(plan.space.block_size.max(1)) as usize;

        // The engine's kind takes a lock, and matters only for a prompt that ends with a block, or for
        // small blocks.
        let is_sglang = (keys.len() > at_sglang || sglang_loads > 1)
            && (source.target.has_sglang_keys()
                || matches!(
                    source.library.engine(&source.target.model),
                    Engine::Sglang(_)
                ));

        let configured = source.target.configured.as_ref();
        let eagle = configured.is_some_and(|model| model.eagle);
        Self {
            max_blocks: if is_sglang {
                at_sglang
            } else {
                blocks_before(0)
            },
            drops_last: eagle && plan.space.lookahead() == 0,
            loads_last: !is_sglang,
            loaded_blocks_min: if is_sglang { sglang_loads } else { 1 },
            bypasses_cache: source.prepared.bypasses_cache(),
        }
    }

    /// How many blocks of a prefix are reused if it ends in an offload tier.
    pub(crate) fn of_offloaded(&self, blocks: u32) -> u32 {
        if self.bypasses_cache {
            return 0;
        }

        let limit = u32::try_from(self.max_blocks).unwrap_or(u32::MAX);
        let loaded = if self.loads_last {
            blocks
        } else {
            blocks.min(limit)
        };
        loaded.saturating_sub(self.drops_last.into())
    }

    /// The holders that may reuse the block with the prompt's last token, because they have it in an offload
    /// tier.
    pub(super) fn holders_that_load_last(
        &self,
        index: &PrefixIndex,
        keys: &[BlockKey],
    ) -> HashSet<Holder> {
        let covers_prompt = keys.len() > self.max_blocks;
        let last = keys.last().filter(|_| covers_prompt && self.loads_last);

        let holders = last.into_iter().flat_map(|last| index.holders(*last));
        holders
            .filter(|(_, media)| !media.without(Medium::Gpu).is_empty())
            .map(|(holder, _)| holder)
            .collect()
    }

    /// The number of reusable blocks of each holder that reuses fewer than it matches.
    pub(super) fn ends(
        &self,
        index: &PrefixIndex,
        keys: &[BlockKey],
        found: &[HolderMatch<'_>],
    ) -> HashMap<Holder, usize> {
        let mut ends = HashMap::new();
        let covers_prompt = keys.len() > self.max_blocks;
        if !covers_prompt && !self.drops_last && !self.bypasses_cache && self.loaded_blocks_min == 1
        {
            return ends;
        }

        let offloaded = self.holders_that_load_last(index, keys);
        for found in found {
            let held = found.full.blocks as usize;
            let loads_last = held == keys.len() && offloaded.contains(&found.holder);
            let limit = if loads_last { held } else { self.max_blocks };
            let mut end = if self.bypasses_cache {
                0
            } else {
                held.min(limit).saturating_sub(self.drops_last.into())
            };

            let on_gpu = found.full.prefix_within(Medium::Gpu) as usize;
            if end < on_gpu + self.loaded_blocks_min {
                end = end.min(on_gpu);
            }
            if end < held {
                ends.insert(found.holder, end);
            }
        }
        ends
    }
}
