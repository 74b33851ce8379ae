//! Requests per CPU second of the gateway, with and without KV events, and of the SGLang gateway (smg).
//!
//! Each router has four engines and 16 connections. KV events cost most for long new prompts. A
//! prompt of 32,000 tokens makes an engine store 2,000 blocks and evict as many.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::try_join_all;

use super::affinity;
use super::chats::{ChatWorkload, RouterUnderTest};
use super::ratio::{RatioWithInterval, geometric_mean};
use super::round::measure_in_turn;
use super::traffic::{ChatTrafficShape, PromptPattern};
use crate::Report;
use crate::measure::{NamedSubject, parse_seconds};
use crate::usage::machine;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The program `smg`, as `pip install smg==1.13.0` installs it.
    smg: PathBuf,
    /// Tokens of a prompt, about; each number is measured.
    #[arg(long, value_delimiter = ',', default_values_t = [1_000, 8_000, 32_000],
          value_parser = clap::value_parser!(u32).range(1_000..))]
    prompt_tokens: Vec<u32>,
    /// Requests at a time.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..))]
    connections: u16,
    /// Sets of fresh processes for each row.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Seconds for which each set is measured.
    #[arg(long, default_value = "3", value_parser = parse_seconds)]
    seconds: Duration,
    /// Use all cores instead of one. This includes the cost of waking other cores, and more noise.
    #[arg(long)]
    all_cores: bool,
}

const COLUMNS: &[&str] = &[
    "request",
    "tokens",
    "with events",
    "without events",
    "smg",
    "with events/smg",
    "without events/smg",
];

struct RouterRatesRow {
    name: &'static str,
    traffic: ChatTrafficShape,
    mean_prompt_tokens: u64,
    /// Each round's requests per CPU second: with events, without events, and of smg.
    rates: [Vec<f64>; 3],
}

pub(crate) fn run(args: &Args, kvatlas: &Path) -> Result<Vec<Report>> {
    affinity::block_on(args.all_cores, Box::pin(compare(args, kvatlas)))
}

#[expect(clippy::print_stderr, reason = "the progress of a run of minutes")]
async fn compare(args: &Args, kvatlas: &Path) -> Result<Vec<Report>> {
    let mut rows = Vec::new();
    for (name, prompts) in [
        ("new prompt", PromptPattern::New),
        ("next turn", PromptPattern::NextTurns),
    ] {
        rows.extend(args.prompt_tokens.iter().map(|&tokens| RouterRatesRow {
            name,
            traffic: ChatTrafficShape::streamed(prompts, tokens as usize, args.connections),
            mean_prompt_tokens: 0,
            rates: Default::default(),
        }));
    }

    for number in 1..=args.rounds {
        eprintln!("round {number} of {}", args.rounds);
        for row in &mut rows {
            row.add_round(args, kvatlas, number)
                .await
                .context(row.name)?;
        }
    }

    let title = format!(
        "Requests per CPU second, {} at a time ({})",
        args.connections,
        machine()
    );
    let mut report = Report::new(title, COLUMNS);
    for row in rows {
        report.row(row.cells());
    }
    report.note("a ratio is followed by its 99% confidence interval");
    Ok(vec![report])
}

impl RouterRatesRow {
    async fn add_round(&mut self, args: &Args, kvatlas: &Path, number: u16) -> Result<()> {
        let routers = [
            ("with events", RouterUnderTest::Gateway, kvatlas),
            (
                "without events",
                RouterUnderTest::GatewayWithoutEvents,
                kvatlas,
            ),
            ("smg", RouterUnderTest::Smg, &args.smg),
        ];
        let starts = routers.map(|(name, router, binary)| {
            NamedSubject::start(
                name,
                Box::pin(ChatWorkload::start(router, binary, self.traffic)),
            )
        });
        let mut sides = try_join_all(starts).await?;

        let costs = measure_in_turn(&mut sides, number, args.seconds).await?;
        for (rates, cost) in self.rates.iter_mut().zip(costs) {
            rates.push(1.0 / cost.cpu_seconds_per_operation());
        }
        self.mean_prompt_tokens = sides[0].subject.mean_prompt_tokens();
        Ok(())
    }

    fn cells(&self) -> Vec<String> {
        let mut cells = vec![self.name.to_owned(), self.mean_prompt_tokens.to_string()];
        for rates in &self.rates {
            cells.push(format!("{:.0}", geometric_mean(rates)));
        }

        let [gateways @ .., smg] = &self.rates;
        for gateway in gateways {
            cells.push(RatioWithInterval::between(gateway, smg).to_string());
        }
        cells
    }
}
