//! Engines that come and go: a load that rises fourfold and falls again, under autoscalers.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use rayon::prelude::*;

use super::autoscaler::{AutoscaledEngines, Autoscaler, PERIOD_SECONDS, Signal};
use crate::Report;
use crate::fleet::engines::models::EngineModel;
use crate::fleet::replay::setup::{PickerOptions, ReplaySetup};
use crate::fleet::results::figures::{self, Figures};
use crate::fleet::traffic::trace::{ArrivalTiming, Request, Trace};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A trace, as for `fleet --trace`.
    trace: PathBuf,
    /// The load at the start and at the end: users, or requests per second.
    #[arg(long)]
    load: f64,
    #[arg(long, value_enum, default_value = "base")]
    engine: EngineModel,
    /// Tokens of each engine's KV cache. Default: what --engine has.
    #[arg(long)]
    kv_tokens: Option<usize>,
    /// As for `fleet --trace`.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    block_tokens: Option<u32>,
    /// The engines at the start.
    #[arg(long, default_value_t = 4)]
    engines: usize,
    /// The most engines.
    #[arg(long, default_value_t = 32)]
    engines_max: usize,
    /// The time in which the load rises and falls.
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    minutes: u32,
    /// The time that an engine takes to start.
    #[arg(long, default_value_t = 180)]
    start_seconds: u32,
    #[command(flatten)]
    pickers: PickerOptions,
    /// Only these autoscalers, each as its signal and its target: "engines needed 1,KV usage 0.4".
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Each seed is a run.
    #[arg(long, value_delimiter = ',', default_values_t = [3, 4])]
    seed: Vec<u64>,
}

/// Each signal with the targets that are tried.
const SIGNALS: [(&str, Signal, &[f64]); 3] = [
    ("queue", Signal::Queue, &[0.02, 0.05, 0.2, 1.0]),
    (
        "KV usage",
        Signal::KvUsage,
        &[0.15, 0.17, 0.2, 0.25, 0.4, 0.7],
    ),
    ("engines needed", Signal::EnginesNeeded, &[0.9, 1.0, 1.1]),
];

pub(crate) fn run(args: &Args) -> Result<Report> {
    let (first, most) = (args.engines, args.engines_max);
    ensure!(
        (1..=most).contains(&first),
        "--engines is {first}; give 1 to --engines-max, which is {most}"
    );

    let trace = Trace::read(&args.trace, args.block_tokens)?;
    let mut engine = args.engine.config();
    engine.kv_tokens = args.kv_tokens.unwrap_or(engine.kv_tokens);
    let setup = ReplaySetup {
        wave_seconds: Some(60.0 * f64::from(args.minutes)),
        requests_max: Some(usize::MAX),
        pickers: args.pickers,
        ..ReplaySetup::new(engine, most, args.load)
    };
    setup.validate(&trace)?;

    let title = format!("Autoscalers, means of {} seeds", args.seed.len());
    let names = ["signal", "target", "engine hours"];
    let mut report = Report::new(title, &[&names[..], &figures::COLUMNS].concat());
    trace.notes.iter().for_each(|note| report.note(note));

    for (name, autoscaler) in autoscalers(&args.only)? {
        let run = |seed: &u64| {
            let deployment = AutoscaledEngines::new(first, args.start_seconds.into());
            measure(&trace, &setup.with_seed(*seed), deployment, autoscaler)
        };
        let runs: Vec<_> = args.seed.par_iter().map(run).collect::<Result<_>>()?;
        let (figures, hours): (Vec<_>, Vec<_>) = runs.into_iter().unzip();

        let hours = hours.iter().sum::<f64>() / hours.len() as f64;
        let setting = [
            name.to_owned(),
            autoscaler.target.to_string(),
            format!("{hours:.1}"),
        ];
        report.row(setting.into_iter().chain(Figures::mean(&figures).columns()));
    }
    Ok(report)
}

/// Those that `only` names, or else all. Each comes with the name of its signal.
fn autoscalers(only: &[String]) -> Result<Vec<(&'static str, Autoscaler)>> {
    let mut labels = Vec::new();
    let mut wanted = Vec::new();
    for (name, signal, targets) in SIGNALS {
        for &target in targets {
            let label = format!("{name} {target}");
            if only.is_empty() || only.contains(&label) {
                wanted.push((name, Autoscaler { signal, target }));
            }
            labels.push(label);
        }
    }

    let are_known = only.iter().all(|label| labels.contains(label));
    ensure!(are_known, "--only is {only:?}; give some of {labels:?}");
    Ok(wanted)
}

/// Returns the engine hours too.
fn measure(
    trace: &Trace,
    setup: &ReplaySetup,
    deployment: AutoscaledEngines,
    autoscaler: Autoscaler,
) -> Result<(Figures, f64)> {
    let (periods, records) = autoscaler.run(trace, setup, deployment);
    let engine_periods: usize = periods.iter().map(|period| period.engines).sum();
    let engine_seconds = PERIOD_SECONDS * engine_periods as f64;

    ensure!(
        !records.is_empty(),
        "no request is sent: give a higher --load, or more --minutes"
    );
    let has_lasted = match trace.timing {
        ArrivalTiming::Sessions => {
            let is_first = |request: &&Request| !request.is_later_turn;
            let begun = records.iter().map(|(request, _)| *request).filter(is_first);
            begun.count() < trace.requests.iter().filter(is_first).count()
        }
        _ => records.len() < trace.requests.len(),
    };
    ensure!(
        has_lasted,
        "the trace is used up before the load has fallen again: give a lower --load, or fewer --minutes"
    );
    Ok((Figures::of(&records), engine_seconds / 3_600.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::tests::{agents, setup};

    #[test]
    fn autoscaling_costs_engine_hours_and_cuts_ttft() {
        let trace = agents(60, 10, 512, ArrivalTiming::Sessions);
        let mut setup = setup(EngineModel::Base, 160_000, 3.0);
        setup.wave_seconds = Some(600.0);

        let with_target = |target| {
            let signal = Signal::KvUsage;
            let deployment = AutoscaledEngines::new(1, 15.0);
            measure(&trace, &setup, deployment, Autoscaler { signal, target }).unwrap()
        };
        let [(fixed, fixed_hours), (scaled, scaled_hours)] = [10.0, 0.2].map(with_target);

        assert!(
            scaled.ttft_mean < fixed.ttft_mean / 2.0,
            "{scaled:?} {fixed:?}"
        );
        assert!(
            scaled_hours > 1.5 * fixed_hours,
            "{scaled_hours} {fixed_hours}"
        );
    }
}
