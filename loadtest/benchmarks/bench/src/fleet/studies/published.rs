//! The benchmark that llm-d has published, beside its published figures. It calibrates the simulator.
//!
//! Eight engines serve 150 customers, each with a context of its own and five users who repeat one question
//! each. The rate rises in stages. Each stage goes through the users in the same order.

use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rayon::prelude::*;

use crate::Report;
use crate::fleet::engines::models::EngineModel;
use crate::fleet::engines::transfers::Transfers;
use crate::fleet::replay::Replay;
use crate::fleet::replay::setup::ReplaySetup;
use crate::fleet::results::compare::KvatlasVariant;
use crate::fleet::results::figures::{Figures, ReplayedRequestResult};
use crate::fleet::routers::rivals::{RivalRouter, RivalRoutingPolicy};
use crate::fleet::routers::router::Router;
use crate::fleet::routers::shipped::ShippedRouter;
use crate::fleet::traffic::generator::log_normal;
use crate::fleet::traffic::trace::{ArrivalTiming, Request, Trace, TraceBuilder, hash_of};

pub(super) const NAME: &str = "llm-d's benchmark";

const SEED: u64 = 42;
const ENGINES: usize = 8;
const CUSTOMERS: u64 = 150;
const USERS_OF_CUSTOMER: u64 = 5;
const BLOCK_TOKENS: u32 = 64;
const CONTEXT_TOKENS: u32 = 6_000;
const QUESTION_TOKENS: u32 = 1_200;
const REPLY_TOKENS: u32 = 1_000;

/// Requests per second, and seconds. The first stage fills the caches, and is not measured.
const STAGES: [(usize, usize); 17] = [
    (15, 50),
    (3, 20),
    (10, 20),
    (15, 20),
    (20, 38),
    (22, 34),
    (25, 30),
    (30, 25),
    (35, 21),
    (40, 38),
    (43, 36),
    (46, 33),
    (49, 30),
    (52, 29),
    (55, 27),
    (57, 26),
    (60, 25),
];

/// A stage begins when the last has ended, which takes less than this with any policy.
const PAUSE_SECONDS: f64 = 240.0;

/// Envoy's default limit.
const REQUESTS_UNDER_WAY_MAX: usize = 1_024;

/// The time that a first token spends outside of the engines: a fixed part, and the median and the spread
/// of a log-normal part. They are fitted to the published times with KV events at 3 to 15 requests/s.
const CLIENT_LATENCY: (f64, f64, f64) = (0.018, 0.1165, 0.9326);

const COLUMNS: [&str; 7] = [
    "routing",
    "seed",
    "output tok/s",
    "TTFT mean s",
    "P90 s",
    "ITL ms",
    "hits %",
];

#[derive(Debug, Clone, Copy)]
enum RoutingVariant {
    Events,
    Changed(KvatlasVariant),
    Random,
}

/// Each routing with llm-d's own output tokens per second, mean and P90 of TTFT, and ITL (workload
/// "X-70R-6kSys"). Its client counted the blank line after each token as a token, so its ITL is doubled.
const ROUTINGS: [(RoutingVariant, [&str; 4]); 4] = [
    (RoutingVariant::Events, ["8730", "0.298", "0.542", "51"]),
    (
        RoutingVariant::Changed(KvatlasVariant::NoEvents),
        ["6944", "13.316", "31.083", "49"],
    ),
    (
        RoutingVariant::Changed(KvatlasVariant::ByLoad),
        ["4266", "46.987", "94.865", "49"],
    ),
    (RoutingVariant::Random, ["4429", "45.281", "92.551", "49"]),
];

pub(crate) fn run(seeds: &[u64]) -> Report {
    let seeds = if seeds.is_empty() { &[SEED] } else { seeds };
    let mut report = Report::new(format!("{NAME}, simulated and as published"), &COLUMNS);

    for (routing, published) in ROUTINGS {
        let runs: Vec<_> = seeds.par_iter().map(|seed| routing.run(*seed)).collect();
        for (seed, cells) in seeds.iter().zip(runs) {
            report.row(
                [routing.name().to_owned(), seed.to_string()]
                    .into_iter()
                    .chain(cells),
            );
        }

        let cells = [routing.name(), "published"].into_iter().chain(published);
        report.row(cells.chain([""]).map(str::to_owned));
    }
    report
}

/// The benchmark's requests and its fleet. `seed` draws the order of the users and the arrivals.
pub(super) fn traffic(seed: u64) -> (Trace, ReplaySetup) {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut users: Vec<u64> = (0..CUSTOMERS * USERS_OF_CUSTOMER).collect();
    users.shuffle(&mut random);

    let mut builder = TraceBuilder::new(BLOCK_TOKENS);
    let mut now = 0.0;
    for (rate, seconds) in STAGES {
        now += PAUSE_SECONDS;
        for user in users.iter().cycle().take(rate * seconds) {
            now -= (1.0 - random.random::<f64>()).ln() / rate as f64;
            let request = Request {
                seconds: now,
                prompt_tokens: CONTEXT_TOKENS + QUESTION_TOKENS,
                reply_tokens: REPLY_TOKENS,
                conversation: *user,
                ..Request::default()
            };
            let content = |block| match block < CONTEXT_TOKENS / BLOCK_TOKENS {
                true => hash_of(("customer", user / USERS_OF_CUSTOMER)),
                false => *user,
            };
            builder.add(request, (0..).map(content));
        }
    }

    // Each replay draws the moments within a second anew. At this load, the times are not stretched.
    let tick_seconds = 1.0;
    let trace = builder.finish(ArrivalTiming::Timestamps { tick_seconds });
    let span = now - trace.requests[0].seconds + tick_seconds;
    let load = trace.requests.len() as f64 / span;

    let mut setup = ReplaySetup::new(EngineModel::Base.config(), ENGINES, load);
    add_proxy(&mut setup);
    (trace, setup)
}

/// The benchmark's proxy refuses requests beyond its limit, and the clients do not try again.
pub(super) fn add_proxy(setup: &mut ReplaySetup) {
    setup.conditions.requests_under_way_max = REQUESTS_UNDER_WAY_MAX;
    setup.clients.retries = Some(0);
}

impl RoutingVariant {
    fn name(self) -> &'static str {
        match self {
            Self::Events => "KV events",
            Self::Changed(variant) => variant.name(),
            Self::Random => RivalRoutingPolicy::Random.name(),
        }
    }

    fn run(self, seed: u64) -> [String; 5] {
        let (trace, setup) = traffic(seed);
        let mut setup = setup.with_seed(seed);
        if let Self::Changed(variant) = self {
            setup = variant.apply(&setup).unwrap_or(setup);
        }

        let mut router: Box<dyn Router<'_>> = match self {
            Self::Random => Box::new(RivalRouter::new(RivalRoutingPolicy::Random, &trace, &setup)),
            _ => Box::new(ShippedRouter::new(&trace, &setup)),
        };
        let mut replay = Replay::new(&trace, &setup, Transfers::default());
        replay.run_until(f64::INFINITY, &mut *router);

        let mut records = replay.records();
        let mut random = SmallRng::seed_from_u64(seed);
        let (fixed, median, spread) = CLIENT_LATENCY;
        for (_, record) in &mut records {
            record.sent -= fixed + log_normal(median, spread, &mut random);
        }
        as_published(&records)
    }
}

/// The published throughput is the plain mean of the stages. The other figures weigh each stage by its
/// answers.
fn as_published(mut records: &[(&Request, ReplayedRequestResult)]) -> [String; 5] {
    let mut throughput = 0.0;
    let mut stages = Vec::new();
    for (number, (rate, seconds)) in STAGES.into_iter().enumerate() {
        let stage;
        (stage, records) = records.split_at(rate * seconds);
        if number == 0 {
            continue;
        }

        let answers = stage.iter().filter(|(_, record)| !record.is_unanswered);
        let count = answers.clone().count() as f64;
        let end = answers
            .map(|(_, record)| record.last_token)
            .fold(0.0, f64::max);
        throughput += count * f64::from(REPLY_TOKENS) / (end - stage[0].1.sent);
        stages.push((count, Figures::of_part(stage, stage, None)));
    }

    let answers: f64 = stages.iter().map(|(count, _)| count).sum();
    let weighted = |of: fn(&Figures) -> f64| {
        let parts = stages.iter().map(|(count, figures)| count * of(figures));
        parts.sum::<f64>() / answers
    };
    [
        format!("{:.0}", throughput / stages.len() as f64),
        format!("{:.3}", weighted(|figures| figures.ttft_mean)),
        format!("{:.3}", weighted(|figures| figures.ttft_p90)),
        format!("{:.1}", weighted(|figures| figures.itl_mean) * 1e3),
        format!("{:.1}", weighted(|figures| figures.hit_rate) * 100.0),
    ]
}
