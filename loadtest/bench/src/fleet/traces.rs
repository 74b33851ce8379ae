//! Recorded traces on a simulated fleet: KVAtlas beside published policies, each tuned for the row.
//!
//! ```text
//!  formats ─▶ Trace ─▶ clients ─▶ replay ─▶ pickers, or a rival ─▶ engine, cache
//! ```
//! The choice and the accounting of requests in flight are the production code. Every router knows
//! all caches exactly.

mod cache;
mod clients;
pub(super) mod clusters;
mod engine;
mod fetching;
mod formats;
mod pickers;
mod replay;
mod rivals;
mod rows;
#[cfg(test)]
mod tests;
mod trace;
mod transfers;

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use rayon::prelude::*;

use super::live_view::NewsOptions;
use crate::Report;
use pickers::Pickers;
use replay::{Figures, Setup, replay};
pub(super) use rivals::scaled;
use rivals::{Rival, RivalRouter};
use rows::{EngineModel, PAUSE_MAX, ROWS};
use trace::Timing;
pub(crate) use trace::Trace;

/// Rivals are tuned on these seeds, and everything is measured on the others.
const TUNING_SEEDS: [u64; 2] = [1, 2];
const SEEDS: [u64; 6] = [3, 4, 5, 6, 7, 8];

/// Tokens per id in Mooncake's traces.
pub(crate) const BLOCK_TOKENS: u32 = 512;

/// One trace of the user's choice.
#[derive(Debug, clap::Args)]
pub(crate) struct TraceArgs {
    /// Replays a trace instead: a file in Mooncake's format, or a checkout of kv-cache-tester or
    /// RAGPulse.
    #[arg(long)]
    pub(crate) trace: Option<PathBuf>,
    /// Requests per second, or users if the trace has sessions with pauses. Default: the trace's own
    /// rate, or four users an engine.
    #[arg(long, requires = "trace")]
    load: Option<f64>,
    #[arg(long, value_enum, default_value = "base", requires = "trace")]
    engine: EngineModel,
    /// Tokens for which an id of `hash_ids` stands.
    #[arg(long, default_value_t = BLOCK_TOKENS, requires = "trace", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    block_tokens: u32,
    /// Longer pauses of a session are cut to this many seconds.
    #[arg(long, default_value_t = PAUSE_MAX as u32, requires = "trace")]
    pause_max: u32,
    /// Sends only so many requests. Default: all, or 6000 of sessions.
    #[arg(long, requires = "trace")]
    requests: Option<usize>,
    #[command(flatten)]
    routers: Routers,
}

/// The published table.
#[derive(Debug, clap::Args)]
pub(crate) struct TableArgs {
    /// A folder with checkouts of Mooncake, kv-cache-tester and RAGPulse.
    folder: PathBuf,
    /// Each seed is a run. Rivals are tuned on 1 and 2.
    #[arg(long, value_delimiter = ',', default_values_t = SEEDS)]
    seed: Vec<u64>,
    /// Only rows whose name contains this.
    #[arg(long, default_value = "")]
    only: String,
    #[command(flatten)]
    routers: Routers,
    #[command(flatten)]
    fetching: fetching::FetchingArgs,
}

#[derive(Debug, clap::Args)]
struct Routers {
    /// With a trace: how many pickers of KVAtlas share the requests.
    #[arg(long, default_value_t = 1)]
    pickers: usize,
    #[command(flatten)]
    news: NewsOptions,
    /// With a trace: leaves the rivals out, which take nearly all of the time.
    #[arg(long)]
    no_rivals: bool,
}

const COLUMNS: &[&str] = &[
    "trace, engines, load",
    "policy",
    "TTFT mean s",
    "P90 s",
    "P99 s",
    "ITL ms",
    "hits %",
    "setting",
];

pub(crate) fn run_one(
    args: &TraceArgs,
    seeds: &[u64],
    engines: usize,
    kv_tokens: Option<usize>,
) -> Result<Report> {
    let path = args.trace.clone().unwrap_or_default();
    let trace = Trace::read(&path, args.block_tokens)?;
    let span = trace.requests[trace.requests.len() - 1].seconds - trace.requests[0].seconds;
    let load = match (args.load, trace.timing) {
        (Some(load), _) => load,
        (None, Timing::Sessions) => 4.0 * engines as f64,
        (None, _) => {
            ensure!(
                trace.timing == Timing::Timestamps && span > 0.0,
                "{} has no usable timestamps: give requests per second with --load",
                path.display()
            );
            trace.requests.len() as f64 / span
        }
    };
    let mut engine = args.engine.config();
    engine.kv_tokens = kv_tokens.unwrap_or(engine.kv_tokens);
    let setup = Setup {
        engine,
        engines,
        pickers: args.routers.pickers,
        news: args.routers.news,
        load,
        pause_max: f64::from(args.pause_max),
        requests_max: args.requests,
        seed: 0,
    };
    let seeds = if seeds.is_empty() { &SEEDS } else { seeds };
    let title = format!("{}, means of {} seeds", path.display(), seeds.len());
    let mut report = Report::new(title, COLUMNS);
    let name = format!("{engines} engines, {load:.2}");
    compare(&mut report, &name, &trace, &setup, seeds, &args.routers)?;
    Ok(report)
}

pub(crate) fn run_table(args: &TableArgs) -> Result<Report> {
    let title = format!("Public traces, means of {} seeds", args.seed.len());
    let mut report = Report::new(title, COLUMNS);
    let mut rows = ROWS.to_vec();
    rows.retain(|row| row.name().contains(&args.only));
    ensure!(!rows.is_empty(), "no row's name contains {:?}", args.only);
    if args.fetching.fetching.is_some() {
        return fetching::run(args, rows);
    }
    for rows in rows.chunk_by(|a, b| a.source == b.source) {
        let trace = Trace::read(&args.folder.join(rows[0].source.1), BLOCK_TOKENS)?;
        for row in rows {
            let setup = Setup {
                news: args.routers.news,
                ..row.setup(args.routers.pickers)
            };
            compare(
                &mut report,
                &row.name(),
                &trace,
                &setup,
                &args.seed,
                &args.routers,
            )?;
        }
    }
    Ok(report)
}

/// Adds a row for KVAtlas, and one for each rival in its best setting, the best rival first.
fn compare(
    report: &mut Report,
    name: &str,
    trace: &Trace,
    setup: &Setup,
    seeds: &[u64],
    routers: &Routers,
) -> Result<()> {
    setup.validate(trace)?;
    let mut add = |policy: &str, setting: String, figures: Figures| {
        let names = [name, policy].map(str::to_owned).into_iter();
        report.row(names.chain(figures.columns()).chain([setting]));
    };
    add(
        "KVAtlas",
        "defaults".into(),
        measure(None, trace, setup, seeds),
    );
    if setup.engines > router_cost::COMPARED_WHOLE_MAX {
        let figures = mean_of(setup, seeds, |setup| {
            let mut pickers = Pickers::new(trace, setup);
            pickers.all_candidates = true;
            replay(trace, setup, &mut pickers)
        });
        add("KVAtlas", "all candidates".into(), figures);
    }
    if routers.no_rivals {
        return Ok(());
    }
    let mut settings = BTreeMap::<_, Vec<_>>::new();
    for rival in Rival::SETTINGS {
        settings.entry(rival.name()).or_default().push(rival);
    }
    let lateness = |figures: &Figures| figures.ttft_mean * figures.ttft_p90;
    let tuned = settings.into_values().filter_map(|settings| {
        let tried = |rival: &Rival| match settings.len() {
            1 => (*rival, 0.0),
            _ => (
                *rival,
                lateness(&measure(Some(*rival), trace, setup, &TUNING_SEEDS)),
            ),
        };
        let (best, _) = settings
            .iter()
            .map(tried)
            .min_by(|a, b| a.1.total_cmp(&b.1))?;
        Some((best, measure(Some(best), trace, setup, seeds)))
    });
    let mut tuned: Vec<_> = tuned.collect();
    tuned.sort_by(|a, b| lateness(&a.1).total_cmp(&lateness(&b.1)));
    for (rival, figures) in tuned {
        add(rival.name(), format!("{rival:?}"), figures);
    }
    Ok(())
}

/// The mean figures of a rival, or of KVAtlas.
fn measure(rival: Option<Rival>, trace: &Trace, setup: &Setup, seeds: &[u64]) -> Figures {
    mean_of(setup, seeds, |setup| match rival {
        Some(rival) => replay(trace, setup, &mut RivalRouter::new(rival, trace, setup)),
        None => replay(trace, setup, &mut Pickers::new(trace, setup)),
    })
}

fn mean_of(setup: &Setup, seeds: &[u64], replay: impl Fn(&Setup) -> Figures + Sync) -> Figures {
    let run = |seed: &u64| {
        let mut setup = setup.clone();
        setup.seed = *seed;
        replay(&setup)
    };
    Figures::mean(&seeds.par_iter().map(run).collect::<Vec<_>>())
}
