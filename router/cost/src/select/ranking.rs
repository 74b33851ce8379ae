//! Keeps the cheapest candidates in order (top-k).

use std::cmp::Ordering;

#[derive(Debug, Clone, Copy)]
pub(super) struct RankedCandidate {
    pub(super) index: usize,
    /// The cost plus jitter, in seconds.
    pub(super) key: f64,
    /// The random draw, which decides between equal keys.
    pub(super) drawn: f64,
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
pub(super) struct Ranking {
    best: Vec<RankedCandidate>,
    limit: usize,
}

impl Ranking {
    pub(super) fn new(limit: usize, candidates: usize) -> Self {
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

    pub(super) fn offer(&mut self, entry: RankedCandidate) {
        if self.limit > SORTED_INSERT_MAX {
            self.best.push(entry);
            return;
        }

        // Most candidates end here.
        let worst_kept = self.best.get(self.limit - 1);
        if worst_kept.is_some_and(|worst| worst.key < entry.key) {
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

    pub(super) fn finish(mut self) -> Vec<RankedCandidate> {
        if self.limit > SORTED_INSERT_MAX {
            self.best.sort_unstable_by(RankedCandidate::order);
            self.best.truncate(self.limit);
        }
        self.best
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranking_order_is_independent_of_the_limit() {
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
