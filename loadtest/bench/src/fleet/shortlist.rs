//! The picker's choice, which in a large pool is among a shortlist.

use std::cmp::Reverse;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use router_cost::{
    COMPARED_WHOLE_MAX, Candidate, LONGEST_PREFIXES, Policy, SelectionRequest, draw, select,
    share_of_others,
};

/// The positions of the candidates that a picker compares. The draw is the product's, and the best
/// holders are chosen by the scorer's rule.
pub(super) fn shortlist(policy: &Policy, candidates: &[Candidate], seed: u64) -> Vec<usize> {
    // Other clusters have a delay, and are always compared.
    let all = 0..candidates.len();
    let (own, peers): (Vec<_>, Vec<_>) =
        all.clone().partition(|at| candidates[*at].delay.is_zero());
    if own.len() <= COMPARED_WHOLE_MAX {
        return all.collect();
    }
    let has_room = |at: usize| {
        candidates[own[at]]
            .load
            .is_some_and(|it| !policy.is_saturated(&it))
    };
    let drawn = draw(own.len(), seed, has_room).into_iter();
    let mut listed: Vec<_> = drawn.map(|at| own[at]).chain(peers).collect();
    let tie = |at: usize| BuildHasherDefault::<DefaultHasher>::new().hash_one((seed, at));
    let mut holders = own;
    holders.retain(|at| candidates[*at].reusable_tokens > 0);
    let held = |at: usize| Reverse(candidates[at].reusable_tokens);
    holders.sort_by_cached_key(|at| (held(*at), !listed.contains(at), tie(*at)));
    holders.truncate(LONGEST_PREFIXES);
    holders.retain(|at| !listed.contains(at));
    listed.extend(holders);
    listed
}

/// The position of the best of the `listed` candidates.
pub(super) fn pick_among(
    policy: &Policy,
    (prompt_tokens, seed): (u32, u64),
    candidates: &[Candidate],
    listed: impl IntoIterator<Item = usize>,
) -> usize {
    let listed = listed.into_iter().map(|at| (at, candidates[at]));
    let (positions, candidates): (Vec<_>, Vec<_>) = listed.unzip();
    let request = SelectionRequest {
        prompt_tokens,
        priority: 0,
        seed,
        choices: 1,
        others: share_of_others(&candidates),
    };
    let picked = select(policy, &request, &candidates);
    positions[picked.expect("nothing is shed").ranked[0]]
}
