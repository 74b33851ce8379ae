//! `Stored` and `Removed`.
//!
//! Neighbouring blocks mostly have the same set, so the last change of a set is
//! kept at hand: for a run of equal blocks the sets cost nothing. Where blocks lie
//! side by side and have one set, eight are changed at once.

use proto_model::{BlockKey, Medium};

use super::groups::BlockRun;
use super::{CHUNK, Writer};
use crate::arena::Seek;
use crate::intern::{Edit, SetsFull};
use crate::lanes::SetId;
use crate::page::GROUP;
use crate::shared::Core;
use crate::table::KeyHash;

/// As many new blocks are worth a few unused slots before them.
const LONG: usize = 64;

/// The last change of a set, and how many blocks have made it.
#[derive(Debug, Default)]
pub(super) struct SetChange {
    known: Option<(SetId, SetId)>,
    pub(super) blocks: u32,
}

impl Writer {
    pub(super) fn store(&mut self, slot: u32, medium: Medium, keys: &[BlockKey]) {
        let edit = Edit::Add { slot, medium };
        let (mut last, mut ahead) = (None, Ahead::new(keys));
        let (mut at, mut is_fresh) = (0, false);
        while at < keys.len() {
            let end = keys.len().min(at + CHUNK);
            self.keep_books_for_stores(end - at);
            let (mut step, mut stored) = (SetChange::default(), 0);
            while at < end {
                let group = self.near_group(&keys[at..], last);
                if group.is_none()
                    && is_fresh
                    && let Some(end) = self.store_group(&mut ahead, (keys, at), edit, last)
                {
                    stored += GROUP as i64;
                    last = Some(end);
                    at += GROUP;
                    continue;
                }
                let mut found = group.or_else(|| self.near(keys[at], last));
                is_fresh = false;
                if found.is_none() {
                    let hash = ahead.hash(self.core(), at);
                    found = self.find(keys[at], hash);
                    is_fresh = found.is_none();
                    ahead.expect_blocks(!is_fresh);
                    if is_fresh {
                        let place = (last, seek(keys.len() - at));
                        match self.add((keys[at], hash), edit, place) {
                            Some(slot) => {
                                stored += 1;
                                last = Some(slot);
                            }
                            None => self.refuse(1),
                        }
                        at += 1;
                    }
                }
                if let Some(run) = found {
                    stored += self.join(run, edit, &mut step);
                    last = Some(run.end());
                    at += run.blocks as usize;
                }
            }
            self.settle(&mut step);
            self.count(slot, medium, stored);
        }
        self.settle_group();
    }

    pub(super) fn remove(&mut self, slot: u32, medium: Medium, keys: &[BlockKey]) {
        let edit = Edit::Take { slot, medium };
        let (mut last, mut ahead) = (None, Ahead::new(keys));
        let mut at = 0;
        while at < keys.len() {
            let end = keys.len().min(at + CHUNK);
            self.maintain(end - at, end - at);
            let (mut step, mut removed) = (SetChange::default(), 0);
            while at < end {
                let group = self.near_group(&keys[at..], last);
                let near = group.or_else(|| self.near(keys[at], last));
                ahead.expect_blocks(near.is_none());
                let found = near.or_else(|| {
                    let hash = ahead.hash(self.core(), at);
                    self.find(keys[at], hash)
                });
                let Some(run) = found else {
                    at += 1;
                    continue;
                };
                let hash = |core: &Core, key: usize| ahead.hash(core, at + key);
                removed += self.leave(run, edit, &mut step, hash);
                last = Some(run.end());
                at += run.blocks as usize;
            }
            self.settle(&mut step);
            self.count(slot, medium, -removed);
        }
        self.settle_group();
    }

    /// Adds the membership to blocks that somebody holds; how many are new.
    #[inline]
    fn join(&mut self, run: BlockRun, edit: Edit, step: &mut SetChange) -> i64 {
        let before = self.set_at(run.first);
        let Ok(after) = self.step(before, edit, step) else {
            self.refuse(run.blocks.into());
            return 0;
        };
        if after == before {
            return 0;
        }
        self.put_sets(run, after);
        step.blocks += run.blocks;
        run.blocks.into()
    }

    /// Takes the membership away; how many blocks had it. Those with nobody left are dropped, for
    /// which `hash` gives the hash of each key.
    #[inline]
    fn leave(
        &mut self,
        run: BlockRun,
        edit: Edit,
        step: &mut SetChange,
        hash: impl FnMut(&Core, usize) -> KeyHash,
    ) -> i64 {
        let before = self.set_at(run.first);
        let Ok(after) = self.step(before, edit, step) else {
            self.settle(step);
            for slot in run.first..run.first + run.blocks {
                self.forget_block(slot, before);
            }
            return 0;
        };
        if after == before {
            return 0;
        }
        step.blocks += run.blocks;
        if after == SetId::EMPTY {
            self.drop_run(run, hash);
        } else {
            self.put_sets(run, after);
        }
        run.blocks.into()
    }

    #[inline]
    pub(super) fn step(
        &mut self,
        before: SetId,
        edit: Edit,
        step: &mut SetChange,
    ) -> Result<SetId, SetsFull> {
        if let Some((_, after)) = step.known.filter(|(known, _)| *known == before) {
            return Ok(after);
        }
        self.settle(step);
        let after = self.sets.edit(&self.core, before, edit)?;
        step.known = Some((before, after));
        Ok(after)
    }

    /// Moves the blocks' references from the set before to the set after.
    fn settle(&mut self, step: &mut SetChange) {
        let blocks = std::mem::take(&mut step.blocks);
        if let Some((before, after)) = step.known.take().filter(|_| blocks > 0) {
            self.sets.refer(&self.core, after, blocks);
            self.sets.release(&self.core, before, blocks);
        }
    }

    pub(super) fn count(&mut self, slot: u32, medium: Medium, change: i64) {
        self.roster.count(slot, medium, change);
        self.memberships = self.memberships.saturating_add_signed(change);
    }
}

/// Where a new run begins.
fn seek(keys: usize) -> Seek {
    if keys < LONG {
        Seek::Roomy
    } else {
        Seek::Aligned
    }
}

/// Keys between asking for an entry's memory and using it: a few hundred
/// nanoseconds.
const DISTANCE: usize = 24;
/// The same for the block that the entry names.
const HALF: usize = DISTANCE / 2;
const RING: usize = 32;

/// Walks in front of whoever handles a delta's keys. It begins where the table
/// is needed for the first time: neighbours are found without it.
#[derive(Debug)]
pub(super) struct Ahead<'a> {
    keys: &'a [BlockKey],
    hashes: [KeyHash; RING],
    /// Entries asked for up to here.
    entries: usize,
    /// Blocks asked for up to here.
    blocks: usize,
    /// Whether the keys to come are likely to be held by somebody, but not side
    /// by side.
    expects_blocks: bool,
}

impl<'a> Ahead<'a> {
    pub(super) fn new(keys: &'a [BlockKey]) -> Self {
        Self {
            keys,
            hashes: [KeyHash::default(); RING],
            entries: 0,
            blocks: 0,
            expects_blocks: false,
        }
    }

    /// Says whether blocks are worth asking for.
    pub(super) fn expect_blocks(&mut self, expects: bool) {
        self.expects_blocks = expects;
    }

    /// The hash of the key at a place; places only grow.
    #[inline]
    pub(super) fn hash(&mut self, core: &Core, at: usize) -> KeyHash {
        self.entries = self.entries.max(at);
        let end = self.keys.len().min(at + DISTANCE);
        while self.entries < end {
            let hash = core.claim_entry(self.keys[self.entries].0);
            self.hashes[self.entries % RING] = hash;
            self.entries += 1;
        }
        if self.expects_blocks {
            self.blocks = self.blocks.max(at);
            let end = self.keys.len().min(at + HALF);
            while self.blocks < end {
                core.prefetch_block(self.hashes[self.blocks % RING]);
                self.blocks += 1;
            }
        }
        self.hashes[at % RING]
    }
}
