//! Which endpoints of a large pool are compared for one request: those with the longest prefixes of
//! its prompt, and a few drawn by chance.

use crate::jitter::Jitter;

/// How many endpoints with a prefix of the prompt are compared in a larger pool.
pub const LONGEST_PREFIXES: usize = 16;

const DRAWN: usize = 16;

/// Different positions below `endpoints`, by chance. If any endpoint has capacity, so has one of
/// them: a request is shed only if the whole pool is saturated. Further endpoints are visited only if
/// all drawn ones are saturated.
pub fn draw(endpoints: usize, seed: u64, has_capacity: impl Fn(usize) -> bool) -> Vec<usize> {
    let jitter = Jitter::new(seed);

    // This is Floyd's algorithm for a sample without repeats.
    let mut drawn = Vec::with_capacity(DRAWN + 1);
    for last in endpoints.saturating_sub(DRAWN)..endpoints {
        let index = (jitter.of(last) * (last + 1) as f64) as usize;
        drawn.push(if drawn.contains(&index) { last } else { index });
    }

    if let Some(&first) = drawn.first()
        && !drawn.iter().any(|index| has_capacity(*index))
    {
        let mut whole_pool = (first..endpoints).chain(0..first);
        drawn.extend(whole_pool.find(|index| has_capacity(*index)));
    }
    drawn
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn shortlist_samples_uniformly_without_scanning_the_pool() {
        let mut counts = [0; 100];
        for seed in 0..2_000 {
            let visited = Cell::new(0);
            let drawn = draw(100, seed, |_| visited.replace(visited.get() + 1) == 0);
            assert_eq!((BTreeSet::from_iter(&drawn).len(), visited.get()), (16, 1));
            drawn.into_iter().for_each(|index| counts[index] += 1);
        }
        assert!(counts.iter().all(|n| (250..390).contains(n)), "{counts:?}");
    }

    #[test]
    fn shortlist_includes_the_only_endpoint_with_capacity() {
        for seed in 0..50 {
            assert!(draw(1_000, seed, |index| index == 77).contains(&77));
            assert_eq!(draw(1_000, seed, |_| false).len(), 16);
        }
        assert_eq!(draw(0, 0, |_| false), []);
    }
}
