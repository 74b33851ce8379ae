//! Looks a tokenized prompt up in the index, and finds each holder's best prefix match.

mod best_holders;
mod gaps;
mod index_query;
mod layout;
mod markers;
mod matches;
mod reuse;
mod trace;

pub(crate) use best_holders::{BestHolderSelector, tie_seed};
pub(crate) use index_query::{HolderMatch, IndexQuery};
pub(crate) use reuse::ReuseLimits;
pub(crate) use trace::CacheMissTracer;

use std::cell::RefCell;

use proto_model::BlockKey;
use scorer_index::Match;

use super::keys::{BlockKeyScheme, PromptKeySource, RouteKeyLists, are_engine_hashes};
use crate::view::{IndexReadView, Warnings};
use matches::{LookupBuffers, add_matches};
use trace::PromptMatchesInStore;

thread_local! {
    static WORKSPACE: RefCell<LookupBuffers> = RefCell::default();
}

/// The matches of the prompt under every plan, as one list per query. A holder occurs once for each
/// plan under which it matches. Each plan's keys are computed once, and also given to `route_keys`
/// and `tracer`.
pub(crate) fn lookup<'plan>(
    queries: &[IndexQuery<'_>],
    plans: &'plan [BlockKeyScheme],
    source: &PromptKeySource<'_>,
    mut route_keys: Option<&mut RouteKeyLists>,
    mut tracer: Option<&mut CacheMissTracer<'_>>,
    warnings: &mut Warnings,
) -> Vec<Vec<HolderMatch<'plan>>> {
    WORKSPACE.with_borrow_mut(|workspace| {
        let mut found: Vec<Vec<HolderMatch<'plan>>> = queries.iter().map(|_| Vec::new()).collect();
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
                if are_engine_hashes(source.prepared) {
                    gaps::bridge_gaps(query.content, &plan.space, workspace, found);
                }

                if let Some(tracer) = &mut tracer {
                    let traced = PromptMatchesInStore {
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
    plans: &[BlockKeyScheme],
    source: &PromptKeySource<'_>,
    tracer: Option<&CacheMissTracer<'_>>,
) -> bool {
    WORKSPACE.with_borrow_mut(|LookupBuffers { keys, scratch }| {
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

impl BestHolderSelector<'_> {
    /// Looks the prompt up among all holders, under every plan.
    pub(super) fn look_up(
        mut self,
        view: &IndexReadView,
        plans: &[BlockKeyScheme],
        source: &PromptKeySource<'_>,
    ) -> Self {
        let stores = self.named(view);
        WORKSPACE.with_borrow_mut(|workspace| {
            for plan in plans {
                source.fill(plan, &mut Warnings::default(), &mut workspace.keys);
                for store in &stores {
                    if store.content.directory().is_hybrid(&plan.space.model) {
                        self.add_hybrid(store, plan, source, workspace);
                    } else {
                        let LookupBuffers { keys, scratch } = workspace;
                        self.add(store, keys, plan.space.block_size, scratch);
                    }
                }
            }
        });
        self
    }

    /// Looks ready-made keys up among all holders.
    pub(super) fn look_up_keys(mut self, view: &IndexReadView, keys: &[BlockKey]) -> Self {
        WORKSPACE.with_borrow_mut(|LookupBuffers { scratch, .. }| {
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
