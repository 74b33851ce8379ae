//! The public traces, each on several fleets and at several loads.

use std::path::PathBuf;

use anyhow::{Result, ensure};

use super::fetching;
use super::own_trace::SEEDS;
use super::rows::ROWS;
use crate::Report;
use crate::fleet::results::compare::{self, Comparison, ComparisonOptions};
use crate::fleet::results::summary::{self, ComparisonGroup};
use crate::fleet::traffic::trace::Trace;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A folder with checkouts of Mooncake, kv-cache-tester and RAGPulse.
    pub(super) folder: PathBuf,
    /// Each seed is a run. Rivals are tuned on 1 and 2.
    #[arg(long, value_delimiter = ',', default_values_t = SEEDS)]
    pub(super) seed: Vec<u64>,
    /// Only rows whose name contains this.
    #[arg(long, default_value = "")]
    only: String,
    #[command(flatten)]
    pub(super) contest: ComparisonOptions,
    #[command(flatten)]
    pub(super) fetching: fetching::FetchingArgs,
}

pub(crate) fn run(args: &Args) -> Result<Vec<Report>> {
    let mut rows = ROWS.to_vec();
    rows.retain(|row| row.name().contains(&args.only));
    ensure!(!rows.is_empty(), "no row's name contains {:?}", args.only);
    if args.fetching.fetching.is_some() {
        return Ok(vec![fetching::run(args, rows)?]);
    }

    let seeds = &args.seed;
    let title = format!("Public traces, means of {} seeds", seeds.len());
    let mut report = compare::report(title, &args.contest.pickers);
    let mut groups = Vec::new();
    for rows in rows.chunk_by(|a, b| a.source == b.source) {
        let (name, path) = rows[0].source;
        let trace = Trace::read(&args.folder.join(path), None)?;

        let mut comparisons = Vec::new();
        for row in rows {
            let setup = args.contest.apply(row.setup());
            let comparison = Comparison::measure(&trace, &setup, seeds, &args.contest)?;
            comparison.add_to(&mut report, &row.name());
            comparisons.push(comparison);
        }
        groups.push(ComparisonGroup {
            name,
            rows: comparisons,
        });
    }
    Ok([report]
        .into_iter()
        .chain(summary::report(&groups))
        .collect())
}
