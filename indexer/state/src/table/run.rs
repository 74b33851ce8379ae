//! A run: up to 63 blocks of one key space, and bit masks that say everything else about them.

use std::iter::repeat_n;
use std::ops::Range;
use std::sync::Arc;

use proto_model::Medium;
use proto_model::processor::prefetch;

/// The most blocks of a run. With the counts of their `Arc` they take 1,024 bytes.
pub(super) const RUN_BLOCKS: usize = 63;

/// A run of at most this capacity is not packed.
const SMALL_CAPACITY: usize = 15;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Block {
    pub(crate) hash: u64,
    pub(crate) key: u64,
}

/// Bit `n` of each mask belongs to the block at position `n`. A position that is not live has no
/// bit in any mask.
///
/// A clone shares the blocks. A removal only clears bits, so only an append copies shared blocks.
#[derive(Debug, Clone, Default)]
#[repr(C)] // `prefetch` relies on the order of the fields.
pub(super) struct BlockRunWithMasks {
    /// As long as the run's capacity.
    blocks: Arc<[Block]>,
    /// The positions that hold a block.
    pub(super) live: u64,
    /// The blocks that are in the index of keys.
    pub(super) heads: u64,
    /// The blocks whose key is counted among the shared keys.
    pub(super) shared: u64,
    rare: Option<Box<OptionalRunData>>,
    pub(super) media: [MediumMasks; Medium::ALL.len()],
    /// The index of the blocks' key space.
    pub(super) space: u16,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MediumMasks {
    pub(super) members: u64,
    /// The blocks with at least one copy in the first column.
    pub(super) first_copies: u64,
}

/// One mask for each uncertainty flag, in the order of their bits.
pub(super) type UncertaintyMasks = [u64; 3];

/// What most runs do without.
#[derive(Debug, Clone, Default)]
struct OptionalRunData {
    /// All copies that [`MediumMasks::first_copies`] does not count.
    further: Vec<BlockCopyCounts>,
    uncertainty: [UncertaintyMasks; Medium::ALL.len()],
}

#[derive(Debug, Clone)]
struct BlockCopyCounts {
    column: usize,
    medium: Medium,
    /// The positions whose count is not 0.
    blocks: u64,
    counts: [u16; RUN_BLOCKS],
}

impl BlockRunWithMasks {
    /// The position after the last live block.
    #[inline]
    pub(super) fn end(&self) -> usize {
        (u64::BITS - self.live.leading_zeros()) as usize
    }

    /// The number of live blocks.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.live.count_ones() as usize
    }

    /// Bytes on the heap.
    pub(super) fn bytes(&self) -> usize {
        let rare = self.rare.as_ref().map_or(0, |rare| {
            size_of::<OptionalRunData>() + rare.further.capacity() * size_of::<BlockCopyCounts>()
        });
        size_of_val(&*self.blocks) + 2 * size_of::<usize>() + rare
    }

    #[inline]
    pub(super) fn block(&self, position: usize) -> Block {
        self.blocks[position]
    }

    /// Begins to load the masks into the processor's cache.
    #[inline]
    pub(super) fn prefetch(&self) {
        prefetch(&self.blocks);
        prefetch(&self.media[Medium::ALL.len() / 2]);
        prefetch(&self.space);
    }

    #[inline]
    pub(super) fn prefetch_block(&self, position: usize) {
        prefetch(&self.blocks[position]);
    }

    #[inline]
    pub(super) fn prefetch_blocks(&self, positions: Range<usize>) {
        const BLOCKS_PER_LINE: usize = 64 / size_of::<Block>();

        let blocks = self.blocks[positions].iter().rev();
        blocks.step_by(BLOCKS_PER_LINE).for_each(prefetch);
    }

    /// The blocks that are found only behind their parent, and not in an index of keys.
    #[inline]
    pub(super) fn linked(&self) -> u64 {
        self.live & !self.heads & !self.shared
    }

    /// Whether packing would free at least half of the capacity, and enough to be worth its time.
    #[inline]
    pub(super) fn is_half_empty(&self) -> bool {
        let capacity = self.blocks.len();
        capacity > SMALL_CAPACITY && capacity_for(self.len()) * 2 <= capacity
    }

    /// Adds blocks without copies, and returns their mask. They must fit into the run. `following`
    /// more blocks are expected soon.
    #[inline]
    pub(super) fn append(&mut self, blocks: &[Block], following: usize) -> u64 {
        let start = self.end();
        let end = start + blocks.len();

        if end > self.blocks.len() {
            let mut larger = allocate(end + following);
            Arc::make_mut(&mut larger)[..start].copy_from_slice(&self.blocks[..start]);
            self.blocks = larger;
        }
        Arc::make_mut(&mut self.blocks)[start..end].copy_from_slice(blocks);

        let appended = first_positions(blocks.len()) << start;
        self.live |= appended;
        appended
    }

    /// Appends the live blocks of another run without their holes. They must fit into this run.
    pub(super) fn append_run(&mut self, other: &Self) {
        let start = self.end();
        let mut blocks = [Block::default(); RUN_BLOCKS];
        for (block, position) in blocks.iter_mut().zip(positions(other.live)) {
            *block = other.block(position);
        }
        self.append(&blocks[..other.len()], 0);

        let moved = |mask| without_holes(mask, other.live) << start;
        self.heads |= moved(other.heads);
        self.shared |= moved(other.shared);
        for (masks, other_masks) in self.media.iter_mut().zip(&other.media) {
            masks.members |= moved(other_masks.members);
            masks.first_copies |= moved(other_masks.first_copies);
        }

        for counts in other.further_counts() {
            for (position, old_position) in (start..).zip(positions(other.live)) {
                let count = counts.counts[old_position];
                self.set_further_copies(position, counts.column, counts.medium, count);
            }
        }

        if other.rare.is_some() {
            for medium in Medium::ALL {
                let mut masks = self.uncertainty(medium);
                for (mask, other_mask) in masks.iter_mut().zip(other.uncertainty(medium)) {
                    *mask |= moved(other_mask);
                }
                self.set_uncertainty(medium, masks);
            }
        }
    }

    #[inline]
    pub(super) fn copies(&self, position: usize, column: usize, medium: Medium) -> u16 {
        let further = self
            .further_counts()
            .iter()
            .find(|counts| counts.is_for(column, medium))
            .map_or(0, |counts| counts.counts[position]);

        if column == 0 && has(self.media[medium as usize].first_copies, position) {
            further + 1
        } else {
            further
        }
    }

    #[inline]
    pub(super) fn set_copies(
        &mut self,
        position: usize,
        column: usize,
        medium: Medium,
        count: u16,
    ) {
        let mut further = count;
        if column == 0 {
            let first_copies = &mut self.media[medium as usize].first_copies;
            set(first_copies, position, count > 0);
            further = count.saturating_sub(1);
        }

        if further > 0 || self.rare.is_some() {
            self.set_further_copies(position, column, medium, further);
            self.trim_uncertainty(medium);
        }
    }

    #[inline]
    pub(super) fn uncertainty(&self, medium: Medium) -> UncertaintyMasks {
        self.rare
            .as_ref()
            .map_or([0; 3], |rare| rare.uncertainty[medium as usize])
    }

    /// Only blocks with a copy on the medium keep their bits.
    pub(super) fn set_uncertainty(&mut self, medium: Medium, masks: UncertaintyMasks) {
        let with_copies = self.with_copies_on(medium);
        let masks = masks.map(|mask| mask & with_copies);
        if masks != self.uncertainty(medium) {
            self.rare.get_or_insert_default().uncertainty[medium as usize] = masks;
            self.rare.take_if(|rare| rare.is_empty());
        }
    }

    /// Clears the flags of the blocks that have lost their last copy on the medium.
    #[inline]
    pub(super) fn trim_uncertainty(&mut self, medium: Medium) {
        if self.rare.is_some() {
            self.set_uncertainty(medium, self.uncertainty(medium));
        }
    }

    #[inline]
    pub(super) fn with_copies_on(&self, medium: Medium) -> u64 {
        let first_copies = self.media[medium as usize].first_copies;
        let further = self
            .further_counts()
            .iter()
            .filter(|counts| counts.medium == medium);
        further.fold(first_copies, |blocks, counts| blocks | counts.blocks)
    }

    /// The blocks that have any copy.
    #[inline]
    pub(super) fn with_copies(&self) -> u64 {
        let mut blocks = self.with_further_copies();
        for masks in &self.media {
            blocks |= masks.first_copies;
        }
        blocks
    }

    /// The blocks that have a second copy on some medium, or one in another column than the first.
    #[inline]
    pub(super) fn with_further_copies(&self) -> u64 {
        let counts = self.further_counts().iter();
        counts.fold(0, |blocks, counts| blocks | counts.blocks)
    }

    #[inline]
    fn further_counts(&self) -> &[BlockCopyCounts] {
        self.rare.as_ref().map_or(&[], |rare| &rare.further)
    }

    fn set_further_copies(&mut self, position: usize, column: usize, medium: Medium, count: u16) {
        let mut known = self.further_counts().iter();
        let found = known.position(|counts| counts.is_for(column, medium));
        if found.is_none() && count == 0 {
            return;
        }

        let list = &mut self.rare.get_or_insert_default().further;
        let index = found.unwrap_or_else(|| {
            list.reserve_exact(1);
            list.push(BlockCopyCounts::new(column, medium));
            list.len() - 1
        });

        let counts = &mut list[index];
        counts.counts[position] = count;
        set(&mut counts.blocks, position, count > 0);

        if counts.blocks == 0 {
            list.swap_remove(index);
        }
        self.rare.take_if(|rare| rare.is_empty());
    }

    #[cfg(test)]
    pub(super) fn shares_blocks_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.blocks, &other.blocks)
    }
}

impl OptionalRunData {
    fn is_empty(&self) -> bool {
        self.further.is_empty()
            && self
                .uncertainty
                .as_flattened()
                .iter()
                .all(|mask| *mask == 0)
    }
}

impl BlockCopyCounts {
    fn new(column: usize, medium: Medium) -> Self {
        Self {
            column,
            medium,
            blocks: 0,
            counts: [0; RUN_BLOCKS],
        }
    }

    #[inline]
    fn is_for(&self, column: usize, medium: Medium) -> bool {
        self.column == column && self.medium == medium
    }
}

/// Capacities of 7, 15, … 63 blocks are sizes that the allocator gives without waste.
#[inline]
fn capacity_for(blocks: usize) -> usize {
    (blocks | 7).min(RUN_BLOCKS)
}

fn allocate(blocks: usize) -> Arc<[Block]> {
    repeat_n(Block::default(), capacity_for(blocks)).collect()
}

#[inline]
pub(super) fn has(mask: u64, position: usize) -> bool {
    mask >> position & 1 == 1
}

#[inline]
pub(super) fn set(mask: &mut u64, position: usize, value: bool) {
    *mask = *mask & !(1 << position) | u64::from(value) << position;
}

/// The positions of a mask's bits, ascending.
#[inline]
pub(super) fn positions(mut mask: u64) -> impl Iterator<Item = usize> + Clone {
    std::iter::from_fn(move || {
        if mask == 0 {
            return None;
        }
        let position = mask.trailing_zeros() as usize;
        mask &= mask - 1;
        Some(position)
    })
}

#[inline]
pub(super) fn first_positions(count: usize) -> u64 {
    (1 << count) - 1
}

/// The mask as it is once the `live` positions have moved together.
pub(super) fn without_holes(mask: u64, live: u64) -> u64 {
    if mask == live {
        return first_positions(live.count_ones() as usize);
    }

    let mut packed = 0;
    for position in positions(mask) {
        packed |= 1 << (live & first_positions(position)).count_ones();
    }
    packed
}
