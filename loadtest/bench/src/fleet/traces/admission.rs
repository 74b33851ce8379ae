//! The requests that KVAtlas's pickers hold back for room in the caches. The rule is the product's.

use std::collections::HashMap;
use std::time::Duration;

use router_cost::{ADMISSION_INTERVAL, Backlog, Demand, Newcomer, OtherNewcomers};

use super::pickers::QUEUE_TIMEOUT_SECONDS;
use super::router::Release;

#[derive(Default)]
pub(super) struct HeldRequests {
    /// The one that has waited longest first.
    waiting: Vec<Held>,
    /// By request: when it was first held. A try after a refusal keeps its age.
    first_held_at: HashMap<usize, f64>,
    next_pass_at: f64,
}

struct Held {
    number: usize,
    picker: usize,
    newcomer: Newcomer,
    first_held_at: f64,
    tried_at: f64,
    /// Since when requests have waited at its picker, without a break.
    holding_since: f64,
}

impl HeldRequests {
    /// Holds the request back at `picker`, unless it may pass.
    pub(super) fn holds(
        &mut self,
        number: usize,
        picker: usize,
        newcomer: Newcomer,
        demand: &Demand,
        now: f64,
    ) -> bool {
        let other = self.waiting.iter().find(|other| other.picker == picker);
        let holding_since = other.map(|other| other.holding_since);
        let held = Held {
            number,
            picker,
            newcomer,
            first_held_at: *self.first_held_at.entry(number).or_insert(now),
            tried_at: now,
            holding_since: holding_since.unwrap_or(now),
        };
        if held.may_pass(demand, holding_since, now) {
            return false;
        }

        if self.waiting.is_empty() {
            self.next_pass_at = now + ADMISSION_INTERVAL.as_secs_f64();
        }
        let is_older = |other: &Held| other.first_held_at <= held.first_held_at;
        let position = self.waiting.partition_point(is_older);
        self.waiting.insert(position, held);
        true
    }

    pub(super) fn next_pass_at(&self) -> f64 {
        if self.waiting.is_empty() {
            return f64::INFINITY;
        }
        self.next_pass_at
    }

    /// The next request that leaves, with its picker. `demands` are by picker.
    pub(super) fn release(&mut self, demands: &[Demand], now: f64) -> Option<(Release, usize)> {
        let outcome = |held: &Held| {
            if held.may_pass(&demands[held.picker], Some(held.holding_since), now) {
                Some(Release::Admitted(held.number))
            } else if now - held.tried_at >= QUEUE_TIMEOUT_SECONDS {
                Some(Release::Refused(held.number))
            } else {
                None
            }
        };

        let mut waiting = self.waiting.iter().enumerate();
        let Some((position, release)) = waiting.find_map(|(at, held)| Some((at, outcome(held)?)))
        else {
            self.next_pass_at = now + ADMISSION_INTERVAL.as_secs_f64();
            return None;
        };
        Some((release, self.waiting.remove(position).picker))
    }

    pub(super) fn withdraw(&mut self, number: usize) {
        self.waiting.retain(|held| held.number != number);
    }

    pub(super) fn backlog(&self) -> Backlog {
        Backlog {
            queued: 0,
            held: self.waiting.len() as u32,
            held_tokens: self.waiting.iter().map(|held| held.newcomer.tokens()).sum(),
        }
    }
}

impl Held {
    /// A request that passes is routed at once, so no tokens are reserved.
    fn may_pass(&self, demand: &Demand, holding_since: Option<f64>, now: f64) -> bool {
        let others = OtherNewcomers {
            reserved_tokens: 0,
            held_for: holding_since.map(|since| Duration::from_secs_f64(now - since)),
        };
        let waited = Duration::from_secs_f64(now - self.first_held_at);
        self.newcomer.may_pass(demand, others, waited)
    }
}
