//! The endpoints that were sent one prefix. Most prefixes have one, and a system prompt has all.

use hashbrown::HashTable;
use tokio::time::Instant;

#[derive(Clone, Copy)]
pub(super) struct Recipient {
    /// A hash of the endpoint's placement.
    pub(super) key: u64,
    /// Requests with this prefix that await their first token there.
    pub(super) pending: u32,
    /// The low bits of the time at which the engine's process started; 0: unknown.
    pub(super) process: u32,
    pub(super) confirmed_at: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Recipients {
    /// The only recipient there has been, which needs no allocation.
    only: Option<Recipient>,
    many: Option<Box<HashTable<Recipient>>>,
}

impl Recipients {
    pub(super) fn iter(&self) -> impl Iterator<Item = &Recipient> {
        let many = self.many.iter().flat_map(|many| many.iter());
        self.only.iter().chain(many)
    }

    pub(super) fn get(&self, key: u64) -> Option<&Recipient> {
        match &self.many {
            Some(many) => many.find(key, |recipient| recipient.key == key),
            None => self.only.as_ref().filter(|only| only.key == key),
        }
    }

    pub(super) fn add_pending(&mut self, key: u64) {
        self.get_or_insert(key).pending += 1;
    }

    /// Forgets the recipient if its prefix is then neither pending nor confirmed. Returns whether any
    /// recipient is left.
    pub(super) fn update(&mut self, key: u64, change: impl Fn(&mut Recipient)) -> bool {
        let is_void_after_change = |recipient: &mut Recipient| {
            change(recipient);
            recipient.pending == 0 && recipient.confirmed_at.is_none()
        };

        let Some(many) = &mut self.many else {
            self.only
                .take_if(|only| only.key == key && is_void_after_change(only));
            return self.only.is_some();
        };

        if let Ok(mut entry) = many.find_entry(key, |recipient| recipient.key == key)
            && is_void_after_change(entry.get_mut())
        {
            entry.remove();
        }
        !many.is_empty()
    }

    fn get_or_insert(&mut self, key: u64) -> &mut Recipient {
        let new = Recipient {
            key,
            pending: 0,
            process: 0,
            confirmed_at: None,
        };
        if self.many.is_none() && self.only.is_none_or(|only| only.key == key) {
            return self.only.get_or_insert(new);
        }

        let hash_of = |recipient: &Recipient| recipient.key;
        let many = self.many.get_or_insert_default();
        if let Some(only) = self.only.take() {
            many.insert_unique(only.key, only, hash_of);
        }

        let entry = many.entry(key, |recipient| recipient.key == key, hash_of);
        entry.or_insert(new).into_mut()
    }
}
