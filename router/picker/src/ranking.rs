//! The best few of many, in order.

use std::cmp::Ordering;

/// One candidate on its way into the ranking.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RankedCandidate {
    pub(crate) index: usize,
    /// The cost with what the spread adds, in seconds.
    pub(crate) key: f64,
    /// The spread alone: decides between equal keys.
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

/// Up to here keeping the list sorted is cheaper than sorting it at the end.
const FEW: usize = 32;

/// Keeps the best `room` entries.
pub(crate) struct Ranking {
    best: Vec<RankedCandidate>,
    room: usize,
}

impl Ranking {
    pub(crate) fn new(room: usize, candidates: usize) -> Self {
        let room = room.clamp(1, candidates.max(1));
        let capacity = if room <= FEW { room } else { candidates };
        Self {
            best: Vec::with_capacity(capacity),
            room,
        }
    }

    pub(crate) fn offer(&mut self, entry: RankedCandidate) {
        if self.room > FEW {
            self.best.push(entry);
            return;
        }
        // Most candidates end here.
        if self
            .best
            .get(self.room - 1)
            .is_some_and(|last| last.key < entry.key)
        {
            return;
        }
        let position = self
            .best
            .partition_point(|held| held.order(&entry) == Ordering::Less);
        if position == self.room {
            return;
        }
        if self.best.len() == self.room {
            self.best.pop();
        }
        self.best.insert(position, entry);
    }

    pub(crate) fn finish(mut self) -> Vec<RankedCandidate> {
        if self.room > FEW {
            self.best.sort_unstable_by(RankedCandidate::order);
            self.best.truncate(self.room);
        }
        self.best
    }
}

/// Where near-ties fall: a number per request and endpoint.
pub(crate) struct Spread(u64);

impl Spread {
    pub(crate) fn new(seed: u64) -> Self {
        Self(mix(seed))
    }

    /// 0 up to, not with, 1; independent for every candidate and seed.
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
        let ranked = |room: usize| {
            let mut ranking = Ranking::new(room, entries.len());
            entries.iter().for_each(|entry| ranking.offer(*entry));
            ranking
                .finish()
                .iter()
                .map(|entry| entry.index)
                .collect::<Vec<_>>()
        };
        let all = ranked(500);
        assert_eq!(all.len(), 500);
        for room in [1, 2, 31, 32, 33, 499] {
            assert_eq!(ranked(room), all[..room], "room for {room}");
        }
    }
}
