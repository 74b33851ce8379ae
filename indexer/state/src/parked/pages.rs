//! The storage of parked blocks, which wait for a key. They lie by id in copy-on-write pages, which
//! snapshots share.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::ParkedBlockCopy;

const PAGE_IDS: u64 = u64::BITS as u64;

#[derive(Debug, Clone, Default)]
pub(super) struct ParkedBlockPages {
    /// By a page's first id. No page is empty.
    pages: BTreeMap<u64, Arc<Page>>,
}

#[derive(Debug, Clone, Default)]
struct Page {
    /// One bit for each id of the page that has a copy.
    present: u64,
    copies: Vec<ParkedBlockCopy>,
}

impl ParkedBlockPages {
    /// `id` must be higher than all others.
    pub(super) fn push(&mut self, id: u64, copy: ParkedBlockCopy) {
        let page = Arc::make_mut(self.pages.entry(page_start(id)).or_default());
        page.present |= bit_of(id);
        page.copies.push(copy);
    }

    pub(super) fn get(&self, id: u64) -> Option<&ParkedBlockCopy> {
        let page = self.pages.get(&page_start(id))?;
        page.copies.get(page.position(id)?)
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<ParkedBlockCopy> {
        let page = self.pages.get_mut(&page_start(id))?;
        let position = page.position(id)?;

        let page = Arc::make_mut(page);
        page.present &= !bit_of(id);
        let copy = page.copies.remove(position);

        if page.copies.is_empty() {
            self.pages.remove(&page_start(id));
        } else if page.copies.len() <= page.copies.capacity() / 3 {
            page.copies.shrink_to_fit();
        }
        Some(copy)
    }

    /// The copies from the id `first` on, in the order of their ids.
    pub(super) fn iter_from(&self, first: u64) -> impl Iterator<Item = (u64, &ParkedBlockCopy)> {
        let pages = self.pages.range(page_start(first)..);
        let copies = pages.flat_map(|(&start, page)| {
            let ids = (start..start + PAGE_IDS).filter(|id| page.has(*id));
            ids.zip(&page.copies)
        });
        copies.skip_while(move |(id, _)| *id < first)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut ParkedBlockCopy> {
        let pages = self.pages.values_mut();
        pages.flat_map(|page| &mut Arc::make_mut(page).copies)
    }
}

impl Page {
    fn has(&self, id: u64) -> bool {
        self.present & bit_of(id) != 0
    }

    fn position(&self, id: u64) -> Option<usize> {
        let earlier = self.present & (bit_of(id) - 1);
        self.has(id).then_some(earlier.count_ones() as usize)
    }
}

fn page_start(id: u64) -> u64 {
    id - id % PAGE_IDS
}

fn bit_of(id: u64) -> u64 {
    1 << (id % PAGE_IDS)
}
