//! Estimates how many engines a group needs for its requests in flight.

use pool_load::{BATCH_SHARE_TARGET, Load, Policy, share};

use super::EngineInGroup;
use crate::cost::mean;

/// Until a limit is known, a batch is taken to have so many times the places of the largest one seen. The group
/// then shrinks step by step, and meets the limit with a short queue.
const UNKNOWN_PLACES_FACTOR: f64 = 2.0;
const UNKNOWN_PLACES_MIN: f64 = 16.0;

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Occupancy {
    /// The engines for the running requests, with headroom.
    engines: f64,
    /// The requests that wait at the engines for capacity, and those that wait for something else.
    queued: f64,
    pub(super) deferred: f64,
    /// The requests that a further engine would run.
    batch: f64,
}

impl Occupancy {
    pub(super) fn of(policy: &Policy, members: &[EngineInGroup]) -> Self {
        let loads = || members.iter().filter_map(|member| member.load.as_ref());
        let smallest_batch = f64::from(policy.saturated_waiting.max(1));

        // Only some engines may have met the limit that all of them have.
        let limit = loads().filter_map(|load| load.capacity.batch_limit()).max();
        let largest_of = |load: &Load| load.capacity.largest_batch.max(load.running);
        let largest = loads().map(largest_of).max().unwrap_or(0);
        let shared_limit = limit.filter(|limit| *limit >= largest).map(f64::from);
        let unknown_places = (UNKNOWN_PLACES_FACTOR * f64::from(largest)).max(UNKNOWN_PLACES_MIN);

        let utilization = |load: &Load| {
            let limit = load.capacity.batch_limit().map(f64::from).or(shared_limit);
            policy.utilization(load, limit.unwrap_or(unknown_places))
        };
        let unmeasured = UnmeasuredEngines::of(members, smallest_batch);
        let over_all =
            |figure: &dyn Fn(&Load) -> f64| mean(loads().map(figure)) * unmeasured.weight;

        let smoothing = smoothing(loads());

        Self {
            engines: smoothing * over_all(&utilization) + unmeasured.engines,
            queued: smoothing * over_all(&|load| load.queued().into()),
            deferred: over_all(&|load| load.deferred.into()),
            batch: match shared_limit {
                Some(limit) => BATCH_SHARE_TARGET * limit,
                None => mean(loads().map(|load| f64::from(load.running))).max(smallest_batch),
            },
        }
    }

    /// The engines that would run all requests at once. The group has so many `engines`.
    pub(super) fn engines_needed(&self, engines: f64, at_pickers: u32) -> f64 {
        // Requests also queue for the engines of another role.
        let at_pickers = f64::from(at_pickers) * share(self.engines / engines);
        let waiting = self.queued + self.deferred + at_pickers;
        self.engines + waiting / self.batch.max(BATCH_SHARE_TARGET)
    }
}

/// The factor that brings the present requests to their recent mean. Random arrivals make them swing, and the
/// headroom is there for that. A change beyond the headroom counts at once.
fn smoothing<'a>(loads: impl Iterator<Item = &'a Load>) -> f64 {
    let mut recent = 0.0;
    let mut present = 0.0;
    for load in loads {
        recent += f64::from(load.capacity.mean_running);
        present += f64::from(load.running);
    }

    if recent == 0.0 || present == 0.0 {
        return 1.0;
    }
    (recent / present).clamp(BATCH_SHARE_TARGET, 1.0 / BATCH_SHARE_TARGET)
}

/// How the engines without a sample count.
struct UnmeasuredEngines {
    /// The group's load is so many times that of a mean engine with a sample.
    weight: f64,
    /// Further engines, for the load that no sample gives a measure of.
    engines: f64,
}

impl UnmeasuredEngines {
    fn of(members: &[EngineInGroup], smallest_batch: f64) -> Self {
        let requests_at = |member: &EngineInGroup| f64::from(member.usage.requests);
        let measured = || members.iter().filter(|member| member.load.is_some());
        let mean_requests = mean(measured().map(requests_at));

        let mut weight = measured().count() as f64;
        let mut engines = 0.0;

        // Engines that have all gone silent must not look idle.
        if weight == 0.0 && !members.iter().any(|member| member.answers) {
            engines = members.len() as f64;
            return Self { weight, engines };
        }

        // An engine that answers counts like the others, unless it has been sent more.
        for member in members.iter().filter(|member| member.load.is_none()) {
            let least_weight = f64::from(member.answers);
            if mean_requests >= 1.0 {
                weight += (requests_at(member) / mean_requests).max(least_weight);
            } else {
                weight += least_weight;
                engines += share(requests_at(member) / smallest_batch);
            }
        }
        Self { weight, engines }
    }
}
