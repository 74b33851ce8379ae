//! Sums up the traffic's demand on a group of engines, and computes how many engines the group needs.
//! Autoscalers and admission by cache use the result.

mod occupancy;

use pool_load::{Load, PickerBacklog, Policy, PrefillSpeed, PrefillThroughput, share, work};

use self::occupancy::Occupancy;
use crate::cost::mean;
use crate::sent::EndpointUsage;
use crate::sent::work::PrefillWorkRates;

/// The shares of the caches and of the engines' time for prefill that the right number of engines uses. The
/// rest is for the load that comes while further engines start.
const LIVE_SHARE_TARGET: f64 = 0.7;
const PREFILL_SHARE_TARGET: f64 = 0.5;

/// One engine of a group.
#[derive(Debug, Clone, Copy, Default)]
pub struct EngineInGroup {
    /// `None` without a fresh sample.
    pub load: Option<Load>,
    /// Its data-parallel ranks, which compute prompts side by side.
    pub ranks: u32,
    pub usage: EndpointUsage,
    /// Its server is there, whether or not it has metrics.
    pub answers: bool,
}

/// Sums over the engines of a group. The default is a group without engines.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct EngineGroupDemand {
    pub(crate) engines: f64,
    /// The tokens that caches and tiers hold; 0 if no engine reports its size.
    capacity: f64,
    /// The requests in flight alone need more.
    pub(crate) is_overfilled: bool,
    pub(crate) live_tokens: f64,
    pub(crate) work: PrefillWorkRates,
    /// The time that one rank takes for a unit of work.
    token_seconds: f64,
    is_speed_measured: bool,
    ranks: f64,
    occupancy: Occupancy,
    pub(crate) waiting: f64,
}

impl EngineInGroup {
    fn prefill_speed(&self) -> PrefillSpeed {
        let reported = self.load.map(|load| load.capacity.prefill);
        self.usage.speed.completed_by(reported.unwrap_or_default())
    }
}

impl EngineGroupDemand {
    pub fn of(policy: &Policy, members: &[EngineInGroup]) -> Self {
        let usages = || members.iter().map(|member| &member.usage);
        let loads = || members.iter().filter_map(|member| member.load.as_ref());
        let engines = members.len() as f64;

        let sizes = loads().filter_map(|load| policy.cache_tokens(load));
        let capacity = engines * mean(sizes.map(f64::from));

        // Requests that overfill the caches evict each other's contexts while they wait, so it means nothing
        // that a context was cached when its turn was sent.
        let running_tokens: u64 = usages().map(|usage| usage.running_tokens).sum();
        let is_overfilled = capacity > 0.0 && running_tokens as f64 > capacity;
        let mut work: PrefillWorkRates = usages().map(|usage| usage.work).sum();
        if is_overfilled {
            work.lost = work.continued;
        }

        let reported = PrefillSpeed::mean(loads().map(|load| load.capacity.prefill));
        let speed = PrefillSpeed::mean(members.iter().map(EngineInGroup::prefill_speed));
        let measured = PrefillThroughput::token_seconds(usages().map(|usage| usage.throughput));

        Self {
            engines,
            capacity,
            is_overfilled,
            live_tokens: usages().map(|usage| usage.live_tokens).sum(),
            work,
            token_seconds: speed.token_seconds(policy).max(measured),
            is_speed_measured: measured > 0.0 || reported.is_measured(),
            ranks: members
                .iter()
                .map(|member| f64::from(member.ranks.max(1)))
                .sum(),
            occupancy: Occupancy::of(policy, members),
            waiting: loads().map(|load| f64::from(load.waiting)).sum(),
        }
    }

    /// For decode engines that leave new prompts to prefill engines, and whose deferred requests wait for those.
    #[must_use]
    pub fn without_new_prompts(mut self) -> Self {
        self.work.new = 0.0;
        self.occupancy.deferred = 0.0;
        self
    }

    /// What prefill engines would get, if there were any beside these.
    #[must_use]
    pub fn only_new_prompts(self) -> Self {
        Self {
            engines: self.engines,
            ranks: self.ranks,
            work: PrefillWorkRates {
                new: self.work.new,
                ..PrefillWorkRates::default()
            },
            token_seconds: self.token_seconds,
            ..Self::default()
        }
    }

    /// Live contexts as a share of what caches and tiers hold; 0 if their size is unknown.
    pub fn live_share(&self) -> f64 {
        self.cache_share(self.live_tokens)
    }

    /// The share of the engines' time that goes into computing evicted contexts again.
    pub fn lost_share(&self) -> f64 {
        share(self.time_share(self.work.lost))
    }

    /// The requests that wait at the engines.
    pub fn waiting(&self) -> u64 {
        self.waiting as u64
    }

    /// The engines that the traffic needs, with headroom. At least 1 while anything waits.
    pub fn engines_needed(&self, backlog: PickerBacklog) -> f64 {
        let at_least = f64::from(backlog.queued.max(backlog.held).min(1));
        if self.engines == 0.0 {
            return at_least;
        }

        self.engines_for_contexts(backlog)
            .max(
                self.occupancy
                    .engines_needed(self.engines, backlog.for_engines()),
            )
            .max(at_least)
    }

    /// Contexts are kept or computed again, whichever takes fewer engines.
    fn engines_for_contexts(&self, backlog: PickerBacklog) -> f64 {
        let for_work = |work| self.engines * self.time_share(work) / PREFILL_SHARE_TARGET;
        let tokens = self.live_tokens + backlog.held_tokens as f64;
        let for_caches = self.engines * self.cache_share(tokens) / LIVE_SHARE_TARGET;
        let keeping = for_caches.max(for_work(self.work.new));

        // The cost of computing them is unknown while held conversations send no turns, and while nothing
        // has shown the engines' speed. It matters only if most prompts continue a context.
        let is_cost_unknown = !self.is_speed_measured && self.work.continued > self.work.new;
        if backlog.held > 0 || is_cost_unknown {
            return keeping;
        }
        keeping.min(for_work(self.work.new + self.work.continued))
    }

    /// The time that an engine takes to compute a prompt between two positions.
    pub(crate) fn prefill_seconds(&self, from: u32, to: u32) -> f64 {
        work(from.min(to).into(), to.into()) * self.token_seconds
    }

    /// The share of caches and tiers that so many tokens take; 0 if their size is unknown.
    pub(crate) fn cache_share(&self, tokens: f64) -> f64 {
        if self.capacity == 0.0 {
            return 0.0;
        }
        tokens / self.capacity
    }

    /// The share of the engines' time that a rate of work takes.
    pub(crate) fn time_share(&self, work: f64) -> f64 {
        work * self.token_seconds / self.ranks.max(1.0)
    }
}
