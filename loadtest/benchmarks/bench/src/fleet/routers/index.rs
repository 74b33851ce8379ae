//! The simulated cache index from which the scorer answers during a replay.
//!
//! With KV events, it has the engines' caches and the prompts that pickers have just routed. Without
//! them, it only estimates the caches from where prompts were routed.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use proto_api::v1;

use crate::fleet::engines::engine::Engine;
use crate::fleet::pickers::{CachedPrefixBlocks, Index, PrefixLookupResult, Query};
use crate::fleet::replay::setup::ReplaySetup;
use crate::fleet::traffic::trace::{Trace, uniform};

/// The mean distance between two keys of a peer's sparse sample: 64 blocks of 16 tokens.
const SAMPLE_TOKENS: f64 = 1_024.0;

/// The default of `scorer.estimated_lifetime`.
const ESTIMATED_LIFETIME: Duration = Duration::from_secs(60 * 60);

/// What the index keeps between two calls.
pub(crate) struct SimulatedRouteIndex<'a> {
    trace: &'a Trace,
    seed: u64,
    /// The engines of each cluster, if clusters are peers.
    peer_engines: Option<usize>,
    /// The oldest first.
    routes: VecDeque<Route>,
    /// From an engine's step to the index.
    event_seconds: f64,
    /// By engine.
    texts: HashMap<usize, RoutedTextKeyTable>,
}

/// Close to an LRU table: a key lasts until a whole capacity of keys has been added since its last use.
#[derive(Default)]
struct RoutedTextKeyTable {
    /// By key: the time and the value of `added` at which it ends.
    ends: HashMap<u64, (Duration, u64)>,
    added: u64,
}

impl RoutedTextKeyTable {
    fn matched(&self, keys: &[u64], now: Duration) -> usize {
        let lasts = |(time, added): &(Duration, u64)| now < *time && self.added < *added;
        keys.partition_point(|key| self.ends.get(key).is_some_and(lasts))
    }

    fn record(&mut self, route: &v1::RecordRouteRequest, now: Duration) {
        self.added += (route.keys.len() - self.matched(&route.keys, now)) as u64;
        let end = (
            now + ESTIMATED_LIFETIME,
            self.added + u64::from(route.capacity),
        );
        self.ends.extend(route.keys.iter().map(|key| (*key, end)));
    }
}

struct Route {
    engine: usize,
    keys: Vec<u64>,
    expires_at: Duration,
}

pub(crate) struct IndexWithCaches<'i, 'a> {
    index: &'i mut SimulatedRouteIndex<'a>,
    engines: &'i [Engine<'a>],
}

impl<'a> SimulatedRouteIndex<'a> {
    pub(crate) fn new(trace: &'a Trace, setup: &ReplaySetup, peer_engines: Option<usize>) -> Self {
        Self {
            trace,
            seed: setup.seed,
            peer_engines,
            routes: VecDeque::new(),
            event_seconds: setup.conditions.event_seconds,
            texts: HashMap::new(),
        }
    }

    /// The routes to an engine end with it.
    pub(crate) fn forget(&mut self, engine: usize) {
        self.routes.retain(|route| route.engine != engine);
        self.texts.remove(&engine);
    }

    pub(crate) fn of<'i>(&'i mut self, engines: &'i [Engine<'a>]) -> IndexWithCaches<'i, 'a> {
        IndexWithCaches {
            index: self,
            engines,
        }
    }

    fn lookup_text(
        &self,
        now: Duration,
        number: usize,
        keys: &[u64],
        engines: usize,
    ) -> PrefixLookupResult {
        let mut held = vec![CachedPrefixBlocks::default(); engines];
        for (engine, routes) in &self.texts {
            held[*engine].routed = routes.matched(keys, now) as u32;
        }

        PrefixLookupResult {
            prompt_tokens: self.trace.requests[number].prompt_tokens,
            block_tokens: 0,
            blocks: keys.len() as u32,
            keys: Vec::new(),
            is_hybrid: false,
            held,
            at_peers: Vec::new(),
        }
    }

    /// What a scorer estimates from each cluster's sample, whose keys lie at random and have no delay.
    fn at_peers(&self, query: &Query, lookup: &PrefixLookupResult) -> Vec<u32> {
        let Some(engines) = self.peer_engines else {
            return Vec::new();
        };
        let longest = |cluster: &[CachedPrefixBlocks]| {
            let blocks = cluster
                .iter()
                .map(|held| held.on_gpu.max(held.attention))
                .max();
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

impl Index for IndexWithCaches<'_, '_> {
    fn lookup(&mut self, now: Duration, query: &Query) -> PrefixLookupResult {
        if let Some(keys) = &query.text_keys {
            let engines = self.engines.len();
            return self.index.lookup_text(now, query.request, keys, engines);
        }

        let trace = self.index.trace;
        let published_at = now.as_secs_f64() - self.index.event_seconds;
        let request = &trace.requests[query.request];
        let keys: Vec<_> = request.blocks.iter().copied().map(key_of).collect();

        let cached = |engine: &Engine<'_>| {
            let in_tier = engine.tier_blocks(request) as u32;
            let announced = engine.announced_blocks(request, published_at);
            let mut on_gpu = engine.cache.reusable(announced) as u32;
            if engine.has_free_tier() {
                on_gpu = on_gpu.max(in_tier);
            }
            CachedPrefixBlocks {
                on_gpu,
                in_tier,
                routed: 0,
                attention: announced.len() as u32,
            }
        };
        let mut held: Vec<_> = self.engines.iter().map(cached).collect();

        let routes = &mut self.index.routes;
        let expired = routes.partition_point(|route| route.expires_at <= now);
        routes.drain(..expired);

        // A route does not tell where a hybrid engine will keep a state.
        let counts = |route: &&Route| !self.engines[route.engine].cache.is_hybrid();
        for route in routes.iter().filter(counts) {
            let routed = &mut held[route.engine].routed;
            let further = keys.iter().zip(&route.keys).skip(*routed as usize);
            *routed += further.take_while(|(own, other)| own == other).count() as u32;
        }

        let mut lookup = PrefixLookupResult {
            prompt_tokens: request.prompt_tokens,
            block_tokens: trace.block_tokens,
            blocks: keys.len() as u32,
            keys,
            is_hybrid: self.engines.iter().any(|engine| engine.cache.is_hybrid()),
            held,
            at_peers: Vec::new(),
        };
        lookup.at_peers = self.index.at_peers(query, &lookup);
        lookup
    }

    fn record(&mut self, now: Duration, engine: usize, route: v1::RecordRouteRequest) {
        if route.kind() == v1::RouteKind::Estimated {
            return self
                .index
                .texts
                .entry(engine)
                .or_default()
                .record(&route, now);
        }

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
