//! The longest-prefix lookup: walks along a prompt's block keys, and finds how many leading blocks
//! each holder has.
//!
//! Blocks that were stored together are adjacent in memory. Most steps therefore compare eight keys
//! with eight blocks that have the same set as the previous ones, without a table search or a set
//! operation. No block is skipped, because any holder may have lost any block.

mod matching;
mod media;
mod survivors;
mod tied;

pub use matching::{Match, Matches, Scratch};
pub use tied::TiedHolders;

use std::ops::Range;

use proto_model::BlockKey;

use crate::HolderFilter;
use crate::lanes::HolderSetId;
use crate::page::{GROUP, PAGE, Page};
use crate::shared::{IndexRoot, LocatedBlock, TornRead};
use survivors::WalkPosition;

/// After a run shorter than this, the next blocks are assumed to be scattered in memory.
const SCATTERED: usize = 4;

/// Keys that are prefetched together when blocks are scattered.
const PREFETCH_BATCH: usize = 16;

/// Fills `scratch.collector`, whose content is invalid after an error.
pub(crate) fn lookup(
    root: &IndexRoot,
    keys: &[BlockKey],
    scratch: &mut Scratch,
    candidates: Option<&HolderFilter>,
) -> Result<(), TornRead> {
    let Scratch {
        collector,
        survivors,
    } = scratch;
    collector.clear();

    let Some(mut walk) = PrefixWalk::begin(root, keys)? else {
        return Ok(());
    };
    survivors.begin(root, walk.current.set, candidates)?;

    // The walk stays one run ahead, so that a set's record is loaded while its keys are compared.
    walk.skip_same_set();
    while !survivors.is_empty() {
        let previous_set = walk.current.set;
        let position = walk.done;
        if !walk.advance()? {
            break;
        }

        let set = walk.current.set;
        root.prefetch_set(set);
        walk.skip_same_set();
        if set != previous_set {
            survivors.intersect(set, &mut WalkPosition::new(root, position, collector))?;
        }
    }

    survivors.finish(&mut WalkPosition::new(root, walk.done, collector));
    Ok(())
}

/// Calls `visit` with the lanes and the positions of each run of blocks that have the same set,
/// until `visit` returns false.
pub(crate) fn visit_runs(
    root: &IndexRoot,
    keys: &[BlockKey],
    mut visit: impl FnMut(&[u64], Range<u32>) -> bool,
) -> Result<(), TornRead> {
    let Some(mut walk) = PrefixWalk::begin(root, keys)? else {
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

        root.read_set(set, &mut lanes)?;
        if !visit(&lanes, start..end) || !has_next {
            return Ok(());
        }
        start = end;
    }
}

/// A matching block or group: its last block and its length.
type Run<'a> = (LocatedBlock<'a>, usize);

/// The position of a lookup.
struct PrefixWalk<'a> {
    root: &'a IndexRoot,
    keys: &'a [BlockKey],
    /// Keys whose blocks have been found.
    done: usize,
    /// The last block found.
    current: LocatedBlock<'a>,
    /// The index of the key that began the current run of adjacent blocks.
    run_start: usize,
    /// Keys before this index have been prefetched.
    prefetched: usize,
}

impl<'a> PrefixWalk<'a> {
    fn begin(root: &'a IndexRoot, keys: &'a [BlockKey]) -> Result<Option<Self>, TornRead> {
        if keys.is_empty() {
            return Ok(None);
        }
        Ok(find_run(root, keys)?.map(|(_, (current, blocks))| Self {
            root,
            keys,
            done: blocks,
            current,
            run_start: 0,
            prefetched: 1,
        }))
    }

    /// Advances over the matching blocks that are next in memory and have the same set. It may stop
    /// at the beginning of the group in which they end.
    #[inline]
    fn skip_same_set(&mut self) {
        let LocatedBlock { page, set, .. } = self.current;
        while !(self.current.offset + 1).is_multiple_of(GROUP) {
            let key = self.keys.get(self.done);
            if key.and_then(|key| page.set_of(self.current.offset + 1, key.0)) != Some(set) {
                return;
            }
            self.current.offset += 1;
            self.done += 1;
        }

        // The sets show where the run probably ends, before its keys are compared.
        let next = self.current.offset + 1;
        let keys = &self.keys[self.done..];
        let expected = page.blocks_with_common_set(next, set, keys.len());
        self.prefetch_run_end(next + expected, self.done + expected);

        let blocks = page.matching_blocks(next, &keys[..expected], self.root.checksum);
        if blocks < expected {
            self.prefetch_run_end(next + blocks, self.done + blocks);
        }
        self.current.offset += blocks;
        self.done += blocks;
    }

    /// Prefetches where the key at `index` may be: behind a shortcut, at `offset`, or anywhere by
    /// the table.
    #[inline]
    fn prefetch_run_end(&self, offset: usize, index: usize) {
        let Some(key) = self.keys.get(index) else {
            return;
        };
        let page = self.current.page;
        if let Some(slot) = page.shortcut(offset - 1, *key)
            && let Ok((next_page, next_offset)) = self.root.page(slot)
        {
            return next_page.prefetch_groups(next_offset);
        }

        self.root.prefetch_entry(key.0);
        if offset < PAGE && page.common_set(offset) == HolderSetId::EMPTY {
            page.prefetch(offset);
        }
    }

    /// Advances to the next block or group. Returns false if the keys end or the next block is not
    /// in the index.
    #[inline]
    fn advance(&mut self) -> Result<bool, TornRead> {
        if self.done == self.keys.len() {
            return Ok(false);
        }

        let (last, blocks) = match self.next_by_shortcut().or_else(|| self.next_adjacent()) {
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

    /// The next block or group, if it is where an earlier lookup has found it.
    #[inline]
    fn next_by_shortcut(&self) -> Option<Run<'a>> {
        let keys = &self.keys[self.done..];
        let slot = self.current.page.shortcut(self.current.offset, keys[0])?;
        run_at(self.root, slot, keys)
    }

    /// The next block or group, if it is next in memory too.
    #[inline]
    fn next_adjacent(&self) -> Option<Run<'a>> {
        let next = self.current.offset + 1;
        let keys = &self.keys[self.done..];
        if next >= PAGE {
            return None;
        }

        let page = self.current.page;
        if next.is_multiple_of(GROUP)
            && keys.len() >= GROUP
            && page.common_set(next) != HolderSetId::EMPTY
        {
            // A group with other keys nearly always belongs to another prompt.
            return group_at(self.root, page, next, keys);
        }
        block_at(page, next, keys[0])
    }

    /// Like [`PrefixWalk::next_adjacent`], but searches the table.
    fn next_by_table(&mut self) -> Result<Option<Run<'a>>, TornRead> {
        if self.done - self.run_start < SCATTERED && self.done >= self.prefetched {
            self.prefetched = self.keys.len().min(self.done + PREFETCH_BATCH);
            self.root
                .prefetch_keys(&self.keys[self.done..self.prefetched]);
        }

        let keys = &self.keys[self.done..];
        let Some((slot, run)) = find_run(self.root, keys)? else {
            return Ok(None);
        };
        if self.done - self.run_start >= GROUP {
            let LocatedBlock { page, offset, .. } = self.current;
            page.put_shortcut(offset, keys[0], slot);
        }
        Ok(Some(run))
    }
}

/// Searches the table for the first of `keys`. Returns its likely slot too.
#[inline]
fn find_run<'a>(
    root: &'a IndexRoot,
    keys: &[BlockKey],
) -> Result<Option<(u32, Run<'a>)>, TornRead> {
    let hash = root.hash(keys[0].0);
    let Some(slot) = root.table[hash.sub].likely_slot(hash.tag) else {
        return Ok(None);
    };
    if let Some(run) = run_at(root, slot, keys) {
        return Ok(Some((slot, run)));
    }

    // Another key has the same tag, or the block has just moved.
    Ok(root.find(keys[0].0)?.map(|block| (slot, (block, 1))))
}

/// The group or else the block that `keys` begin with, if it is at this slot.
#[inline]
fn run_at<'a>(root: &'a IndexRoot, slot: u32, keys: &[BlockKey]) -> Option<Run<'a>> {
    let (page, offset) = root.page(slot).ok()?;
    page.prefetch_groups(offset);

    // A group is known by its summary, which saves the cache misses for its keys and sets.
    if offset.is_multiple_of(GROUP)
        && let Some(group) = group_at(root, page, offset, keys)
    {
        return Some(group);
    }
    page.prefetch(offset);
    block_at(page, offset, keys[0])
}

#[inline]
fn group_at<'a>(
    root: &IndexRoot,
    page: &'a Page,
    first: usize,
    keys: &[BlockKey],
) -> Option<Run<'a>> {
    let keys = keys.first_chunk()?;
    let set = page.group_set(first, || root.checksum.sum(keys))?;
    let offset = first + GROUP - 1;
    Some((LocatedBlock { page, offset, set }, GROUP))
}

#[inline]
fn block_at(page: &Page, offset: usize, key: BlockKey) -> Option<Run<'_>> {
    let set = page.set_of(offset, key.0)?;
    Some((LocatedBlock { page, offset, set }, 1))
}
