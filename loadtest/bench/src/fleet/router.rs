//! Which engine a request goes to: the rules of `router/decision`, around the real picker.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use proto_model::{BlockKey, RouteKind};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use router_cost::{
    AdapterId, Adapters, Candidate, Load, Placement, Policy, PrefillEnd, SentRequest,
};

use crate::fleet::FleetOptions;
use crate::fleet::caches::{CachedBlocks, Caches};
use crate::fleet::live_view::{LiveView, NewsOptions, RequestId};
use crate::fleet::shortlist::{pick_among, shortlist};
use crate::fleet::traces::scaled;

/// Estimated routing's defaults, as `router/discovery` has them.
const BLOCK_BYTES: u32 = 64;
const MAX_BLOCKS: usize = 4_096;
const THRESHOLD: f64 = 0.5;
/// Blocks remembered per endpoint.
const ESTIMATED_CAPACITY: u32 = 31_250;

/// Large enough that the TTL, not the capacity, limits an endpoint's speculative keys.
const SPECULATIVE_CAPACITY: u32 = 1 << 20;

/// A way of routing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Strategy {
    /// By KV events and speculative routes.
    Precise,
    /// By recorded routes only.
    Estimated,
    /// By load alone.
    LoadOnly,
    /// By chance.
    Random,
    /// One after the other.
    RoundRobin,
    /// Scores of prefix, KV cache and queue, weighted as in llm-d's guide.
    Weighted,
    /// Every request alone on an engine that holds whatever the fleet has computed: no way
    /// of routing is better.
    Bound,
}

impl Strategy {
    /// Those of the published report.
    pub const PUBLISHED: [Self; 4] = [Self::Precise, Self::Estimated, Self::LoadOnly, Self::Random];

    /// Whether the strategy uses engines' events.
    pub(crate) fn is_precise(self) -> bool {
        matches!(self, Self::Precise | Self::Weighted)
    }

    /// Output tokens per second, mean and P90 of TTFT, ITL and queue length in the published report
    /// (workload "X-70R-6kSys", 8 pods of Qwen3-32B). Its client counted the blank line after each
    /// token as a token, so its ITL is doubled here.
    pub(crate) fn published(self) -> Option<[&'static str; 5]> {
        match self {
            Self::Precise => Some(["8730", "0.298", "0.542", "51", "0.1"]),
            Self::Estimated => Some(["6944", "13.316", "31.083", "49", "8.1"]),
            Self::LoadOnly => Some(["4266", "46.987", "94.865", "49", "28.9"]),
            Self::Random => Some(["4429", "45.281", "92.551", "49", "27.3"]),
            Self::RoundRobin | Self::Weighted | Self::Bound => None,
        }
    }
}

impl std::fmt::Display for Strategy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let value = self.to_possible_value().expect("no variant is skipped");
        f.write_str(value.get_name())
    }
}

/// A request that arrives at the router.
pub(crate) struct Routable {
    /// Unique among the requests in flight.
    pub(crate) number: usize,
    pub(crate) prompt: Vec<u32>,
    pub(crate) conversation: u64,
    pub(crate) adapter: Option<AdapterId>,
}

/// A decision.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Chosen {
    pub(crate) engine: usize,
    /// Tokens of the prompt that are thought to be in the engine's cache.
    pub(crate) predicted: u32,
}

pub(crate) struct Router {
    pub(crate) strategy: Strategy,
    policy: Policy,
    all_candidates: bool,
    block_size: u32,
    speculation: Duration,
    view: LiveView,
    /// By picker: the position of its round robin.
    round_robin: Vec<usize>,
    /// By request in flight.
    ids: HashMap<usize, RequestId>,
    /// The moment at which virtual time begins.
    start: Instant,
    scraped_at: Duration,
    /// The number of engines, from the first on, whose load is never known.
    silent: usize,
    loads: Vec<Option<Load>>,
    /// By engine, as of the last scrape.
    pub(crate) adapters: Vec<Adapters>,
    /// Engines of the pool that answer, in order.
    present: Vec<usize>,
    /// Engines that only compute prompts.
    prefill: Vec<usize>,
    pub(crate) caches: Caches,
    random: SmallRng,
}

impl Router {
    pub(crate) fn new(strategy: Strategy, options: &FleetOptions) -> Self {
        let start = Instant::now();
        let prefill = match strategy {
            Strategy::Bound => 0,
            _ => options.prefill_engines,
        };
        Self {
            strategy,
            policy: Policy::default(),
            all_candidates: options.all_candidates,
            block_size: options.block_size,
            speculation: options.speculation,
            view: LiveView::new(options.pickers, NewsOptions::default(), options.seed, start),
            // Each picker begins at another engine.
            round_robin: (0..options.pickers).collect(),
            ids: HashMap::new(),
            start,
            scraped_at: Duration::ZERO,
            adapters: vec![Adapters::default(); options.engines],
            silent: options.silent_engines,
            loads: vec![None; options.engines],
            present: (prefill..options.engines).collect(),
            prefill: (0..prefill).collect(),
            caches: Caches::new(options.engines, options.block_size),
            random: SmallRng::seed_from_u64(options.seed ^ 1),
        }
    }

    pub(crate) fn set_present(&mut self, engine: usize, is_present: bool) {
        self.present.retain(|at| *at != engine);
        if is_present {
            self.present.push(engine);
            self.present.sort_unstable();
        }
    }

    /// Takes the loads of a scrape, and removes expired routes.
    pub(crate) fn scraped(&mut self, now: Duration, loads: &[Load]) {
        for (known, load) in self.loads.iter_mut().zip(loads).skip(self.silent) {
            *known = Some(*load);
        }
        self.scraped_at = now;
        if self.strategy.is_precise() {
            self.caches.expire(now);
        }
    }

    pub(crate) fn first_token(&mut self, now: Duration, request: usize) {
        self.view
            .end_prefill(self.ids[&request], PrefillEnd::FirstToken, self.start + now);
    }

    pub(crate) fn finished(&mut self, now: Duration, request: usize) {
        let id = self.ids.remove(&request).expect("the request was routed");
        self.view.end(id, self.start + now);
    }

    fn picker_of(&self, request: &Routable) -> usize {
        request.number % self.view.pickers()
    }

    /// Whether an engine only computes prompts.
    pub(crate) fn is_prefill(&self, engine: usize) -> bool {
        self.prefill.contains(&engine)
    }

    /// The engine that computes the prompt. Without prefill engines it also answers.
    pub(crate) fn route_prompt(&mut self, now: Duration, request: &Routable) -> Chosen {
        if self.prefill.is_empty() {
            return self.route(now, request);
        }
        std::mem::swap(&mut self.present, &mut self.prefill);
        let chosen = self.route(now, request);
        std::mem::swap(&mut self.present, &mut self.prefill);
        chosen
    }

    /// The engine that answers.
    pub(crate) fn route(&mut self, now: Duration, request: &Routable) -> Chosen {
        let prompt = &request.prompt[..];
        let keys = match self.strategy {
            Strategy::Estimated => Caches::text_keys(prompt, BLOCK_BYTES, MAX_BLOCKS),
            Strategy::Precise | Strategy::Weighted => self.caches.token_keys(prompt),
            _ => Vec::new(),
        };
        let held = self.caches.held(&keys);
        let reusable = match self.strategy {
            Strategy::Estimated => estimated(&held, keys.len(), prompt.len()),
            _ => self.confirmed(&held, prompt.len()),
        };
        let candidates = self.candidates(now, request, &reusable);
        let at = self.choose(request, &candidates);
        let engine = self.present[at];
        let sent = SentRequest {
            conversation: Some(request.conversation),
            adapter: request.adapter,
            is_streamed: true,
            prompt_tokens: prompt.len() as u32,
            ..SentRequest::default()
        };
        let sent = sent.to(at, &candidates, u64::from);
        let picker = self.picker_of(request);
        let id = self.view.send(picker, engine, sent, self.start + now);
        self.ids.insert(request.number, id);
        self.record(now, engine, held[engine], keys);
        Chosen {
            engine,
            predicted: sent.cached_tokens,
        }
    }

    /// One for each engine that is present.
    fn candidates(
        &mut self,
        now: Duration,
        request: &Routable,
        reusable: &[(u32, f64)],
    ) -> Vec<Candidate> {
        let (now, sampled_at) = (self.start + now, self.start + self.scraped_at);
        let picker = self.picker_of(request);
        let ledger = self.view.ledger(picker, now);
        let candidate = |engine: &usize| {
            let placement = Placement::whole(*engine);
            let load = self.loads[*engine];
            ledger.resume(
                placement,
                request.conversation,
                request.prompt.len() as u32,
                now,
            );

            let reported = &self.adapters[*engine];
            let adapter = request
                .adapter
                .map(|adapter| ledger.adapter(placement, adapter, reported));
            Candidate {
                load,
                in_flight: ledger.in_flight(placement, load.map(|_| sampled_at), now),
                reusable_tokens: reusable[*engine].0,
                prefix: reusable[*engine].1,
                adapter: adapter.unwrap_or_default(),
                ..Candidate::default()
            }
        };
        self.present.iter().map(candidate).collect()
    }

    /// Reusable tokens, and the share of the prompt that they are, by engine. An engine
    /// computes at least the last token.
    fn confirmed(&self, held: &[CachedBlocks], prompt_tokens: usize) -> Vec<(u32, f64)> {
        let prompt = u32::try_from(prompt_tokens).unwrap_or(u32::MAX);
        let usable = prompt.saturating_sub(1) / self.block_size;
        let of = |held: &CachedBlocks| {
            let blocks = held.confirmed.max(held.speculative).min(usable);
            let tokens = blocks * self.block_size;
            (tokens, f64::from(tokens) / f64::from(prompt.max(1)))
        };
        held.iter().map(of).collect()
    }

    /// A position in `candidates`.
    fn choose(&mut self, request: &Routable, candidates: &[Candidate]) -> usize {
        let seed: u64 = self.random.random();
        let present = self.present.len();
        match self.strategy {
            Strategy::Bound => 0,
            Strategy::Random => self.random.random_range(0..present),
            Strategy::RoundRobin => {
                let picker = self.picker_of(request);
                self.round_robin[picker] += 1;
                self.round_robin[picker] % present
            }
            Strategy::Weighted => self.weighted(candidates),
            Strategy::Precise | Strategy::Estimated | Strategy::LoadOnly => {
                let listed = match self.all_candidates {
                    true => (0..present).collect(),
                    false => shortlist(&self.policy, candidates, !seed),
                };
                pick_among(
                    &self.policy,
                    (request.prompt.len() as u32, seed),
                    candidates,
                    listed,
                )
            }
        }
    }

    /// The best by `2 x prefix + queue + free KV cache`.
    fn weighted(&mut self, candidates: &[Candidate]) -> usize {
        let load = |engine: &Candidate| engine.load.unwrap_or_default();
        let engines = || candidates.iter();
        let prefix = scaled(
            engines()
                .map(|engine| f64::from(engine.reusable_tokens))
                .collect(),
        );
        let queue = scaled(
            engines()
                .map(|engine| -f64::from(load(engine).waiting))
                .collect(),
        );
        let free = engines().map(|engine| 1.0 - load(engine).kv_usage);
        let parts = prefix.iter().zip(&queue).zip(free);
        let scores: Vec<_> = parts.map(|((p, q), free)| 2.0 * p + q + free).collect();
        let best = scores.iter().copied().fold(f64::NEG_INFINITY, f64::max);
        let best: Vec<_> = (0..scores.len()).filter(|at| scores[*at] == best).collect();
        best[self.random.random_range(0..best.len())]
    }

    fn record(&mut self, now: Duration, engine: usize, held: CachedBlocks, keys: Vec<BlockKey>) {
        let (kind, expires, capacity) = match self.strategy {
            Strategy::Estimated => (RouteKind::Estimated, None, ESTIMATED_CAPACITY),
            Strategy::Precise | Strategy::Weighted => {
                let known = held.confirmed as usize >= keys.len() && held.speculative == 0;
                if known || self.speculation.is_zero() {
                    return;
                }
                let expires = Some(now + self.speculation);
                (RouteKind::Speculative, expires, SPECULATIVE_CAPACITY)
            }
            _ => return,
        };
        self.caches
            .routed(engine, now, kind, expires, capacity, keys);
    }
}

/// As [`Router::confirmed`]. Nothing counts unless an engine has more than half of the
/// prompt's blocks.
fn estimated(held: &[CachedBlocks], blocks: usize, prompt_tokens: usize) -> Vec<(u32, f64)> {
    let share = |held: &CachedBlocks| f64::from(held.estimated) / blocks.max(1) as f64;
    let best = held.iter().map(share).fold(0.0, f64::max);
    let of = |held: &CachedBlocks| {
        let share = if best > THRESHOLD { share(held) } else { 0.0 };
        // Within the prompt's tokens, so within 32 bits.
        ((share * prompt_tokens as f64) as u32, share)
    };
    held.iter().map(of).collect()
}
