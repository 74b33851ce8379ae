//! Holder sets as bitmaps. A *lane* is one word: which of 48 holders have a block on one medium.
//!
//! ```text
//!  63       50 49    48 47                        0
//! ┌───────────┬────────┬───────────── ─ ─ ─────────┐
//! │ span      │ medium │ one bit per holder slot   │
//! └───────────┴────────┴───────────── ─ ─ ─────────┘
//! ```
//!
//! A *span* is 48 consecutive holder slots. A holder set is a list of its non-empty lanes, sorted
//! by span and then by medium, GPU first. Nearly every set is on the GPU alone, so comparing two
//! sets takes one operation per 48 holders. Even with all four media, a span takes only four words.

use proto_model::{Medium, MediumSet};

pub(crate) const SPAN: u32 = 48;

/// The most lanes that a span can have.
pub(crate) const MEDIA: usize = Medium::ALL.len();

const _: () = assert!(
    MEDIA <= 4,
    "a medium has two bits here and in intern/edits.rs"
);

/// Mask of a lane's slot bits.
pub(crate) const SLOTS: u64 = (1 << SPAN) - 1;

#[inline]
pub(crate) fn lane(span: u32, medium: Medium, slots: u64) -> u64 {
    u64::from(span << 2 | medium as u32) << SPAN | slots
}

/// The lane's span and medium as one number, in the order of lanes.
#[inline]
pub(crate) fn head(lane: u64) -> u64 {
    lane >> SPAN
}

#[inline]
pub(crate) fn span(lane: u64) -> u32 {
    (lane >> (SPAN + 2)) as u32
}

/// The lane's medium, as a number.
#[inline]
pub(crate) fn medium(lane: u64) -> usize {
    (lane >> SPAN) as usize & 3
}

/// A slot's span, and its bit within the span.
#[inline]
pub(crate) fn locate(slot: u32) -> (u32, u64) {
    (slot / SPAN, 1 << (slot % SPAN))
}

/// The slots that `bits` selects in a span, lowest first.
#[inline]
pub(crate) fn slots(span: u32, mut bits: u64) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        (bits != 0).then(|| {
            let slot = span * SPAN + bits.trailing_zeros();
            bits &= bits - 1;
            slot
        })
    })
}

/// The holder slots in a lane, lowest first.
#[inline]
pub(crate) fn members(lane: u64) -> impl Iterator<Item = u32> {
    slots(span(lane), lane & SLOTS)
}

/// The lanes of a set with one holder.
pub(crate) fn singleton(slot: u32, media: MediumSet) -> impl Iterator<Item = u64> {
    let (span, bit) = locate(slot);
    Medium::ALL
        .into_iter()
        .filter(move |medium| media.contains(*medium))
        .map(move |medium| lane(span, medium, bit))
}

/// The slot and its media, if the set has exactly one holder.
pub(crate) fn as_singleton(set: &[u64]) -> Option<(u32, MediumSet)> {
    let (first, rest) = set.split_first()?;
    let bit = first & SLOTS;
    let is_same = |lane: &u64| span(*lane) == span(*first) && lane & SLOTS == bit;
    if !bit.is_power_of_two() || !rest.iter().all(is_same) {
        return None;
    }

    let media = set.iter().fold(0, |media, lane| media | 1 << medium(*lane));
    let slot = span(*first) * SPAN + bit.trailing_zeros();
    Some((slot, MediumSet::from_bits(media)))
}

/// Identifies a set of (holder slot, media). 0 is the empty set. If the top bit is set, the id
/// itself holds one slot and its media. Any other id is the offset of the set's record in the set
/// pages, in words.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct HolderSetId(pub(crate) u32);

/// A decoded [`HolderSetId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DecodedHolderSet {
    Empty,
    One { slot: u32, media: MediumSet },
    Record(u32),
}

/// Marks a [`HolderSetId`] that holds its only slot itself.
const ONE: u32 = 1 << 31;

impl HolderSetId {
    pub(crate) const EMPTY: Self = Self(0);

    /// The set of one slot; empty if `media` is.
    #[inline]
    pub(crate) fn one(slot: u32, media: MediumSet) -> Self {
        if media.is_empty() {
            Self::EMPTY
        } else {
            Self(ONE | slot << 4 | u32::from(media.bits()))
        }
    }

    #[inline]
    pub(crate) fn view(self) -> DecodedHolderSet {
        if self.0 & ONE != 0 {
            let media = MediumSet::from_bits(self.0 as u8 & 15);
            DecodedHolderSet::One {
                slot: (self.0 & !ONE) >> 4,
                media,
            }
        } else if self.0 == 0 {
            DecodedHolderSet::Empty
        } else {
            DecodedHolderSet::Record(self.0)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gpu_and_disk() -> MediumSet {
        MediumSet::EMPTY.with(Medium::Gpu).with(Medium::Disk)
    }

    #[test]
    fn holder_slots_round_trip_through_lane_bits() {
        for wanted in [0, 1, 47, 48, 49, 98_255] {
            let (span, bit) = locate(wanted);
            assert_eq!(slots(span, bit).collect::<Vec<_>>(), [wanted]);
        }
        let lane = lane(2, Medium::Disk, 1 << 47 | 5);
        assert_eq!(members(lane).collect::<Vec<_>>(), [96, 98, 143]);
        assert_eq!((span(lane), medium(lane)), (2, Medium::Disk as usize));
    }

    #[test]
    fn singleton_holder_set_round_trips_through_lanes() {
        for slot in [0, 47, 48, 98_255] {
            let lanes: Vec<u64> = singleton(slot, gpu_and_disk()).collect();
            assert_eq!((lanes.len(), lanes.is_sorted()), (2, true));
            assert_eq!(as_singleton(&lanes), Some((slot, gpu_and_disk())));
        }
    }

    #[test]
    fn empty_and_two_holder_sets_are_not_singletons() {
        let (gpu, cpu) = (Medium::Gpu, Medium::Cpu);
        for two in [
            vec![lane(0, gpu, 3)],
            vec![lane(0, gpu, 1), lane(0, cpu, 2)],
            vec![lane(0, gpu, 1), lane(0, cpu, 3)],
            vec![lane(0, gpu, 1), lane(1, gpu, 1)],
            vec![],
        ] {
            assert_eq!(as_singleton(&two), None, "{two:x?}");
        }
    }
}
