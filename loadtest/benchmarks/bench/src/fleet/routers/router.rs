//! What a routing policy sees of the fleet, and what it decides.

use crate::fleet::engines::engine::{Engine, ResponseEvent};
use crate::fleet::engines::metrics::Metrics;
use crate::fleet::pickers::Decision;
use crate::fleet::traffic::trace::Request;

/// What a rival or an autoscaler is told of an engine.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct EngineView {
    /// It has not started yet, or is shutting down.
    pub(crate) is_absent: bool,
    /// As of the last scrape.
    pub(crate) metrics: Metrics,
    /// Waiting requests and KV usage at this moment, for llm-d, which scrapes every 50 ms.
    pub(crate) current_load: (u32, f64),
    /// Tokens of the arriving prompt that the engine holds or has been sent.
    pub(crate) cached_tokens: u32,
    /// Tokens of the arriving prompt that requests in flight there have too.
    pub(crate) shared_tokens: u32,
    /// Prompt tokens of the requests in flight, with shared blocks counted once.
    pub(crate) distinct_tokens: u32,
}

pub(crate) struct Arrival<'a> {
    pub(crate) now: f64,
    /// The request's position in the trace.
    pub(crate) number: usize,
    pub(crate) request: &'a Request,
    pub(crate) engines: &'a [EngineView],
}

/// Only the shipped router's scorer reads the `engines` themselves, and only their caches.
pub(crate) trait Router<'a> {
    /// The request waits in the router until [`Self::next_decision`] names it.
    fn submit(&mut self, arrival: &Arrival<'_>, engines: &[Engine<'a>]);

    fn next_decision(&mut self) -> Option<(usize, Decision)>;

    fn observe(&mut self, engine: usize, output: ResponseEvent);

    /// Comes before all other calls of the time `now`.
    fn advance(&mut self, _now: f64, _engines: &[Engine<'a>]) {}

    fn scraped(&mut self, _engine: usize, _metrics: &Metrics) {}

    /// An engine has joined the pool with an empty cache, or left it.
    fn set_present(&mut self, _engine: usize, _is_present: bool) {}

    fn has_waiting(&self) -> bool {
        false
    }

    /// The client of a waiting request has given up.
    fn withdraw(&mut self, _number: usize) {}
}
