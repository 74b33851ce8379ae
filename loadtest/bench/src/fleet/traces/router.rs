//! What a routing policy sees of the fleet, and what it decides.

use router_cost::Load;

use super::engine::Output;
use super::trace::Request;

/// What every router is told of an engine.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct EngineView {
    /// It has not started yet, or is shutting down. Only KVAtlas is run on such fleets.
    pub(super) is_absent: bool,
    /// As of the last scrape.
    pub(super) load: Load,
    /// Waiting requests and KV usage at this moment, for llm-d, which scrapes every 50 ms.
    pub(super) current_load: (u32, f64),
    /// Tokens of the arriving prompt that the engine holds or has been sent.
    pub(super) cached_tokens: u32,
    /// Those of them that it has computed.
    pub(super) computed_tokens: u32,
    /// Those of them that are only in its CPU tier.
    pub(super) offloaded_tokens: u32,
    /// Tokens of the arriving prompt in its CPU tier, which other engines can fetch.
    pub(super) servable_tokens: u32,
    /// Tokens of the arriving prompt that requests in flight there have too.
    pub(super) shared_tokens: u32,
    /// Prompt tokens of the requests in flight, with shared blocks counted once.
    pub(super) distinct_tokens: u32,
}

/// The fleet at one moment. The views' prefixes are those of the last arrival.
#[derive(Clone, Copy)]
pub(super) struct Moment<'a> {
    pub(super) now: f64,
    pub(super) scraped_at: f64,
    pub(super) engines: &'a [EngineView],
}

pub(super) struct Arrival<'a> {
    pub(super) now: f64,
    pub(super) scraped_at: f64,
    /// The request's position in the trace.
    pub(super) number: usize,
    pub(super) request: &'a Request,
    pub(super) engines: &'a [EngineView],
}

/// How a request leaves a router's queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    Admitted(usize),
    /// With status 429.
    Refused(usize),
}

pub(super) trait Router {
    /// The engine that gets the request.
    fn route(&mut self, arrival: &Arrival<'_>) -> usize;

    /// The engine from which the request that was routed last fetches its prefix.
    fn source(&self) -> Option<usize> {
        None
    }

    fn observe(&mut self, engine: usize, output: Output);

    /// Whether the request waits in the router's queue, until [`Self::release`] names it.
    fn holds(&mut self, _arrival: &Arrival<'_>) -> bool {
        false
    }

    /// When the router looks at its queue next.
    fn next_pass_at(&self) -> f64 {
        f64::INFINITY
    }

    /// The next request that leaves the queue. `None` ends the pass.
    fn release(&mut self, _moment: Moment<'_>) -> Option<Release> {
        None
    }

    /// The client of a waiting request has given up.
    fn withdraw(&mut self, _number: usize) {}
}

impl Arrival<'_> {
    pub(super) fn moment(&self) -> Moment<'_> {
        Moment {
            now: self.now,
            scraped_at: self.scraped_at,
            engines: self.engines,
        }
    }
}
