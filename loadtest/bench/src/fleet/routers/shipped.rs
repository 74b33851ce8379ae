//! The shipped router in a replay: turns a trace's requests into prompts for the pickers.

use std::time::Duration;

use super::engine::{Engine, Output, OutputKind};
use super::index::TraceIndex;
use super::router::{Arrival, Router};
use super::setup::{ClientOptions, Setup};
use super::trace::{Trace, hash_of};
use crate::fleet::metrics::{Metrics, MetricsReader};
use crate::fleet::pickers::{BYTES_PER_TOKEN, Decision, MODEL, Pickers, Prompt, Topology, text_of};

pub(super) struct ShippedRouter<'a> {
    pub(super) pickers: Pickers,
    index: TraceIndex<'a>,
    trace: &'a Trace,
    clients: ClientOptions,
    seed: u64,
    picker_count: usize,
    tries: usize,
    /// By engine.
    readers: Vec<MetricsReader>,
}

impl<'a> ShippedRouter<'a> {
    pub(super) fn new(trace: &'a Trace, setup: &Setup) -> Self {
        Self::with_topology(trace, setup, setup.topology())
    }

    pub(super) fn with_topology(trace: &'a Trace, setup: &Setup, topology: Topology) -> Self {
        let peer_engines = topology.peer_round_trip.map(|_| topology.engines);
        Self {
            index: TraceIndex::new(trace, setup.seed, peer_engines),
            trace,
            clients: setup.clients,
            seed: setup.seed,
            picker_count: topology.pickers,
            tries: 0,
            readers: vec![MetricsReader::default(); setup.engines],
            pickers: Pickers::start(topology),
        }
    }

    /// The pickers of a cluster get its requests in turn.
    pub(super) fn submit_to(
        &mut self,
        cluster: usize,
        arrival: &Arrival<'_>,
        engines: &[Engine<'a>],
    ) {
        let picker = cluster * self.picker_count + self.tries % self.picker_count;
        self.tries += 1;

        let prompt = Prompt {
            number: arrival.number,
            model: MODEL.to_owned(),
            text: self.text(arrival),
            conversation: hash_of((self.seed, arrival.request.conversation)),
            is_streamed: self.clients.is_streamed(arrival.request),
        };
        self.pickers
            .submit(picker, prompt, &mut self.index.of(engines));
    }

    /// Each block repeats its number. The incomplete block at the end is like no other.
    fn text(&self, arrival: &Arrival<'_>) -> Vec<u8> {
        let request = arrival.request;
        let bytes = request.prompt_tokens as usize * BYTES_PER_TOKEN;
        let block_tokens = self.trace.block_tokens as usize;
        let last_block = (self.trace.blocks + arrival.number) as u32;

        let mut text = Vec::with_capacity(bytes + block_tokens * BYTES_PER_TOKEN);
        for block in request.blocks.iter().chain([&last_block]) {
            text.append(&mut text_of(*block).repeat(block_tokens));
        }
        text.truncate(bytes);
        text
    }
}

impl<'a> Router<'a> for ShippedRouter<'a> {
    fn submit(&mut self, arrival: &Arrival<'_>, engines: &[Engine<'a>]) {
        self.submit_to(0, arrival, engines);
    }

    fn next_decision(&mut self) -> Option<(usize, Decision)> {
        self.pickers.next_decision()
    }

    fn observe(&mut self, _engine: usize, output: Output) {
        let number = output.request;
        match output.kind {
            OutputKind::FirstToken { cached_tokens } => {
                self.pickers.first_token(number, cached_tokens)
            }
            OutputKind::LastToken => {
                let reply_tokens = self.trace.requests[number].reply_tokens;
                self.pickers.last_token(number, reply_tokens);
            }
            OutputKind::Aborted => self.pickers.abandon(number),
        }
    }

    fn advance(&mut self, now: f64, engines: &[Engine<'a>]) {
        let now = Duration::from_secs_f64(now);
        self.pickers.advance(now, &mut self.index.of(engines));
    }

    fn scraped(&mut self, engine: usize, metrics: &Metrics) {
        let sample = self.readers[engine].read(metrics);
        self.pickers.sampled(engine, sample);
    }

    fn has_waiting(&self) -> bool {
        self.pickers.has_waiting()
    }

    fn withdraw(&mut self, number: usize) {
        self.pickers.abandon(number);
    }
}
