//! Top-k selection, and the jitter that spreads near-ties.

use std::cmp::Ordering;

#[derive(Debug, Clone, Copy)]
pub(crate) struct RankedCandidate {
    pub(crate) index: usize,
    /// The cost plus jitter, in seconds.
    pub(crate) key: f64,
    /// The random draw, which decides between equal keys.
    pub(crate) drawn: f64,
}

impl RankedCandidate {
    /// Better is less, so that the best sorts first.
    fn order(&self, other: &Self) -> Ordering {
        self.key
            .total_cmp(&other.key)
            .then_with(|| self.drawn.total_cmp(&other.drawn))
            .then_with(|| self.index.cmp(&other.index))
    }
}

/// Up to this limit, keeping the list sorted is cheaper than sorting it at the end.
const SORTED_INSERT_MAX: usize = 32;

/// Keeps the best `limit` entries.
pub(crate) struct Ranking {
    best: Vec<RankedCandidate>,
    limit: usize,
}

impl Ranking {
    pub(crate) fn new(limit: usize, candidates: usize) -> Self {
        let limit = limit.clamp(1, candidates.max(1));
        let capacity = if limit <= SORTED_INSERT_MAX {
            limit
        } else {
            candidates
        };
        Self {
            best: Vec::with_capacity(capacity),
            limit,
        }
    }

    pub(crate) fn offer(&mut self, entry: RankedCandidate) {
        if self.limit > SORTED_INSERT_MAX {
            self.best.push(entry);
            return;
        }
        // Most candidates end here.
        if self
            .best
            .get(self.limit - 1)
            .is_some_and(|last| last.key < entry.key)
        {
            return;
        }
        let position = self
            .best
            .partition_point(|held| held.order(&entry) == Ordering::Less);
        if position == self.limit {
            return;
        }
        if self.best.len() == self.limit {
            self.best.pop();
        }
        self.best.insert(position, entry);
    }

    pub(crate) fn finish(mut self) -> Vec<RankedCandidate> {
        if self.limit > SORTED_INSERT_MAX {
            self.best.sort_unstable_by(RankedCandidate::order);
            self.best.truncate(self.limit);
        }
        self.best
    }
}

/// A pseudo-random number for each request and endpoint.
pub(crate) struct Jitter(u64);

impl Jitter {
    pub(crate) fn new(seed: u64) -> Self {
        Self(mix(seed))
    }

    /// Uniform in [0, 1), and independent for every candidate and seed.
    pub(crate) fn of(&self, index: usize) -> f64 {
        const STEP: f64 = 1.0 / (1u64 << 53) as f64;
        let drawn = mix(self.0.wrapping_add(index as u64)) >> 11;
        drawn as f64 * STEP
    }
}

/// The finaliser of splitmix64 (Steele, Lea, Flood 2014).
fn mix(value: u64) -> u64 {
    let mut z = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_and_many_choices_give_the_same_order() {
        let entries: Vec<RankedCandidate> = (0..500usize)
            .map(|index| RankedCandidate {
                index,
                key: ((index * 7919) % 97) as f64,
                drawn: ((index * 31) % 11) as f64,
            })
            .collect();
        let ranked = |limit: usize| {
            let mut ranking = Ranking::new(limit, entries.len());
            entries.iter().for_each(|entry| ranking.offer(*entry));
            ranking
                .finish()
                .iter()
                .map(|entry| entry.index)
                .collect::<Vec<_>>()
        };
        let all = ranked(500);
        assert_eq!(all.len(), 500);
        for limit in [1, 2, 31, 32, 33, 499] {
            assert_eq!(ranked(limit), all[..limit], "limit {limit}");
        }
    }
}
