//! Which engines may pass a prefix on through vLLM's `p2p` tier, and for how long a drained one may.
//!
//! A P2P source that does not answer costs its request 30 s, so only engines that are up are eligible.

use std::sync::Arc;
use std::time::Duration;

use common_engine::EngineKind;
use pool_monitor::{DrainTimes, Engine, PoolSnapshot};
use tokio::time::Instant;

use super::rules;
use crate::FetchSettings;
use crate::decide::host_of;
use crate::memory::in_flight::InFlightTracker;
use crate::request::Requirements;

/// A drained engine stays a source for this long after its last use. Transfers are under way, and
/// other pickers have conversations there that this one has not seen.
const QUIET: Duration = Duration::from_secs(10);

pub(crate) fn can_fetch(engine: &Engine) -> bool {
    engine.peer().is_none() && engine.kind().is_none_or(|kind| kind == EngineKind::Vllm)
}

/// Whether the engine can be a P2P source now. The `p2p` tier of vLLM 0.32 has no IPv6.
pub(crate) fn can_serve(engine: &Engine) -> bool {
    can_fetch(engine) && host_of(engine).is_ipv4() && engine.cause().is_none()
}

/// What this picker has at an engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EngineConversationTotals {
    /// Conversations whose last request went there, and that are likely to go on.
    pub conversations: u32,
    /// The contexts there, each weighted by the chance that its conversation goes on.
    pub live_tokens: u64,
    /// The engine is drained, and others may still be told to fetch from it.
    pub is_source: bool,
}

/// A drained engine gets no requests, but its conversations may fetch their prefixes from it.
pub(super) struct DrainedP2pSourceFilter {
    is_enabled: bool,
    drain_time: Duration,
    in_flight: Arc<InFlightTracker>,
}

impl DrainedP2pSourceFilter {
    pub(super) fn new(settings: &FetchSettings, in_flight: Arc<InFlightTracker>) -> Self {
        Self {
            is_enabled: settings.enabled,
            drain_time: settings.drain_time,
            in_flight,
        }
    }

    /// The drained engines that a request may fetch from.
    pub(super) fn of<'r>(
        &self,
        snapshot: &'r PoolSnapshot,
        requirements: &Requirements,
    ) -> Vec<&'r Arc<Engine>> {
        if !self.is_enabled {
            return Vec::new();
        }

        // The age is checked first, because old drains then need no lock.
        let is_recent = |drain: DrainTimes| drain.since.elapsed() < self.drain_time;
        let mut drained = rules::permitted(&snapshot.drained, requirements);
        drained.retain(|engine| {
            engine.drain().is_some_and(is_recent) && self.use_of(engine).is_source
        });
        drained
    }

    pub(super) fn use_of(&self, engine: &Engine) -> EngineConversationTotals {
        let (conversations, live_tokens) = self.in_flight.lock().conversations(engine);
        let is_needed = |drain| lasts(drain, self.drain_time, conversations, Instant::now());

        EngineConversationTotals {
            conversations,
            live_tokens: live_tokens as u64,
            is_source: self.is_enabled
                && engine.drain().is_some_and(is_needed)
                && can_serve(engine),
        }
    }
}

fn lasts(drain: DrainTimes, at_most: Duration, conversations: u32, now: Instant) -> bool {
    let is_in_use = conversations > 0 || now.duration_since(drain.named_at) < QUIET;
    is_in_use && now.duration_since(drain.since) < at_most
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_ends_when_its_conversations_have_moved_or_its_time_has_passed() {
        let since = Instant::now();
        let lasts = |conversations, named, now| {
            let named_at = since + Duration::from_secs(named);
            let (at_most, now) = (Duration::from_secs(300), since + Duration::from_secs(now));
            lasts(DrainTimes { since, named_at }, at_most, conversations, now)
        };
        assert!(lasts(0, 0, 9) && !lasts(0, 0, 11));
        assert!(lasts(0, 100, 109) && !lasts(0, 100, 111));
        assert!(lasts(1, 0, 299) && !lasts(1, 299, 301));
    }
}
