//! The result of a lookup, and the memory that lookups reuse.

use proto_model::{Holder, Medium};

use super::survivors::Survivors;
use super::tied::TiedHolders;
use crate::lanes::SPAN;
use crate::shared::{IndexRoot, live_holder};

/// How much of the prompt one holder holds, from the first block on, without a
/// hole. At least one block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Match {
    pub holder: Holder,
    /// Contiguous blocks held, on any mix of media.
    pub blocks: u32,
    fastest: [u32; Medium::ALL.len()],
    within: [u32; Medium::ALL.len() - 1],
}

impl Match {
    pub(crate) fn new(holder: Holder) -> Self {
        Self {
            holder,
            blocks: 0,
            fastest: [0; Medium::ALL.len()],
            within: [0; Medium::ALL.len() - 1],
        }
    }

    /// A match that no lookup of a prefix shows. It may have no block.
    pub fn on_gpu(holder: Holder, blocks: u32) -> Self {
        Self::uniform(blocks, Medium::Gpu).with_holder(holder)
    }

    /// Of [`Match::blocks`], those that have `medium` as their fastest.
    #[inline]
    pub fn fastest_on(&self, medium: Medium) -> u32 {
        self.fastest[medium as usize]
    }

    /// The longest prefix of which every block lies on `medium` or a faster one:
    /// `Gpu` gives the prefix that is on the GPU alone, the slowest medium all blocks.
    #[inline]
    pub fn prefix_within(&self, medium: Medium) -> u32 {
        self.within
            .get(medium as usize)
            .copied()
            .unwrap_or(self.blocks)
    }

    /// A match, without a holder yet, whose blocks all have `medium` as their fastest.
    fn uniform(blocks: u32, medium: Medium) -> Self {
        let mut matched = Self::new(Holder(0));
        matched.extend(medium, blocks);
        matched
    }

    #[inline]
    pub(crate) fn with_holder(self, holder: Holder) -> Self {
        Self { holder, ..self }
    }

    /// Counts the blocks up to (not including) position `end` as held, with
    /// `fastest` as their fastest medium.
    pub(crate) fn extend(&mut self, fastest: Medium, end: u32) {
        self.fastest[fastest as usize] += end - self.blocks;
        for (medium, within) in self.within.iter_mut().enumerate() {
            let continues = medium >= fastest as usize && *within == self.blocks;
            *within = if continues { end } else { *within };
        }
        self.blocks = end;
    }
}

/// The counts of holders that drop out at the same block, stored once for all of them.
#[derive(Debug, Clone, Copy)]
struct EqualLengthMatchGroup {
    /// Where in the list of holders the next group begins.
    end: usize,
    blocks: u32,
    /// The one medium that every block had as its fastest.
    fastest: Medium,
}

/// The matches of one lookup, in unspecified order.
#[derive(Debug, Clone, Copy)]
pub struct Matches<'s> {
    holders: &'s [Holder],
    groups: &'s [EqualLengthMatchGroup],
    /// Matches whose fastest medium changes along the prefix.
    mixed: &'s [Match],
}

impl<'s> Matches<'s> {
    /// How many holders hold at least the first block.
    pub fn len(&self) -> usize {
        self.holders.len() + self.mixed.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = Match> + use<'s> {
        let Self { holders, mixed, .. } = *self;
        let mut groups = self.groups.iter();
        let mut group_end = 0;
        let mut counts = Match::new(Holder(0));

        (0..self.len()).map(move |index| {
            let Some(&holder) = holders.get(index) else {
                return mixed[index - holders.len()];
            };
            if index == group_end
                && let Some(group) = groups.next()
            {
                group_end = group.end;
                counts = Match::uniform(group.blocks, group.fastest);
            }
            counts.with_holder(holder)
        })
    }
}

#[derive(Debug, Default)]
pub(crate) struct MatchCollector {
    /// Only the first `found` are valid; the rest is spare capacity.
    holders: Vec<Holder>,
    found: usize,
    groups: Vec<EqualLengthMatchGroup>,
    mixed: Vec<Match>,
    /// Whether `ties` is filled instead of `holders` and `groups`.
    pub(crate) keeps_ties: bool,
    ties: Vec<(Match, TiedHolders)>,
}

/// The capacity for the holders of one span. It is a power of two, so that taking an index modulo
/// the capacity is cheap and saves the bounds check.
const SPAN_CAPACITY: usize = SPAN.next_power_of_two() as usize;

impl MatchCollector {
    pub(crate) fn clear(&mut self) {
        self.found = 0;
        self.groups.clear();
        self.mixed.clear();
        self.ties.clear();
    }

    /// Adds the live holders among a span's `slots`, each with `blocks` blocks on the same fastest
    /// medium. A vacant slot's entry is overwritten by the next match. That avoids a branch for
    /// each of a popular prompt's thousands of matches.
    #[inline]
    pub(crate) fn push_uniform(
        &mut self,
        root: &IndexRoot,
        span: u32,
        mut slots: u64,
        blocks: u32,
        fastest: Medium,
    ) {
        if self.keeps_ties {
            let holders = TiedHolders::in_slots(span, slots);
            return self.ties.push((Match::uniform(blocks, fastest), holders));
        }

        let holder_slots = root.holder_slots_from(span * SPAN);
        let mut added = 0;
        let spare = self.spare_capacity();
        while slots != 0 {
            let holder = holder_slots
                .get(slots.trailing_zeros() as usize)
                .and_then(live_holder);
            spare[added % SPAN_CAPACITY] = holder.unwrap_or(Holder(0));
            added += usize::from(holder.is_some());
            slots &= slots - 1;
        }

        if added > 0 {
            self.found += added;
            self.group(blocks, fastest);
        }
    }

    /// Records the counts of the holders just added.
    #[inline]
    fn group(&mut self, blocks: u32, fastest: Medium) {
        let end = self.found;
        match self.groups.last_mut() {
            Some(last) if (last.blocks, last.fastest) == (blocks, fastest) => last.end = end,
            _ => self.groups.push(EqualLengthMatchGroup {
                end,
                blocks,
                fastest,
            }),
        }
    }

    pub(crate) fn push_mixed(&mut self, matched: Match) {
        self.mixed.push(matched);
    }

    /// Where the next holders are written.
    #[inline]
    fn spare_capacity(&mut self) -> &mut [Holder; SPAN_CAPACITY] {
        if self.holders.len() < self.found + SPAN_CAPACITY {
            self.grow();
        }
        self.holders[self.found..]
            .first_chunk_mut()
            .expect("just made")
    }

    #[cold]
    fn grow(&mut self) {
        let len = (self.found + SPAN_CAPACITY).next_power_of_two();
        self.holders.resize(len, Holder(0));
    }

    pub(crate) fn ties(&self) -> impl Iterator<Item = (Match, TiedHolders)> {
        let alone = |matched: &Match| (*matched, TiedHolders::one(matched.holder));
        self.ties
            .iter()
            .copied()
            .chain(self.mixed.iter().map(alone))
    }

    pub(crate) fn matches(&self) -> Matches<'_> {
        Matches {
            holders: &self.holders[..self.found],
            groups: &self.groups,
            mixed: &self.mixed,
        }
    }
}

/// Working memory of lookups. Keep one per thread or task and pass it again.
#[derive(Debug, Default)]
pub struct Scratch {
    pub(crate) collector: MatchCollector,
    pub(crate) survivors: Survivors,
}

impl Scratch {
    pub fn new() -> Self {
        Self::default()
    }
}
