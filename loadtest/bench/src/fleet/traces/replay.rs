//! One replay of a trace: clients, a router and engines in virtual time.

use router_cost::Load;

use super::clients::{Clients, Due};
use super::engine::{Engine, Metrics, Output, OutputKind};
use super::figures::{Figures, Record};
use super::router::{Arrival, EngineView, Moment, Release, Router};
use super::setup::Setup;
use super::trace::{Request, Trace};
use super::transfers::Transfers;

pub(super) const SCRAPE_SECONDS: f64 = 0.2;

pub(super) fn replay(trace: &Trace, setup: &Setup, router: &mut dyn Router) -> Figures {
    let mut replay = Replay::new(trace, setup, Transfers::default());
    replay.run_until(f64::INFINITY, router);
    Figures::of(&replay.records())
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

    /// These two are by request.
    records: Vec<Record>,
    places: Vec<Place>,
    /// The requests in the order of their first tries.
    sent: Vec<usize>,
    unanswered: usize,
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
    scraped: Metrics,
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
            records: vec![Record::default(); trace.requests.len()],
            places: vec![Place::Client; trace.requests.len()],
            sent: Vec::new(),
            unanswered: 0,
        }
    }

    /// Runs until the first scrape from `end` on. Returns false once no client has anything left to do.
    pub(super) fn run_until(&mut self, end: f64, router: &mut dyn Router) -> bool {
        while self.unanswered > 0 || self.clients.next_at().is_finite() {
            if self.scraped_at >= end {
                return true;
            }

            let scrape_at = self.scraped_at + SCRAPE_SECONDS;
            let (client_at, pass_at) = (self.clients.next_at(), router.next_pass_at());
            let now = [client_at, pass_at, self.transfers.next_at()]
                .into_iter()
                .fold(scrape_at, f64::min);

            self.run_engines(now, router);
            if now == scrape_at {
                self.scrape(now);
            }
            self.transfers.advance(now, self.trace, &mut self.engines);

            if now == client_at {
                match self.clients.take() {
                    Due::Try(number) => self.arrive(number, now, router),
                    Due::Timeout { request, attempt } => {
                        self.give_up(request, attempt, now, router)
                    }
                }
            } else if now == pass_at {
                self.pass(now, router);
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
    pub(super) fn moment(&self) -> Moment<'_> {
        Moment {
            now: self.scraped_at,
            scraped_at: self.scraped_at,
            engines: &self.views,
        }
    }

    /// An engine joins the pool with an empty cache. False while its predecessor still has requests.
    pub(super) fn try_start_engine(&mut self, at: usize) -> bool {
        if !self.engines[at].is_idle() {
            return false;
        }

        self.engines[at] = Engine::new(&self.setup.engine, self.trace);
        self.members[at].scraped = Metrics::default();
        self.views[at] = EngineView::default();
        true
    }

    /// An engine leaves the pool, and finishes its requests.
    pub(super) fn stop_engine(&mut self, at: usize) {
        self.views[at].is_absent = true;
    }

    fn run_engines(&mut self, now: f64, router: &mut dyn Router) {
        for at in 0..self.engines.len() {
            self.engines[at].run_until(now);
            while let Some(output) = self.engines[at].next_output(now) {
                self.receive(at, output, router);
            }
        }
    }

    fn receive(&mut self, engine: usize, output: Output, router: &mut dyn Router) {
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
                self.unanswered -= 1;
                self.clients.answered(number, output.seconds);
            }
            OutputKind::Aborted => {}
        }

        let blocks = self.members[engine].leave(&self.trace.requests[number]);
        self.views[engine].distinct_tokens -= blocks * self.trace.block_tokens;
    }

    fn scrape(&mut self, now: f64) {
        self.scraped_at = now;
        for (at, (member, view)) in self.members.iter_mut().zip(&mut self.views).enumerate() {
            member.scrape(self.engines[at].metrics(now), self.setup, &mut view.load);
            view.load.waiting += self.transfers.waiting_at(at);
        }
    }

    fn arrive(&mut self, number: usize, now: f64, router: &mut dyn Router) {
        let record = &mut self.records[number];
        if record.failed_tries == 0 {
            record.sent = now;
            self.sent.push(number);
            self.unanswered += 1;
        }
        self.clients.wait_for(number, record.failed_tries, now);

        self.compare(number);
        if router.holds(&self.arrival(number, now)) {
            self.places[number] = Place::Router;
        } else {
            self.send(number, now, router);
        }
    }

    fn pass(&mut self, now: f64, router: &mut dyn Router) {
        while let Some(release) = router.release(Moment {
            now,
            ..self.moment()
        }) {
            match release {
                Release::Admitted(number) => {
                    self.compare(number);
                    self.send(number, now, router);
                }
                Release::Refused(number) => self.try_again(number, now),
            }
        }
    }

    /// The views must be those of this request.
    fn send(&mut self, number: usize, now: f64, router: &mut dyn Router) {
        let request = &self.trace.requests[number];
        let at = router.route(&self.arrival(number, now));

        self.places[number] = Place::Engine(at);
        self.views[at].distinct_tokens += self.members[at].enter(request) * self.trace.block_tokens;
        match router.source() {
            Some(source) => self.transfers.begin(now, number, source, at),
            None => self.engines[at].submit(now, number, request),
        }
    }

    fn give_up(&mut self, number: usize, attempt: u32, now: f64, router: &mut dyn Router) {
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
        self.try_again(number, now);
    }

    fn try_again(&mut self, number: usize, now: f64) {
        self.places[number] = Place::Client;
        self.records[number].failed_tries += 1;
        self.clients.try_again(number, now);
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
            scraped_at: self.scraped_at,
            number,
            request: &self.trace.requests[number],
            engines: &self.views,
        }
    }
}

impl Member {
    fn new(trace: &Trace) -> Self {
        Self {
            scraped: Metrics::default(),
            in_flight: vec![0; trace.blocks],
        }
    }

    fn scrape(&mut self, new: Metrics, setup: &Setup, load: &mut Load) {
        let old = std::mem::replace(&mut self.scraped, new);
        *load = Load {
            waiting: new.waiting,
            running: new.running,
            kv_usage: new.kv_usage,
            kv_tokens: setup.engine.kv_tokens as u32,
            reply_tokens: Load::mean_reply(new.tokens, new.replies, new.running),
            ..*load
        };
        let seconds = new.token_seconds - old.token_seconds;
        load.decoding = load
            .decoding
            .after(new.tokens - old.tokens, seconds, new.running);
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
        let computed = engine.cached_blocks(request);
        let cached = computed.max(shared);
        view.computed_tokens = request.reusable_tokens(computed, block_tokens);
        view.current_load = engine.current_load();
        view.shared_tokens = request.reusable_tokens(shared, block_tokens);
        let on_gpu = request.reusable_tokens(cached, block_tokens);
        view.servable_tokens = request.reusable_tokens(engine.tier_blocks(request), block_tokens);
        view.cached_tokens = on_gpu.max(view.servable_tokens);
        view.offloaded_tokens = view.cached_tokens - on_gpu;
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
