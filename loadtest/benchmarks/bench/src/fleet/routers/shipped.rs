//! The shipped router in a replay: turns a trace's requests into prompts for the pickers.

use std::time::Duration;

use pool_load::{AdapterId, Adapters};

use super::index::SimulatedRouteIndex;
use super::router::{Arrival, Router};
use crate::fleet::engines::engine::{Engine, ResponseEvent, ResponseEventKind};
use crate::fleet::engines::metrics::{Metrics, MetricsReader};
use crate::fleet::pickers::{
    BYTES_PER_TOKEN, Decision, MODEL, Pickers, RouterDeploymentSetup, SimulatedRequest, text_of,
};
use crate::fleet::replay::setup::{ClientOptions, ReplaySetup, RequestForm};
use crate::fleet::traffic::trace::{Request, Trace, hash_of};

pub(crate) struct ShippedRouter<'a> {
    pub(crate) pickers: Pickers,
    index: SimulatedRouteIndex<'a>,
    trace: &'a Trace,
    clients: ClientOptions,
    seed: u64,
    picker_count: usize,
    tries: usize,
    now: f64,
    adapter_slots: usize,
    /// These two are by engine.
    readers: Vec<MetricsReader>,
    adapters: Vec<Adapters>,
}

impl<'a> ShippedRouter<'a> {
    pub(crate) fn new(trace: &'a Trace, setup: &ReplaySetup) -> Self {
        Self::with_topology(trace, setup, setup.topology())
    }

    pub(crate) fn with_topology(
        trace: &'a Trace,
        setup: &ReplaySetup,
        mut topology: RouterDeploymentSetup,
    ) -> Self {
        let adapters = trace.requests.iter().filter_map(|request| request.adapter);
        if let Some(last) = adapters.max() {
            topology.adapters = (0..=last).map(adapter_name).collect();
        }

        let peer_engines = topology.peer_round_trip.map(|_| topology.engines);
        Self {
            index: SimulatedRouteIndex::new(trace, setup, peer_engines),
            trace,
            clients: setup.clients,
            seed: setup.seed,
            picker_count: topology.pickers,
            tries: 0,
            now: 0.0,
            adapter_slots: setup.engine.max_loras,
            readers: vec![MetricsReader::default(); setup.engines],
            adapters: vec![Adapters::default(); setup.engines],
            pickers: Pickers::start(topology),
        }
    }

    /// The pickers of a cluster get its requests in turn.
    pub(crate) fn submit_to(
        &mut self,
        cluster: usize,
        arrival: &Arrival<'_>,
        engines: &[Engine<'a>],
    ) {
        let picker = cluster * self.picker_count + self.tries % self.picker_count;
        self.tries += 1;

        let request = arrival.request;
        let prompt = SimulatedRequest {
            number: arrival.number,
            model: request
                .adapter
                .map_or_else(|| MODEL.to_owned(), adapter_name),
            tokens: request.prompt_tokens,
            text: self.text(arrival),
            message_ends: self.message_ends(arrival),
            session_id: (self.clients.form == RequestForm::SessionHeader)
                .then(|| hash_of((self.seed, request.conversation))),
            is_streamed: self.clients.is_streamed(request),
        };
        self.pickers
            .submit(picker, prompt, &mut self.index.of(engines));
    }

    /// A chat has a message for the whole blocks that each of its turns has added. An earlier turn's message
    /// lacks what the history has left out.
    fn message_ends(&self, arrival: &Arrival<'_>) -> Vec<usize> {
        if self.clients.form != RequestForm::Chat {
            return Vec::new();
        }

        let block_bytes = self.trace.block_tokens as usize * BYTES_PER_TOKEN;
        let earlier = self.trace.requests[..=arrival.number].iter().rev();
        let turns = earlier.take_while(|turn| turn.conversation == arrival.request.conversation);
        let (_, blocks) = arrival.request.as_sent();
        let kept_blocks = |turn: &Request| {
            let pairs = turn.as_sent().1.iter().zip(blocks);
            pairs.take_while(|(earlier, own)| earlier == own).count()
        };

        let mut ends: Vec<_> = turns.map(|turn| kept_blocks(turn) * block_bytes).collect();
        ends.reverse();
        ends
    }

    /// Each block repeats its number. The incomplete block at the end is like no other.
    fn text(&self, arrival: &Arrival<'_>) -> Vec<u8> {
        let (tokens, blocks) = arrival.request.as_sent();
        let bytes = tokens as usize * BYTES_PER_TOKEN;
        let block_tokens = self.trace.block_tokens as usize;
        let last_block = (self.trace.blocks + arrival.number) as u32;

        let mut text = Vec::with_capacity(bytes + block_tokens * BYTES_PER_TOKEN);
        for block in blocks.iter().chain([&last_block]) {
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

    fn observe(&mut self, _engine: usize, output: ResponseEvent) {
        let number = output.request;
        match output.kind {
            ResponseEventKind::FirstToken { cached_tokens } => {
                self.pickers.first_token(number, cached_tokens)
            }
            ResponseEventKind::LastToken => {
                let reply_tokens = self.trace.requests[number].reply_tokens;
                self.pickers.last_token(number, reply_tokens);
            }
            ResponseEventKind::Aborted => self.pickers.abandon(number),
        }
    }

    fn advance(&mut self, now: f64, engines: &[Engine<'a>]) {
        self.now = now;
        let now = Duration::from_secs_f64(now);
        self.pickers.advance(now, &mut self.index.of(engines));
    }

    fn scraped(&mut self, engine: usize, metrics: &Metrics) {
        let mut sample = self.readers[engine].read(metrics);
        if self.adapter_slots > 0 {
            let running = (0..64).filter(|adapter| metrics.adapters >> adapter & 1 == 1);
            let ids = running.map(|adapter| AdapterId::of(adapter_name(adapter).as_bytes()));
            self.adapters[engine].note(self.adapter_slots, ids, self.now);
            sample.adapters = self.adapters[engine].clone();
        }
        self.pickers.sampled(engine, sample);
    }

    fn set_present(&mut self, engine: usize, is_present: bool) {
        self.index.forget(engine);
        self.pickers.set_present(engine, is_present);
    }

    fn has_waiting(&self) -> bool {
        self.pickers.has_waiting()
    }

    fn withdraw(&mut self, number: usize) {
        self.pickers.abandon(number);
    }
}

fn adapter_name(number: u8) -> String {
    format!("adapter-{number}")
}
