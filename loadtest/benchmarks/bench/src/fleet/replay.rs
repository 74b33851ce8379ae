//! One replay of a trace: clients, a router and engines in virtual time.

pub(crate) mod clients;
pub(crate) mod conditions;
pub(crate) mod setup;

use self::clients::{Clients, DueClientEvent};
use self::setup::ReplaySetup;
use crate::fleet::engines::engine::{Engine, ResponseEvent, ResponseEventKind, Role};
use crate::fleet::engines::transfers::{TransferHardware, Transfers};
use crate::fleet::pickers::{Decision, Destination};
use crate::fleet::results::figures::{Figures, ReplayedRequestResult, measured};
use crate::fleet::routers::router::{Arrival, EngineView, Router};
use crate::fleet::traffic::trace::{Request, Trace};

pub(crate) const SCRAPE_SECONDS: f64 = 0.2;

/// A request that leaves the router's queue or a prefill engine is passed on within this time. So is the
/// next turn of a client that does not pause.
const RELEASE_SECONDS: f64 = 0.01;

/// From a prefill engine to a decode engine: 256 KiB, at four fifths of 400 Gbit/s.
const TRANSFER_SECONDS_PER_TOKEN: f64 = 6.6e-6;

/// A client that has given up tries again after this long.
const RETRY_SECONDS: f64 = 1.0;

pub(crate) fn replay<'a>(
    trace: &'a Trace,
    setup: &'a ReplaySetup,
    router: &mut dyn Router<'a>,
) -> Figures {
    let transfers = match setup.engine.cpu_tokens {
        0 => Transfers::default(),
        tokens => Transfers::new(TransferHardware::with_tiers(tokens), setup.engines),
    };
    let mut replay = Replay::new(trace, setup, transfers);
    replay.run_until(f64::INFINITY, router);

    let sent = replay.records();
    let measured = measured(&sent, setup.warm_up);
    Figures::of_part(&sent, measured, setup.pickers.ttft_objective)
}

pub(crate) struct Replay<'a> {
    trace: &'a Trace,
    setup: &'a ReplaySetup,
    clients: Clients<'a>,
    pub(crate) transfers: Transfers,

    /// These three are by engine.
    engines: Vec<Engine<'a>>,
    members: Vec<InFlightBlockCounts>,
    views: Vec<EngineView>,
    scraped_at: f64,
    /// When the router last got the engines' metrics.
    reported_at: f64,
    now: f64,

    /// These two are by request.
    records: Vec<ReplayedRequestResult>,
    places: Vec<RequestLocation>,
    /// The requests in the order of their first tries.
    sent: Vec<usize>,
    unfinished: usize,
    /// Those of the unfinished requests that an engine has.
    at_engines: usize,
}

/// Where a request is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestLocation {
    Client,
    Router,
    /// A prefill engine has it, and this engine will answer.
    Prefill(usize),
    Engine(usize),
    /// It has had its first token.
    Answering,
}

/// What is known of an engine outside of it.
struct InFlightBlockCounts {
    /// By block: the requests in flight that have it.
    in_flight: Vec<u32>,
}

impl<'a> Replay<'a> {
    pub(crate) fn new(trace: &'a Trace, setup: &'a ReplaySetup, transfers: Transfers) -> Self {
        let engine = |number| setup.start_engine(number, trace);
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
            members: (0..setup.engines)
                .map(|_| InFlightBlockCounts::new(trace))
                .collect(),
            views: vec![EngineView::default(); setup.engines],
            scraped_at: -SCRAPE_SECONDS,
            reported_at: f64::NEG_INFINITY,
            now: 0.0,
            records: vec![ReplayedRequestResult::default(); trace.requests.len()],
            places: vec![RequestLocation::Client; trace.requests.len()],
            sent: Vec::new(),
            unfinished: 0,
            at_engines: 0,
        }
    }

    /// Runs until the first scrape from `end` on. Returns false once no client has anything left to do.
    pub(crate) fn run_until(&mut self, end: f64, router: &mut dyn Router<'a>) -> bool {
        while self.unfinished > 0 || self.clients.next_at().is_finite() {
            if self.scraped_at >= end {
                return true;
            }

            let scrape_at = self.scraped_at + SCRAPE_SECONDS;
            let mut now = scrape_at
                .min(self.clients.next_at())
                .min(self.transfers.next_at());
            if router.has_waiting()
                || self.setup.conditions.prefill_engines > 0
                || self.setup.pause_max == 0.0
            {
                now = now.min(self.now + RELEASE_SECONDS);
            }
            self.now = now;

            self.run_engines(now, router);
            self.follow_decisions(now, router);
            if now == scrape_at {
                self.follow_absences(router);
                self.scrape(now, router);
            }
            self.transfers.advance(now, self.trace, &mut self.engines);

            if now == self.clients.next_at() {
                match self.clients.take() {
                    DueClientEvent::Attempt(number) => self.arrive(number, now, router),
                    DueClientEvent::Timeout { request, attempt } => {
                        self.give_up(request, attempt, now, router)
                    }
                }
            }
        }
        false
    }

    /// The requests in the order of their first tries.
    pub(crate) fn records(&self) -> Vec<(&'a Request, ReplayedRequestResult)> {
        let with_record = |at: &usize| (&self.trace.requests[*at], self.records[*at]);
        self.sent.iter().map(with_record).collect()
    }

    /// The fleet as of the last scrape.
    pub(crate) fn views(&self) -> &[EngineView] {
        &self.views
    }

    /// An engine joins the pool with an empty cache. False while its predecessor still has requests.
    pub(crate) fn try_start_engine(&mut self, at: usize) -> bool {
        if !self.engines[at].is_idle() {
            return false;
        }

        self.engines[at] = self.setup.start_engine(at, self.trace);
        self.views[at] = EngineView::default();
        true
    }

    /// An engine leaves the pool, and finishes its requests.
    pub(crate) fn stop_engine(&mut self, at: usize) {
        self.views[at].is_absent = true;
    }

    fn follow_absences(&mut self, router: &mut dyn Router<'a>) {
        let conditions = &self.setup.conditions;
        let progress = self.sent.len() as f64 / self.setup.requests(self.trace) as f64;

        for engine in conditions.absences.iter().map(|absence| absence.engine) {
            let should_be_absent = conditions.is_absent(engine, progress);
            if should_be_absent && !self.views[engine].is_absent {
                self.stop_engine(engine);
                router.set_present(engine, false);
            } else if !should_be_absent
                && self.views[engine].is_absent
                && self.try_start_engine(engine)
            {
                router.set_present(engine, true);
            }
        }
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

    fn receive(&mut self, engine: usize, output: ResponseEvent, router: &mut dyn Router<'a>) {
        let number = output.request;
        if let RequestLocation::Prefill(decode) = self.places[number] {
            return self.receive_prefill(output, decode);
        }

        let request = &self.trace.requests[number];
        if self.setup.bypassed_to(number, request).is_none() {
            router.observe(engine, output);
        }

        let record = &mut self.records[number];
        match output.kind {
            ResponseEventKind::FirstToken { cached_tokens } => {
                record.first_token = output.seconds;
                if self.engines[engine].role != Role::Decode {
                    record.cached_tokens = cached_tokens;
                }
                self.places[number] = RequestLocation::Answering;
                return;
            }
            ResponseEventKind::LastToken => {
                record.last_token = output.seconds;
                self.unfinished -= 1;
                self.clients.answered(number, output.seconds);
            }
            ResponseEventKind::Aborted => {}
        }

        self.at_engines -= 1;
        let blocks = self.members[engine].leave(request);
        self.views[engine].distinct_tokens -= blocks * self.trace.block_tokens;
    }

    /// The router sees nothing of a prefill engine's answer.
    fn receive_prefill(&mut self, output: ResponseEvent, decode: usize) {
        let number = output.request;
        if let ResponseEventKind::FirstToken { cached_tokens } = output.kind {
            self.records[number].cached_tokens = cached_tokens;
            return;
        }

        let request = &self.trace.requests[number];
        let transfer = TRANSFER_SECONDS_PER_TOKEN * f64::from(request.prompt_tokens);
        self.places[number] = RequestLocation::Engine(decode);
        self.engines[decode].submit(output.seconds + transfer, number, request);
    }

    fn scrape(&mut self, now: f64, router: &mut dyn Router<'a>) {
        self.scraped_at = now;
        let conditions = &self.setup.conditions;
        if now - self.reported_at < conditions.scrape_seconds - SCRAPE_SECONDS / 2.0 {
            return;
        }
        self.reported_at = now;

        let views = self.views.iter_mut().enumerate();
        for (engine, view) in views.skip(conditions.engines_without_metrics) {
            if !view.is_absent {
                let fetching = self.transfers.waiting_at(engine);
                view.metrics = self.engines[engine].metrics(now);
                view.metrics.deferred += fetching;
                view.metrics.waiting += fetching;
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

        if self.at_engines >= self.setup.conditions.requests_under_way_max {
            return self.fail(number, now, RETRY_SECONDS);
        }
        if let Some(engine) = self.setup.bypassed_to(number, &self.trace.requests[number]) {
            return self.send(number, now, Destination::engine(engine));
        }

        self.compare(number);
        self.places[number] = RequestLocation::Router;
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

        self.places[number] = RequestLocation::Engine(engine);
        self.at_engines += 1;
        let blocks = self.members[engine].enter(request);
        self.views[engine].distinct_tokens += blocks * self.trace.block_tokens;
        match (destination.prefill, destination.source) {
            (Some(prefill), _) => {
                self.places[number] = RequestLocation::Prefill(engine);
                self.engines[prefill].submit(now, number, request);
            }
            (None, Some(source)) => self.transfers.begin(now, number, source, engine),
            (None, None) => self.engines[engine].submit(now, number, request),
        }
    }

    fn give_up(&mut self, number: usize, attempt: u32, now: f64, router: &mut dyn Router<'a>) {
        if self.records[number].failed_tries != attempt {
            return;
        }

        match self.places[number] {
            RequestLocation::Router => router.withdraw(number),
            RequestLocation::Engine(at) if self.engines[at].abort(number) => {
                let output = ResponseEvent {
                    seconds: now,
                    request: number,
                    kind: ResponseEventKind::Aborted,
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
        self.places[number] = RequestLocation::Client;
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

impl InFlightBlockCounts {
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
        let cached = engine
            .cached_blocks(request)
            .max(engine.tier_blocks(request))
            .max(engine.cache.reusable(&request.blocks[..shared]));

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
