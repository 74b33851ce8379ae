//! Tracks, during a prefix lookup, the holders that have had every block of the prompt so far.
//!
//! No work is done per holder until it drops out or its fastest medium changes. Each new set costs
//! one operation per 48 holders.

#[cfg(test)]
mod tests;

use std::sync::atomic::Ordering;

use proto_model::{Holder, Medium};

use super::matching::MatchCollector;
use crate::lanes::{DecodedHolderSet, HolderSetId};
use crate::shared::{IndexRoot, TornRead};
use crate::sync::AtomicU64;
use crate::{HolderFilter, Match, lanes};

/// The media bits of a lane: none for the GPU.
const SLOWER: u64 = 3 << lanes::SPAN;

/// Sentinel after the last lane. Its span is higher than that of any slot.
const NO_LANE: u64 = u64::MAX;

/// The slots of one span by their fastest medium.
type Fastest = [u64; lanes::MEDIA];

#[derive(Debug, Default)]
pub(crate) struct Survivors {
    /// Lanes as in a set's record, but each holder appears only in the lane of its fastest medium.
    lanes: Vec<u64>,
    /// Whether any lane is of a medium other than the GPU.
    is_mixed: bool,
    changes: MixedTierMatches,
    /// By span, the slots of the candidates.
    allowed: Vec<u64>,
}

/// The position of a walk, and the collector of its results.
#[derive(Debug)]
pub(crate) struct WalkPosition<'a> {
    root: &'a IndexRoot,
    /// The number of blocks before the current one.
    position: u32,
    collector: &'a mut MatchCollector,
}

impl<'a> WalkPosition<'a> {
    pub(crate) fn new(
        root: &'a IndexRoot,
        position: usize,
        collector: &'a mut MatchCollector,
    ) -> Self {
        Self {
            root,
            position: position as u32,
            collector,
        }
    }
}

impl Survivors {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    /// Begins with the allowed holders of the first block's set.
    pub(crate) fn begin(
        &mut self,
        root: &IndexRoot,
        set: HolderSetId,
        candidates: Option<&HolderFilter>,
    ) -> Result<(), TornRead> {
        self.changes.slots.clear();
        root.read_set(set, &mut self.lanes)?;

        let media = self.lanes.iter().fold(0, |media, lane| media | lane);
        self.is_mixed = media & SLOWER != 0;
        if self.is_mixed {
            self.keep_fastest();
        }

        if let Some(candidates) = candidates {
            self.restrict(root, candidates);
        }
        Ok(())
    }

    /// Removes the holders that are not candidates, without a visit to each.
    fn restrict(&mut self, root: &IndexRoot, candidates: &HolderFilter) {
        let spans = self.lanes.last().map_or(0, |last| lanes::span(*last) + 1);
        self.allowed.clear();
        self.allowed.resize(spans as usize, 0);

        let slots = root.slots.read();
        for slot in candidates.iter().filter_map(|holder| slots.get(holder)) {
            let (span, bit) = lanes::locate(*slot);
            if let Some(allowed) = self.allowed.get_mut(span as usize) {
                *allowed |= bit;
            }
        }

        self.lanes.retain_mut(|lane| {
            let allowed = self.allowed.get(lanes::span(*lane) as usize);
            *lane &= allowed.copied().unwrap_or(0) | !lanes::SLOTS;
            *lane & lanes::SLOTS != 0
        });
    }

    /// Keeps each holder only in the lane of its fastest medium.
    fn keep_fastest(&mut self) {
        let mut span = u32::MAX;
        let mut seen = 0;
        self.lanes.retain_mut(|lane| {
            let lane_span = lanes::span(*lane);
            if lane_span != span {
                span = lane_span;
                seen = 0;
            }
            *lane &= !seen;
            seen |= *lane & lanes::SLOTS;
            *lane & lanes::SLOTS != 0
        });
    }

    /// Continues with a block whose set differs. Holders that are not in the set are reported and
    /// drop out.
    pub(crate) fn intersect(
        &mut self,
        set: HolderSetId,
        step: &mut WalkPosition<'_>,
    ) -> Result<(), TornRead> {
        match set.view() {
            DecodedHolderSet::Empty => self.finish(step),
            DecodedHolderSet::One { slot, media } => {
                let fastest = lanes::singleton(slot, media).next().unwrap_or(NO_LANE);
                self.intersect_lanes(&[AtomicU64::new(fastest)], step);
            }
            DecodedHolderSet::Record(record) => {
                let block_lanes = step.root.lanes(record)?;
                self.intersect_lanes(block_lanes, step);
            }
        }
        Ok(())
    }

    /// Merges two sorted lists of lanes. The survivors' lanes are rewritten in place: `read` is the
    /// next lane to examine, and `kept` lanes have been written.
    fn intersect_lanes(&mut self, mut block_lanes: &[AtomicU64], step: &mut WalkPosition<'_>) {
        let was_mixed = self.is_mixed;
        let mut read = 0;
        let mut kept = 0;

        loop {
            if !was_mixed {
                let unchanged = unchanged_lanes(&self.lanes[read..], block_lanes);
                if kept != read && unchanged > 0 {
                    self.lanes.copy_within(read..read + unchanged, kept);
                }
                block_lanes = &block_lanes[unchanged..];
                read += unchanged;
                kept += unchanged;
            }

            let Some(&lane) = self.lanes.get(read) else {
                break;
            };
            let span = lanes::span(lane);
            while lanes::span(lane_at(block_lanes, 0)) < span {
                block_lanes = &block_lanes[1..];
            }

            // The fast path: only the GPU matters in this span.
            if !was_mixed && let Some(lost) = lost_from_gpu(lane, block_lanes) {
                if lost != 0 {
                    self.report(span, lost, Medium::Gpu, step);
                }
                // An emptied lane is overwritten by the next one, which avoids a branch.
                let remaining = lane & !lost;
                self.lanes[kept] = remaining;
                kept += usize::from(remaining & lanes::SLOTS != 0);
                let has_span = lanes::span(lane_at(block_lanes, 0)) == span;
                block_lanes = &block_lanes[usize::from(has_span)..];
                read += 1;
                continue;
            }

            let (surviving, consumed) = fastest(span, self.lanes[read..].iter().copied());
            let loaded = block_lanes.iter().map(|lane| lane.load(Ordering::Relaxed));
            let (holding, _) = fastest(span, loaded);
            let remaining = self.narrow(span, surviving, holding, step);
            read += consumed;
            self.put(span, remaining, &mut kept, &mut read);
        }

        self.lanes.truncate(kept);
    }

    /// Intersects one span's survivors with the holders of the block. Reports the survivors that
    /// lack the block, notes changes of medium, and returns the remaining survivors.
    fn narrow(
        &mut self,
        span: u32,
        surviving: Fastest,
        holding: Fastest,
        step: &mut WalkPosition<'_>,
    ) -> Fastest {
        let on_any_medium = |slots: Fastest| slots.iter().fold(0, |all, slots| all | slots);
        let held = on_any_medium(holding);

        let by_medium = surviving.into_iter().zip(holding);
        for (medium, (surviving, holding)) in Medium::ALL.into_iter().zip(by_medium) {
            let lost = surviving & !held;
            if lost != 0 {
                self.report(span, lost, medium, step);
            }
            for slot in lanes::slots(span, surviving & held & !holding) {
                self.changes.note(slot, medium, step.position);
            }
        }

        holding.map(|slots| slots & on_any_medium(surviving))
    }

    /// Writes a span's lanes at `kept`. If the span has more lanes than before, they are inserted,
    /// so that no unread lane is overwritten.
    fn put(&mut self, span: u32, slots: Fastest, kept: &mut usize, read: &mut usize) {
        for (medium, slots) in Medium::ALL.into_iter().zip(slots) {
            if slots == 0 {
                continue;
            }
            self.is_mixed |= medium != Medium::Gpu;

            let lane = lanes::lane(span, medium, slots);
            if *kept == *read {
                self.lanes.insert(*read, lane);
                *read += 1;
            } else {
                self.lanes[*kept] = lane;
            }
            *kept += 1;
        }
    }

    /// Reports all remaining holders as matching up to the step's position.
    pub(crate) fn finish(&mut self, step: &mut WalkPosition<'_>) {
        for &lane in &self.lanes {
            let medium = Medium::ALL[lanes::medium(lane)];
            self.report(lanes::span(lane), lane & lanes::SLOTS, medium, step);
        }
        self.lanes.clear();
    }

    /// Reports holders that drop out. `medium` is the fastest one of their last block.
    #[inline]
    fn report(&self, span: u32, slots: u64, medium: Medium, step: &mut WalkPosition<'_>) {
        let changed = slots & self.changes.slots(span);
        step.collector
            .push_uniform(step.root, span, slots & !changed, step.position, medium);
        if changed != 0 {
            self.report_changed(span, changed, medium, step);
        }
    }

    /// Like `report`, for holders whose fastest medium has changed earlier in the walk.
    #[cold]
    fn report_changed(&self, span: u32, slots: u64, medium: Medium, step: &mut WalkPosition<'_>) {
        for slot in lanes::slots(span, slots) {
            if let Some(holder) = step.root.holder(slot) {
                let mut matched = self.changes.matches[slot as usize].with_holder(holder);
                matched.extend(medium, step.position);
                step.collector.push_mixed(matched);
            }
        }
    }
}

/// The partial matches of holders whose fastest medium has changed. Empty in most lookups.
#[derive(Debug, Default)]
struct MixedTierMatches {
    /// By span, the slots that have changed.
    slots: Vec<u64>,
    /// By slot, the match up to the last change. Valid only for changed slots.
    matches: Vec<Match>,
}

impl MixedTierMatches {
    /// Which slots of a span have changed.
    #[inline]
    fn slots(&self, span: u32) -> u64 {
        self.slots.get(span as usize).copied().unwrap_or(0)
    }

    /// Records that a slot's fastest medium was `medium` up to `position`, and changes there.
    fn note(&mut self, slot: u32, medium: Medium, position: u32) {
        let (span, bit) = lanes::locate(slot);
        let spans = span as usize + 1;
        if self.slots.len() < spans {
            self.slots.resize(spans, 0);
        }
        let slot_count = spans * lanes::SPAN as usize;
        if self.matches.len() < slot_count {
            self.matches.resize(slot_count, Match::new(Holder(0)));
        }

        let changed = &mut self.slots[span as usize];
        let matched = &mut self.matches[slot as usize];
        if *changed & bit == 0 {
            *changed |= bit;
            *matched = Match::new(Holder(0));
        }
        matched.extend(medium, position);
    }
}

/// A lane of a list, or [`NO_LANE`].
#[inline]
fn lane_at(lanes: &[AtomicU64], index: usize) -> u64 {
    lanes
        .get(index)
        .map_or(NO_LANE, |lane| lane.load(Ordering::Relaxed))
}

/// How many lanes at the beginning of both lists are equal. Neighbouring sets mostly differ in one.
#[inline]
fn unchanged_lanes(survivors: &[u64], block_lanes: &[AtomicU64]) -> usize {
    let pairs = survivors.iter().zip(block_lanes);
    pairs
        .take_while(|(lane, other)| **lane == other.load(Ordering::Relaxed))
        .count()
}

/// The slots of a GPU lane that are missing from `block_lanes`. `None` if some of these slots may
/// be in a lane of a slower medium.
#[inline]
fn lost_from_gpu(lane: u64, block_lanes: &[AtomicU64]) -> Option<u64> {
    let first = lane_at(block_lanes, 0);
    if lanes::head(first) == lanes::head(lane) {
        let lost = lane & !first;
        let is_certain = lost == 0 || lanes::span(lane_at(block_lanes, 1)) != lanes::span(lane);
        is_certain.then_some(lost)
    } else {
        let lacks_span = lanes::span(first) != lanes::span(lane);
        lacks_span.then_some(lane & lanes::SLOTS)
    }
}

/// The slots of the span that `lanes` begins with, by fastest medium, and the span's number of
/// lanes.
fn fastest(span: u32, lanes: impl Iterator<Item = u64>) -> (Fastest, usize) {
    let mut slots = [0; lanes::MEDIA];
    let mut seen = 0;
    let mut count = 0;
    for lane in lanes.take_while(|lane| lanes::span(*lane) == span) {
        let unseen = lane & lanes::SLOTS & !seen;
        slots[lanes::medium(lane)] = unseen;
        seen |= unseen;
        count += 1;
    }
    (slots, count)
}
