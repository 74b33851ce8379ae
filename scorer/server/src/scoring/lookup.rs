//! From a prepared prompt to the best match of every holder.

use std::cell::RefCell;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use proto_model::{BlockKey, Holder, KeySpace, Medium};
use scorer_index::{HolderFilter, Match, PrefixIndex, Scratch};

use super::keys::{KeyPlan, KeySource, RouteKeyLists};
use super::{CandidateSet, View, Warnings, hybrid};
use crate::replica::{Content, KnownPublisher};

/// Keys that a thread's working memory keeps room for between queries.
const KEPT_KEYS: usize = 64 * 1024;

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
    /// All matched blocks, the prompt's last among them.
    pub(crate) full: Match,
    /// The matched blocks that the engine will reuse; `None` if there are none.
    pub(crate) reusable: Option<Match>,
}

impl HolderMatch {
    /// Blocks that the engine will not compute again.
    pub(crate) fn reusable_blocks(&self) -> u32 {
        self.reusable.map_or(0, |reusable| reusable.blocks)
    }

    /// What it is worth; the more the better.
    pub(super) fn worth(&self) -> (u64, u64) {
        let tokens = |blocks: u32| u64::from(blocks) * u64::from(self.space.block_size);
        (tokens(self.reusable_blocks()), tokens(self.full.blocks))
    }
}

/// A lookup in one store's index. `filter` has the holders that the request asks about;
/// `None`: all.
#[derive(Debug)]
pub(crate) struct IndexQuery<'a> {
    pub(crate) content: &'a Content,
    pub(crate) filter: Option<HolderFilter>,
}

impl<'a> IndexQuery<'a> {
    /// A lookup in every store's index, among the holders of the candidates that `holders` gives.
    pub(crate) fn of_all<I: IntoIterator<Item = Option<Holder>>>(
        view: &'a View,
        candidates: &CandidateSet<'_>,
        holders: impl Fn(&KnownPublisher) -> I,
    ) -> Vec<Self> {
        let named = |content: &Content| {
            let directory = content.directory();
            let known = candidates.known(&directory).into_iter();
            known.flat_map(&holders).flatten().collect()
        };
        let query = |content: &'a Arc<Content>| Self {
            content,
            filter: (!candidates.is_all()).then(|| named(content)),
        };
        view.contents().iter().map(query).collect()
    }
}

/// Looks the prompt up under every plan in every index; its keys are computed
/// once, and given to `route_keys` where they are asked for. A holder that
/// matches under several plans is listed as often. Answers in the order of the
/// indexes.
pub(crate) fn lookup(
    queries: &[IndexQuery<'_>],
    plans: &[KeyPlan],
    source: &KeySource<'_>,
    mut route_keys: Option<&mut RouteKeyLists>,
    warnings: &mut Warnings,
) -> Vec<Vec<HolderMatch>> {
    WORKSPACE.with_borrow_mut(|workspace| {
        let mut found: Vec<Vec<HolderMatch>> = queries.iter().map(|_| Vec::new()).collect();
        for plan in plans {
            source.fill(plan, warnings, &mut workspace.keys);
            if let Some(lists) = &mut route_keys {
                let (profile, size) = (plan.space.profile.into(), plan.space.block_size);
                lists.add(profile, size, &workspace.keys);
            }
            for (query, found) in queries.iter().zip(&mut found) {
                let reuse = Reuse::of(source, plan, &workspace.keys);
                look(query, plan, &reuse, workspace, found);
            }
        }
        workspace.shrink();
        found
    })
}

/// Whether anybody holds the last whole block of what is known of the prompt.
pub(crate) fn holds_last(
    queries: &[IndexQuery<'_>],
    plans: &[KeyPlan],
    source: &KeySource<'_>,
) -> bool {
    WORKSPACE.with_borrow_mut(|Workspace { keys, scratch }| {
        plans.iter().any(|plan| {
            source.fill(plan, &mut Warnings::default(), keys);
            // A key stands for all blocks up to its own.
            let last = &keys[keys.len().saturating_sub(1)..];
            let mut indexes = queries.iter();
            indexes.any(|IndexQuery { content, filter }| {
                let found = content.index().lookup(last, scratch, filter.as_ref());
                !found.is_empty()
            })
        })
    })
}

/// Looks ready-made keys up in every index. Answers in the order of the indexes.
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

/// How much of what it holds an engine reuses, whatever its model.
#[derive(Debug, Clone, Copy)]
struct Reuse {
    /// The most blocks: it always computes the prompt's last token.
    most: usize,
    /// Whether it computes the last matched block again. vLLM does that for its
    /// draft model, unless the block's hash says that the next token is the same.
    drops_last: bool,
}

impl Reuse {
    fn of(source: &KeySource<'_>, plan: &KeyPlan, keys: &[BlockKey]) -> Self {
        let most = match source.prepared.reusable_tokens() {
            Some(tokens) => (tokens / plan.space.block_size.max(1)) as usize,
            None => keys.len(),
        };
        let eagle = source.target.configured.is_some_and(|model| model.eagle);
        Self {
            most,
            drops_last: eagle && plan.space.lookahead() == 0,
        }
    }

    /// Where the reuse of those holders ends who hold more than that.
    fn ends(
        &self,
        index: &PrefixIndex,
        keys: &[BlockKey],
        found: &[HolderMatch],
    ) -> HashMap<Holder, usize> {
        // The blocks cover the whole prompt: that is rare. If an offload tier has the
        // last one it is loaded, although its last token is computed all the same.
        let last = keys.last().filter(|_| keys.len() > self.most);
        let last = last.map(|last| index.holders(*last));
        let offloaded: HashSet<Holder> = last
            .into_iter()
            .flatten()
            .filter(|(_, media)| !media.without(Medium::Gpu).is_empty())
            .map(|(holder, _)| holder)
            .collect();
        let end = |found: &HolderMatch| {
            let held = found.full.blocks as usize;
            let loads = held == keys.len() && offloaded.contains(&found.holder);
            let most = if loads { held } else { held.min(self.most) };
            let end = most.saturating_sub(usize::from(self.drops_last));
            (end < held).then_some((found.holder, end))
        };
        found.iter().filter_map(end).collect()
    }
}

/// One plan's matches, each as far as the engine can go on from it.
fn look(
    query: &IndexQuery<'_>,
    plan: &KeyPlan,
    reuse: &Reuse,
    workspace: &mut Workspace,
    found: &mut Vec<HolderMatch>,
) {
    let (index, filter) = (query.content.index(), query.filter.as_ref());
    let Workspace { keys, scratch } = workspace;
    let first = found.len();
    for full in index.lookup(keys, scratch, filter).iter() {
        let space = Arc::clone(&plan.space);
        found.push(HolderMatch {
            holder: full.holder,
            space,
            full,
            reusable: Some(full),
        });
    }
    let mut ends = HashMap::new();
    if keys.len() > reuse.most || reuse.drops_last {
        ends = reuse.ends(index, keys, &found[first..]);
    }
    let reused = |found: &HolderMatch| {
        let end = ends.get(&found.holder).copied();
        (found.holder, end.unwrap_or(found.full.blocks as usize))
    };
    let reused = found[first..].iter().map(reused);
    let agreed = hybrid::agree(query.content, &plan.space, keys, reused, scratch);
    ends.extend(&agreed);
    if ends.is_empty() {
        return;
    }
    // Which media a shorter prefix lies on follows from a lookup of its own.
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
    if !agreed.is_empty() {
        // Blocks that a hybrid model cannot go on from are worth nothing.
        let cut = |found: HolderMatch| match (agreed.contains_key(&found.holder), found.reusable) {
            (true, reusable) => reusable.map(|full| HolderMatch { full, ..found }),
            (false, _) => Some(found),
        };
        let all = found.split_off(first);
        found.extend(all.into_iter().filter_map(cut));
    }
}
