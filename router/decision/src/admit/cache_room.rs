//! Admission by cache: makes a request wait if its context would evict active conversations from the KV caches.
//! This concerns only a *new context*: a conversation's first request, or one whose context was evicted.
//!
//! [`ConversationToAdmit::may_pass`] is the rule for one new context. This file applies it to the queue:
//!
//! 1. A new context arrives, and [`CacheAdmission::try_reserve`] lets it pass if it may.
//! 2. Otherwise it waits. Each pass over the queue looks for room with [`CacheAdmission::find`].
//! 3. When the new context is admitted, [`CacheAdmission::take`] reserves that room.
//! 4. Once in flight, the request counts in the engines' demand. [`CacheAdmission::release`] ends the reservation.
//!
//! `holds.rs` records for which caches new contexts wait. `ages.rs` lets a refused request keep its waiting time.
//! `evictions.rs` tells the other pickers which contexts are gone.

pub(super) mod ages;
pub(super) mod evictions;
mod holds;

use std::sync::Arc;

use hashbrown::HashMap;
use router_cost::{ADMISSION_INTERVAL, CompetingAdmissions, ConversationToAdmit, WAIT_MAX};
use tokio::time::Instant;

use self::holds::AdmissionHolds;
use super::entry::Entry;
use super::request_queue::Position;
use super::supply::{EligibleCaches, Supply};
use crate::hash::{EnginesHash, RequirementsHash};

pub(super) struct CacheAdmission {
    supply: Arc<dyn Supply>,
    /// By the number of the request's [`Position`].
    reservations: HashMap<u64, Reservation>,
    pub(super) holds: AdmissionHolds,
    /// When the next waiting new context may go to a peer.
    next_to_peer_at: Instant,
}

/// The room of a new context that has passed, and is not in flight yet.
struct Reservation {
    caches: EnginesHash,
    tokens: u64,
}

/// Where a waiting new context finds room.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RoomLocation {
    Here,
    AtPeer,
}

/// The state of one pass over the queue.
pub(super) struct CacheRoomSearchPass {
    now: Instant,
    has_scorers: bool,
    /// Read once for all requests with the same requirements.
    destinations: HashMap<RequirementsHash, EligibleCachesAndPeer>,
    /// When the first of the waits ends by itself.
    pub(super) due_at: Option<Instant>,
}

/// Where a request could go.
struct EligibleCachesAndPeer {
    caches: EligibleCaches,
    has_peer: bool,
}

impl CacheAdmission {
    pub(super) fn new(supply: Arc<dyn Supply>) -> Self {
        Self {
            supply,
            reservations: HashMap::new(),
            holds: AdmissionHolds::default(),
            next_to_peer_at: Instant::now(),
        }
    }

    /// Reserves room for a request that has just come. Returns false if the request may not pass.
    pub(super) fn try_reserve(&mut self, position: Position, entry: &mut Entry) -> bool {
        let Some(new_context) = entry.new_context else {
            return true;
        };

        // The demand is read under the queue's lock, so that it has every request whose reservation has ended.
        let caches = self.supply.caches(&entry.requirements);
        entry.caches = caches.engines;

        // Waiting new contexts of a higher priority go first, unless this one's tries have taken the longest wait.
        let now = Instant::now();
        let may_overtake = now - position.since >= WAIT_MAX;
        if !may_overtake
            && self
                .holds
                .has_priority_above(caches.engines, new_context.priority)
        {
            return false;
        }

        let may_pass = self.may_pass(new_context, position, &caches, now);
        if may_pass {
            self.take(RoomLocation::Here, position, entry);
        }
        may_pass
    }

    /// Looks for room for a waiting request, and reserves none. `None` if the request must go on waiting.
    ///
    /// A small new context overtakes those that do not fit, whose wait is bounded anyway.
    pub(super) fn find(
        &mut self,
        pass: &mut CacheRoomSearchPass,
        position: Position,
        entry: &mut Entry,
        requirements_hash: RequirementsHash,
    ) -> Option<RoomLocation> {
        let Some(new_context) = entry.new_context else {
            return Some(RoomLocation::Here);
        };

        // Only scorers can tell that a context has been evicted, so without them all requests pass.
        if !pass.has_scorers {
            return Some(RoomLocation::Here);
        }

        let read = || EligibleCachesAndPeer {
            caches: self.supply.caches(&entry.requirements),
            has_peer: self.supply.has_peer(&entry.requirements),
        };
        let EligibleCachesAndPeer { caches, has_peer } = pass
            .destinations
            .entry(requirements_hash)
            .or_insert_with(read);
        self.holds.follow_engines(entry, caches.engines, pass.now);

        if self.may_pass(new_context, position, caches, pass.now) {
            return Some(RoomLocation::Here);
        }

        let may_go_to_peer = *has_peer && entry.may_go_to_peer;
        if may_go_to_peer && self.next_to_peer_at <= pass.now {
            return Some(RoomLocation::AtPeer);
        }

        // Time alone can end the wait, and no event would start a pass then.
        let longest_wait = new_context.longest_wait(&caches.demand);
        pass.repeat_by(position.since + longest_wait);
        if may_go_to_peer {
            pass.repeat_by(self.next_to_peer_at);
        }
        None
    }

    /// Gives an admitted request the room that was found for it.
    pub(super) fn take(&mut self, room: RoomLocation, position: Position, entry: &Entry) {
        if room == RoomLocation::AtPeer {
            // A peer's load shows late what it was sent, so waiting new contexts go there one by one.
            self.next_to_peer_at = Instant::now() + ADMISSION_INTERVAL;
        } else if let Some(new_context) = entry.new_context {
            let reservation = Reservation {
                caches: entry.caches,
                tokens: new_context.tokens(),
            };
            self.reservations.insert(position.number, reservation);
        }
    }

    /// The request is in flight, or its client has left.
    pub(super) fn release(&mut self, position: Position) {
        self.reservations.remove(&position.number);
    }

    fn may_pass(
        &self,
        new_context: ConversationToAdmit,
        position: Position,
        caches: &EligibleCaches,
        now: Instant,
    ) -> bool {
        let others = CompetingAdmissions {
            reserved_tokens: self.reserved_tokens(caches.engines),
            held_for: self.holds.since(caches.engines).map(|since| now - since),
        };
        new_context.may_pass(&caches.demand, others, now - position.since)
    }

    fn reserved_tokens(&self, caches: EnginesHash) -> u64 {
        self.reservations
            .values()
            .filter(|reservation| reservation.caches == caches)
            .map(|reservation| reservation.tokens)
            .sum()
    }
}

impl CacheRoomSearchPass {
    pub(super) fn new(has_scorers: bool) -> Self {
        Self {
            now: Instant::now(),
            has_scorers,
            destinations: HashMap::new(),
            due_at: None,
        }
    }

    /// Makes the next pass due at this time or sooner.
    fn repeat_by(&mut self, time: Instant) {
        self.due_at = Some(self.due_at.map_or(time, |due_at| due_at.min(time)));
    }
}
