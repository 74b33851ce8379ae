//! What must hold of every request under overload.

use std::time::Duration;

use super::scenario::{CACHES_GROW_AT, EngineSpec, KV_SHARE, Scenario};
use super::trace::Trace;

/// Pickers learn of a change within this time, by their metrics or from a peer.
const NOTICED_WITHIN: Duration = Duration::from_millis(2_500);
const STEP: Duration = Duration::from_millis(250);
const MOMENT: Duration = Duration::from_micros(1);

/// Pickers hear of each other's admissions within this time.
const HEARD_WITHIN: Duration = Duration::from_millis(10);

/// Pickers act on one sample within this time, so their admissions belong to one burst.
const BURST_LASTS: Duration = Duration::from_millis(100);

/// Below the default of `saturated_kv_usage` by more than one request.
const FREE_KV_USAGE: f64 = 0.6;

/// All requests have equally many tokens, so a tenant should be overtaken only once by each other. Two pickers
/// may admit a few more before they hear of each other.
const OVERTAKEN_MAX: i32 = 4;

/// One request among all of a run.
struct Judged<'a> {
    scenario: &'a Scenario,
    all: &'a [Trace],
    own: &'a Trace,
}

/// Names the first invariant that the request violates.
pub(super) fn violation(scenario: &Scenario, all: &[Trace], own: &Trace) -> Option<&'static str> {
    let judged = Judged { scenario, all, own };

    if own.waited_until() - own.request.sent_at >= scenario.flow_control.timeout {
        Some("it waits until the timeout")
    } else if own.status != Some(200) && !judged.is_rightly_refused() {
        Some("it is refused, although the queue has a place for its tenant")
    } else if judged.exceeds_budget() {
        Some("more requests wait than the queue may hold")
    } else if judged.exceeds_limit() {
        Some("its tenant or key exceeds its limit")
    } else if judged.waits_needlessly() {
        Some("it waits, although its limit, its priority and admission allow it an engine")
    } else if judged.is_passed_over() {
        Some("its tenant is passed over")
    } else {
        None
    }
}

impl Judged<'_> {
    /// Only a full queue refuses, and only the tenant that has most of it at the lowest priority.
    fn is_rightly_refused(&self) -> bool {
        let time = self.own.ended_at;
        let picker = self.own.picker_at(time);
        let tenant = self.own.request.tenant;

        // Other requests may come or go at the same moment.
        let may_wait =
            |other: &Trace| other.waits_at(picker, time - MOMENT) || other.waits_at(picker, time);
        let must_wait =
            |other: &Trace| other.waits_at(picker, time - MOMENT) && other.waits_at(picker, time);
        let own_places = 1 + self.count(|other| self.is_same_tenant(other) && may_wait(other));

        let has_better_victim = self.scenario.tenants.iter().any(|victim| {
            let places =
                self.count(|other| other.request.tenant.id == victim.id && must_wait(other));
            (victim.priority < tenant.priority && places > 0)
                || (victim.priority == tenant.priority && places > own_places)
        });
        let is_full = self.count(may_wait) >= self.scenario.flow_control.requests;
        self.own.status == Some(429) && is_full && !has_better_victim
    }

    fn exceeds_budget(&self) -> bool {
        let request = self.own.request;
        let waiting = self.count(|other| other.waits_at(request.picker, request.sent_at));
        waiting > self.scenario.flow_control.requests
    }

    /// A picker may exceed a shared limit only by the requests of which it cannot have heard yet.
    fn exceeds_limit(&self) -> bool {
        let Some(time) = self.own.admitted_at() else {
            return false;
        };

        let picker = self.own.request.picker;
        let is_recent = |admitted_at| (time - HEARD_WITHIN..=time).contains(&admitted_at);
        let unheard = self.count(|other| {
            self.is_same_tenant(other)
                && other.request.picker != picker
                && other.request.picker.cluster == picker.cluster
                && other.admitted_at().is_some_and(is_recent)
        });

        self.usage_of_limit(time)
            .is_some_and(|(used, limit)| used > limit + unheard)
    }

    /// An engine takes only a few requests between two samples, so the wait may last while others get there.
    fn waits_needlessly(&self) -> bool {
        let mut needless_since = self.own.request.sent_at;
        for time in self.waiting_times() {
            let has_just_gone = |other: &Trace| {
                self.is_same_model(other)
                    && other.request.tenant.priority >= self.own.request.tenant.priority
                    && (time - STEP..=time).contains(&other.waited_until())
            };

            if !self.is_allowed(time) || !self.has_engine(time) || self.count(has_just_gone) > 0 {
                needless_since = time;
            } else if time - needless_since > NOTICED_WITHIN {
                return true;
            }
        }
        false
    }

    /// While it waits only for capacity and its tenant gets nothing, a tenant that is no more important gets much.
    fn is_passed_over(&self) -> bool {
        let mut overtaken = vec![0; self.scenario.tenants.len()];
        for time in self.waiting_times() {
            let cluster = self.own.picker_at(time).cluster;
            let has_just_gone = |other: &&Trace| {
                other.engine_at(time - STEP).is_none()
                    && other.engine_at(time).is_some()
                    && !other.has_fallen_back()
            };

            let mut is_excused = !self.is_allowed(time - STEP) || !self.is_allowed(time);
            is_excused |= !self.own.waits_at(self.own.picker_at(time), time - STEP);
            let mut in_step = vec![0; overtaken.len()];
            for other in self.all.iter().filter(has_just_gone) {
                let tenant = other.request.tenant;
                is_excused |= self.is_same_tenant(other);
                if self.is_same_model(other)
                    && other.serving_picker().cluster == cluster
                    && tenant.priority <= self.own.request.tenant.priority
                    && !self.has_less_capacity_than(other, time)
                    && other.waited_until() + BURST_LASTS < self.own.waited_until()
                {
                    in_step[tenant.id] += 1;
                }
            }

            // One picker may admit its part of a burst before the other, whose tenant then catches up.
            let credit_max = if self.scenario.pickers > 1 {
                OVERTAKEN_MAX
            } else {
                0
            };
            let own_in_step = in_step[self.own.request.tenant.id];
            for (times, in_step) in overtaken.iter_mut().zip(in_step) {
                *times = if is_excused {
                    (in_step - own_in_step).clamp(-credit_max, 0)
                } else {
                    *times + in_step
                };
            }
            if overtaken.iter().any(|times| *times > OVERTAKEN_MAX) {
                return true;
            }
        }
        false
    }

    /// A forwarded request may not cross again. While it waits for this cluster's engines, a request that has
    /// entered here is admitted for the peer's capacity, and may then be cheapest at home.
    fn has_less_capacity_than(&self, other: &Trace, time: Duration) -> bool {
        let is_forwarded = self.own.picker_at(time) != self.own.request.picker;
        is_forwarded && other.crossings.is_empty() && !self.has_engine(time)
    }

    /// By its limit and by admission.
    fn is_allowed(&self, time: Duration) -> bool {
        let scenario = self.scenario;
        let is_unscored = scenario
            .scorers_lost_at
            .is_some_and(|lost_at| lost_at < self.own.request.sent_at);
        let has_room = !scenario.flow_control.by_cache
            || is_unscored
            || time > CACHES_GROW_AT + NOTICED_WITHIN;

        let has_crossed = self.own.picker_at(time) != self.own.request.picker;
        let usage = self.usage_of_limit(time);
        has_room && (has_crossed || usage.is_none_or(|(used, limit)| used < limit))
    }

    /// The requests that count against its limit, and that limit. A request counts only where it has entered.
    fn usage_of_limit(&self, time: Duration) -> Option<(usize, usize)> {
        let own = self.own.request;
        let settings = &self.scenario.flow_control;
        let (limit, is_shared) = match (own.tenant.key_limit, settings.tenant_requests) {
            (Some(limit), _) => (limit, true),
            (None, Some(limit)) => (limit.get() as usize, false),
            (None, None) => (settings.cluster_tenant_requests?.get() as usize, true),
        };

        let used = self.count(|other| {
            let picker = other.request.picker;
            self.is_same_tenant(other)
                && (picker == own.picker || (is_shared && picker.cluster == own.picker.cluster))
                && (other.request.sent_at..other.ended_at).contains(&time)
                && !other.waits_at(picker, time)
        });
        Some((used, limit))
    }

    /// An engine of its cluster has a free place, and cache beside that of lower priorities. Or its peer is idle.
    fn has_engine(&self, time: Duration) -> bool {
        let request = self.own.request;
        let cluster = self.own.picker_at(time).cluster;

        let has_capacity = |engine: &EngineSpec| {
            if engine.cluster != cluster {
                let is_there = |other: &Trace| {
                    let clusters = [other.request.picker.cluster, other.picker_at(time).cluster];
                    time < other.ended_at && clusters.contains(&engine.cluster)
                };
                return self.count(is_there) == 0;
            }

            let requests = self.count(|other| other.is_at(engine, time));
            let important = self.count(|other| {
                other.is_at(engine, time)
                    && other.request.tenant.priority >= request.tenant.priority
            });
            requests + 1 < engine.batch && KV_SHARE * important as f64 <= FREE_KV_USAGE
        };

        let mut engines = self.scenario.engines.iter();
        engines.any(|engine| engine.model == request.model && has_capacity(engine))
    }

    fn waiting_times(&self) -> impl Iterator<Item = Duration> {
        let times = (1..).map(|steps| self.own.request.sent_at + STEP * steps);
        times.take_while(|time| *time < self.own.waited_until())
    }

    fn count(&self, holds: impl Fn(&Trace) -> bool) -> usize {
        self.all.iter().filter(|trace| holds(trace)).count()
    }

    fn is_same_tenant(&self, other: &Trace) -> bool {
        other.request.tenant.id == self.own.request.tenant.id
    }

    fn is_same_model(&self, other: &Trace) -> bool {
        other.request.model == self.own.request.model
    }
}
