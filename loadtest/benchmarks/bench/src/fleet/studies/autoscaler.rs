//! A replay in which an autoscaler starts and stops engines.
//!
//! The autoscaler behaves like Kubernetes' HorizontalPodAutoscaler with its defaults. An engine takes
//! time to start, and is paid for meanwhile. The newest engine is stopped first.

use std::collections::VecDeque;

use crate::fleet::engines::transfers::Transfers;
use crate::fleet::pickers::Pickers;
use crate::fleet::replay::Replay;
use crate::fleet::replay::setup::ReplaySetup;
use crate::fleet::results::figures::ReplayedRequestResult;
use crate::fleet::routers::router::{EngineView, Router as _};
use crate::fleet::routers::shipped::ShippedRouter;
use crate::fleet::traffic::trace::{Request, Trace};

/// How often an autoscaler decides, and for how long it must want fewer engines before it stops any.
pub(crate) const PERIOD_SECONDS: f64 = 15.0;
const STABILIZATION_SECONDS: f64 = 300.0;

/// The signal is the mean of so many periods, as by `avg_over_time` of a minute.
const AVERAGED_PERIODS: usize = 4;

/// An autoscaler does nothing while its signal is within this share of the target.
const TOLERANCE: f64 = 0.1;

/// Wants as many engines as a signal divided by a target.
#[derive(Clone, Copy)]
pub(crate) struct Autoscaler {
    pub(crate) signal: Signal,
    pub(crate) target: f64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Signal {
    /// The requests that wait at the engines.
    Queue,
    /// The sum of the engines' KV usage.
    KvUsage,
    /// `kvatlas_epp_engines_needed`
    EnginesNeeded,
}

/// The engines of one run. They are numbered in the order in which they were started.
pub(crate) struct AutoscaledEngines {
    start_seconds: f64,
    /// When each engine that is paid for is ready, the earliest first.
    ready_at: Vec<f64>,
    /// So many of them are in the pool.
    serving: usize,
    /// The recent numbers of engines that the autoscaler has wanted, with their times.
    wanted: VecDeque<(f64, usize)>,
}

/// The time between two decisions of an autoscaler.
pub(crate) struct AutoscalerInterval {
    pub(crate) end: f64,
    /// The engines that were paid for.
    pub(crate) engines: usize,
    /// The averaged signal at its end.
    pub(crate) signal: f64,
}

impl Autoscaler {
    /// The setup's engines are the most that there can be.
    pub(crate) fn run<'a>(
        self,
        trace: &'a Trace,
        setup: &'a ReplaySetup,
        mut deployment: AutoscaledEngines,
    ) -> (
        Vec<AutoscalerInterval>,
        Vec<(&'a Request, ReplayedRequestResult)>,
    ) {
        let mut router = ShippedRouter::new(trace, setup);
        let mut replay = Replay::new(trace, setup, Transfers::default());
        for engine in deployment.serving..setup.engines {
            replay.stop_engine(engine);
            router.set_present(engine, false);
        }

        let mut periods = Vec::new();
        let mut readings = VecDeque::new();
        let mut now = 0.0;
        while replay.run_until(now + PERIOD_SECONDS, &mut router) {
            now += PERIOD_SECONDS;
            readings.push_front(self.signal.read(replay.views(), &router.pickers));
            readings.truncate(AVERAGED_PERIODS);
            let signal = readings.iter().sum::<f64>() / readings.len() as f64;
            periods.push(AutoscalerInterval {
                end: now,
                engines: deployment.ready_at.len(),
                signal,
            });

            let engines = deployment.decide(signal / self.target, now);
            deployment.resize(engines.min(setup.engines), now, &mut replay, &mut router);
        }
        (periods, replay.records())
    }
}

impl Signal {
    fn read(self, engines: &[EngineView], pickers: &Pickers) -> f64 {
        let serving = engines.iter().filter(|engine| !engine.is_absent);
        match self {
            Self::Queue => serving
                .map(|engine| f64::from(engine.metrics.waiting))
                .sum(),
            Self::KvUsage => serving.map(|engine| engine.metrics.kv_usage).sum(),
            Self::EnginesNeeded => pickers.engines_needed(),
        }
    }
}

impl AutoscaledEngines {
    pub(crate) fn new(engines: usize, start_seconds: f64) -> Self {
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

    fn resize(
        &mut self,
        engines: usize,
        now: f64,
        replay: &mut Replay<'_>,
        router: &mut ShippedRouter<'_>,
    ) {
        self.ready_at.resize(engines, now + self.start_seconds);

        while self.serving > engines {
            self.serving -= 1;
            replay.stop_engine(self.serving);
            router.set_present(self.serving, false);
        }
        while self.serving < engines
            && self.ready_at[self.serving] <= now
            && replay.try_start_engine(self.serving)
        {
            router.set_present(self.serving, true);
            self.serving += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_autoscaler_grows_at_once_and_shrinks_after_five_minutes() {
        let mut deployment = AutoscaledEngines::new(4, 0.0);
        assert_eq!(deployment.decide(4.3, 15.0), 4);
        assert_eq!(deployment.decide(50.0, 30.0), 8);

        deployment.ready_at.resize(8, 0.0);
        assert_eq!(deployment.decide(1.5, 315.0), 8);
        assert_eq!(deployment.decide(1.5, 330.0), 2);
    }
}
