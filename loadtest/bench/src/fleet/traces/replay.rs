//! One replay of a trace: clients, a router and engines in virtual time.

use anyhow::{Result, ensure};
use loadtest_engines::sim::engine::EngineConfig;
use router_cost::Load;

use super::clients::Clients;
use super::engine::{Engine, Metrics, Output, OutputKind};
use super::trace::{Request, Timing, Trace};
use super::transfers::Transfers;
use crate::fleet::live_view::NewsOptions;
use crate::quantiles::Quantiles;

pub(super) const SCRAPE_SECONDS: f64 = 0.2;

/// Requests of one replay of sessions, unless a number is given.
const SESSION_REQUESTS: usize = 6_000;

/// The share of the requests that fill the caches, and are not measured.
pub(super) const WARM_UP: f64 = 0.15;

#[derive(Debug, Clone)]
pub(crate) struct Setup {
    pub(crate) engine: EngineConfig,
    pub(crate) engines: usize,
    /// KVAtlas's pickers, which get the requests in turn. A rival is always a single router.
    pub(crate) pickers: usize,
    pub(crate) news: NewsOptions,
    /// Users if the trace consists of sessions, and otherwise requests per second.
    pub(crate) load: f64,
    /// Longer pauses in a session are cut to this many seconds.
    pub(crate) pause_max: f64,
    /// Only so many requests are sent.
    pub(crate) requests_max: Option<usize>,
    pub(crate) seed: u64,
}

/// Of the requests after the warm-up. Times are in seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Figures {
    pub(crate) ttft_mean: f64,
    pub(crate) ttft_p90: f64,
    pub(crate) ttft_p99: f64,
    /// The mean time between two tokens of a reply.
    pub(crate) itl_mean: f64,
    /// The share of prompt tokens that engines found in their caches.
    pub(crate) hit_rate: f64,
}

/// What every router is told of an engine.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct EngineView {
    /// As of the last scrape.
    pub(crate) load: Load,
    /// Waiting requests and KV usage at this moment, for llm-d, which scrapes every 50 ms.
    pub(crate) current_load: (u32, f64),
    /// Tokens of the arriving prompt that the engine holds or has been sent.
    pub(crate) cached_tokens: u32,
    /// Those of them that are only in its CPU tier.
    pub(crate) offloaded_tokens: u32,
    /// Tokens of the arriving prompt in its CPU tier, which other engines can fetch.
    pub(crate) servable_tokens: u32,
    /// Tokens of the arriving prompt that requests in flight there have too.
    pub(crate) shared_tokens: u32,
    /// Prompt tokens of the requests in flight, with shared blocks counted once.
    pub(crate) distinct_tokens: u32,
}

pub(crate) struct Arrival<'a> {
    pub(crate) now: f64,
    pub(crate) scraped_at: f64,
    /// The request's position in the trace.
    pub(crate) number: usize,
    pub(crate) request: &'a Request,
    pub(crate) engines: &'a [EngineView],
}

pub(crate) trait Router {
    /// The engine that gets the request.
    fn route(&mut self, arrival: &Arrival<'_>) -> usize;

    /// The engine from which the request that was routed last fetches its prefix.
    fn source(&self) -> Option<usize> {
        None
    }

    fn observe(&mut self, engine: usize, output: Output);
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Record {
    pub(super) sent: f64,
    pub(super) first_token: f64,
    pub(super) last_token: f64,
    cached_tokens: u32,
}

/// What is known of an engine outside of it.
struct Member {
    scraped: Metrics,
    /// By block: the requests in flight that have it.
    in_flight: Vec<u32>,
}

impl Setup {
    pub(super) fn requests(&self, trace: &Trace) -> usize {
        let usual = (trace.timing == Timing::Sessions).then_some(SESSION_REQUESTS);
        let limit = self.requests_max.or(usual).unwrap_or(usize::MAX);
        limit.clamp(1, trace.requests.len())
    }

    pub(super) fn validate(&self, trace: &Trace) -> Result<()> {
        for (name, count) in [("engines", self.engines), ("pickers", self.pickers)] {
            let is_sensible = (1..=1_000).contains(&count);
            ensure!(is_sensible, "{name} is {count}; give 1 to 1000");
        }
        self.news.validate()?;
        let load = self.load;
        let is_sensible = (1e-3..=1e6).contains(&load);
        ensure!(is_sensible, "load is {load}; give 0.001 to 1000000");
        let tokens = |request: &Request| request.prompt_tokens + request.reply_tokens;
        let longest = trace.requests.iter().map(tokens).max().unwrap_or(0);
        let needed = (longest.div_ceil(trace.block_tokens) + 1) * trace.block_tokens;
        ensure!(
            self.engine.kv_tokens >= needed as usize,
            "the trace's longest request has {longest} tokens, and an engine's cache {}: give \
             --kv-tokens {needed} or more",
            self.engine.kv_tokens
        );
        Ok(())
    }
}

pub(crate) fn replay(trace: &Trace, setup: &Setup, router: &mut dyn Router) -> Figures {
    let sent = replay_with(trace, setup, router, &mut Transfers::default());
    Figures::of(measured(&sent))
}

/// The requests after the warm-up.
pub(super) fn measured<T>(sent: &[T]) -> &[T] {
    &sent[(sent.len() as f64 * WARM_UP) as usize..]
}

/// Returns the requests in the order in which they were sent.
pub(super) fn replay_with<'a>(
    trace: &'a Trace,
    setup: &Setup,
    router: &mut dyn Router,
    transfers: &mut Transfers,
) -> Vec<(&'a Request, Record)> {
    let engine = |_| Engine::new(&setup.engine, trace);
    let mut engines: Vec<_> = (0..setup.engines).map(engine).collect();
    let tiers = transfers.hardware.map(|it| it.tiers(trace, setup));
    for (engine, tier) in engines.iter_mut().zip(tiers.unwrap_or_default()) {
        engine.tier = Some(tier);
    }
    let member = |_| Member {
        scraped: Metrics::default(),
        in_flight: vec![0; trace.blocks],
    };
    let mut members: Vec<_> = (0..setup.engines).map(member).collect();
    let mut views = vec![EngineView::default(); setup.engines];
    let mut clients = Clients::new(trace, setup);
    let mut records = vec![Record::default(); trace.requests.len()];
    let (mut sent, mut open, mut scraped_at) = (Vec::new(), 0, -SCRAPE_SECONDS);
    while open > 0 || clients.next_at().is_some() {
        let scrape = scraped_at + SCRAPE_SECONDS;
        let arrival = clients.next_at().unwrap_or(f64::INFINITY);
        let now = arrival.min(scrape).min(transfers.next_at());
        for (at, (member, view)) in members.iter_mut().zip(&mut views).enumerate() {
            engines[at].run_until(now);
            while let Some(output) = engines[at].next_output(now) {
                router.observe(at, output);
                let record = &mut records[output.request];
                if let OutputKind::FirstToken { cached_tokens } = output.kind {
                    (record.first_token, record.cached_tokens) = (output.seconds, cached_tokens);
                    continue;
                }
                record.last_token = output.seconds;
                open -= 1;
                let blocks = member.leave(&trace.requests[output.request]);
                view.distinct_tokens -= blocks * trace.block_tokens;
                clients.answered(output.request, output.seconds);
            }
            if now == scrape {
                member.scrape(engines[at].metrics(now), setup, &mut view.load);
                view.load.waiting += transfers.waiting_at(at);
            }
        }
        transfers.advance(now, trace, &mut engines);
        if now == scrape {
            scraped_at = now;
        } else if now == arrival
            && let Some(number) = clients.take()
        {
            let request = &trace.requests[number];
            for ((member, engine), view) in members.iter().zip(&engines).zip(&mut views) {
                member.compare(engine, request, trace.block_tokens, view);
            }
            let at = router.route(&Arrival {
                now,
                scraped_at,
                number,
                request,
                engines: &views,
            });
            views[at].distinct_tokens += members[at].enter(request) * trace.block_tokens;
            match router.source() {
                Some(source) => transfers.begin(now, number, source, at),
                None => engines[at].submit(now, number, request),
            }
            records[number].sent = now;
            sent.push(number);
            open += 1;
        }
    }
    let with_record = |at: usize| (&trace.requests[at], records[at]);
    sent.into_iter().map(with_record).collect()
}

impl Member {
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
        let cached = engine.cached_blocks(request).max(shared);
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

impl Figures {
    pub(super) fn of(measured: &[(&Request, Record)]) -> Self {
        let mut waits = Vec::new();
        let (mut cached, mut prompts, mut decoding, mut gaps) = (0.0, 0.0, 0.0, 0.0);
        for (request, record) in measured {
            waits.push(record.first_token - record.sent);
            cached += f64::from(record.cached_tokens);
            prompts += f64::from(request.prompt_tokens);
            decoding += record.last_token - record.first_token;
            gaps += f64::from(request.reply_tokens - 1);
        }
        let ttft_mean = waits.iter().sum::<f64>() / waits.len() as f64;
        let waits = Quantiles::of(waits);
        Self {
            ttft_mean,
            ttft_p90: waits.at(0.9),
            ttft_p99: waits.at(0.99),
            itl_mean: decoding / gaps.max(1.0),
            hit_rate: cached / prompts,
        }
    }

    pub(super) fn columns(&self) -> [String; 5] {
        [
            format!("{:.3}", self.ttft_mean),
            format!("{:.3}", self.ttft_p90),
            format!("{:.1}", self.ttft_p99),
            format!("{:.1}", self.itl_mean * 1e3),
            format!("{:.1}", self.hit_rate * 100.0),
        ]
    }

    /// The mean of each figure.
    pub(crate) fn mean(runs: &[Self]) -> Self {
        let mean = |of: fn(&Self) -> f64| runs.iter().map(of).sum::<f64>() / runs.len() as f64;
        Self {
            ttft_mean: mean(|run| run.ttft_mean),
            ttft_p90: mean(|run| run.ttft_p90),
            ttft_p99: mean(|run| run.ttft_p99),
            itl_mean: mean(|run| run.itl_mean),
            hit_rate: mean(|run| run.hit_rate),
        }
    }
}
