//! One replay of a trace: clients, a router and engines in virtual time.

use super::clients::{Clients, Due};
use super::engine::{Engine, Output, OutputKind};
use super::figures::{Figures, Record};
use super::router::{Arrival, EngineView, Router};
use super::setup::Setup;
use super::trace::{Request, Trace};
use super::transfers::Transfers;
use crate::fleet::pickers::{Decision, Destination};

pub(super) const SCRAPE_SECONDS: f64 = 0.2;

/// A request that has waited in the router reaches its engine at most this long after the decision.
const RELEASE_SECONDS: f64 = 0.01;

/// A client that has given up tries again after this long.
const RETRY_SECONDS: f64 = 1.0;

pub(super) fn replay<'a>(
    trace: &'a Trace,
    setup: &'a Setup,
    router: &mut dyn Router<'a>,
) -> Figures {
    let mut replay = Replay::new(trace, setup, Transfers::default());
    replay.run_until(f64::INFINITY, router);
    Figures::with_objective(&replay.records(), setup.pickers.ttft_objective)
}

pub(super) struct Replay<'a> {
    trace: &'a Trace,
    setup: &'a Setup,
    clients: Clients<'a>,
    pub(super) transfers: Transfers,

    /// These three are by engine.
    engines: Vec<Engine<'a>>,
    members: Vec<Member>,
    views: Vec<EngineView>,
    scraped_at: f64,
    now: f64,

    /// These two are by request.
    records: Vec<Record>,
    places: Vec<Place>,
    /// The requests in the order of their first tries.
    sent: Vec<usize>,
    unfinished: usize,
}

/// Where a request is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Client,
    Router,
    Engine(usize),
    /// It has had its first token.
    Answering,
}

/// What is known of an engine outside of it.
struct Member {
    /// By block: the requests in flight that have it.
    in_flight: Vec<u32>,
}

impl<'a> Replay<'a> {
    pub(super) fn new(trace: &'a Trace, setup: &'a Setup, transfers: Transfers) -> Self {
        let engine = |_| Engine::new(&setup.engine, trace);
        let mut engines: Vec<_> = (0..setup.engines).map(engine).collect();
        let tiers = transfers.hardware.map(|it| it.tiers(trace, setup));
        for (engine, tier) in engines.iter_mut().zip(tiers.unwrap_or_default()) {
            engine.tier = Some(tier);
        }

        Self {
            trace,
            setup,
            clients: Clients::new(trace, setup),
            transfers,
            engines,
            members: (0..setup.engines).map(|_| Member::new(trace)).collect(),
            views: vec![EngineView::default(); setup.engines],
            scraped_at: -SCRAPE_SECONDS,
            now: 0.0,
            records: vec![Record::default(); trace.requests.len()],
            places: vec![Place::Client; trace.requests.len()],
            sent: Vec::new(),
            unfinished: 0,
        }
    }

    /// Runs until the first scrape from `end` on. Returns false once no client has anything left to do.
    pub(super) fn run_until(&mut self, end: f64, router: &mut dyn Router<'a>) -> bool {
        while self.unfinished > 0 || self.clients.next_at().is_finite() {
            if self.scraped_at >= end {
                return true;
            }

            let scrape_at = self.scraped_at + SCRAPE_SECONDS;
            let mut now = scrape_at
                .min(self.clients.next_at())
                .min(self.transfers.next_at());
            if router.has_waiting() {
                now = now.min(self.now + RELEASE_SECONDS);
            }
            self.now = now;

            self.run_engines(now, router);
            self.follow_decisions(now, router);
            if now == scrape_at {
                self.scrape(now, router);
            }
            self.transfers.advance(now, self.trace, &mut self.engines);

            if now == self.clients.next_at() {
                match self.clients.take() {
                    Due::Try(number) => self.arrive(number, now, router),
                    Due::Timeout { request, attempt } => {
                        self.give_up(request, attempt, now, router)
                    }
                }
            }
        }
        false
    }

    /// The requests in the order of their first tries.
    pub(super) fn records(&self) -> Vec<(&'a Request, Record)> {
        let with_record = |at: &usize| (&self.trace.requests[*at], self.records[*at]);
        self.sent.iter().map(with_record).collect()
    }

    /// The fleet as of the last scrape.
    pub(super) fn views(&self) -> &[EngineView] {
        &self.views
    }

    /// An engine joins the pool with an empty cache. False while its predecessor still has requests.
    pub(super) fn try_start_engine(&mut self, at: usize) -> bool {
        if !self.engines[at].is_idle() {
            return false;
        }

        self.engines[at] = Engine::new(&self.setup.engine, self.trace);
        self.views[at] = EngineView::default();
        true
    }

    /// An engine leaves the pool, and finishes its requests.
    pub(super) fn stop_engine(&mut self, at: usize) {
        self.views[at].is_absent = true;
    }

    /// The router sees the engines' outputs in the order of their times.
    fn run_engines(&mut self, now: f64, router: &mut dyn Router<'a>) {
        let mut outputs = Vec::new();
        for (number, engine) in self.engines.iter_mut().enumerate() {
            engine.run_until(now);
            while let Some(output) = engine.next_output(now) {
                outputs.push((number, output));
            }
        }
        outputs.sort_by(|(_, one), (_, other)| one.seconds.total_cmp(&other.seconds));

        for (engine, output) in outputs {
            router.advance(output.seconds, &self.engines);
            self.receive(engine, output, router);
        }
        router.advance(now, &self.engines);
    }

    fn receive(&mut self, engine: usize, output: Output, router: &mut dyn Router<'a>) {
        router.observe(engine, output);
        let number = output.request;
        let record = &mut self.records[number];

        match output.kind {
            OutputKind::FirstToken { cached_tokens } => {
                record.first_token = output.seconds;
                record.cached_tokens = cached_tokens;
                self.places[number] = Place::Answering;
                return;
            }
            OutputKind::LastToken => {
                record.last_token = output.seconds;
                self.unfinished -= 1;
                self.clients.answered(number, output.seconds);
            }
            OutputKind::Aborted => {}
        }

        let blocks = self.members[engine].leave(&self.trace.requests[number]);
        self.views[engine].distinct_tokens -= blocks * self.trace.block_tokens;
    }

    fn scrape(&mut self, now: f64, router: &mut dyn Router<'a>) {
        self.scraped_at = now;
        for (engine, view) in self.views.iter_mut().enumerate() {
            if !view.is_absent {
                view.metrics = self.engines[engine].metrics(now);
                view.metrics.deferred = self.transfers.waiting_at(engine);
                view.metrics.waiting += view.metrics.deferred;
                router.scraped(engine, &view.metrics);
            }
        }
    }

    fn arrive(&mut self, number: usize, now: f64, router: &mut dyn Router<'a>) {
        let record = &mut self.records[number];
        if record.failed_tries == 0 {
            record.sent = now;
            self.sent.push(number);
            self.unfinished += 1;
        }
        self.clients.wait_for(number, record.failed_tries, now);

        self.compare(number);
        self.places[number] = Place::Router;
        router.submit(&self.arrival(number, now), &self.engines);
        self.follow_decisions(now, router);
    }

    fn follow_decisions(&mut self, now: f64, router: &mut dyn Router<'a>) {
        while let Some((number, decision)) = router.next_decision() {
            match decision {
                Decision::Send(destination) => self.send(number, now, destination),
                Decision::Refuse { retry_after } => {
                    self.fail(number, now, retry_after.as_secs_f64())
                }
            }
        }
    }

    fn send(&mut self, number: usize, now: f64, destination: Destination) {
        let request = &self.trace.requests[number];
        let engine = destination.engine;

        self.places[number] = Place::Engine(engine);
        let blocks = self.members[engine].enter(request);
        self.views[engine].distinct_tokens += blocks * self.trace.block_tokens;
        match destination.source {
            Some(source) => self.transfers.begin(now, number, source, engine),
            None => self.engines[engine].submit(now, number, request),
        }
    }

    fn give_up(&mut self, number: usize, attempt: u32, now: f64, router: &mut dyn Router<'a>) {
        if self.records[number].failed_tries != attempt {
            return;
        }

        match self.places[number] {
            Place::Router => router.withdraw(number),
            Place::Engine(at) if self.engines[at].abort(number) => {
                let output = Output {
                    seconds: now,
                    request: number,
                    kind: OutputKind::Aborted,
                };
                self.receive(at, output, router);
            }
            _ => return,
        }
        self.clients.lose_patience(number);
        self.fail(number, now, RETRY_SECONDS);
    }

    /// The client tries again after `pause` seconds. After the last try, a user goes on with the next turn.
    fn fail(&mut self, number: usize, now: f64, pause: f64) {
        self.places[number] = Place::Client;
        let record = &mut self.records[number];
        record.failed_tries += 1;

        let retries = self.setup.clients.retries;
        record.is_unanswered = retries.is_some_and(|retries| record.failed_tries > retries);
        if record.is_unanswered {
            self.unfinished -= 1;
            self.clients.answered(number, now);
        } else {
            self.clients.try_again(number, now + pause);
        }
    }

    /// Tells the views what each engine holds of a request.
    fn compare(&mut self, number: usize) {
        let request = &self.trace.requests[number];
        for (at, view) in self.views.iter_mut().enumerate() {
            self.members[at].compare(&self.engines[at], request, self.trace.block_tokens, view);
        }
    }

    fn arrival(&self, number: usize, now: f64) -> Arrival<'_> {
        Arrival {
            now,
            number,
            request: &self.trace.requests[number],
            engines: &self.views,
        }
    }
}

impl Member {
    fn new(trace: &Trace) -> Self {
        Self {
            in_flight: vec![0; trace.blocks],
        }
    }

    fn compare(
        &self,
        engine: &Engine<'_>,
        request: &Request,
        block_tokens: u32,
        view: &mut EngineView,
    ) {
        let is_in_flight = |block: &u32| self.in_flight[*block as usize] > 0;
        let shared = request.blocks.partition_point(is_in_flight);
        let cached = engine.cached_blocks(request).max(shared);

        view.current_load = engine.current_load();
        view.shared_tokens = request.reusable_tokens(shared, block_tokens);
        view.cached_tokens = request.reusable_tokens(cached, block_tokens);
    }

    /// Returns the number of blocks that no other request in flight has.
    fn enter(&mut self, request: &Request) -> u32 {
        let enter = |block: &u32| {
            self.in_flight[*block as usize] += 1;
            u32::from(self.in_flight[*block as usize] == 1)
        };
        request.blocks.iter().map(enter).sum()
    }

    fn leave(&mut self, request: &Request) -> u32 {
        let leave = |block: &u32| {
            self.in_flight[*block as usize] -= 1;
            u32::from(self.in_flight[*block as usize] == 0)
        };
        request.blocks.iter().map(leave).sum()
    }
}
