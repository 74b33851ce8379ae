//! What a routing policy sees of the fleet, and what it decides.

use super::engine::{Engine, Output};
use super::trace::Request;
use crate::fleet::metrics::Metrics;
use crate::fleet::pickers::Decision;

/// What a rival or an autoscaler is told of an engine.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct EngineView {
    /// It has not started yet, or is shutting down. Only KVAtlas is run on such fleets.
    pub(super) is_absent: bool,
    /// As of the last scrape.
    pub(super) metrics: Metrics,
    /// Waiting requests and KV usage at this moment, for llm-d, which scrapes every 50 ms.
    pub(super) current_load: (u32, f64),
    /// Tokens of the arriving prompt that the engine holds or has been sent.
    pub(super) cached_tokens: u32,
    /// Tokens of the arriving prompt that requests in flight there have too.
    pub(super) shared_tokens: u32,
    /// Prompt tokens of the requests in flight, with shared blocks counted once.
    pub(super) distinct_tokens: u32,
}

pub(super) struct Arrival<'a> {
    pub(super) now: f64,
    /// The request's position in the trace.
    pub(super) number: usize,
    pub(super) request: &'a Request,
    pub(super) engines: &'a [EngineView],
}

/// Only the shipped router's scorer reads the `engines` themselves, and only their caches.
pub(super) trait Router<'a> {
    /// The request waits in the router until [`Self::next_decision`] names it.
    fn submit(&mut self, arrival: &Arrival<'_>, engines: &[Engine<'a>]);

    fn next_decision(&mut self) -> Option<(usize, Decision)>;

    fn observe(&mut self, engine: usize, output: Output);

    /// Comes before all other calls of the time `now`.
    fn advance(&mut self, _now: f64, _engines: &[Engine<'a>]) {}

    fn scraped(&mut self, _engine: usize, _metrics: &Metrics) {}

    fn has_waiting(&self) -> bool {
        false
    }

    /// The client of a waiting request has given up.
    fn withdraw(&mut self, _number: usize) {}
}
