//! Engines that come and go: a load that rises fourfold and falls again, under autoscalers.
//!
//! Each autoscaler behaves like Kubernetes' HorizontalPodAutoscaler with its defaults. An engine takes
//! minutes to start, and is paid for meanwhile. The newest engine is stopped first.

use std::collections::VecDeque;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use rayon::prelude::*;

use super::figures::{self, Figures};
use super::pickers::Pickers;
use super::replay::Replay;
use super::router::Moment;
use super::rows::EngineModel;
use super::setup::{PickerOptions, Setup};
use super::trace::{Request, Timing, Trace};
use super::transfers::Transfers;
use crate::Report;

/// How often an autoscaler decides, and for how long it must want fewer engines before it stops any.
const PERIOD_SECONDS: f64 = 15.0;
const STABILIZATION_SECONDS: f64 = 300.0;

/// The signal is the mean of so many periods, as by `avg_over_time` of a minute.
const AVERAGED_PERIODS: usize = 4;

/// An autoscaler does nothing while its signal is within this share of the target.
const TOLERANCE: f64 = 0.1;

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
    /// Each seed is a run.
    #[arg(long, value_delimiter = ',', default_values_t = [3, 4])]
    seed: Vec<u64>,
}

/// Wants as many engines as a signal divided by a target.
#[derive(Clone, Copy)]
struct Autoscaler {
    signal: Signal,
    target: f64,
}

#[derive(Debug, Clone, Copy)]
enum Signal {
    /// The requests that wait at the engines.
    Queue,
    /// The sum of the engines' KV usage.
    KvUsage,
    /// `kvatlas_epp_engines_needed`
    EnginesNeeded,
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

/// The engines of one run. They are numbered in the order in which they were started.
struct Deployment {
    start_seconds: f64,
    /// When each engine that is paid for is ready, the earliest first.
    ready_at: Vec<f64>,
    /// So many of them are in the pool.
    serving: usize,
    /// The recent numbers of engines that the autoscaler has wanted, with their times.
    wanted: VecDeque<(f64, usize)>,
}

pub(crate) fn run(args: &Args) -> Result<Report> {
    let (first, most) = (args.engines, args.engines_max);
    ensure!(
        (1..=most).contains(&first),
        "--engines is {first}; give 1 to --engines-max, which is {most}"
    );

    let trace = Trace::read(&args.trace, args.block_tokens)?;
    let mut engine = args.engine.config();
    engine.kv_tokens = args.kv_tokens.unwrap_or(engine.kv_tokens);
    let setup = Setup {
        wave_seconds: Some(60.0 * f64::from(args.minutes)),
        requests_max: Some(usize::MAX),
        pickers: args.pickers,
        ..Setup::new(engine, most, args.load)
    };
    setup.validate(&trace)?;

    let title = format!("Autoscalers, means of {} seeds", args.seed.len());
    let names = ["signal", "target", "engine hours"];
    let mut report = Report::new(title, &[&names[..], &figures::COLUMNS].concat());
    trace.notes.iter().for_each(|note| report.note(note));

    for (name, signal, targets) in SIGNALS {
        for &target in targets {
            let run = |seed: &u64| {
                let deployment = Deployment::new(first, args.start_seconds.into());
                let autoscaler = Autoscaler { signal, target };
                measure(&trace, &setup.with_seed(*seed), deployment, autoscaler)
            };
            let runs: Vec<_> = args.seed.par_iter().map(run).collect::<Result<_>>()?;
            let (figures, hours): (Vec<_>, Vec<_>) = runs.into_iter().unzip();

            let hours = hours.iter().sum::<f64>() / hours.len() as f64;
            let setting = [name.to_owned(), target.to_string(), format!("{hours:.1}")];
            report.row(setting.into_iter().chain(Figures::mean(&figures).columns()));
        }
    }
    Ok(report)
}

/// Returns the engine hours too.
fn measure(
    trace: &Trace,
    setup: &Setup,
    mut deployment: Deployment,
    autoscaler: Autoscaler,
) -> Result<(Figures, f64)> {
    let mut pickers = Pickers::new(trace, setup);
    let mut replay = Replay::new(trace, setup, Transfers::default());
    (deployment.serving..setup.engines).for_each(|at| replay.stop_engine(at));

    let mut readings = VecDeque::new();
    let (mut now, mut engine_seconds) = (0.0, 0.0);
    while replay.run_until(now + PERIOD_SECONDS, &mut pickers) {
        now += PERIOD_SECONDS;
        engine_seconds += PERIOD_SECONDS * deployment.ready_at.len() as f64;

        readings.push_front(autoscaler.signal.read(replay.moment(), &mut pickers));
        readings.truncate(AVERAGED_PERIODS);
        let signal = readings.iter().sum::<f64>() / readings.len() as f64;
        let engines = deployment.decide(signal / autoscaler.target, now);
        deployment.resize(engines.min(setup.engines), now, &mut replay);
    }

    let records = replay.records();
    ensure!(
        !records.is_empty(),
        "no request is sent: give a higher --load, or more --minutes"
    );
    let has_lasted = match trace.timing {
        Timing::Sessions => {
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

impl Signal {
    fn read(self, moment: Moment<'_>, pickers: &mut Pickers) -> f64 {
        let serving = moment.engines.iter().filter(|engine| !engine.is_absent);
        match self {
            Self::Queue => serving.map(|engine| f64::from(engine.load.waiting)).sum(),
            Self::KvUsage => serving.map(|engine| engine.load.kv_usage).sum(),
            Self::EnginesNeeded => pickers.engines_needed(moment),
        }
    }
}

impl Deployment {
    fn new(engines: usize, start_seconds: f64) -> Self {
        Self {
            start_seconds,
            ready_at: vec![0.0; engines],
            serving: engines,
            wanted: VecDeque::from([(0.0, engines)]),
        }
    }

    /// The engines to have, if the signal asks for `needed`. At most they double, or grow by four.
    fn decide(&mut self, needed: f64, now: f64) -> usize {
        let current = self.ready_at.len();
        let wanted = if (needed / current as f64 - 1.0).abs() <= TOLERANCE {
            current
        } else {
            (needed.ceil() as usize).clamp(1, current + current.max(4))
        };

        self.wanted
            .retain(|(time, _)| now - time < STABILIZATION_SECONDS);
        self.wanted.push_back((now, wanted));
        let most_wanted = self.wanted.iter().map(|(_, engines)| *engines).max();
        wanted.max(current.min(most_wanted.unwrap_or(wanted)))
    }

    fn resize(&mut self, engines: usize, now: f64, replay: &mut Replay<'_>) {
        self.ready_at.resize(engines, now + self.start_seconds);

        while self.serving > engines {
            self.serving -= 1;
            replay.stop_engine(self.serving);
        }
        while self.serving < engines
            && self.ready_at[self.serving] <= now
            && replay.try_start_engine(self.serving)
        {
            self.serving += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{agents, setup};
    use super::*;

    #[test]
    fn an_autoscaler_grows_at_once_and_shrinks_after_five_minutes() {
        let mut deployment = Deployment::new(4, 0.0);
        assert_eq!(deployment.decide(4.3, 15.0), 4);
        assert_eq!(deployment.decide(50.0, 30.0), 8);

        deployment.ready_at.resize(8, 0.0);
        assert_eq!(deployment.decide(1.5, 315.0), 8);
        assert_eq!(deployment.decide(1.5, 330.0), 2);
    }

    #[test]
    fn engines_that_are_started_cost_hours_and_shorten_the_wait() {
        let trace = agents(300, 10, 512, Timing::Sessions);
        let mut setup = setup(EngineModel::Base, 160_000, 3.0);
        setup.wave_seconds = Some(1_500.0);

        let with_target = |target| {
            let signal = Signal::KvUsage;
            let deployment = Deployment::new(1, 60.0);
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
