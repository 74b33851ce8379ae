//! Formats the comparison of two binaries as two tables. A row in which the new binary is worse is also
//! reported as a finding.

use super::WorkloadCosts;
use super::ratio::{RatioVerdict, RatioWithInterval, geometric_mean};
use crate::Report;
use crate::measure::MeasuredCost;
use crate::report::name_of;
use crate::usage::machine;

const COLUMNS: &[&str] = &[
    "workload", "old", "new", "new/old", "99% low", "99% high", "verdict",
];

struct ComparedMetric {
    title: &'static str,
    value: fn(&MeasuredCost) -> f64,
    better: &'static str,
    worse: &'static str,
}

const CPU_TIME: ComparedMetric = ComparedMetric {
    title: "CPU time per operation, in microseconds",
    value: |cost| cost.cpu_seconds_per_operation() * 1e6,
    better: "faster",
    worse: "slower",
};

const MEMORY: ComparedMetric = ComparedMetric {
    title: "Resident memory, in MiB",
    value: |cost| cost.resident_bytes / f64::from(1 << 20),
    better: "smaller",
    worse: "larger",
};

pub(super) fn reports(results: &[WorkloadCosts], threshold: f64) -> Vec<Report> {
    let reports = [CPU_TIME, MEMORY].map(|quantity| {
        let mut report = Report::new(format!("{} ({})", quantity.title, machine()), COLUMNS);
        for measured in results {
            quantity.add_row(&mut report, measured, threshold);
        }
        report
    });
    reports.into()
}

impl ComparedMetric {
    fn add_row(&self, report: &mut Report, measured: &WorkloadCosts, threshold: f64) {
        let rounds = &measured.rounds;
        let old = Vec::from_iter(rounds.iter().map(|costs| (self.value)(&costs.old)));
        let new = Vec::from_iter(rounds.iter().map(|costs| (self.value)(&costs.new)));
        let ratio = RatioWithInterval::between(&new, &old);

        let name = name_of(&measured.workload);
        let verdict = match ratio.verdict(threshold) {
            RatioVerdict::Same => "same",
            RatioVerdict::Better => self.better,
            RatioVerdict::Worse => {
                let percent = 100.0 * (ratio.mean - 1.0);
                report.finding(format!("{name}: NEW is {percent:.0}% {}", self.worse));
                self.worse
            }
            RatioVerdict::Unclear => {
                report.note(format!("{name} needs more --rounds for a verdict"));
                "unclear"
            }
        };

        report.row([
            name,
            three_digits(geometric_mean(&old)),
            three_digits(geometric_mean(&new)),
            format!("{:.3}", ratio.mean),
            format!("{:.3}", ratio.low),
            format!("{:.3}", ratio.high),
            verdict.to_owned(),
        ]);
    }
}

/// Rounds to three significant digits, or to a whole number if that has more.
fn three_digits(value: f64) -> String {
    let decimals = (2.0 - value.log10().floor()).clamp(0.0, 6.0) as usize;
    format!("{value:.decimals$}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::Workload;
    use crate::compare::round::OldAndNewCosts;

    #[test]
    fn comparison_reports_only_regressions_as_findings() {
        let cost = |cpu_seconds, resident_bytes| MeasuredCost {
            cpu_seconds_by_process: vec![cpu_seconds],
            resident_bytes,
            ..MeasuredCost::default()
        };
        // The machine's speed changes far more than the binaries differ.
        let rounds = [1e-4, 2e-4, 4e-4].map(|seconds| OldAndNewCosts {
            old: cost(seconds, 2e8),
            new: cost(1.15 * seconds, 1e8),
        });
        let measured = WorkloadCosts {
            workload: Workload::Score,
            rounds: rounds.into(),
        };

        let reports = reports(&[measured], 0.02);

        let cpu_time = reports[0].json();
        assert_eq!(cpu_time["rows"][0]["new"], 230);
        assert_eq!(cpu_time["findings"][0], "score: NEW is 15% slower");
        assert_eq!(reports[1].json()["rows"][0]["verdict"], "smaller");
        assert!(reports[1].is_clean());
    }
}
