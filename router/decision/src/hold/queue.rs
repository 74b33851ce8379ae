//! The newcomers that wait at this picker: the highest priority first, and then the longest wait.

use std::cmp::Reverse;

use hashbrown::HashMap;
use router_cost::{ADMISSION_INTERVAL, Demand, Newcomer, OtherNewcomers, WAIT_MAX};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::admit::{Admitted, Waiting};
use crate::filter::{Caches, Filter};
use crate::request::Requirements;
use crate::{FlowControlSettings, stable_hash};

pub(super) struct HeldRequest {
    requirements: Requirements,
    requirements_hash: u64,
    /// [`Caches::hash`] at the last pass. Requests for different adapters compete for the same caches.
    caches: u64,
    newcomer: Newcomer,
    first_held_at: Instant,
    /// Since when requests have waited here for these caches, without a break.
    holding_since: Instant,
    /// The size of the body.
    pub(super) bytes: usize,
    release: oneshot::Sender<()>,
}

pub(super) struct HeldQueue {
    last_number: u64,
    /// In their order, each with its number.
    waiting: Vec<(u64, HeldRequest)>,
    /// By number: requests that may pass, and are not in flight yet.
    reserved: HashMap<u64, ReservedRoom>,
    /// Kept here, because the request that runs the passes may leave before each of them.
    pub(super) next_pass_at: Instant,
}

struct ReservedRoom {
    caches: u64,
    tokens: u64,
}

impl HeldRequest {
    /// The receiver completes when the request is released, and fails when it is displaced.
    pub(super) fn new(
        request: &Admitted<'_>,
        newcomer: Newcomer,
        caches: &Caches<'_>,
        first_held_at: Instant,
    ) -> (Self, oneshot::Receiver<()>) {
        let (release, released) = oneshot::channel();
        let held = Self {
            requirements: request.requirements.clone(),
            requirements_hash: stable_hash(&request.requirements),
            caches: caches.hash(),
            newcomer,
            first_held_at,
            holding_since: Instant::now(),
            bytes: request.route.body.as_ref().map_or(0, |body| body.len()),
            release,
        };
        (held, released)
    }

    /// The least goes first.
    fn rank(&self) -> (Reverse<i32>, Instant) {
        (Reverse(self.newcomer.priority), self.first_held_at)
    }

    fn room(&self) -> ReservedRoom {
        ReservedRoom {
            caches: self.caches,
            tokens: self.newcomer.tokens(),
        }
    }
}

impl HeldQueue {
    pub(super) fn new() -> Self {
        Self {
            last_number: 0,
            waiting: Vec::new(),
            reserved: HashMap::new(),
            next_pass_at: Instant::now(),
        }
    }

    /// Whether a request that has just come may pass. It overtakes a higher priority only when its tries
    /// have taken the longest wait.
    pub(super) fn may_pass(&self, request: &HeldRequest, demand: &Demand, now: Instant) -> bool {
        let first = self.first_for(request.caches);
        let waited = now - request.first_held_at;
        let is_more_urgent =
            |other: &HeldRequest| other.newcomer.priority > request.newcomer.priority;
        if waited < WAIT_MAX && first.is_some_and(is_more_urgent) {
            return false;
        }

        let others = OtherNewcomers {
            reserved_tokens: self.reserved_tokens(request.caches),
            held_for: first.map(|first| now - first.holding_since),
        };
        request.newcomer.may_pass(demand, others, waited)
    }

    /// Keeps room for a request that has not waited, and returns its number.
    pub(super) fn reserve(&mut self, request: &HeldRequest) -> u64 {
        self.last_number += 1;
        self.reserved.insert(self.last_number, request.room());
        self.last_number
    }

    /// Queues a request, and returns its number. In a full queue it displaces those that go after it. `None`
    /// if that would not make enough room.
    pub(super) fn push(
        &mut self,
        mut request: HeldRequest,
        limits: &FlowControlSettings,
    ) -> Option<u64> {
        if let Some(first) = self.first_for(request.caches) {
            request.holding_since = first.holding_since;
        }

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
    pub(super) fn release(&mut self, filter: &Filter, now: Instant) {
        self.next_pass_at = now + ADMISSION_INTERVAL;
        let mut by_requirements: HashMap<u64, Caches<'_>> = HashMap::new();
        let mut by_caches: HashMap<u64, (Demand, OtherNewcomers)> = HashMap::new();

        for (number, mut request) in std::mem::take(&mut self.waiting) {
            let caches = by_requirements
                .entry(request.requirements_hash)
                .or_insert_with(|| filter.caches(&request.requirements));
            request.caches = caches.hash();

            let (demand, others) = by_caches.entry(request.caches).or_insert_with(|| {
                let others = OtherNewcomers {
                    reserved_tokens: self.reserved_tokens(request.caches),
                    held_for: Some(now - request.holding_since),
                };
                (caches.demand(), others)
            });

            let waited = now - request.first_held_at;
            if request.newcomer.may_pass(demand, *others, waited) {
                others.reserved_tokens += request.newcomer.tokens();
                self.reserved.insert(number, request.room());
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

    fn first_for(&self, caches: u64) -> Option<&HeldRequest> {
        let mut waiting = self.waiting.iter().map(|(_, request)| request);
        waiting.find(|request| request.caches == caches)
    }

    fn reserved_tokens(&self, caches: u64) -> u64 {
        self.reserved
            .values()
            .filter(|room| room.caches == caches)
            .map(|room| room.tokens)
            .sum()
    }
}
