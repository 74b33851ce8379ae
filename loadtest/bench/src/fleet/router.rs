//! Which engine a request goes to: by the shipped router, or by a simple rule for comparison.

use std::time::Duration;

use anyhow::{Result, bail};
use clap::ValueEnum;
use proto_api::v1;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use router_cost::Adapters;

use crate::fleet::FleetOptions;
use crate::fleet::caches::Caches;
use crate::fleet::metrics::{Metrics, MetricsReader};
use crate::fleet::pickers::{
    Decision, Destination, Index as _, MODEL, Pickers, Prompt, Query, Topology, text_of,
};
use crate::fleet::traces::scaled;
use crate::fleet::workload::adapter_name;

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
    pub(crate) adapter: Option<String>,
}

pub(crate) struct Router<'a> {
    pub(crate) strategy: Strategy,
    options: &'a FleetOptions,
    /// `None` with a simple rule.
    pickers: Option<Pickers>,
    pub(crate) caches: Caches,
    /// By engine, as of the last scrape.
    metrics: Vec<Metrics>,
    readers: Vec<MetricsReader>,
    /// Engines of the pool that answer, in order.
    present: Vec<usize>,
    /// Engines that only compute prompts.
    prefill: Vec<usize>,
    /// By picker: the position of its round robin.
    round_robin: Vec<usize>,
    random: SmallRng,
}

impl<'a> Router<'a> {
    pub(crate) fn new(strategy: Strategy, options: &'a FleetOptions) -> Self {
        let prefill = match strategy {
            Strategy::Bound => 0,
            _ => options.prefill_engines,
        };
        Self {
            strategy,
            options,
            pickers: topology(strategy, options).map(Pickers::start),
            caches: Caches::new(options.engines, options.block_size),
            metrics: vec![Metrics::default(); options.engines],
            readers: vec![MetricsReader::default(); options.engines],
            present: (prefill..options.engines).collect(),
            prefill: (0..prefill).collect(),
            // Each picker begins at another engine.
            round_robin: (0..options.pickers).collect(),
            random: SmallRng::seed_from_u64(options.seed ^ 1),
        }
    }

    /// The shipped router, if it is in use, after it has run until `now`.
    pub(crate) fn pickers_at(&mut self, now: Duration) -> Option<&mut Pickers> {
        let pickers = self.pickers.as_mut()?;
        pickers.advance(now, &mut self.caches);
        Some(pickers)
    }

    pub(crate) fn set_present(&mut self, now: Duration, engine: usize, is_present: bool) {
        self.present.retain(|other| *other != engine);
        if is_present {
            self.present.push(engine);
            self.present.sort_unstable();
        }

        if let Some(pickers) = self.pickers_at(now) {
            pickers.set_present(engine, is_present);
        }
    }

    /// Takes the metrics and the adapters of each engine, and removes expired routes.
    pub(crate) fn scraped(&mut self, now: Duration, metrics: &[Metrics], adapters: &[Adapters]) {
        for engine in self.options.silent_engines..metrics.len() {
            self.metrics[engine] = metrics[engine];
            if let Some(pickers) = &mut self.pickers {
                pickers.advance(now, &mut self.caches);
                let mut sample = self.readers[engine].read(&metrics[engine]);
                sample.adapters = adapters[engine].clone();
                pickers.sampled(engine, sample);
            }
        }

        if self.strategy.is_precise() {
            self.caches.expire(now);
        }
    }

    /// Whether an engine only computes prompts.
    pub(crate) fn is_prefill(&self, engine: usize) -> bool {
        self.prefill.contains(&engine)
    }

    /// The pickers must have run [until `now`](Self::pickers_at).
    pub(crate) fn route(&mut self, now: Duration, request: Routable) -> Result<Destination> {
        let number = request.number;
        self.caches.prompt = request.prompt;
        let Some(pickers) = &mut self.pickers else {
            return Ok(self.route_simply(now, number));
        };

        let text: Vec<_> = self.caches.prompt.iter().copied().map(text_of).collect();
        let prompt = Prompt {
            number,
            model: request.adapter.unwrap_or_else(|| MODEL.to_owned()),
            text: text.into_flattened(),
            conversation: request.conversation ^ self.options.seed.rotate_left(32),
            is_streamed: true,
        };
        pickers.submit(number % self.options.pickers, prompt, &mut self.caches);

        // Beside prefill engines, the others are simulated without a time for prompts.
        let needs_prefill = !self.prefill.is_empty();
        match pickers.next_decision() {
            Some((_, Decision::Send(chosen))) if chosen.prefill.is_some() == needs_prefill => {
                Ok(chosen)
            }
            other => bail!("the router has decided {other:?}; expected is an engine of each role"),
        }
    }

    fn route_simply(&mut self, now: Duration, number: usize) -> Destination {
        self.round_robin[number % self.options.pickers] += 1;

        let mut destination = self.choose(now, number, &self.present.clone());
        if !self.prefill.is_empty() {
            destination.prefill = Some(self.choose(now, number, &self.prefill.clone()).engine);
        }
        destination
    }

    fn choose(&mut self, now: Duration, number: usize, engines: &[usize]) -> Destination {
        let picker = number % self.options.pickers;
        let position = match self.strategy {
            Strategy::Weighted => return self.choose_weighted(now, number, engines),
            Strategy::Random => self.random.random_range(0..engines.len()),
            Strategy::RoundRobin => self.round_robin[picker] % engines.len(),
            _ => 0,
        };
        Destination::engine(engines[position])
    }

    /// The best by `2 x prefix + queue + free KV cache`. It records speculative routes too.
    fn choose_weighted(&mut self, now: Duration, number: usize, engines: &[usize]) -> Destination {
        let query = Query {
            request: number,
            cluster: 0,
            by_text: None,
        };
        let lookup = self.caches.lookup(now, &query);
        let cached_tokens = |engine: usize| lookup.tokens(lookup.held[engine].blocks());

        let each = |of: &dyn Fn(usize) -> f64| Vec::from_iter(engines.iter().copied().map(of));
        let prefix = scaled(each(&|engine| f64::from(cached_tokens(engine))));
        let queue = scaled(each(&|engine| -f64::from(self.metrics[engine].waiting)));
        let free = each(&|engine| 1.0 - self.metrics[engine].kv_usage);
        let score = |position: usize| 2.0 * prefix[position] + queue[position] + free[position];

        let positions = 0..engines.len();
        let highest = positions
            .clone()
            .map(score)
            .fold(f64::NEG_INFINITY, f64::max);
        let best: Vec<_> = positions
            .filter(|position| score(*position) == highest)
            .collect();
        let engine = engines[best[self.random.random_range(0..best.len())]];
        let predicted = cached_tokens(engine);

        let route = v1::RecordRouteRequest {
            kind: v1::RouteKind::Speculative.into(),
            lifetime_ms: self.options.speculation.as_millis() as u32,
            keys: lookup.keys,
            ..Default::default()
        };
        self.caches.record(now, engine, route);
        Destination {
            predicted,
            ..Destination::engine(engine)
        }
    }
}

/// `None` for a strategy that the shipped router does not have.
fn topology(strategy: Strategy, options: &FleetOptions) -> Option<Topology> {
    let strategy = match strategy {
        Strategy::Precise => router_discovery::Strategy::Tracking(Default::default()),
        Strategy::Estimated => router_discovery::Strategy::Estimated(Default::default()),
        Strategy::LoadOnly => router_discovery::Strategy::LoadOnly,
        Strategy::Random | Strategy::RoundRobin | Strategy::Weighted | Strategy::Bound => {
            return None;
        }
    };
    let mut topology = Topology {
        strategy,
        prefill_engines: options.prefill_engines,
        adapters: (1..=options.workload.adapters).map(adapter_name).collect(),
        all_candidates: options.all_candidates,
        ..Topology::new(options.engines, options.pickers, options.seed)
    };

    let settings = &mut topology.settings;
    settings.speculation = options.speculation;
    settings.always_prefill = options.prefill_engines > 0;
    settings.scrape.stale_after += options.scrape;
    Some(topology)
}
