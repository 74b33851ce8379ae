//! The endpoints that were sent one prefix. Most prefixes have one, and a system prompt has all.

use std::time::Duration;

use hashbrown::HashTable;
use tokio::time::Instant;

/// A conversation has seldom been at more endpoints.
const FEW: usize = 4;

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Recipient {
    /// A hash of the endpoint's placement.
    pub(super) key: u64,
    /// Requests with this prefix that await their first token there.
    pub(super) pending: u32,
    /// Requests between their first token and their end. An eviction resets the count, so it can be too low.
    running: u32,
    /// The low bits of the time at which the engine's process started; 0: unknown.
    process: u32,
    /// The last first token.
    pub(super) confirmed_at: Option<Instant>,
    /// From then to the last end of a request.
    used_ms: u32,
}

impl Recipient {
    pub(super) fn confirm(&mut self, process_start_ms: Option<u64>, now: Instant) {
        self.pending -= 1;
        self.running += 1;

        // Another picker's update may be older than what is known.
        if self.confirmed_at <= Some(now) {
            self.confirmed_at = Some(now);
            self.used_ms = 0;
            self.process = process_start_ms.unwrap_or(0) as u32;
        }
    }

    pub(super) fn release(&mut self, now: Instant) {
        self.running = self.running.saturating_sub(1);
        if let Some(confirmed_at) = self.confirmed_at {
            self.used_ms = self.used_ms.max((now - confirmed_at).as_millis() as u32);
        }
    }

    /// Zero for a pending prefix. `None` if the engine has restarted since, which emptied its cache.
    pub(super) fn since_computed(
        &self,
        process_start_ms: Option<u64>,
        now: Instant,
    ) -> Option<Duration> {
        if self.pending > 0 {
            return Some(Duration::ZERO);
        }

        let is_other_process = |start_ms: u64| start_ms as u32 != self.process;
        if self.process != 0 && process_start_ms.is_some_and(is_other_process) {
            return None;
        }
        Some(now - self.confirmed_at?)
    }

    /// Like [`since_computed`](Self::since_computed), but from the end of the last request.
    pub(super) fn since_used(
        &self,
        process_start_ms: Option<u64>,
        now: Instant,
    ) -> Option<Duration> {
        let since_computed = self.since_computed(process_start_ms, now)?;
        if self.running > 0 {
            return Some(Duration::ZERO);
        }
        Some(since_computed.saturating_sub(Duration::from_millis(self.used_ms.into())))
    }

    /// A running request does not keep an evicted prefix, or open streams would grow the table past its limit.
    fn is_void(&self) -> bool {
        self.pending == 0 && self.confirmed_at.is_none()
    }
}

pub(super) enum Recipients {
    /// The only recipient there has been, which needs no allocation.
    One(Recipient),
    Many(Box<HashTable<Recipient>>),
}

impl Recipients {
    pub(super) fn new(key: u64) -> Self {
        Self::One(Recipient {
            key,
            ..Recipient::default()
        })
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Recipient> {
        let (one, many) = match self {
            Self::One(one) => (Some(one), None),
            Self::Many(many) => (None, Some(many.iter())),
        };
        one.into_iter().chain(many.into_iter().flatten())
    }

    pub(super) fn get(&self, key: u64) -> Option<&Recipient> {
        match self {
            Self::One(one) => (one.key == key).then_some(one),
            Self::Many(many) => many.find(key, |recipient| recipient.key == key),
        }
    }

    /// Whether these are few, and `others` has each of them with the same times and counts.
    pub(super) fn are_few_and_among(&self, others: &Self) -> bool {
        let are_many = matches!(self, Self::Many(many) if many.len() > FEW);
        !are_many
            && self
                .iter()
                .all(|recipient| others.get(recipient.key) == Some(recipient))
    }

    pub(super) fn add_pending(&mut self, key: u64) {
        let hash_of = |recipient: &Recipient| recipient.key;
        if let Self::One(one) = *self
            && one.key != key
        {
            let mut many = HashTable::new();
            many.insert_unique(one.key, one, hash_of);
            *self = Self::Many(Box::new(many));
        }

        let recipient = match self {
            Self::One(one) => one,
            Self::Many(many) => many
                .entry(key, |recipient| recipient.key == key, hash_of)
                .or_insert_with(|| Recipient {
                    key,
                    ..Recipient::default()
                })
                .into_mut(),
        };
        recipient.pending += 1;
    }

    /// Forgets the recipient if its prefix is then neither pending nor confirmed. Returns whether any
    /// recipient is left.
    pub(super) fn update(&mut self, key: u64, change: impl FnOnce(&mut Recipient)) -> bool {
        match self {
            Self::One(one) => {
                if one.key == key {
                    change(one);
                }
                !one.is_void()
            }
            Self::Many(many) => {
                if let Ok(mut entry) = many.find_entry(key, |recipient| recipient.key == key) {
                    change(entry.get_mut());
                    if entry.get().is_void() {
                        entry.remove();
                    }
                }
                !many.is_empty()
            }
        }
    }
}
