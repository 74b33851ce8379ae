//! Finds a prompt's prefix matches in one store's index, for one way of computing its block keys.

use hashbrown::HashMap;
use proto_model::{BlockKey, Holder};
use scorer_index::{Match, Scratch};

use super::index_query::{HolderMatch, IndexQuery};
use super::layout::LayoutLookup;
use super::reuse::ReuseLimits;
use crate::scoring::keys::{BlockKeyScheme, PromptKeySource};

/// The largest key buffer that a thread keeps between queries.
const KEPT_KEYS: usize = 64 * 1024;

/// Working memory of one thread, so that a query allocates little.
#[derive(Default)]
pub(super) struct LookupBuffers {
    pub(super) keys: Vec<BlockKey>,
    pub(super) scratch: Scratch,
}

impl LookupBuffers {
    pub(super) fn shrink(&mut self) {
        if self.keys.capacity() > KEPT_KEYS {
            self.keys = Vec::new();
        }
    }
}

/// Appends one plan's matches to `found`, each with the part that the engine can reuse.
pub(super) fn add_matches<'plan>(
    query: &IndexQuery<'_>,
    plan: &'plan BlockKeyScheme,
    source: &PromptKeySource<'_>,
    workspace: &mut LookupBuffers,
    found: &mut Vec<HolderMatch<'plan>>,
) {
    let index = query.content.index();
    let filter = query.filter.as_ref();
    let LookupBuffers { keys, scratch } = workspace;

    let first = found.len();
    let matches = index.lookup(keys, scratch, filter).iter();
    found.extend(matches.map(|full| HolderMatch {
        holder: full.holder,
        space: &plan.space,
        full,
        attention: None,
        reusable: Some(full),
        tail_tokens: 0,
    }));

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
