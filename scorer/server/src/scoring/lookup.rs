//! From a prepared prompt to the best match of every holder.

mod best_holders;
mod layout;
mod markers;
mod peers;
mod tiers;
mod trace;

pub(super) use best_holders::{BestHolders, tie_seed};
pub use peers::{PeerSample, PeerSamples};
pub use tiers::SharedTierSettings;
pub(super) use tiers::{SharedTier, TierLookup};
pub(super) use trace::Tracer;

use std::cell::RefCell;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use proto_model::{BlockKey, Holder, KeySpace, Medium};
use scorer_index::{HolderFilter, Match, PrefixIndex, Scratch};
use scorer_prompt::Engine;
use scorer_replica::{Content, KnownPublisher};

use super::keys::{KeyPlan, KeySource, RouteKeyLists};
use super::{CandidateSet, View, Warnings};
use layout::LayoutLookup;
use trace::Traced;

/// The largest key buffer that a thread keeps between queries.
const KEPT_KEYS: usize = 64 * 1024;

/// SGLang computes fewer tokens than this again, although its host tier has them.
const SGLANG_LOADED_TOKENS_MIN: u32 = 10;

thread_local! {
    static WORKSPACE: RefCell<Workspace> = RefCell::default();
}

/// Working memory of one thread, so that a query allocates little.
#[derive(Default)]
struct Workspace {
    keys: Vec<BlockKey>,
    scratch: Scratch,
}

impl Workspace {
    fn shrink(&mut self) {
        if self.keys.capacity() > KEPT_KEYS {
            self.keys = Vec::new();
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct HolderMatch {
    pub(crate) holder: Holder,
    /// The space in which it matched.
    pub(crate) space: Arc<KeySpace>,
    /// All matched blocks, including the prompt's last one.
    pub(crate) full: Match,
    /// The matched blocks that the engine will reuse; `None` if there are none.
    pub(crate) reusable: Option<Match>,
    /// Reusable tokens after the last whole block.
    pub(crate) tail_tokens: u32,
}

impl HolderMatch {
    /// Blocks that the engine will not compute again.
    pub(crate) fn reusable_blocks(&self) -> u32 {
        self.reusable.map_or(0, |reusable| reusable.blocks)
    }

    /// Reusable and matched tokens, by which matches are compared.
    pub(super) fn tokens(&self) -> (u64, u64) {
        let tokens = |blocks: u32| {
            u64::from(blocks) * u64::from(self.space.block_size) + u64::from(self.tail_tokens)
        };
        (tokens(self.reusable_blocks()), tokens(self.full.blocks))
    }
}

/// A lookup in one store's index, among the holders in `filter`; `None` means all.
#[derive(Debug)]
pub(crate) struct IndexQuery<'a> {
    pub(crate) content: &'a Content,
    pub(crate) filter: Option<HolderFilter>,
}

impl<'a> IndexQuery<'a> {
    /// One query per store. `holders` selects which holders of each candidate are looked up.
    pub(crate) fn of_all<I: IntoIterator<Item = Option<Holder>>>(
        view: &'a View,
        candidates: &CandidateSet<'_>,
        holders: impl Fn(&KnownPublisher) -> I,
    ) -> Vec<Self> {
        let named = |content: &Content| {
            let directory = content.directory();
            let known = candidates.known(&directory);
            let mut filter = HolderFilter::with_capacity(known.len());
            filter.extend(known.into_iter().flat_map(&holders).flatten());
            filter
        };
        let query = |content: &'a Arc<Content>| Self {
            content,
            filter: (!candidates.is_all()).then(|| named(content)),
        };
        view.contents().iter().map(query).collect()
    }

    /// The same query among all holders.
    pub(crate) fn among_all(&self) -> Self {
        Self {
            content: self.content,
            filter: None,
        }
    }
}

/// The matches of the prompt under every plan, as one list per query. A holder occurs once for each
/// plan under which it matches. Each plan's keys are computed once, and also given to `route_keys`
/// and `tracer`.
pub(crate) fn lookup(
    queries: &[IndexQuery<'_>],
    plans: &[KeyPlan],
    source: &KeySource<'_>,
    mut route_keys: Option<&mut RouteKeyLists>,
    mut tracer: Option<&mut Tracer<'_>>,
    warnings: &mut Warnings,
) -> Vec<Vec<HolderMatch>> {
    WORKSPACE.with_borrow_mut(|workspace| {
        let mut found: Vec<Vec<HolderMatch>> = queries.iter().map(|_| Vec::new()).collect();
        for plan in plans {
            source.fill(plan, warnings, &mut workspace.keys);
            if let Some(lists) = &mut route_keys {
                let space = &plan.space;
                lists.add(space.profile.into(), space.block_size, &workspace.keys);
            }

            for (store, (query, found)) in queries.iter().zip(&mut found).enumerate() {
                let reuse = ReuseLimits::of(source, plan, &workspace.keys);
                let first = found.len();
                add_matches(query, plan, source, workspace, found);

                if let Some(tracer) = &mut tracer {
                    let traced = Traced {
                        store,
                        query,
                        plan,
                        source,
                        reuse: &reuse,
                        matches: &found[first..],
                    };
                    tracer.add(&traced, workspace);
                }
            }
        }

        workspace.shrink();
        found
    })
}

/// Whether any holder has the last whole block that has been tokenised, or `tracer` knows that
/// one may have had it.
pub(crate) fn knows_last(
    queries: &[IndexQuery<'_>],
    plans: &[KeyPlan],
    source: &KeySource<'_>,
    tracer: Option<&Tracer<'_>>,
) -> bool {
    WORKSPACE.with_borrow_mut(|Workspace { keys, scratch }| {
        plans.iter().any(|plan| {
            source.fill(plan, &mut Warnings::default(), keys);
            // A key stands for all blocks up to its own.
            let last = &keys[keys.len().saturating_sub(1)..];
            let is_held = queries.iter().any(|IndexQuery { content, filter }| {
                let found = content.index().lookup(last, scratch, filter.as_ref());
                !found.is_empty() || content.directory().has_markers_only(&plan.space.model)
            });
            is_held || tracer.is_some_and(|tracer| tracer.may_know_more(keys))
        })
    })
}

impl BestHolders<'_> {
    /// Looks the prompt up among all holders, under every plan.
    pub(super) fn look_up(
        mut self,
        view: &View,
        plans: &[KeyPlan],
        source: &KeySource<'_>,
    ) -> Self {
        let stores = self.named(view);
        WORKSPACE.with_borrow_mut(|workspace| {
            for plan in plans {
                source.fill(plan, &mut Warnings::default(), &mut workspace.keys);
                for store in &stores {
                    if store
                        .content
                        .directory()
                        .has_markers_only(&plan.space.model)
                    {
                        let mut found = Vec::new();
                        add_matches(&store.among_all(), plan, source, workspace, &mut found);
                        self.add_matches(store, &found);
                    } else {
                        let Workspace { keys, scratch } = workspace;
                        self.add(store, keys, plan.space.block_size, scratch);
                    }
                }
            }
        });
        self
    }

    /// Looks ready-made keys up among all holders.
    pub(super) fn look_up_keys(mut self, view: &View, keys: &[BlockKey]) -> Self {
        WORKSPACE.with_borrow_mut(|Workspace { scratch, .. }| {
            for store in &self.named(view) {
                self.add(store, keys, 1, scratch);
            }
        });
        self
    }
}

/// The matches of ready-made keys, as one list per query.
pub(crate) fn lookup_keys(queries: &[IndexQuery<'_>], keys: &[BlockKey]) -> Vec<Vec<Match>> {
    WORKSPACE.with_borrow_mut(|workspace| {
        let mut look = |query: &IndexQuery<'_>| {
            let index = query.content.index();
            let found = index.lookup(keys, &mut workspace.scratch, query.filter.as_ref());
            found.iter().collect()
        };
        queries.iter().map(&mut look).collect()
    })
}

/// The limits on an engine's reuse of cached blocks that apply to all models.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReuseLimits {
    /// The engine always computes the prompt's last token, so not every block may be reusable.
    max_blocks: usize,
    /// Whether the engine recomputes the last matched block. vLLM does that for its draft model,
    /// unless the block's hash says that the next token is the same.
    drops_last: bool,
    /// vLLM loads the prompt's last block from an offload tier, although it still computes the last
    /// token.
    loads_last: bool,
    /// The fewest blocks that the engine loads from an offload tier.
    loaded_blocks_min: usize,
    bypasses_cache: bool,
}

impl ReuseLimits {
    pub(super) fn of(source: &KeySource<'_>, plan: &KeyPlan, keys: &[BlockKey]) -> Self {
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
            && matches!(
                source.library.engine(&source.target.model),
                Engine::Sglang(_)
            );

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
    pub(super) fn of_offloaded(&self, blocks: u32) -> u32 {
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

    /// The number of reusable blocks of each holder that reuses fewer than it matches.
    fn ends(
        &self,
        index: &PrefixIndex,
        keys: &[BlockKey],
        found: &[HolderMatch],
    ) -> HashMap<Holder, usize> {
        let mut ends = HashMap::new();
        let covers_prompt = keys.len() > self.max_blocks;
        if !covers_prompt && !self.drops_last && !self.bypasses_cache && self.loaded_blocks_min == 1
        {
            return ends;
        }

        let mut offloaded = HashSet::new();
        if covers_prompt
            && self.loads_last
            && let Some(last) = keys.last()
        {
            for (holder, media) in index.holders(*last) {
                if !media.without(Medium::Gpu).is_empty() {
                    offloaded.insert(holder);
                }
            }
        }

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

/// Appends one plan's matches to `found`, each with the part that the engine can reuse.
fn add_matches(
    query: &IndexQuery<'_>,
    plan: &KeyPlan,
    source: &KeySource<'_>,
    workspace: &mut Workspace,
    found: &mut Vec<HolderMatch>,
) {
    let index = query.content.index();
    let filter = query.filter.as_ref();
    let Workspace { keys, scratch } = workspace;

    let first = found.len();
    for full in index.lookup(keys, scratch, filter).iter() {
        found.push(HolderMatch {
            holder: full.holder,
            space: Arc::clone(&plan.space),
            full,
            reusable: Some(full),
            tail_tokens: 0,
        });
    }

    // Where the reuse of each holder ends, if that may be before the end of its match.
    let reuse = ReuseLimits::of(source, plan, keys);
    let mut ends = reuse.ends(index, keys, &found[first..]);
    let layouts = LayoutLookup {
        query,
        plan,
        source,
        keys,
        reuse,
    };
    let hits = layouts.hits(&found[first..], &ends, scratch);

    let block_size = plan.space.block_size.max(1) as usize;
    ends.extend(
        hits.iter()
            .map(|(holder, tokens)| (*holder, tokens / block_size)),
    );
    if ends.is_empty() {
        return;
    }

    // The media of a shorter prefix need another lookup.
    let mut shorter: HashMap<usize, HashMap<Holder, Match>> = HashMap::new();
    for found in &mut found[first..] {
        let Some(end) = ends.get(&found.holder).copied() else {
            continue;
        };
        let matches = shorter.entry(end).or_insert_with(|| {
            let matches = index.lookup(&keys[..end], scratch, filter).iter();
            matches.map(|found| (found.holder, found)).collect()
        });
        found.reusable = matches.get(&found.holder).copied();
    }

    if !hits.is_empty() {
        let matches = found.split_off(first);
        layouts.cut_to_hits(matches, hits, found);
    }
}
