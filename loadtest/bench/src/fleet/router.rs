//! Which engine a request goes to: the rules of `router/decision`, around the real picker.

use std::time::Duration;

use clap::ValueEnum;
use proto_model::{BlockKey, RouteKind};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use router_picker::{Ask, Candidate, InFlight, Load, Policy, pick, share_of_others};

use crate::fleet::FleetOptions;
use crate::fleet::caches::{CachedBlocks, Caches};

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

/// The state that pickers do not share.
#[derive(Debug)]
struct Picker {
    /// By engine.
    sent: Vec<Outstanding>,
    /// The position of round robin.
    routed: usize,
}

/// What a picker has sent to one engine and not seen finished.
#[derive(Debug, Clone, Default)]
struct Outstanding {
    requests: u32,
    /// Prompt tokens of requests without a first token.
    to_compute: u64,
    /// `requests` at the last scrape.
    at_scrape: u32,
    /// Since when the engine computes the first of those prompts.
    computes_since: Duration,
}

/// A decision.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Chosen {
    pub(crate) engine: usize,
    /// Tokens of the prompt that are thought to be in the engine's cache.
    pub(crate) predicted: u32,
    /// The remaining tokens of the prompt.
    pub(crate) to_compute: u64,
}

pub(crate) struct Router {
    pub(crate) strategy: Strategy,
    policy: Policy,
    block_size: u32,
    speculation: Duration,
    pickers: Vec<Picker>,
    /// The number of engines, from the first on, whose load is never known.
    silent: usize,
    loads: Vec<Option<Load>>,
    /// Engines of the pool that answer, in order.
    present: Vec<usize>,
    /// Engines that only compute prompts.
    prefill: Vec<usize>,
    pub(crate) caches: Caches,
    random: SmallRng,
}

impl Router {
    pub(crate) fn new(strategy: Strategy, options: &FleetOptions) -> Self {
        // Each picker begins its round robin at another engine.
        let picker = |number| Picker {
            sent: vec![Outstanding::default(); options.engines],
            routed: number,
        };
        let prefill = match strategy {
            Strategy::Bound => 0,
            _ => options.prefill_engines,
        };
        Self {
            strategy,
            policy: Policy::default(),
            block_size: options.block_size,
            speculation: options.speculation,
            pickers: (0..options.pickers).map(picker).collect(),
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
        for sent in self.pickers.iter_mut().flat_map(|picker| &mut picker.sent) {
            sent.at_scrape = sent.requests;
        }
        if self.strategy.is_precise() {
            self.caches.expire(now);
        }
    }

    pub(crate) fn first_token(
        &mut self,
        now: Duration,
        request: usize,
        engine: usize,
        to_compute: u64,
    ) {
        let sent = &mut self.picker_of(request).sent[engine];
        sent.to_compute -= to_compute;
        sent.computes_since = now;
    }

    pub(crate) fn finished(&mut self, request: usize, engine: usize) {
        self.picker_of(request).sent[engine].requests -= 1;
    }

    fn picker_of(&mut self, request: usize) -> &mut Picker {
        let pickers = self.pickers.len();
        &mut self.pickers[request % pickers]
    }

    /// Whether an engine only computes prompts.
    pub(crate) fn is_prefill(&self, engine: usize) -> bool {
        self.prefill.contains(&engine)
    }

    /// The engine that computes the prompt. Without prefill engines it also answers.
    pub(crate) fn route_prompt(&mut self, now: Duration, request: usize, prompt: &[u32]) -> Chosen {
        if self.prefill.is_empty() {
            return self.route(now, request, prompt);
        }
        std::mem::swap(&mut self.present, &mut self.prefill);
        let chosen = self.route(now, request, prompt);
        std::mem::swap(&mut self.present, &mut self.prefill);
        chosen
    }

    /// The engine that answers.
    pub(crate) fn route(&mut self, now: Duration, request: usize, prompt: &[u32]) -> Chosen {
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
        let engine = self.choose(now, request, &reusable, prompt.len());
        let (predicted, _) = reusable[engine];
        let to_compute = (prompt.len() as u64).saturating_sub(u64::from(predicted));
        self.count_in_flight(now, request, engine, to_compute);
        self.record(now, engine, held[engine], keys);
        Chosen {
            engine,
            predicted,
            to_compute,
        }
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

    fn choose(
        &mut self,
        now: Duration,
        request: usize,
        reusable: &[(u32, f64)],
        prompt_tokens: usize,
    ) -> usize {
        let seed = self.random.random();
        let present = self.present.len();
        let at = match self.strategy {
            Strategy::Bound => 0,
            Strategy::Random => self.random.random_range(0..present),
            Strategy::RoundRobin => {
                let picker = self.picker_of(request);
                picker.routed += 1;
                picker.routed % present
            }
            Strategy::Weighted => self.weighted(reusable),
            Strategy::Precise | Strategy::Estimated | Strategy::LoadOnly => {
                let sent = &self.pickers[request % self.pickers.len()].sent;
                let candidate = |engine: &usize| Candidate {
                    load: self.loads[*engine],
                    in_flight: sent[*engine].in_flight(now),
                    reusable_tokens: reusable[*engine].0,
                    prefix: reusable[*engine].1,
                };
                let candidates: Vec<_> = self.present.iter().map(candidate).collect();
                let ask = Ask {
                    prompt_tokens: u32::try_from(prompt_tokens).unwrap_or(u32::MAX),
                    priority: 0,
                    seed,
                    choices: 1,
                    others: share_of_others(&candidates),
                };
                let picked = pick(&self.policy, &ask, &candidates);
                picked
                    .expect("there are engines, and nothing is shed")
                    .ranked[0]
            }
        };
        self.present[at]
    }

    /// The best by `2 x prefix + queue + free KV cache`.
    fn weighted(&mut self, reusable: &[(u32, f64)]) -> usize {
        let load = |engine: &usize| self.loads[*engine].unwrap_or_default();
        let engines = || self.present.iter();
        let prefix = normalize(engines().map(|engine| f64::from(reusable[*engine].0)));
        let queue = normalize(engines().map(|engine| -f64::from(load(engine).waiting)));
        let free = engines().map(|engine| 1.0 - load(engine).kv_usage);
        let parts = prefix.iter().zip(&queue).zip(free);
        let scores: Vec<_> = parts.map(|((p, q), free)| 2.0 * p + q + free).collect();
        let best = scores.iter().copied().fold(f64::NEG_INFINITY, f64::max);
        let best: Vec<_> = (0..scores.len()).filter(|at| scores[*at] == best).collect();
        best[self.random.random_range(0..best.len())]
    }

    fn count_in_flight(&mut self, now: Duration, request: usize, engine: usize, to_compute: u64) {
        let sent = &mut self.picker_of(request).sent[engine];
        if sent.to_compute == 0 {
            sent.computes_since = now;
        }
        sent.requests += 1;
        sent.to_compute += to_compute;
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

impl Outstanding {
    fn in_flight(&self, now: Duration) -> InFlight {
        InFlight {
            requests: self.requests,
            prefill_tokens: self.to_compute,
            at_scrape: self.at_scrape,
            prefill_time: now - self.computes_since,
        }
    }
}

/// Scales values to the range from 0 to 1; 1 for all if they are equal.
fn normalize(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let values: Vec<_> = values.collect();
    let least = values.iter().copied().fold(f64::INFINITY, f64::min);
    let most = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    let range = most - least;
    let share = |value| match range > 0.0 {
        true => (value - least) / range,
        false => 1.0,
    };
    values.into_iter().map(share).collect()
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
