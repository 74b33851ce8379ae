//! The CPU time of whole streamed replies in the gateway, and in other routers.
//!
//! Each request has a new prompt of 2,000 tokens, and goes to one of 16 engines. A chunk's time
//! includes its share of routing the request. A stream gets its next chunk when its client has the
//! previous one, so no router can pass several together.

mod engine;
mod streams;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use futures::future::try_join_all;

use self::streams::{OpenStreamsWorkload, ProxyUnderTest};
use super::affinity;
use super::ratio::{RatioWithInterval, geometric_mean};
use super::round::measure_in_turn;
use super::workload::raise_file_limit;
use crate::Report;
use crate::measure::{NamedSubject, parse_seconds};
use crate::usage::machine;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The program `smg`, as `pip install smg==1.13.0` installs it.
    #[arg(long)]
    smg: Option<PathBuf>,
    /// The program `vllm-router`, as `pip install vllm-router==0.1.17` installs it.
    #[arg(long)]
    vllm_router: Option<PathBuf>,
    /// The program `haproxy`.
    #[arg(long)]
    haproxy: Option<PathBuf>,
    /// Open streams at each router. Each takes two files here.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u16).range(1..))]
    streams: u16,
    /// Tokens of a reply, each in a chunk of its own.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u16).range(2..))]
    reply_tokens: u16,
    /// Sets of fresh processes.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Seconds for which each set is measured.
    #[arg(long, default_value = "10", value_parser = parse_seconds)]
    seconds: Duration,
    /// Use all cores instead of one. This includes the cost of waking other cores, and more noise.
    #[arg(long)]
    all_cores: bool,
}

const COLUMNS: &[&str] = &["router", "µs per chunk", "ms per reply", "kvatlas/router"];

pub(crate) fn run(args: &Args, kvatlas: &Path) -> Result<Vec<Report>> {
    affinity::block_on(args.all_cores, Box::pin(compare(args, kvatlas)))
}

#[expect(clippy::print_stderr, reason = "the progress of a run of minutes")]
async fn compare(args: &Args, kvatlas: &Path) -> Result<Vec<Report>> {
    let named = [
        ("kvatlas", ProxyUnderTest::Gateway, Some(kvatlas)),
        ("smg", ProxyUnderTest::Smg, args.smg.as_deref()),
        (
            "vllm-router",
            ProxyUnderTest::VllmRouter,
            args.vllm_router.as_deref(),
        ),
        ("haproxy", ProxyUnderTest::Haproxy, args.haproxy.as_deref()),
    ];
    let routers = Vec::from_iter(
        named
            .into_iter()
            .filter_map(|(name, proxy, program)| Some((name, proxy, program?))),
    );
    raise_file_limit(routers.len() * (2 * usize::from(args.streams) + 256))?;

    let mut chunk_seconds = vec![Vec::new(); routers.len()];
    for number in 1..=args.rounds {
        eprintln!("round {number} of {}", args.rounds);
        let starts = routers.iter().map(|&(name, proxy, program)| {
            NamedSubject::start(
                name,
                Box::pin(OpenStreamsWorkload::start(
                    proxy,
                    program,
                    args.streams,
                    args.reply_tokens,
                )),
            )
        });
        let mut sides = try_join_all(starts).await?;

        let costs = measure_in_turn(&mut sides, number, args.seconds).await?;
        for (rounds, cost) in chunk_seconds.iter_mut().zip(costs) {
            rounds.push(cost.cpu_seconds_per_operation());
        }
    }

    let title = format!(
        "CPU time of replies of {} tokens, {} at a time ({})",
        args.reply_tokens,
        args.streams,
        machine()
    );
    let mut report = Report::new(title, COLUMNS);
    for ((name, ..), rounds) in routers.into_iter().zip(&chunk_seconds) {
        let seconds = geometric_mean(rounds);
        report.row([
            name.to_owned(),
            format!("{:.1}", seconds * 1e6),
            format!("{:.1}", seconds * 1e3 * f64::from(args.reply_tokens)),
            RatioWithInterval::between(&chunk_seconds[0], rounds).to_string(),
        ]);
    }
    report.note("a ratio is followed by its 99% confidence interval");
    Ok(vec![report])
}
