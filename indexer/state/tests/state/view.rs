//! A reader's snapshot lists keys in chain order, and each key once.

use indexer_state::{State, StateLimits};
use proto_model::*;

use crate::support::*;

fn keys_after(changes: Vec<Change>) -> Vec<BlockKey> {
    let mut state = State::new(StateLimits::default());
    state.apply(&events(0, vec![message(0, 1, changes)]), &mut Vec::new());

    let mut listed = Vec::new();
    for delta in state.view() {
        if let Delta::Stored { keys, .. } = delta {
            listed.extend(keys);
        }
    }
    listed
}

/// A prompt whose blocks have these numbers as their hashes and as their content.
fn prompt(numbers: &[u64]) -> Change {
    let blocks: Vec<_> = numbers.iter().map(|number| (*number, *number)).collect();
    stored(None, &blocks)
}

fn chain(locals: &[u64]) -> Vec<BlockKey> {
    (1..=locals.len()).map(|end| key(&locals[..end])).collect()
}

#[test]
fn view_lists_keys_in_chain_order() {
    let numbers: Vec<u64> = (0..200).collect();
    assert_eq!(keys_after(vec![prompt(&numbers)]), chain(&numbers));
}

#[test]
fn view_stays_mostly_in_chain_order_after_eviction() {
    let evicted: Vec<u64> = (0..200).collect();
    let last_first: Vec<u64> = evicted.iter().copied().rev().collect();
    let kept: Vec<u64> = (1000..1200).collect();
    let keys = keys_after(vec![prompt(&evicted), removed(&last_first), prompt(&kept)]);

    let expected = chain(&kept);
    let is_in_order = |pair: &&[BlockKey]| expected.windows(2).any(|chained| chained == *pair);
    assert_eq!(keys.len(), 200);
    assert!(keys.windows(2).filter(is_in_order).count() >= 195);
}

#[test]
fn a_key_of_several_hashes_is_listed_once() {
    let keys = keys_after(vec![
        stored(None, &[(1, 7), (2, 8)]),
        stored(None, &[(3, 7), (4, 8), (5, 9)]),
    ]);
    assert_eq!(keys, chain(&[7, 8, 9]));
}
