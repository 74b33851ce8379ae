//! The allocator of block slots. Private to the writer.
//!
//! A block gets the slot after its predecessor's if that is free, so that chains stay contiguous. A
//! freed slot is first *retired*, because a lookup may still be reading it. It is reused only after
//! the epoch has advanced ([`Arena::reclaim`]).

use crate::page::{GROUP, PAGE};

const WORDS: usize = PAGE / 64;

/// Bits of a group that begins at bit 0.
const GROUP_BITS: u64 = (1 << GROUP) - 1;

/// The most pages that one search for free space examines.
const SCAN: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PageState {
    /// Does not exist.
    Absent,
    /// Accepts new blocks.
    Open,
    /// Is being emptied by compaction, and accepts no blocks.
    Victim,
}

#[derive(Debug, Clone)]
struct PageMeta {
    /// One bit for each slot, set if the slot is free.
    free: [u64; WORDS],
    free_count: u16,
    state: PageState,
    /// Whether the page is in [`Arena::empty`].
    listed: bool,
}

impl PageMeta {
    fn free_groups(&self) -> usize {
        let words = self.free.iter();
        words
            .map(|free| whole_groups(*free).count_ones() as usize)
            .sum()
    }
}

/// Which pages a new run of blocks may begin in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PageAllocationMode {
    /// Empty pages, and partly filled ones only if a quarter of all slots is free.
    Sparse,
    /// Like `Sparse`, but only at the start of a free group. Smaller gaps would scatter a long run.
    Aligned,
    /// Empty pages, separate from those of new runs. For compaction.
    Packed,
    /// Any page with a free slot.
    Any,
}

#[derive(Debug, Default)]
pub(crate) struct Arena {
    pages: Vec<PageMeta>,
    /// Pages that became empty. Some may have been used again since.
    empty: Vec<u32>,
    /// Numbers of pages that do not exist, below `pages.len()`.
    absent: Vec<u32>,
    /// Where to search next: for new runs, and for compaction.
    frontiers: [Option<u32>; 2],
    /// Free slots in open pages.
    free: usize,
    /// The number of pages that exist.
    present: usize,
    retired: Vec<u32>,
    /// First slots of groups that were retired as a whole.
    retired_groups: Vec<u32>,
    /// The page that [`Arena::scan_for`] examined last.
    scan: usize,
}

impl Arena {
    /// Bytes of the allocator's metadata, without the pages.
    pub(crate) fn bytes(&self) -> usize {
        self.pages.capacity() * size_of::<PageMeta>()
            + (self.empty.capacity() + self.absent.capacity()) * 4
            + (self.retired.capacity() + self.retired_groups.capacity()) * 4
    }

    pub(crate) fn present(&self) -> usize {
        self.present
    }

    /// One more than the highest page number ever used.
    pub(crate) fn high_water_mark(&self) -> usize {
        self.pages.len()
    }

    pub(crate) fn is_present(&self, page: usize) -> bool {
        self.pages[page].state != PageState::Absent
    }

    /// Free slots, not counting retired ones.
    pub(crate) fn usable(&self) -> usize {
        self.free
    }

    pub(crate) fn retired(&self) -> usize {
        self.retired.len() + self.retired_groups.len() * GROUP
    }

    /// Takes a slot, if possible the one after `after`.
    #[inline]
    pub(crate) fn take(&mut self, after: Option<u32>, seek: PageAllocationMode) -> Option<u32> {
        let next = after.and_then(|slot| slot.checked_add(1));
        if let Some(next) = next.filter(|next| self.is_free(*next)) {
            return Some(self.mark_taken(next));
        }

        let frontier = frontier(seek);
        loop {
            let slot = self.frontiers[frontier].and_then(|from| match seek {
                PageAllocationMode::Aligned => self.first_group(from),
                _ => self.first_free(from),
            });
            if let Some(slot) = slot {
                let next = slot + 1;
                let ends_page = (next as usize).is_multiple_of(PAGE);
                self.frontiers[frontier] = if ends_page { None } else { Some(next) };
                return Some(self.mark_taken(slot));
            }

            self.frontiers[frontier] = Some(self.page_with_free_slots(seek)? * PAGE as u32);
        }
    }

    /// The first slot of a wholly free group with which a run can continue: right after `after`, or
    /// where a new run would begin.
    #[inline]
    pub(crate) fn next_group(&self, after: Option<u32>, seek: PageAllocationMode) -> Option<u32> {
        let next = after.and_then(|slot| slot.checked_add(1));
        let Some(next) = next.filter(|next| self.is_free(*next)) else {
            let from = self.frontiers[frontier(seek)]?;
            let leaves_no_gap = |first: &u32| self.first_free(from) == Some(*first);
            return self
                .first_group(from)
                .filter(|first| seek != PageAllocationMode::Packed || leaves_no_gap(first));
        };
        if !(next as usize).is_multiple_of(GROUP) {
            return None;
        }

        let (page, word, bit) = split(next);
        let group = bit * GROUP_BITS;
        (self.pages[page].free[word] & group == group).then_some(next)
    }

    /// Lets compaction continue at the start of a group.
    pub(crate) fn align_packing(&mut self) {
        let packing = frontier(PageAllocationMode::Packed);
        self.frontiers[packing] = self.frontiers[packing].and_then(|from| self.first_group(from));
    }

    /// Takes the group that [`Arena::next_group`] has just returned.
    #[inline]
    pub(crate) fn take_group(&mut self, first: u32, seek: PageAllocationMode) {
        // The gaps that a run has jumped over must not get its next blocks.
        if let Some(from) = &mut self.frontiers[frontier(seek)]
            && *from as usize / PAGE == first as usize / PAGE
        {
            *from = first.max(*from);
        }

        let (page, word, bit) = split(first);
        let meta = &mut self.pages[page];
        meta.free[word] &= !(bit * GROUP_BITS);
        meta.free_count -= GROUP as u16;
        self.free -= GROUP;
    }

    /// Retires one slot, or a whole group.
    #[inline]
    pub(crate) fn retire(&mut self, first: u32, slots: u32) {
        match slots {
            1 => self.retired.push(first),
            _ => self.retired_groups.push(first),
        }
    }

    /// Frees the retired slots. The epoch must have advanced since they were retired.
    pub(crate) fn reclaim(&mut self) {
        // Both lists are put back, so that they keep their capacity.
        let mut slots = std::mem::take(&mut self.retired);
        for slot in slots.drain(..) {
            self.free(slot, 1);
        }
        self.retired = slots;

        let mut groups = std::mem::take(&mut self.retired_groups);
        for first in groups.drain(..) {
            self.free(first, GROUP);
        }
        self.retired_groups = groups;
    }

    /// Frees one slot, or a whole group.
    #[inline]
    fn free(&mut self, first: u32, slots: usize) {
        let (page, word, bit) = split(first);
        let meta = &mut self.pages[page];
        meta.free[word] |= if slots == GROUP {
            bit * GROUP_BITS
        } else {
            bit
        };
        meta.free_count += slots as u16;

        let emptied = usize::from(meta.free_count) == PAGE;
        match meta.state {
            PageState::Victim if emptied => {
                meta.state = PageState::Open;
                self.free += PAGE;
            }
            PageState::Open => self.free += slots,
            PageState::Victim | PageState::Absent => {}
        }

        if emptied && !meta.listed {
            meta.listed = true;
            self.empty.push(page as u32);
        }
    }

    /// The number that the next new page should have.
    pub(crate) fn next_page(&self) -> u32 {
        self.absent
            .last()
            .copied()
            .unwrap_or(self.pages.len() as u32)
    }

    /// Registers the page [`Arena::next_page`], which the caller has allocated.
    pub(crate) fn add_page(&mut self) {
        let meta = PageMeta {
            free: [!0; WORDS],
            free_count: PAGE as u16,
            state: PageState::Open,
            listed: true,
        };
        let page = self.next_page();
        if self.absent.pop().is_some() {
            self.pages[page as usize] = meta;
        } else {
            // Doubling would leave up to half of a long list unused.
            if self.pages.len() == self.pages.capacity() {
                self.pages.reserve_exact(self.pages.len() / 16 + 4);
            }
            self.pages.push(meta);
        }

        self.empty.push(page);
        self.present += 1;
        self.free += PAGE;
    }

    /// Marks the empty pages absent, if there are enough to be worth a new directory. Returns
    /// whether it did. A directory costs a visit to every page, so "enough" is a share of them.
    pub(crate) fn drop_empty_pages(&mut self, idle: bool) -> bool {
        let divisor = if idle { 64 } else { 8 };
        if self.empty.len() <= 2 + self.present / divisor {
            return false;
        }

        for page in std::mem::take(&mut self.empty) {
            let meta = &mut self.pages[page as usize];
            meta.listed = false;
            if meta.state == PageState::Open && usize::from(meta.free_count) == PAGE {
                meta.state = PageState::Absent;
                meta.free_count = 0;
                meta.free = [0; WORDS];
                self.free -= PAGE;
                self.present -= 1;
                self.absent.push(page);
            }
        }
        true
    }

    /// Chooses a page to compact and closes it to new blocks. At least half of that page and of the
    /// whole arena must be free; a tenth is enough when `idle`.
    pub(crate) fn choose_victim(&mut self, idle: bool) -> Option<u32> {
        let divisor = if idle { 10 } else { 2 };
        if self.present < 8 || self.free < self.present * PAGE / divisor {
            return None;
        }

        let scan_limit = if idle { self.pages.len() } else { SCAN };
        let frontier_pages = self.frontiers.map(|slot| Some(slot? as usize / PAGE));
        let page = self.scan_for(scan_limit, |page, meta| {
            !frontier_pages.contains(&Some(page))
                && (PAGE / divisor..PAGE).contains(&usize::from(meta.free_count))
        })?;

        let meta = &mut self.pages[page];
        meta.state = PageState::Victim;
        self.free -= usize::from(meta.free_count);
        Some(page as u32)
    }

    /// Reopens a victim whose blocks could not be moved.
    pub(crate) fn reopen(&mut self, page: u32) {
        let meta = &mut self.pages[page as usize];
        if meta.state == PageState::Victim {
            meta.state = PageState::Open;
            self.free += usize::from(meta.free_count);
        }
    }

    /// An empty page, or else a partly filled one that `seek` allows.
    fn page_with_free_slots(&mut self, seek: PageAllocationMode) -> Option<u32> {
        while let Some(page) = self.empty.pop() {
            let meta = &mut self.pages[page as usize];
            meta.listed = false;
            if meta.state == PageState::Open && usize::from(meta.free_count) == PAGE {
                return Some(page);
            }
        }

        let page = match seek {
            PageAllocationMode::Sparse | PageAllocationMode::Aligned
                if self.free < self.present * PAGE / 4 =>
            {
                None
            }
            PageAllocationMode::Aligned => {
                self.scan_for(SCAN, |_, meta| meta.free_groups() * GROUP >= PAGE / 8)
            }
            PageAllocationMode::Sparse => {
                self.scan_for(SCAN, |_, meta| usize::from(meta.free_count) >= PAGE / 8)
            }
            PageAllocationMode::Packed => None,
            PageAllocationMode::Any if self.free == 0 => None,
            PageAllocationMode::Any => self
                .pages
                .iter()
                .position(|meta| meta.state == PageState::Open && meta.free_count > 0),
        };
        page.map(|page| page as u32)
    }

    /// An open page that `accepts` accepts, among the next `limit` pages.
    fn scan_for(
        &mut self,
        limit: usize,
        accepts: impl Fn(usize, &PageMeta) -> bool,
    ) -> Option<usize> {
        for _ in 0..limit.min(self.pages.len()) {
            self.scan = (self.scan + 1) % self.pages.len();
            let meta = &self.pages[self.scan];
            if meta.state == PageState::Open && accepts(self.scan, meta) {
                return Some(self.scan);
            }
        }
        None
    }

    #[inline]
    fn is_free(&self, slot: u32) -> bool {
        let (page, word, bit) = split(slot);
        self.pages
            .get(page)
            .is_some_and(|meta| meta.state == PageState::Open && meta.free[word] & bit != 0)
    }

    /// The first free slot at or after `from`, within its page.
    #[inline]
    fn first_free(&self, from: u32) -> Option<u32> {
        self.first(from, |free| free)
    }

    /// The first wholly free group at or after `from`, within its page.
    #[inline]
    fn first_group(&self, from: u32) -> Option<u32> {
        self.first(from, whole_groups)
    }

    /// The first slot at or after `from`, within its page, that `wanted` selects from a word of
    /// the free bitmap.
    #[inline]
    fn first(&self, from: u32, wanted: impl Fn(u64) -> u64) -> Option<u32> {
        let (page, first_word, bit) = split(from);
        let meta = self
            .pages
            .get(page)
            .filter(|meta| meta.state == PageState::Open)?;

        for (word, free) in meta.free.iter().enumerate().skip(first_word) {
            let in_range = if word == first_word { !(bit - 1) } else { !0 };
            let found = wanted(free & in_range);
            if found != 0 {
                return Some((page * PAGE + word * 64) as u32 + found.trailing_zeros());
            }
        }
        None
    }

    #[inline]
    fn mark_taken(&mut self, slot: u32) -> u32 {
        let (page, word, bit) = split(slot);
        let meta = &mut self.pages[page];
        meta.free[word] &= !bit;
        meta.free_count -= 1;
        self.free -= 1;
        slot
    }
}

/// The index into `frontiers`. Compaction has a frontier of its own.
#[inline]
fn frontier(seek: PageAllocationMode) -> usize {
    usize::from(seek == PageAllocationMode::Packed)
}

/// The first bit of every group that has all its bits.
#[inline]
fn whole_groups(mut free: u64) -> u64 {
    free &= free >> 1;
    free &= free >> 2;
    free &= free >> 4;
    free & (u64::MAX / GROUP_BITS)
}

/// A slot's page, its word in the page's free bitmap, and its bit in that word.
#[inline]
fn split(slot: u32) -> (usize, usize, u64) {
    let page = slot as usize / PAGE;
    let offset = slot as usize % PAGE;
    (page, offset / 64, 1 << (offset % 64))
}
