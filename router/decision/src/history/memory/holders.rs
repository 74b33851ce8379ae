//! The endpoints that were sent one prefix. Most prefixes have one, and a system prompt has all.

use std::time::Instant;

use hashbrown::HashTable;

#[derive(Clone, Copy)]
pub(super) struct Holder {
    /// A hash of the endpoint.
    pub(super) slot: u64,
    pub(super) intents: u32,
    /// The low bits of the time at which the engine's process started; 0: unknown.
    pub(super) process: u32,
    pub(super) computed_at: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Holders {
    /// The only holder there has been, which needs no allocation.
    only: Option<Holder>,
    many: Option<Box<HashTable<Holder>>>,
}

impl Holders {
    pub(super) fn iter(&self) -> impl Iterator<Item = &Holder> {
        let many = self.many.iter().flat_map(|many| many.iter());
        self.only.iter().chain(many)
    }

    pub(super) fn get(&self, slot: u64) -> Option<&Holder> {
        let only = self.only.as_ref().filter(|only| only.slot == slot);
        only.or_else(|| self.many.as_ref()?.find(slot, |it| it.slot == slot))
    }

    pub(super) fn intend(&mut self, slot: u64) {
        let new = Holder {
            slot,
            intents: 0,
            process: 0,
            computed_at: None,
        };
        let holder = if self.many.is_none() && self.only.is_none_or(|it| it.slot == slot) {
            self.only.get_or_insert(new)
        } else {
            let many = self.many.get_or_insert_default();
            if let Some(only) = self.only.take() {
                many.insert_unique(only.slot, only, |it| it.slot);
            }
            let entry = many.entry(slot, |it| it.slot == slot, |it| it.slot);
            entry.or_insert(new).into_mut()
        };
        holder.intents += 1;
    }

    /// Forgets the holder if it then has neither an intent nor a fact. Returns whether any is left.
    pub(super) fn change(&mut self, slot: u64, change: impl Fn(&mut Holder)) -> bool {
        let ends = |holder: &mut Holder| {
            change(holder);
            holder.intents == 0 && holder.computed_at.is_none()
        };
        let Some(many) = &mut self.many else {
            self.only.take_if(|it| it.slot == slot && ends(it));
            return self.only.is_some();
        };
        if let Ok(mut entry) = many.find_entry(slot, |it| it.slot == slot)
            && ends(entry.get_mut())
        {
            entry.remove();
        }
        !many.is_empty()
    }
}
