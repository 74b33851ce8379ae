//! What an engine would lose if it went, and for how long a drained one stays a source.

use std::sync::Arc;
use std::time::{Duration, Instant};

use router_monitor::{Drain, Engine, Roster};

use crate::choose::ranks::Slot;
use crate::choose::sources::can_serve;
use crate::{Decider, Subset, allowed};

/// A drained engine stays a source for this long after its last use. Transfers are under way, and
/// other pickers have conversations there that this one has not seen.
const QUIET: Duration = Duration::from_secs(10);

/// What this picker has at an engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EngineUse {
    /// Conversations whose last request went there, and that are likely to go on.
    pub conversations: u32,
    /// The contexts there, each weighted by the chance that its conversation goes on.
    pub live_tokens: u64,
    /// The engine is drained, and others may still be told to fetch from it.
    pub is_source: bool,
}

impl Decider {
    /// Counts the requests that an endpoint has now.
    pub fn in_flight(&self) -> impl Fn(&Engine) -> u32 + Send + Sync + 'static + use<> {
        let tracker = Arc::clone(&self.in_flight);
        move |engine| {
            tracker
                .lock()
                .in_flight(Slot::whole(engine.id), None)
                .requests
        }
    }

    pub fn use_of(&self, engine: &Engine) -> EngineUse {
        let (conversations, live_tokens) = self.in_flight.lock().conversations(engine);
        let fetch = &self.settings.fetch;
        let lasts = |drain| lasts(drain, fetch.drain_time, conversations, Instant::now());
        EngineUse {
            conversations,
            live_tokens: live_tokens as u64,
            is_source: fetch.enabled && engine.drain().is_some_and(lasts) && can_serve(engine),
        }
    }

    /// The drained engines that a request may fetch from.
    pub(crate) fn drained_sources<'r>(
        &self,
        roster: &'r Roster,
        subset: &Subset,
    ) -> Vec<&'r Arc<Engine>> {
        let fetch = &self.settings.fetch;
        if !fetch.enabled {
            return Vec::new();
        }
        let mut drained = allowed(&roster.drained, subset);
        let is_recent = |drain: Drain| drain.since.elapsed() < fetch.drain_time;
        drained.retain(|it| it.drain().is_some_and(is_recent) && self.use_of(it).is_source);
        drained
    }
}

fn lasts(drain: Drain, at_most: Duration, conversations: u32, now: Instant) -> bool {
    now.duration_since(drain.since) < at_most
        && (conversations > 0 || now.duration_since(drain.named_at) < QUIET)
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
            lasts(Drain { since, named_at }, at_most, conversations, now)
        };
        assert!(lasts(0, 0, 9) && !lasts(0, 0, 11));
        assert!(lasts(0, 100, 109) && !lasts(0, 100, 111));
        assert!(lasts(1, 0, 299) && !lasts(1, 299, 301));
    }
}
