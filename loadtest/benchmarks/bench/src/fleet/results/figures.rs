//! What is measured of a replay. Times are in seconds, and count from a client's first try.

use crate::fleet::traffic::trace::Request;
use crate::quantiles::Quantiles;

/// The usual share of the requests that fill the caches, and are not measured.
pub(crate) const WARM_UP: f64 = 0.15;

pub(crate) const COLUMNS: [&str; 10] = [
    "TTFT mean s",
    "spread s",
    "P90 s",
    "P99 s",
    "longest s",
    "ITL ms",
    "answer s",
    "hits %",
    "turns/s",
    "refused %",
];

/// The columns that an objective for the first token adds.
pub(crate) const OBJECTIVE_COLUMNS: [&str; 2] = ["met %", "unanswered %"];

/// A time by which policies are compared. Less is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LatencyMetric {
    TtftMean,
    TtftP90,
    Response,
}

impl LatencyMetric {
    pub(crate) const ALL: [Self; 3] = [Self::TtftMean, Self::TtftP90, Self::Response];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::TtftMean => "mean TTFT",
            Self::TtftP90 => "P90 TTFT",
            Self::Response => "response time",
        }
    }

    pub(crate) fn of(self, figures: &Figures) -> f64 {
        match self {
            Self::TtftMean => figures.ttft_mean,
            Self::TtftP90 => figures.ttft_p90,
            Self::Response => figures.answer_mean,
        }
    }

    /// Half of the range over the seeds.
    pub(crate) fn spread(self, figures: &Figures) -> f64 {
        figures.spreads[self as usize]
    }
}

/// What became of one request.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ReplayedRequestResult {
    pub(crate) sent: f64,
    pub(crate) first_token: f64,
    pub(crate) last_token: f64,
    pub(crate) cached_tokens: u32,
    /// Tries that got 429, or that the client gave up.
    pub(crate) failed_tries: u32,
    /// Its last try has failed too.
    pub(crate) is_unanswered: bool,
}

/// Of the requests after the warm-up. Times and hits leave out those that stay unanswered.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Figures {
    pub(crate) ttft_mean: f64,
    pub(crate) ttft_p90: f64,
    pub(crate) ttft_p99: f64,
    pub(crate) ttft_max: f64,
    /// The mean time between two tokens of a reply.
    pub(crate) itl_mean: f64,
    /// The mean time to the last token.
    pub(crate) answer_mean: f64,
    /// The share of prompt tokens that engines found in their caches.
    pub(crate) hit_rate: f64,
    /// Answers that were completed in a second, while clients were still sending.
    pub(crate) turns_per_second: f64,
    /// The share of the requests whose first try has failed.
    pub(crate) refused: f64,
    /// The share of the requests whose last try has failed.
    pub(crate) unanswered: f64,
    /// The share of the requests whose first token has come within the objective, if there is one.
    pub(crate) met: Option<f64>,
    /// See [`LatencyMetric::spread`].
    pub(crate) spreads: [f64; LatencyMetric::ALL.len()],
}

/// The requests after the first share `warm_up`.
pub(crate) fn measured<T>(sent: &[T], warm_up: f64) -> &[T] {
    &sent[(sent.len() as f64 * warm_up) as usize..]
}

impl ReplayedRequestResult {
    pub(crate) fn begins_within(&self, seconds: f64) -> bool {
        !self.is_unanswered && self.first_token - self.sent <= seconds
    }
}

impl Figures {
    /// `sent` are all requests, in the order of their first tries.
    pub(crate) fn of(sent: &[(&Request, ReplayedRequestResult)]) -> Self {
        Self::of_part(sent, measured(sent, WARM_UP), None)
    }

    /// Measures `all`, which is a part of `sent`.
    pub(crate) fn of_part(
        sent: &[(&Request, ReplayedRequestResult)],
        all: &[(&Request, ReplayedRequestResult)],
        objective: Option<f64>,
    ) -> Self {
        let share = |counts: &dyn Fn(&ReplayedRequestResult) -> bool| {
            all.iter().filter(|(_, record)| counts(record)).count() as f64 / all.len() as f64
        };

        let mut answered = all.to_vec();
        answered.retain(|(_, record)| !record.is_unanswered);
        let count = answered.len().max(1) as f64;
        let sum = |of: fn(&Request, &ReplayedRequestResult) -> f64| -> f64 {
            let values = answered.iter().map(|(request, record)| of(request, record));
            values.sum()
        };

        let waits = answered.iter().map(|(_, it)| it.first_token - it.sent);
        let waits = Quantiles::of(waits.collect());
        let decoding = sum(|_, it| it.last_token - it.first_token);
        let gaps = sum(|request, _| f64::from(request.reply_tokens - 1));
        let prompts = sum(|request, _| f64::from(request.prompt_tokens));

        let sending = all[0].1.sent..all[all.len() - 1].1.sent;
        let completed = sent.iter().map(|(_, it)| it.last_token);
        let completed = completed.filter(|time| sending.contains(time)).count();

        Self {
            ttft_mean: sum(|_, it| it.first_token - it.sent) / count,
            ttft_p90: waits.at(0.9),
            ttft_p99: waits.at(0.99),
            ttft_max: waits.at(1.0),
            itl_mean: decoding / gaps.max(1.0),
            answer_mean: sum(|_, it| it.last_token - it.sent) / count,
            hit_rate: sum(|_, it| f64::from(it.cached_tokens)) / prompts.max(1.0),
            turns_per_second: completed as f64 / (sending.end - sending.start).max(1e-9),
            refused: share(&|record| record.failed_tries > 0),
            unanswered: share(&|record| record.is_unanswered),
            met: objective.map(|seconds| share(&|record| record.begins_within(seconds))),
            spreads: Default::default(),
        }
    }

    /// The mean of each figure, but the longest wait of any run.
    pub(crate) fn mean(runs: &[Self]) -> Self {
        let mean = |of: fn(&Self) -> f64| runs.iter().map(of).sum::<f64>() / runs.len() as f64;
        let spread = |latency: LatencyMetric| {
            let values = Quantiles::of(runs.iter().map(|run| latency.of(run)).collect());
            (values.at(1.0) - values.at(0.0)) / 2.0
        };

        Self {
            spreads: LatencyMetric::ALL.map(spread),
            ttft_mean: mean(|run| run.ttft_mean),
            ttft_p90: mean(|run| run.ttft_p90),
            ttft_p99: mean(|run| run.ttft_p99),
            ttft_max: runs.iter().map(|run| run.ttft_max).fold(0.0, f64::max),
            itl_mean: mean(|run| run.itl_mean),
            answer_mean: mean(|run| run.answer_mean),
            hit_rate: mean(|run| run.hit_rate),
            turns_per_second: mean(|run| run.turns_per_second),
            refused: mean(|run| run.refused),
            unanswered: mean(|run| run.unanswered),
            met: runs
                .iter()
                .map(|run| Some(run.met? / runs.len() as f64))
                .sum(),
        }
    }

    /// The values of [`OBJECTIVE_COLUMNS`], or none without an objective.
    pub(crate) fn objective_columns(&self) -> impl Iterator<Item = String> {
        let shares = self.met.into_iter().flat_map(|met| [met, self.unanswered]);
        shares.map(|share| format!("{:.1}", share * 100.0))
    }

    /// The values of [`COLUMNS`].
    pub(crate) fn columns(&self) -> [String; COLUMNS.len()] {
        [
            format!("{:.3}", self.ttft_mean),
            format!("{:.3}", LatencyMetric::TtftMean.spread(self)),
            format!("{:.3}", self.ttft_p90),
            format!("{:.1}", self.ttft_p99),
            format!("{:.0}", self.ttft_max),
            format!("{:.1}", self.itl_mean * 1e3),
            format!("{:.2}", self.answer_mean),
            format!("{:.1}", self.hit_rate * 100.0),
            format!("{:.2}", self.turns_per_second),
            format!("{:.1}", self.refused * 100.0),
        ]
    }
}
