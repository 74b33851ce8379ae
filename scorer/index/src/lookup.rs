//! One walk along a prompt's keys.
//!
//! Blocks that were stored together are adjacent in memory. Most steps therefore compare eight keys
//! with eight blocks that have the same set as the previous ones, without a table search or a set
//! operation. No block is skipped, because any holder may have lost any block.

mod matching;
mod media;
mod survivors;

pub use matching::{Match, Matches, Scratch};

use std::ops::Range;

use proto_model::BlockKey;

use crate::HolderFilter;
use crate::page::{GROUP, PAGE};
use crate::shared::{Core, Found, PREFETCH_BATCH, TornRead};
use survivors::Step;

/// After a run shorter than this, the next blocks are assumed to be scattered in memory.
const SCATTERED: usize = 4;

/// Fills `scratch.collector`, whose content is invalid after an error.
pub(crate) fn lookup(
    core: &Core,
    keys: &[BlockKey],
    scratch: &mut Scratch,
    candidates: Option<&HolderFilter>,
) -> Result<(), TornRead> {
    let Scratch {
        collector,
        survivors,
    } = scratch;
    collector.clear();

    let Some(mut walk) = Walk::begin(core, keys)? else {
        return Ok(());
    };
    survivors.begin(core, walk.current.set, candidates)?;

    while !survivors.is_empty() {
        walk.skip_same_set();
        let previous_set = walk.current.set;
        let position = walk.done;
        if !walk.advance()? {
            break;
        }
        if walk.current.set != previous_set {
            survivors.intersect(walk.current.set, &mut Step::new(core, position, collector))?;
        }
    }

    survivors.finish(&mut Step::new(core, walk.done, collector));
    Ok(())
}

/// Calls `visit` with the lanes and the positions of each run of blocks that have the same set,
/// until `visit` returns false.
pub(crate) fn visit_runs(
    core: &Core,
    keys: &[BlockKey],
    mut visit: impl FnMut(&[u64], Range<u32>) -> bool,
) -> Result<(), TornRead> {
    let Some(mut walk) = Walk::begin(core, keys)? else {
        return Ok(());
    };

    let mut start = 0;
    let mut lanes = Vec::new();
    loop {
        walk.skip_same_set();
        let set = walk.current.set;
        let end = walk.done as u32;
        let has_next = walk.advance()?;
        if has_next && walk.current.set == set {
            continue;
        }

        core.read_set(set, &mut lanes)?;
        if !visit(&lanes, start..end) || !has_next {
            return Ok(());
        }
        start = end;
    }
}

/// The position of a lookup.
struct Walk<'a> {
    core: &'a Core,
    keys: &'a [BlockKey],
    /// Keys whose blocks have been found.
    done: usize,
    /// The last block found.
    current: Found<'a>,
    /// The index of the key that began the current run of adjacent blocks.
    run_start: usize,
    /// Keys before this index have been prefetched.
    prefetched: usize,
}

impl<'a> Walk<'a> {
    fn begin(core: &'a Core, keys: &'a [BlockKey]) -> Result<Option<Self>, TornRead> {
        let Some(first) = keys.first() else {
            return Ok(None);
        };
        Ok(core.find(first.0)?.map(|current| Self {
            core,
            keys,
            done: 1,
            current,
            run_start: 0,
            prefetched: 1,
        }))
    }

    /// Advances over all matching blocks that are next in memory and have the same set.
    #[inline]
    fn skip_same_set(&mut self) {
        loop {
            let next = self.current.offset + 1;
            let keys = &self.keys[self.done..];
            if next >= PAGE || keys.is_empty() {
                return;
            }

            // Whole groups are compared by their checksums.
            let page = self.current.page;
            let mut blocks = 0;
            if next.is_multiple_of(GROUP) {
                blocks = page.groups_with(next, self.current.set, keys, &self.core.checksum);
                if blocks == 0 {
                    self.prefetch_run_end(next);
                }
            }

            // Where no group matches, a single block still may.
            if blocks == 0 {
                if page.set_of(next, keys[0].0) != Some(self.current.set) {
                    return;
                }
                blocks = 1;
            }

            self.current.offset += blocks;
            self.done += blocks;
        }
    }

    /// Prefetches both the block at `offset` and the next key's table entry. If the run ends here,
    /// three cache misses then overlap.
    #[inline]
    fn prefetch_run_end(&self, offset: usize) {
        self.current.page.prefetch(offset);
        self.core.prefetch_entry(self.keys[self.done].0);
    }

    /// Advances to the next block or group. Returns false if the keys end or the next block is not
    /// in the index.
    #[inline]
    fn advance(&mut self) -> Result<bool, TornRead> {
        if self.done == self.keys.len() {
            return Ok(false);
        }

        let (last, blocks) = match self.next_adjacent() {
            Some(next) => next,
            None => {
                let Some(next) = self.next_by_table()? else {
                    return Ok(false);
                };
                self.run_start = self.done;
                next
            }
        };

        self.current = last;
        self.done += blocks;
        Ok(true)
    }

    /// The next block or group, if it is next in memory too: its last block and its length.
    #[inline]
    fn next_adjacent(&self) -> Option<(Found<'a>, usize)> {
        let next = self.current.offset + 1;
        let keys = &self.keys[self.done..];
        if next >= PAGE {
            return None;
        }

        let page = self.current.page;
        let found = |set, blocks| {
            let offset = next + blocks - 1;
            (Found { page, offset, set }, blocks)
        };

        if next.is_multiple_of(GROUP)
            && let Some(group) = keys.first_chunk()
            && let Some(set) = page.group_set(next, || self.core.checksum.sum(group))
        {
            return Some(found(set, GROUP));
        }
        page.set_of(next, keys[0].0).map(|set| found(set, 1))
    }

    /// Like [`Walk::next_adjacent`], but searches the table.
    fn next_by_table(&mut self) -> Result<Option<(Found<'a>, usize)>, TornRead> {
        if self.done - self.run_start < SCATTERED && self.done >= self.prefetched {
            self.prefetched = self.keys.len().min(self.done + PREFETCH_BATCH);
            self.core
                .prefetch_keys(&self.keys[self.done..self.prefetched]);
        }

        let keys = &self.keys[self.done..];
        let Some(mut block) = self.core.find(keys[0].0)? else {
            return Ok(None);
        };
        let blocks = self.matched_at(&block, keys);
        block.offset += blocks - 1;
        Ok(Some((block, blocks)))
    }

    /// How many of `keys` match at a block just found: eight if it begins a matching group with a
    /// common set, otherwise one.
    #[inline]
    fn matched_at(&self, block: &Found<'_>, keys: &[BlockKey]) -> usize {
        match keys.first_chunk() {
            Some(keys) if block.offset.is_multiple_of(GROUP) => {
                let sum = || self.core.checksum.sum(keys);
                let is_whole = block.page.group_set(block.offset, sum) == Some(block.set);
                if is_whole { GROUP } else { 1 }
            }
            _ => 1,
        }
    }
}
