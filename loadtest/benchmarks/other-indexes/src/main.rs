//! Benchmarks our prefix index against published ones. Each index gets the same events and lookups, in
//! a process of its own. `docs/benchmarks/performance.md#index` has the figures.

#![expect(clippy::print_stdout, reason = "the table is the output")]

mod allocator;
mod measure;
mod structures;
mod trace;
mod workload;

use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use clap::{Parser, ValueEnum};
use measure::measure;
use structures::{DynamoRadixAdapter, KvIndexAdapter, KvatlasIndex, SmgRadix};
use workload::{Scenario, generate};

/// Compares prefix indexes: lookup times, apply rates, memory, exactness.
#[derive(Debug, Parser)]
struct Args {
    /// Measured in this order; one that is named twice is measured twice.
    #[arg(long, value_enum, value_delimiter = ',',
          default_values_t = [IndexImplementation::Kvatlas, IndexImplementation::KvIndex, IndexImplementation::Dynamo, IndexImplementation::SmgRadix])]
    structures: Vec<IndexImplementation>,
    #[command(flatten)]
    scenario: Scenario,
    /// Measures one structure in this process; the program starts itself with it.
    #[arg(long, hide = true, value_enum)]
    child: Option<IndexImplementation>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum IndexImplementation {
    /// `scorer-index`: `PrefixIndex`.
    Kvatlas,
    /// `kv-index`: `ShardedChainIndex`.
    KvIndex,
    /// `dynamo-kv-router`: `ConcurrentRadixTreeCompressed` in its `ThreadPoolIndexer`.
    Dynamo,
    /// `smg-radix-tree`: `RadixTree`.
    SmgRadix,
}

fn main() -> Result<ExitCode> {
    let args = Args::parse();
    if let Some(structure) = args.child {
        return child(structure, &args.scenario);
    }
    println!(
        "| structure | stores M/s | churn M/s | lookup p50 us | p99 | beside a writer p50 | p99 \
         | restart ms | bytes per membership | exact answers |\n|---|---|---|---|---|---|---|---|---|---|"
    );
    let mut exact = true;
    for structure in &args.structures {
        let name = structure
            .to_possible_value()
            .context("a hidden structure")?;
        let child = Command::new(std::env::current_exe()?)
            .args(std::env::args_os().skip(1))
            .args(["--child", name.get_name()])
            .status()?;
        exact &= child.success();
    }
    Ok(if exact {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Fails if our answers are not exact. Peers may differ: what they answer is in the table.
fn child(structure: IndexImplementation, scenario: &Scenario) -> Result<ExitCode> {
    let trace = generate(scenario);
    let figures = match structure {
        IndexImplementation::Kvatlas => measure::<KvatlasIndex>(&trace),
        IndexImplementation::KvIndex => measure::<KvIndexAdapter>(&trace),
        IndexImplementation::Dynamo => measure::<DynamoRadixAdapter>(&trace),
        IndexImplementation::SmgRadix => measure::<SmgRadix>(&trace),
    };
    println!("| {structure:?} | {figures} |");
    Ok(
        if structure == IndexImplementation::Kvatlas && !figures.is_exact() {
            ExitCode::FAILURE
        } else {
            ExitCode::SUCCESS
        },
    )
}
