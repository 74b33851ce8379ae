//! Admission by cache: whether the caches have room for a new or evicted conversation. `router/cost` has the
//! rule, and this file keeps its inputs.

pub(super) mod ages;
pub(super) mod evictions;

use std::sync::Arc;

use hashbrown::HashMap;
use router_cost::{ADMISSION_INTERVAL, OtherNewcomers, WAIT_MAX};
use tokio::time::Instant;

use super::entry::{Awaited, Entry};
use super::request_queue::Position;
use super::supply::{Caches, Supply};
use crate::hash::{EnginesHash, RequirementsHash};

pub(super) struct CacheRoom {
    supply: Arc<dyn Supply>,
    /// By number: the caches and the tokens of newcomers that have passed, and are not in flight yet.
    reserved: HashMap<u64, (EnginesHash, u64)>,
    /// By the hash of the caches for which newcomers wait.
    holding: HashMap<EnginesHash, Holding>,
    /// A peer's load shows late what it was sent, so waiting newcomers go there one by one.
    next_to_peer_at: Instant,
}

struct Holding {
    /// Since when newcomers have waited, without a break.
    since: Instant,
    /// The highest among those that lack room.
    priority: Option<i32>,
}

/// What one pass over the queue has read of the caches.
pub(super) struct RoomPass {
    now: Instant,
    /// Only scorers can tell that a context has been evicted, so without them all requests pass.
    has_scorers: bool,
    /// By the hash of the requirements: the caches, and whether there is a peer.
    read: HashMap<RequirementsHash, (Caches, bool)>,
    /// When the first of the waits ends by itself.
    pub(super) due_at: Option<Instant>,
}

/// Where a waiting newcomer finds room.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FoundRoom {
    Here,
    AtPeer,
}

impl CacheRoom {
    pub(super) fn new(supply: Arc<dyn Supply>) -> Self {
        Self {
            supply,
            reserved: HashMap::new(),
            holding: HashMap::new(),
            next_to_peer_at: Instant::now(),
        }
    }

    /// Reserves room for a request that has just come, if it may pass. It overtakes a higher priority only
    /// when its tries have taken the longest wait.
    pub(super) fn try_reserve(&mut self, position: Position, entry: &mut Entry) -> bool {
        let Some(newcomer) = entry.newcomer else {
            return true;
        };

        // The demand is read under the queue's lock, so that it has every request whose reservation has ended.
        let caches = self.supply.caches(&entry.requirements);
        entry.caches = caches.engines;

        let now = Instant::now();
        let waited = now - position.since;
        let is_more_urgent = |holding: &Holding| holding.priority > Some(newcomer.priority);
        if waited < WAIT_MAX
            && self
                .holding
                .get(&caches.engines)
                .is_some_and(is_more_urgent)
        {
            return false;
        }

        let may_pass = newcomer.may_pass(&caches.demand, self.others(caches.engines, now), waited);
        if may_pass {
            self.take(FoundRoom::Here, position, entry);
        }
        may_pass
    }

    /// A small newcomer overtakes those that do not fit, whose wait is bounded anyway.
    pub(super) fn find(
        &mut self,
        pass: &mut RoomPass,
        position: Position,
        entry: &mut Entry,
        requirements_hash: RequirementsHash,
    ) -> Option<FoundRoom> {
        let Some(newcomer) = entry.newcomer.filter(|_| pass.has_scorers) else {
            return Some(FoundRoom::Here);
        };

        let (caches, has_peer) = pass.read.entry(requirements_hash).or_insert_with(|| {
            let requirements = &entry.requirements;
            (
                self.supply.caches(requirements),
                self.supply.has_peer(requirements),
            )
        });

        // The engines may have changed since the last pass, which is no break in the wait.
        if entry.caches != caches.engines {
            let since = self.holding_since(entry.caches, pass.now);
            entry.caches = caches.engines;
            add_waiting(&mut self.holding, entry, since);
        }

        let others = self.others(caches.engines, pass.now);
        if newcomer.may_pass(&caches.demand, others, pass.now - position.since) {
            return Some(FoundRoom::Here);
        }

        let mut due_at = position.since + newcomer.longest_wait(&caches.demand);
        if *has_peer && entry.may_go_to_peer {
            if self.next_to_peer_at <= pass.now {
                return Some(FoundRoom::AtPeer);
            }
            due_at = due_at.min(self.next_to_peer_at);
        }
        pass.due_at = pass.due_at.into_iter().chain([due_at]).min();
        None
    }

    pub(super) fn take(&mut self, room: FoundRoom, position: Position, entry: &Entry) {
        if room == FoundRoom::AtPeer {
            self.next_to_peer_at = Instant::now() + ADMISSION_INTERVAL;
        } else if let Some(newcomer) = entry.newcomer {
            self.reserved
                .insert(position.number, (entry.caches, newcomer.tokens()));
        }
    }

    pub(super) fn release(&mut self, position: Position) {
        self.reserved.remove(&position.number);
    }

    pub(super) fn note_waiting(&mut self, entry: &Entry) {
        add_waiting(&mut self.holding, entry, Instant::now());
    }

    /// Forgets the caches for which none of `entries` waits.
    pub(super) fn recount_waiting<'a>(&mut self, entries: impl Iterator<Item = &'a Entry>) {
        let now = Instant::now();
        let mut holding = HashMap::new();
        for entry in entries {
            add_waiting(&mut holding, entry, self.holding_since(entry.caches, now));
        }
        self.holding = holding;
    }

    fn holding_since(&self, caches: EnginesHash, now: Instant) -> Instant {
        self.holding
            .get(&caches)
            .map_or(now, |holding| holding.since)
    }

    fn others(&self, caches: EnginesHash, now: Instant) -> OtherNewcomers {
        let reserved = self.reserved.values().filter(|(other, _)| *other == caches);
        OtherNewcomers {
            reserved_tokens: reserved.map(|(_, tokens)| tokens).sum(),
            held_for: self.holding.get(&caches).map(|holding| now - holding.since),
        }
    }
}

impl RoomPass {
    pub(super) fn new(has_scorers: bool) -> Self {
        Self {
            now: Instant::now(),
            has_scorers,
            read: HashMap::new(),
            due_at: None,
        }
    }
}

fn add_waiting(all: &mut HashMap<EnginesHash, Holding>, entry: &Entry, since: Instant) {
    if entry.newcomer.is_none() {
        return;
    }

    let holding = all.entry(entry.caches).or_insert(Holding {
        since,
        priority: None,
    });
    if entry.awaited == Awaited::Room {
        holding.priority = holding.priority.max(Some(entry.flow.priority));
    }
}
