//! The scorer's view of a trace's engines: their caches as they are, and the pickers' speculative routes.

use std::collections::VecDeque;
use std::time::Duration;

use proto_api::v1;

use super::engine::Engine;
use super::trace::{Trace, uniform};
use crate::fleet::pickers::{Held, Index, Lookup, Query};

/// The mean distance between two keys of a peer's sample: 64 blocks of 16 tokens.
const SAMPLE_TOKENS: f64 = 1_024.0;

/// What the index keeps between two calls.
pub(super) struct TraceIndex<'a> {
    trace: &'a Trace,
    seed: u64,
    /// The engines of each cluster, if clusters are peers.
    peer_engines: Option<usize>,
    /// The oldest first.
    routes: VecDeque<Route>,
}

struct Route {
    engine: usize,
    keys: Vec<u64>,
    expires_at: Duration,
}

pub(super) struct IndexOfEngines<'i, 'a> {
    index: &'i mut TraceIndex<'a>,
    engines: &'i [Engine<'a>],
}

impl<'a> TraceIndex<'a> {
    pub(super) fn new(trace: &'a Trace, seed: u64, peer_engines: Option<usize>) -> Self {
        Self {
            trace,
            seed,
            peer_engines,
            routes: VecDeque::new(),
        }
    }

    pub(super) fn of<'i>(&'i mut self, engines: &'i [Engine<'a>]) -> IndexOfEngines<'i, 'a> {
        IndexOfEngines {
            index: self,
            engines,
        }
    }

    /// What a scorer estimates from each cluster's sample, whose keys lie at random and have no delay.
    fn at_peers(&self, query: &Query, lookup: &Lookup) -> Vec<u32> {
        let Some(engines) = self.peer_engines else {
            return Vec::new();
        };
        let longest = |cluster: &[Held]| {
            let blocks = cluster.iter().map(|held| held.on_gpu).max();
            lookup.tokens(blocks.unwrap_or(0))
        };
        let held: Vec<_> = lookup.held.chunks(engines).map(longest).collect();

        let gap = |side| (-SAMPLE_TOKENS * uniform((self.seed, side, query.request)).ln()) as u32;
        let estimate = |tokens: &u32| {
            let least = tokens.saturating_sub(gap("before"));
            let most = (tokens + gap("after")).min(lookup.prompt_tokens - 1);
            if least > held[query.cluster] {
                least.midpoint(most)
            } else {
                least
            }
        };
        held.iter().map(estimate).collect()
    }
}

impl Index for IndexOfEngines<'_, '_> {
    fn lookup(&mut self, now: Duration, query: &Query) -> Lookup {
        let trace = self.index.trace;
        let request = &trace.requests[query.request];
        let keys: Vec<_> = request.blocks.iter().copied().map(key_of).collect();

        let cached = |engine: &Engine<'_>| {
            let in_tier = engine.tier_blocks(request) as u32;
            let mut on_gpu = engine.cached_blocks(request) as u32;
            if engine.has_free_tier() {
                on_gpu = on_gpu.max(in_tier);
            }
            Held {
                on_gpu,
                in_tier,
                routed: 0,
            }
        };
        let mut held: Vec<_> = self.engines.iter().map(cached).collect();

        let routes = &mut self.index.routes;
        let expired = routes.partition_point(|route| route.expires_at <= now);
        routes.drain(..expired);
        for route in routes {
            let routed = &mut held[route.engine].routed;
            let further = keys.iter().zip(&route.keys).skip(*routed as usize);
            *routed += further.take_while(|(own, other)| own == other).count() as u32;
        }

        let mut lookup = Lookup {
            prompt_tokens: request.prompt_tokens,
            block_tokens: trace.block_tokens,
            keys,
            held,
            at_peers: Vec::new(),
        };
        lookup.at_peers = self.index.at_peers(query, &lookup);
        lookup
    }

    fn record(&mut self, now: Duration, engine: usize, route: v1::RecordRouteRequest) {
        self.index.routes.push_back(Route {
            engine,
            expires_at: now + Duration::from_millis(route.lifetime_ms.into()),
            keys: route.keys,
        });
    }
}

/// Spreads a block's number over all bits, as those of a hash are.
fn key_of(block: u32) -> u64 {
    (u64::from(block) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
