//! Assigns slots to holders. Private to the writer.

use hashbrown::HashMap;
use proto_model::{Holder, Medium};

use crate::lanes::{MEDIA, SPAN};
use crate::shared::SET_PAGE;

/// The number of slots is limited because a record with all of them on all media must fit a page.
pub(crate) const MAX_SLOTS: u32 = (SET_PAGE - 2) as u32 / MEDIA as u32 * SPAN;

/// A slot is reused only after the purge has removed it from every set and the epoch has advanced.
#[derive(Debug, Default)]
pub(crate) struct HolderSlots {
    by_holder: HashMap<Holder, u32>,
    /// Memberships of each slot, by medium.
    counts: Vec<[u64; MEDIA]>,
    free: Vec<u32>,
    /// Slots of ended holders that wait for the next pass of the purge.
    ended: Vec<u32>,
    retired: Vec<u32>,
}

impl HolderSlots {
    pub(crate) fn bytes(&self) -> usize {
        // Readers have a copy of `by_holder` in `IndexRoot::slots`.
        2 * self.by_holder.allocation_size()
            + self.counts.capacity() * size_of::<[u64; MEDIA]>()
            + (self.free.capacity() + self.ended.capacity() + self.retired.capacity()) * 4
    }

    pub(crate) fn len(&self) -> usize {
        self.by_holder.len()
    }

    pub(crate) fn slot(&self, holder: Holder) -> Option<u32> {
        self.by_holder.get(&holder).copied()
    }

    /// The number of slots ever used.
    pub(crate) fn high_water_mark(&self) -> usize {
        self.counts.len()
    }

    /// Gives a new holder a slot, unless there is none left.
    pub(crate) fn begin(&mut self, holder: Holder) -> Option<u32> {
        let slot = match self.free.pop() {
            Some(slot) => slot,
            None if (self.counts.len() as u32) < MAX_SLOTS => {
                self.counts.push([0; MEDIA]);
                self.counts.len() as u32 - 1
            }
            None => return None,
        };

        self.counts[slot as usize] = [0; MEDIA];
        self.by_holder.insert(holder, slot);
        Some(slot)
    }

    /// Ends a holder and queues its slot for the purge. Returns the slot and its number of
    /// memberships.
    pub(crate) fn end(&mut self, holder: Holder) -> Option<(u32, u64)> {
        let slot = self.by_holder.remove(&holder)?;
        self.ended.push(slot);
        let counts = std::mem::take(&mut self.counts[slot as usize]);
        Some((slot, counts.iter().sum()))
    }

    /// A holder's memberships, in the order of [`Medium::ALL`].
    pub(crate) fn held_by(&self, holder: Holder) -> [u64; MEDIA] {
        self.slot(holder)
            .map_or([0; MEDIA], |slot| self.counts[slot as usize])
    }

    /// Adjusts a live holder's count of memberships.
    #[inline]
    pub(crate) fn count(&mut self, slot: u32, medium: Medium, change: i64) {
        let count = &mut self.counts[slot as usize][medium as usize];
        *count = count.saturating_add_signed(change);
    }

    /// The slots that a purge should take out of all sets.
    pub(crate) fn take_ended(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.ended)
    }

    pub(crate) fn has_ended(&self) -> bool {
        !self.ended.is_empty()
    }

    /// Retires slots that the purge has removed from all sets.
    pub(crate) fn retire(&mut self, slots: &[u32]) {
        self.retired.extend_from_slice(slots);
    }

    pub(crate) fn retired(&self) -> usize {
        self.retired.len()
    }

    /// Frees the retired slots. The epoch must have advanced since they were retired.
    pub(crate) fn reclaim(&mut self) {
        self.free.append(&mut self.retired);
    }
}
