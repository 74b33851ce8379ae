//! Engines, router and clients, in the order of time.

use std::time::{Duration, Instant};

use anyhow::Result;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use router_cost::{AdapterId, Adapters};
use simulator::engine::{
    Engine, EngineConfig, Extras, Generated, Load, Lora, StepOutcome, Submission,
};

use crate::fleet::figures::{StageFigures, StageSamples, Totals};
use crate::fleet::metrics::Metrics;
use crate::fleet::options::{ADMISSION, CLIENT_LATENCY, FleetOptions, TRANSFER};
use crate::fleet::queue::{ClientLatency, Event, Queue, Request};
use crate::fleet::router::{Routable, Router, Strategy};
use crate::fleet::workload::{Stage, adapter_name, arrivals};

/// The interval at which a returning engine is checked for having drained.
const DRAIN_POLL: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, PartialEq)]
pub struct FleetOutcome {
    /// Each measured stage.
    pub stages: Vec<StageFigures>,
    pub totals: Totals,
}

/// One run of one strategy.
pub struct Fleet<'a> {
    options: &'a FleetOptions,
    now: Duration,
    queue: Queue,
    engines: Vec<Engine>,
    /// The step that each engine is in.
    steps: Vec<Option<StepOutcome>>,
    /// Each engine's metrics, as of its last finished step.
    metrics: Vec<Metrics>,
    /// The adapters that each engine has been seen to run.
    adapters: Vec<Adapters>,
    router: Router<'a>,
    latency: ClientLatency,
    arrivals: SmallRng,
    latency_random: SmallRng,
    user_order: Vec<u32>,
    /// The requests of the running stage.
    requests: Vec<Request>,
    /// The number of the stage's first request.
    base: u64,
    open: usize,
    in_flight: usize,
    samples: StageSamples,
    totals: Totals,
}

impl<'a> Fleet<'a> {
    /// A fleet with empty caches.
    pub fn new(options: &'a FleetOptions, strategy: Strategy) -> Result<Self> {
        options.validate()?;
        let configs = match strategy {
            Strategy::Bound => vec![whole_fleet(options)],
            _ => (0..options.engines).map(|at| options.engine(at)).collect(),
        };
        let engines: Vec<_> = configs.iter().map(Engine::new).collect::<Result<_, _>>()?;
        let count = engines.len();
        let router = Router::new(strategy, options);
        let mut queue = Queue::default();
        queue.at(Duration::ZERO, Event::Scrape);
        let absences = options.absences.iter();
        for absence in absences.filter(|_| strategy != Strategy::Bound) {
            let engine = absence.engine;
            queue.at(absence.from, Event::Leaves { engine });
            if let Some(until) = absence.until {
                queue.at(until, Event::Returns { engine });
            }
        }
        Ok(Self {
            now: Duration::ZERO,
            queue,
            engines,
            steps: vec![None; count],
            metrics: vec![Metrics::of_new_engine(options.kv_tokens); count],
            adapters: vec![Adapters::default(); count],
            router,
            latency: ClientLatency::new(CLIENT_LATENCY),
            arrivals: SmallRng::seed_from_u64(options.seed ^ 2),
            latency_random: SmallRng::seed_from_u64(options.seed ^ 3),
            user_order: options.workload.order(options.seed ^ 4),
            requests: Vec::new(),
            base: 0,
            open: 0,
            in_flight: 0,
            samples: StageSamples::default(),
            totals: Totals::default(),
            options,
        })
    }

    /// Warm-up, then every stage; gives the measured stages.
    pub fn run(mut self) -> Result<FleetOutcome> {
        let workload = &self.options.workload;
        self.stage(workload.warm_up)?;
        let mut stages = Vec::new();
        for stage in &workload.stages {
            stages.push(self.stage(*stage)?);
        }
        for engine in &self.engines {
            let totals = engine.totals();
            self.totals.engine_output_tokens += totals.generated_tokens;
        }
        Ok(FleetOutcome {
            stages,
            totals: self.totals,
        })
    }

    /// Sends a stage's requests and lets all of them end.
    fn stage(&mut self, stage: Stage) -> Result<StageFigures> {
        self.begin(stage);
        while self.open > 0 {
            let next = self.queue.next();
            let (now, event) = next.expect("open requests have something ahead");
            self.now = now;
            self.handle(event)?;
        }
        let samples = std::mem::take(&mut self.samples);
        let figures = samples.figures(stage.rate, &self.requests);
        self.add_to_totals();
        Ok(figures)
    }

    fn begin(&mut self, stage: Stage) {
        let workload = &self.options.workload;
        let begin = self.now + workload.pause;
        let moments = arrivals(stage, &mut self.arrivals);
        let turns = workload.turns as usize;
        let users = self.user_order.iter().copied().cycle();
        self.base += self.requests.len() as u64;
        self.requests = users
            .zip(&moments)
            .flat_map(|(user, moment)| {
                let first = Request {
                    user,
                    sent: begin + *moment,
                    ..Request::default()
                };
                std::iter::repeat_n(first, turns)
            })
            .collect();
        self.open = self.requests.len();
        let sent = if workload.one_by_one { 1 } else { self.open };
        (0..sent).step_by(turns).for_each(|first| self.send(first));
    }

    fn send(&mut self, request: usize) {
        let at = self.requests[request].sent + self.latency.draw(&mut self.latency_random);
        self.queue.at(at, Event::Arrives { request });
    }

    fn handle(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Arrives { request } => self.arrives(request)?,
            Event::Admitted { request, engine } => self.admitted(request, engine)?,
            Event::StepEnds { engine } => self.step_ends(engine),
            Event::Published { engine, events } => {
                self.router.caches.published(engine, self.now, &events);
            }
            Event::Scrape => self.scraped(),
            Event::Leaves { engine } => self.router.set_present(self.now, engine, false),
            Event::Returns { engine } => self.returns(engine),
        }
        Ok(())
    }

    /// The gateway applies its limit after the router has decided.
    fn arrives(&mut self, number: usize) -> Result<()> {
        let routable = self.routable(number);
        let prompt_tokens = saturating_u32(routable.prompt.len());
        self.router.pickers_at(self.now);

        let began = Instant::now();
        let chosen = self.router.route(self.now, routable)?;
        self.samples.decision(began.elapsed());

        let limit = self.options.in_flight_limit;
        if limit.is_some_and(|limit| self.in_flight >= limit) {
            self.requests[number].refused = true;
            self.ended(number);
            return Ok(());
        }

        self.in_flight += 1;
        let request = &mut self.requests[number];
        request.engine = chosen.engine;
        request.prompt_tokens = prompt_tokens;
        request.predicted = chosen.predicted;

        let admission = Duration::from_secs_f64(ADMISSION * f64::from(prompt_tokens));
        let admitted = Event::Admitted {
            request: number,
            engine: chosen.prefill.unwrap_or(chosen.engine),
        };
        self.queue.at(self.now + admission, admitted);
        Ok(())
    }

    fn prompt(&self, number: usize) -> Vec<u32> {
        let request = self.base + number as u64;
        let workload = &self.options.workload;
        workload.prompt(self.requests[number].user, request)
    }

    fn routable(&self, number: usize) -> Routable {
        let (user, request) = (self.requests[number].user, self.base + number as u64);
        Routable {
            number,
            prompt: self.prompt(number),
            conversation: self.options.workload.conversation(user, request),
            adapter: self.adapter(number).map(|adapter| adapter.name),
        }
    }

    fn admitted(&mut self, number: usize, engine: usize) -> Result<()> {
        let id = self.base + number as u64;
        let mut reply = self.options.workload.reply(id);
        if self.router.is_prefill(engine) {
            reply.truncate(1);
        }
        let submission = Submission {
            id,
            prompt: self.prompt(number),
            reply,
            extras: Extras {
                lora: self.adapter(number),
                salt: None,
            },
            transferred_tokens: 0,
        };
        self.engines[engine].submit(self.now, submission)?;
        if self.router.strategy == Strategy::Bound {
            self.answer_alone(engine);
        } else {
            self.step(engine);
        }
        Ok(())
    }

    fn adapter(&self, number: usize) -> Option<Lora> {
        let workload = &self.options.workload;
        let customer = self.requests[number].user / workload.users;
        let id = 1 + customer.checked_rem(workload.adapters)?;
        Some(Lora {
            id,
            name: adapter_name(id),
            path: String::new(),
        })
    }

    /// Answers one request as if the others took no time.
    fn answer_alone(&mut self, engine: usize) {
        let admitted = self.now;
        while let Some(outcome) = self.engines[engine].step(self.now) {
            self.now += outcome.duration;
            for token in outcome.tokens {
                self.token(engine, token);
            }
        }
        self.now = admitted;
    }

    fn step(&mut self, engine: usize) {
        if self.steps[engine].is_some() {
            return;
        }
        let Some(mut outcome) = self.engines[engine].step(self.now) else {
            self.note_load(engine, self.engines[engine].load());
            return;
        };
        // vLLM 0.10 publishes a step's events when the step is scheduled.
        let events = std::mem::take(&mut outcome.events);
        if self.router.strategy.is_precise() && !events.is_empty() {
            let at = self.now + self.options.event_delay;
            self.queue.at(at, Event::Published { engine, events });
        }
        let end = self.now + outcome.duration;
        self.queue.at(end, Event::StepEnds { engine });
        self.steps[engine] = Some(outcome);
    }

    fn step_ends(&mut self, engine: usize) {
        let outcome = self.steps[engine].take().expect("it was in a step");
        self.note_load(engine, outcome.load);
        for token in outcome.tokens {
            self.token(engine, token);
        }
        self.step(engine);
    }

    fn token(&mut self, engine: usize, token: Generated) {
        let number = usize::try_from(token.id - self.base).expect("a request of this stage");
        let request = &mut self.requests[number];
        let metrics = &mut self.metrics[engine];
        if let Some(first) = token.first {
            request.cached = saturating_u32(first.cached_tokens);
            request.prefill = first.prefill;
            metrics.prompts += 1;
        }

        // An engine reports transferred tokens as cached.
        let is_prefill = self.router.is_prefill(engine);
        let reported = if self.options.prefill_engines > 0 && !is_prefill {
            request.prompt_tokens
        } else {
            request.cached
        };
        if token.last {
            metrics.count_reply(
                request.prefill.as_secs_f64(),
                request.prompt_tokens,
                reported,
            );
        }
        if is_prefill {
            return self.prefilled(number);
        }

        if token.first.is_some() {
            request.first = Some(self.now);
            if let Some(pickers) = self.router.pickers_at(self.now) {
                pickers.first_token(number, reported);
            }
        } else {
            let gap = self.now - request.last;
            self.samples.gap(gap);
            metrics.tokens += 1;
            metrics.token_seconds += gap.as_secs_f64();
        }

        request.last = self.now;
        request.generated += 1;
        if token.last {
            self.in_flight -= 1;
            self.ended(number);
        }
    }

    /// The engine that answers fetches the prompt's KV cache.
    fn prefilled(&mut self, number: usize) {
        let request = &self.requests[number];
        let transfer = Duration::from_secs_f64(TRANSFER * f64::from(request.prompt_tokens));
        let admitted = Event::Admitted {
            request: number,
            engine: request.engine,
        };
        self.queue.at(self.now + transfer, admitted);
    }

    fn ended(&mut self, number: usize) {
        let request = &self.requests[number];
        match self.router.pickers_at(self.now) {
            Some(pickers) if request.refused => pickers.abandon(number),
            Some(pickers) => pickers.last_token(number, request.generated),
            None => {}
        }

        self.open -= 1;
        let workload = &self.options.workload;
        let next = number + 1;
        let follows = workload.one_by_one || !next.is_multiple_of(workload.turns as usize);
        if follows && next < self.requests.len() {
            self.requests[next].sent = self.now + workload.think;
            self.send(next);
        }
    }

    /// Puts an engine back into the pool, or tries again later if it has not drained.
    fn returns(&mut self, engine: usize) {
        if self.steps[engine].is_none() && self.engines[engine].reset_prefix_cache() {
            self.router.set_present(self.now, engine, true);
        } else {
            let again = Event::Returns { engine };
            self.queue.at(self.now + DRAIN_POLL, again);
        }
    }

    fn scraped(&mut self) {
        for (engine, known) in self.engines.iter().zip(&mut self.adapters) {
            let running = engine.adapters().map(|name| AdapterId::of(name.as_bytes()));
            known.note(self.options.adapter_slots, running, self.now.as_secs_f64());
        }
        self.router.scraped(self.now, &self.metrics, &self.adapters);

        for metrics in &self.metrics {
            self.samples.load(metrics.waiting);
        }
        let next = self.now + self.options.scrape;
        self.queue.at(next, Event::Scrape);
    }

    fn note_load(&mut self, engine: usize, load: Load) {
        let metrics = &mut self.metrics[engine];
        metrics.waiting = saturating_u32(load.waiting);
        metrics.deferred = saturating_u32(load.deferred);
        metrics.running = saturating_u32(load.running);
        metrics.kv_usage = load.kv_usage;
    }

    fn add_to_totals(&mut self) {
        let totals = &mut self.totals;
        for request in &self.requests {
            totals.requests += 1;
            if request.refused {
                totals.refused += 1;
                continue;
            }
            totals.finished += 1;
            totals.output_tokens += u64::from(request.generated);
            totals.mispredicted += u64::from(request.predicted != request.cached);
        }
    }
}

/// One engine with the caches of all.
fn whole_fleet(options: &FleetOptions) -> EngineConfig {
    EngineConfig {
        kv_tokens: options.engines * options.kv_tokens,
        ..options.engine(options.slow_engines)
    }
}

fn saturating_u32(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}
