//! Measures how the index recovers from missed KV events. Two gateways join engines with warm caches,
//! which then lose messages. The index must converge on the caches (I21), and the hit rate must never
//! be lower than without events.
//!
//! The same chats and agents go to three fleets: one without events, one with vLLM's default hashes, and
//! one with random seeds, whose blocks cannot be linked.

mod fleet;
mod traffic;

use std::path::Path;

use anyhow::{Result, ensure};
use simulator::Faults;

use self::fleet::{KvEventsMode, WarmFleet};
use self::traffic::{ServedTurn, Traffic};
use crate::Report;

const PHASES: [&str; 4] = ["late start", "1 % lost", "outages", "two turnovers"];
const OUTAGES: usize = 3;

/// Requests in flight, except while predictions are compared.
const CONCURRENCY: usize = 16;

/// Many times what two turnovers of evenly used caches take.
const LEARNING_REQUESTS_MAX: usize = 20_000;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Requests in each phase with a fault. Half as many predictions are compared at the end.
    #[arg(long, default_value_t = 1_200, value_parser = clap::value_parser!(u32).range(100..))]
    requests: u32,
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

struct HitRatesAndAccuracy {
    /// In the order of [`PHASES`].
    hits: [HitRate; 4],
    exact_decisions_percent: f64,
    exact_scores_percent: f64,
    /// Listed blocks over a cache's blocks, at the engine with the most.
    listed: f64,
    trust: String,
}

/// In percent of the prompts' tokens.
struct HitRate {
    mean: f64,
    standard_error: f64,
}

pub(crate) async fn run(args: &Args, kvatlas: &Path) -> Result<Vec<Report>> {
    let columns = ["engines", "phase", "hits %", "without events %", "noise"];
    let mut hits = Report::new("Hits of warm engines behind two gateways", &columns);
    hits.note("The noise is two standard errors of the difference, in percentage points.");
    let columns = [
        "engines",
        "exact decisions %",
        "exact scores %",
        "listed / cache",
        "trust",
    ];
    let mut index = Report::new("Two turnovers of every cache after the last loss", &columns);

    let baseline = Box::pin(play(args, kvatlas, KvEventsMode::Off)).await?;
    for (name, events) in [
        ("default hashes", KvEventsMode::DefaultHashes),
        ("random seeds", KvEventsMode::RandomSeeds),
    ] {
        let outcome = Box::pin(play(args, kvatlas, events)).await?;

        for ((phase, with), without) in PHASES.into_iter().zip(&outcome.hits).zip(&baseline.hits) {
            let noise = 2.0 * with.standard_error.hypot(without.standard_error);
            let figures = [with.mean, without.mean, noise].map(|figure| format!("{figure:.1}"));
            hits.row([name, phase].map(str::to_owned).into_iter().chain(figures));
            hits.check(with.mean >= without.mean - noise, || {
                format!("{name}, {phase}: fewer hits than without events")
            });
        }

        let exact = outcome
            .exact_decisions_percent
            .min(outcome.exact_scores_percent);
        index.check(events == KvEventsMode::RandomSeeds || exact >= 99.0, || {
            format!("{name}: fewer than 99 % of the predictions are exact")
        });
        index.check(outcome.listed <= 1.06, || {
            format!("{name}: more than 1.06 times a cache's blocks are listed")
        });
        index.row([
            name.to_owned(),
            format!("{:.1}", outcome.exact_decisions_percent),
            format!("{:.1}", outcome.exact_scores_percent),
            format!("{:.3}", outcome.listed),
            outcome.trust,
        ]);
    }
    Ok(vec![hits, index])
}

async fn play(args: &Args, kvatlas: &Path, events: KvEventsMode) -> Result<HitRatesAndAccuracy> {
    let requests = args.requests as usize;
    let mut traffic = Traffic::new(args.seed);
    let fleet = WarmFleet::start(kvatlas, events, &traffic.system_prompts).await?;
    let late_start = traffic.send(&fleet, requests, CONCURRENCY).await?;

    fleet.set_faults(&Faults {
        lost_percent: 1,
        ..Faults::default()
    });
    let losses = traffic.send(&fleet, requests, CONCURRENCY).await?;

    let mut outages = Vec::new();
    for silent in [false, true].repeat(OUTAGES) {
        fleet.set_faults(&Faults {
            silent,
            ..Faults::default()
        });
        outages.extend(
            traffic
                .send(&fleet, requests / (2 * OUTAGES), CONCURRENCY)
                .await?,
        );
    }

    fleet.set_faults(&Faults::default());
    fleet.begin_counting_turnovers();
    let mut learning = Vec::new();
    while fleet.fewest_turnovers() < 2 {
        ensure!(
            learning.len() < LEARNING_REQUESTS_MAX,
            "{events:?}: an engine has not replaced its cache twice in {LEARNING_REQUESTS_MAX} requests"
        );
        learning.extend(traffic.send(&fleet, 4 * CONCURRENCY, CONCURRENCY).await?);
    }

    let mut outcome = HitRatesAndAccuracy {
        hits: [late_start, losses, outages, learning].map(|served| HitRate::of(&served)),
        exact_decisions_percent: 0.0,
        exact_scores_percent: 0.0,
        listed: 0.0,
        trust: String::new(),
    };
    if events != KvEventsMode::Off {
        fleet.caught_up().await?;
        (outcome.listed, outcome.trust) = fleet.listed_and_trust().await?;
        (
            outcome.exact_decisions_percent,
            outcome.exact_scores_percent,
        ) = exact_percent(&fleet, &mut traffic, requests / 2).await?;
    }
    Ok(outcome)
}

/// Of the gateways' decisions, and of `Score`, which has no estimates. Requests go one at a time, because
/// no index can know what a concurrent request will evict.
async fn exact_percent(
    fleet: &WarmFleet,
    traffic: &mut Traffic,
    requests: usize,
) -> Result<(f64, f64)> {
    let mut decisions = 0;
    let mut scores = 0;
    for _ in 0..requests {
        fleet.caught_up().await?;
        let turn = traffic.next_turn();
        let scored = fleet.score(&turn.body()).await?;
        let gateway = fleet.gateway(turn.number);

        let served = traffic.finish(turn.send(gateway).await?)?;
        let (engine, predicted) = fleet.decision(served.number).await?;
        decisions += u32::from(predicted == Some(served.cached_tokens));
        scores += u32::from(scored.get(&engine).copied().unwrap_or(0) == served.cached_tokens);
    }

    let percent = |count: u32| 100.0 * f64::from(count) / requests as f64;
    Ok((percent(decisions), percent(scores)))
}

impl HitRate {
    fn of(served: &[ServedTurn]) -> Self {
        let prompts: f64 = served.iter().map(|it| it.prompt_tokens as f64).sum();
        let cached: f64 = served.iter().map(|it| it.cached_tokens as f64).sum();
        let rate = cached / prompts;

        let residual = |it: &ServedTurn| it.cached_tokens as f64 - rate * it.prompt_tokens as f64;
        let squares: f64 = served.iter().map(|it| residual(it).powi(2)).sum();
        Self {
            mean: 100.0 * rate,
            standard_error: 100.0 * squares.sqrt() / prompts,
        }
    }
}
