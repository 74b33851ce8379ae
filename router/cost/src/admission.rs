//! Admission by cache: holds new conversations back while the active ones fill the KV caches.
//!
//! Without it each turn evicts another conversation's context, until every prompt is computed whole. With it
//! the cached conversations go on, and the others take turns at joining them. A request brings a *new context*
//! if it is its conversation's first, or if the conversation was evicted. It is admitted if any of these holds:
//!
//! | | |
//! |---|---|
//! | there is room | live contexts and its own fit into the caches |
//! | evictions are affordable | computing all live contexts again would not overwhelm the engines |
//! | there is time | few new contexts have been computed lately |
//! | it has waited enough | longer for a prompt that costs more |
//!
//! The rule looks at one request at a time, so pickers need no common queue.

use std::cmp::Ordering;
use std::time::Duration;

use crate::demand::EngineGroupDemand;
use crate::sent::work::WINDOW_SECONDS;

/// No request waits longer, so every conversation has its next turn within ten minutes.
pub const WAIT_MAX: Duration = Duration::from_secs(480);

/// How old the demand of a large group may be, apart from the tokens that were added since.
pub const ADMISSION_INTERVAL: Duration = Duration::from_millis(100);

/// The share of the caches that live contexts may fill. They grow, and are not spread evenly.
const LIVE_SHARE_MAX: f64 = 0.9;

/// A context counts as evicted if less than this share of it is cached.
const CACHED_SHARE_MIN: f64 = 0.8;

/// Holding begins if computing the cached contexts would take this multiple of the engines' time. It goes
/// on down to the second figure, so that it does not end and begin all the time.
const SAVED_SHARE_TO_BEGIN: f64 = 2.0;
const SAVED_SHARE_TO_GO_ON: f64 = 0.6;

/// For so long holding goes on in any case. The engines first have to work off their queues.
const RECOVERY_TIME: Duration = Duration::from_secs(120);

/// In a fleet that has collapsed, so many requests wait at each engine, and evicted contexts are so many
/// times as much work as new tokens.
const COLLAPSED_WAITING: f64 = 3.0;
const COLLAPSED_WORK_FACTOR: f64 = 2.0;

/// The share of the engines' time that new contexts may take although there is no room for them.
const ENTERING_SHARE_MAX: f64 = 0.2;

/// A new context waits at most this many times as long as its prompt takes to compute.
const WAIT_FACTOR: f64 = 60.0;

/// One with a positive priority waits this many times less, and one with a negative priority more.
const PRIORITY_FACTOR: u32 = 4;

/// The first request of a conversation, or one whose context has been evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConversationToAdmit {
    pub prompt_tokens: u32,
    /// The most of them that occupy any engine's cache, whether or not that engine can reuse them.
    pub cached_tokens: u32,
    pub priority: i32,
}

/// The other new contexts that one picker has for the same engines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CompetingAdmissions {
    /// The tokens of those that have passed, and that the demand does not have yet.
    pub reserved_tokens: u64,
    /// For how long some have been waiting, without a break. `None` if none is.
    pub held_for: Option<Duration>,
}

impl ConversationToAdmit {
    /// Whether the request goes on with a cached context of `previous_tokens`, and so adds no new context.
    pub(crate) fn continues(&self, previous_tokens: u32) -> bool {
        let continued = previous_tokens.min(self.prompt_tokens);
        f64::from(self.cached_tokens) >= CACHED_SHARE_MIN * f64::from(continued)
    }

    /// The tokens that it adds to the caches.
    pub fn tokens(&self) -> u64 {
        u64::from(self.prompt_tokens.saturating_sub(self.cached_tokens))
    }

    /// A request that passes without room displaces the context that has paused longest.
    pub fn may_pass(
        &self,
        demand: &EngineGroupDemand,
        others: CompetingAdmissions,
        waited: Duration,
    ) -> bool {
        // The work of reserved requests is not in the demand yet, so they take the time one by one.
        let has_time = others.reserved_tokens == 0 && demand.entering_share() < ENTERING_SHARE_MAX;

        demand.has_room(others.reserved_tokens + self.tokens())
            || !demand.depends_on_caches(others.held_for)
            || has_time
            || waited >= self.longest_wait(demand)
    }

    /// After this time the request passes in any case.
    pub fn longest_wait(&self, demand: &EngineGroupDemand) -> Duration {
        let seconds = WAIT_FACTOR * demand.prefill_seconds(self.cached_tokens, self.prompt_tokens);
        let usual = Duration::from_secs_f64(seconds.min(WAIT_MAX.as_secs_f64()));

        match self.priority.cmp(&0) {
            Ordering::Greater => usual / PRIORITY_FACTOR,
            Ordering::Equal => usual,
            Ordering::Less => WAIT_MAX.min(usual * PRIORITY_FACTOR),
        }
    }
}

impl EngineGroupDemand {
    /// With tokens that requests have added to the live contexts since the demand was read.
    #[must_use]
    pub fn with_added_tokens(mut self, tokens: u64) -> Self {
        self.live_tokens += tokens as f64;
        self.work.first += tokens as f64 / WINDOW_SECONDS;
        self
    }

    /// Whether live contexts evict each other at a cost that admission by cache would save.
    pub fn is_thrashing(&self) -> bool {
        !self.has_room(0) && self.depends_on_caches(None) && self.lost_share() > ENTERING_SHARE_MAX
    }

    /// Caches of unknown size always have room.
    fn has_room(&self, tokens: u64) -> bool {
        self.cache_share(self.live_tokens + tokens as f64) <= LIVE_SHARE_MAX
    }

    /// Whether the engines would fall far behind if they lost the live contexts, or have already.
    fn depends_on_caches(&self, held_for: Option<Duration>) -> bool {
        let saved_share_min = match held_for {
            None => SAVED_SHARE_TO_BEGIN,
            Some(time) if time < RECOVERY_TIME => 0.0,
            Some(_) => SAVED_SHARE_TO_GO_ON,
        };
        let is_behind = self.is_overfilled || self.waiting >= COLLAPSED_WAITING * self.engines;
        let has_collapsed = is_behind && self.work.lost > COLLAPSED_WORK_FACTOR * self.work.new;

        has_collapsed || self.time_share(self.work.continued) >= saved_share_min
    }

    /// The share of the engines' time that goes into bringing conversations into the caches.
    fn entering_share(&self) -> f64 {
        self.time_share(self.work.first + self.work.lost)
    }
}
