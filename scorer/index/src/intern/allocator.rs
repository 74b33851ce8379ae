//! The allocator of records in the set pages.

use crate::shared::SET_PAGE;

/// Words of the longest record.
const RECORD_MAX: usize = SET_PAGE - 1;

const PAGE_BYTES: usize = SET_PAGE * 8;

/// Fewer pages than this are not worth compacting.
const MIN_PAGES: usize = 8;

/// Free records by size class, and the end of the newest page.
#[derive(Debug, Default)]
pub(crate) struct Allocator {
    free: Vec<Vec<u32>>,
    /// The next unused word.
    frontier: u32,
    /// Unused words in the frontier's page.
    left: usize,
    /// For each page ever used, whether it is condemned: being emptied, and then dropped.
    condemned: Vec<bool>,
    /// Numbers of pages that do not exist, below `condemned.len()`.
    absent: Vec<u32>,
    /// Words on the free lists.
    free_words: usize,
    /// The number of pages that exist.
    present: usize,
}

impl Allocator {
    pub(crate) fn bytes(&self) -> usize {
        let free_lists: usize = self.free.iter().map(|list| list.capacity() * 4).sum();
        self.present * (PAGE_BYTES + 48)
            + free_lists
            + self.free.capacity() * size_of::<Vec<u32>>()
            + self.condemned.capacity()
            + self.absent.capacity() * 4
    }

    pub(crate) fn high_water_mark(&self) -> usize {
        self.condemned.len()
    }

    pub(crate) fn is_condemned(&self, record: u32) -> bool {
        self.condemned[record as usize / SET_PAGE]
    }

    /// Allocates a record of `words` words. A new page is charged to `budget` and needs `add_page`
    /// to succeed.
    pub(crate) fn take(
        &mut self,
        words: usize,
        budget: &mut usize,
        add_page: impl FnOnce(u32) -> bool,
    ) -> Option<u32> {
        let (class, size) = class_of(words);
        if words > RECORD_MAX {
            return None;
        }

        if let Some(record) = self.free.get_mut(class).and_then(Vec::pop) {
            self.free_words -= size;
            return Some(record);
        }

        if self.left < size {
            *budget = budget.checked_sub(PAGE_BYTES)?;
            let page = self
                .absent
                .last()
                .copied()
                .unwrap_or(self.condemned.len() as u32);
            if !add_page(page) {
                return None;
            }
            self.begin_page(page);
        }

        let record = self.frontier;
        self.frontier += size as u32;
        self.left -= size;
        Some(record)
    }

    /// Frees a record of `words` words.
    pub(crate) fn give_back(&mut self, record: u32, words: usize) {
        if self.is_condemned(record) {
            return;
        }
        let (class, size) = class_of(words);
        self.list(class).push(record);
        self.free_words += size;
    }

    /// Whether at least half of the space is free and worth compacting, and no page is condemned
    /// yet.
    pub(crate) fn is_sparse(&self) -> bool {
        let words = self.present * SET_PAGE;
        self.present >= MIN_PAGES && self.free_words >= words / 2 && !self.condemned.contains(&true)
    }

    /// Condemns all pages if the space is sparse. Returns whether it did.
    pub(crate) fn condemn_if_sparse(&mut self) -> bool {
        if !self.is_sparse() {
            return false;
        }

        for page in 0..self.condemned.len() {
            self.condemned[page] = !self.absent.contains(&(page as u32));
        }
        self.free = Vec::new();
        self.free_words = 0;
        self.left = 0;
        true
    }

    /// Marks the condemned pages absent and returns them.
    pub(crate) fn take_condemned(&mut self) -> Vec<u32> {
        let pages: Vec<u32> = (0_u32..)
            .zip(&self.condemned)
            .filter(|(_, condemned)| **condemned)
            .map(|(page, _)| page)
            .collect();

        self.condemned.fill(false);
        self.present -= pages.len();
        self.absent.extend_from_slice(&pages);
        pages
    }

    fn begin_page(&mut self, page: u32) {
        self.free_page_tail();
        if self.absent.pop().is_none() {
            self.condemned.push(false);
        }

        // Word 0 of page 0 would be the empty set's id, so no page uses its first word.
        self.frontier = page * SET_PAGE as u32 + 1;
        self.left = SET_PAGE - 1;
        self.present += 1;
    }

    /// Puts the unused end of the current page on the free lists.
    fn free_page_tail(&mut self) {
        while self.left >= 2 {
            // Rounds down to the largest size class that fits.
            let shift = self.left.ilog2().saturating_sub(2);
            let size = self.left >> shift << shift;
            let (class, _) = class_of(size);

            let record = self.frontier;
            self.list(class).push(record);
            self.free_words += size;
            self.frontier += size as u32;
            self.left -= size;
        }
    }

    fn list(&mut self, class: usize) -> &mut Vec<u32> {
        if self.free.len() <= class {
            self.free.resize_with(class + 1, Vec::new);
        }
        &mut self.free[class]
    }
}

/// The size class of a record and its size in words: every size up to 8, then
/// four to each doubling.
fn class_of(words: usize) -> (usize, usize) {
    let shift = words.max(1).ilog2().saturating_sub(2);
    let steps = words.div_ceil(1 << shift);
    (4 * shift as usize + steps, (steps << shift).min(RECORD_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_classes_fit_their_records_with_at_most_a_quarter_wasted() {
        let mut before = 0;
        for words in 2..=RECORD_MAX {
            let (class, size) = class_of(words);
            assert!(
                size >= words && size <= words + words / 4,
                "{words} in {size}"
            );
            assert!(class >= before && class_of(size) == (class, size));
            before = class;
        }
    }

    #[test]
    fn remainder_of_a_full_page_becomes_free_records() {
        let mut allocator = Allocator::default();
        let mut budget = 2 * PAGE_BYTES;

        let first = allocator.take(5000, &mut budget, |_| true);
        let second = allocator.take(5000, &mut budget, |_| true);

        assert!(first.is_some() && second.is_some() && first != second);
        assert!(allocator.free_words > 3000);
        assert_eq!(
            allocator.take(8000, &mut budget, |_| true),
            None,
            "no room for a third page"
        );
    }
}
