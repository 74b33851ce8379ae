//! The newcomers that wait at this picker: the highest priority first, and then the longest wait.

use std::cmp::Reverse;

use hashbrown::HashMap;
use router_cost::{Demand, Newcomer, OtherNewcomers};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::DemandOf;
use crate::admit::{Admitted, Waiting};
use crate::request::Requirements;
use crate::{FlowControlSettings, stable_hash};

pub(super) struct HeldRequest {
    requirements: Requirements,
    requirements_hash: u64,
    newcomer: Newcomer,
    first_held_at: Instant,
    /// The size of the body.
    bytes: usize,
    release: oneshot::Sender<()>,
}

#[derive(Default)]
pub(super) struct HeldQueue {
    last_number: u64,
    /// In their order, each with its number.
    waiting: Vec<(u64, HeldRequest)>,
    /// By number: requests that may pass, and are not in flight yet.
    reserved: HashMap<u64, Reservation>,
}

struct Reservation {
    requirements_hash: u64,
    tokens: u64,
}

impl HeldRequest {
    /// The receiver completes when the request is released, and fails when it is displaced.
    pub(super) fn new(
        request: &Admitted<'_>,
        newcomer: Newcomer,
        first_held_at: Instant,
        bytes: usize,
    ) -> (Self, oneshot::Receiver<()>) {
        let (release, released) = oneshot::channel();
        let held = Self {
            requirements: request.requirements.clone(),
            requirements_hash: stable_hash(&request.requirements),
            newcomer,
            first_held_at,
            bytes,
            release,
        };
        (held, released)
    }

    /// The least goes first.
    fn rank(&self) -> (Reverse<i32>, Instant) {
        (Reverse(self.newcomer.priority), self.first_held_at)
    }

    fn reservation(&self) -> Reservation {
        Reservation {
            requirements_hash: self.requirements_hash,
            tokens: self.newcomer.tokens(),
        }
    }
}

impl HeldQueue {
    pub(super) fn may_pass(&self, request: &HeldRequest, demand: &Demand, now: Instant) -> bool {
        let hash = request.requirements_hash;
        let mut waiting = self.waiting.iter();
        let others = OtherNewcomers {
            reserved_tokens: self.reserved_tokens(hash),
            are_held: waiting.any(|(_, other)| other.requirements_hash == hash),
        };
        let waited = now - request.first_held_at;
        request.newcomer.may_pass(demand, others, waited)
    }

    /// Keeps room for a request that has not waited, and returns its number.
    pub(super) fn reserve(&mut self, request: &HeldRequest) -> u64 {
        self.last_number += 1;
        self.reserved
            .insert(self.last_number, request.reservation());
        self.last_number
    }

    /// Queues a request, and returns its number. In a full queue it displaces those that go after it. `None`
    /// if that would not make enough room.
    pub(super) fn push(
        &mut self,
        request: HeldRequest,
        limits: &FlowControlSettings,
    ) -> Option<u64> {
        let goes_before = |(_, other): &(u64, HeldRequest)| other.rank() <= request.rank();
        let position = self.waiting.partition_point(goes_before);
        let fits = |waiting: &[(u64, HeldRequest)]| {
            let bytes: usize = waiting.iter().map(|(_, other)| other.bytes).sum();
            waiting.len() < limits.requests && bytes + request.bytes <= limits.bytes
        };

        if !fits(&self.waiting[..position]) {
            return None;
        }
        while !fits(&self.waiting) {
            self.waiting.pop();
        }

        self.last_number += 1;
        self.waiting.insert(position, (self.last_number, request));
        Some(self.last_number)
    }

    /// Releases every request that may pass. A small one overtakes those that do not fit, whose wait is
    /// bounded anyway.
    pub(super) fn release(&mut self, demand_of: &DemandOf<'_>, now: Instant) {
        // By the hash of the requirements.
        let mut groups: HashMap<u64, (Demand, OtherNewcomers)> = HashMap::new();

        for (number, request) in std::mem::take(&mut self.waiting) {
            let hash = request.requirements_hash;
            let (demand, others) = groups.entry(hash).or_insert_with(|| {
                let others = OtherNewcomers {
                    reserved_tokens: self.reserved_tokens(hash),
                    are_held: true,
                };
                (demand_of(&request.requirements), others)
            });

            let waited = now - request.first_held_at;
            if request.newcomer.may_pass(demand, *others, waited) {
                others.reserved_tokens += request.newcomer.tokens();
                self.reserved.insert(number, request.reservation());
                // This fails if the client has just left. Its reservation is dropped next.
                let _ = request.release.send(());
            } else {
                self.waiting.push((number, request));
            }
        }
    }

    /// The request is in flight, or has ended.
    pub(super) fn forget(&mut self, number: u64) {
        if self.reserved.remove(&number).is_none() {
            self.waiting.retain(|(other, _)| *other != number);
        }
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = Waiting<'_>> {
        self.waiting.iter().map(|(_, request)| Waiting {
            requirements: &request.requirements,
            since: request.first_held_at,
            held_tokens: Some(request.newcomer.tokens()),
        })
    }

    fn reserved_tokens(&self, requirements_hash: u64) -> u64 {
        self.reserved
            .values()
            .filter(|reserved| reserved.requirements_hash == requirements_hash)
            .map(|reserved| reserved.tokens)
            .sum()
    }
}
