//! What is measured of a stage, and of all stages together. Times are in seconds.

use std::time::Duration;

use crate::fleet::queue::Request;
use crate::quantiles::Quantiles;

/// One stage, or several as the published report puts them together.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Summary {
    /// Over several stages, the plain mean. All other figures are weighted by answered requests.
    pub output_tokens_per_second: f64,
    pub ttft_mean: f64,
    /// Over several stages, the mean of their quantiles.
    pub ttft_p90: f64,
    /// Between two tokens of a request.
    pub itl_mean: f64,
    /// Requests that wait at an engine.
    pub wait_queue: f64,
    /// Share of prompt tokens that engines found in their caches.
    pub hit_rate: f64,
    /// The mean absolute error of the predicted cached tokens.
    pub prediction_error: f64,
}

#[derive(Debug, Clone, PartialEq)]
pub struct StageFigures {
    /// The target rate in requests per second.
    pub rate: u32,
    pub requests: usize,
    /// Requests that the gateway refused.
    pub refused: usize,
    /// From the first request to the end of the last.
    pub seconds: f64,
    pub summary: Summary,
    /// P50 and P99 of a decision by the wall clock: the only figures that differ between runs.
    pub decision_us: [f64; 2],
}

/// Counts over a whole run, including the warm-up.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    pub requests: u64,
    pub refused: u64,
    pub finished: u64,
    /// Tokens that clients received.
    pub output_tokens: u64,
    /// Tokens that engines say they generated.
    pub engine_output_tokens: u64,
    /// Requests whose prediction was not what the engine found.
    pub mispredicted: u64,
}

#[derive(Debug, Default)]
pub(crate) struct StageSamples {
    /// Gaps between tokens.
    gaps: u64,
    gap_seconds: f64,
    /// Waiting requests, summed over engines and scrapes.
    waiting: f64,
    scrapes: u64,
    decisions_us: Vec<f64>,
}

impl StageSamples {
    pub(crate) fn decision(&mut self, took: Duration) {
        self.decisions_us.push(took.as_secs_f64() * 1e6);
    }

    pub(crate) fn gap(&mut self, gap: Duration) {
        self.gaps += 1;
        self.gap_seconds += gap.as_secs_f64();
    }

    pub(crate) fn load(&mut self, waiting: u32) {
        self.scrapes += 1;
        self.waiting += f64::from(waiting);
    }

    pub(crate) fn figures(&self, rate: u32, requests: &[Request]) -> StageFigures {
        let answered: Vec<_> = requests.iter().filter(|request| !request.refused).collect();
        let count = answered.len().max(1) as f64;
        let begin = requests.iter().map(|request| request.sent).min();
        let end = answered.iter().map(|request| request.last).max();
        let (begin, end) = (begin.unwrap_or_default(), end.unwrap_or_default());
        let seconds = end
            .saturating_sub(begin)
            .as_secs_f64()
            .max(f64::MIN_POSITIVE);
        let sum = |of: fn(&Request) -> u32| -> f64 {
            answered.iter().map(|request| f64::from(of(request))).sum()
        };
        let first = |request: &&Request| request.first.unwrap_or(request.last) - request.sent;
        let mut ttft: Vec<f64> = answered.iter().map(|r| first(r).as_secs_f64()).collect();
        ttft.sort_by(f64::total_cmp);
        let p90 = (ttft.len().saturating_sub(1) as f64 * 0.9).round() as usize;
        let decisions = Quantiles::of(self.decisions_us.clone());
        StageFigures {
            rate,
            requests: requests.len(),
            refused: requests.len() - answered.len(),
            seconds,
            decision_us: [0.5, 0.99].map(|share| decisions.at(share)),
            summary: Summary {
                output_tokens_per_second: sum(|request| request.generated) / seconds,
                ttft_mean: ttft.iter().sum::<f64>() / count,
                ttft_p90: ttft.get(p90).copied().unwrap_or_default(),
                itl_mean: self.gap_seconds / self.gaps.max(1) as f64,
                wait_queue: self.waiting / self.scrapes.max(1) as f64,
                hit_rate: sum(|request| request.cached) / sum(|r| r.prompt_tokens).max(1.0),
                prediction_error: sum(|r| r.predicted.abs_diff(r.cached)) / count,
            },
        }
    }
}

impl Summary {
    pub fn of(stages: &[StageFigures]) -> Self {
        let answered = |stage: &StageFigures| (stage.requests - stage.refused) as f64;
        let all = stages.iter().map(answered).sum::<f64>().max(1.0);
        let summaries = || stages.iter().map(|stage| (answered(stage), &stage.summary));
        let weighted = |of: fn(&Self) -> f64| {
            let each = summaries().map(|(requests, summary)| requests * of(summary));
            each.sum::<f64>() / all
        };
        let output = summaries().map(|(_, summary)| summary.output_tokens_per_second);
        Self {
            output_tokens_per_second: output.sum::<f64>() / stages.len().max(1) as f64,
            ttft_mean: weighted(|of| of.ttft_mean),
            ttft_p90: weighted(|of| of.ttft_p90),
            itl_mean: weighted(|of| of.itl_mean),
            wait_queue: weighted(|of| of.wait_queue),
            hit_rate: weighted(|of| of.hit_rate),
            prediction_error: weighted(|of| of.prediction_error),
        }
    }
}
