//! Sums up the rows of a study. Every figure is a multiple of KVAtlas's figure in the same row, and
//! rows are combined by the geometric mean, so that slow rows weigh no more than fast ones.

use std::collections::BTreeSet;

use super::compare::{Comparison, KvatlasVariant};
use super::figures::LatencyMetric;
use crate::Report;
use crate::fleet::routers::rivals::RivalRoutingPolicy;
use crate::fleet::routers::rule;

const COLUMNS: [&str; 5] = ["rows", "policy", "TTFT mean", "TTFT P90", "response"];

/// What KVAtlas is compared with.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Baseline {
    /// In each row and for each latency, the published rival that is best at that latency.
    BestRival,
    /// A rival or a variant of KVAtlas, by its name.
    Policy(&'static str),
}

impl Baseline {
    pub(crate) fn round_robin() -> Self {
        Self::Policy(RivalRoutingPolicy::RoundRobin.name())
    }

    fn name(self) -> &'static str {
        match self {
            Self::BestRival => "best rival of each row",
            Self::Policy(name) => name,
        }
    }

    fn seconds(self, row: &Comparison, latency: LatencyMetric) -> Option<f64> {
        match self {
            Self::BestRival => {
                let seconds = row.rivals.iter().map(|(_, figures)| latency.of(figures));
                seconds.min_by(f64::total_cmp)
            }
            Self::Policy(name) => Some(latency.of(row.other(name)?)),
        }
    }
}

/// The rows of one trace or of one family.
pub(crate) struct ComparisonGroup {
    pub(crate) name: &'static str,
    pub(crate) rows: Vec<Comparison>,
}

impl ComparisonGroup {
    pub(crate) fn union(groups: &[Self]) -> Self {
        let rows = groups.iter().flat_map(|group| &group.rows);
        Self {
            name: "all",
            rows: rows.cloned().collect(),
        }
    }

    /// Above 1, KVAtlas is faster than the baseline. `None` if the baseline was not measured.
    pub(crate) fn multiple(&self, baseline: Baseline, latency: LatencyMetric) -> Option<f64> {
        let mut logarithms = 0.0;
        for row in &self.rows {
            logarithms += (baseline.seconds(row, latency)? / latency.of(&row.ours)).ln();
        }
        Some((logarithms / self.rows.len() as f64).exp())
    }

    fn add_to(&self, report: &mut Report, baseline: Baseline) {
        let mut cells = vec![self.name.to_owned(), baseline.name().to_owned()];
        for latency in LatencyMetric::ALL {
            let Some(multiple) = self.multiple(baseline, latency) else {
                return;
            };
            cells.push(format!("{multiple:.3}"));
        }
        report.row(cells);
    }
}

/// KVAtlas without events, the best rival, round robin and the guide's rule in each group, and then every
/// policy in all rows. `None` if KVAtlas was measured alone.
pub(crate) fn report(groups: &[ComparisonGroup]) -> Option<Report> {
    let all = ComparisonGroup::union(groups);
    let policies = all.rows.iter().flat_map(Comparison::others);
    let names: BTreeSet<_> = policies.map(|(name, _)| name).collect();
    if names.is_empty() {
        return None;
    }

    let mut report = Report::new("Times as multiples of KVAtlas's, geometric means", &COLUMNS);
    for group in groups {
        group.add_to(
            &mut report,
            Baseline::Policy(KvatlasVariant::NoEvents.name()),
        );
        group.add_to(&mut report, Baseline::BestRival);
        group.add_to(&mut report, Baseline::round_robin());
        group.add_to(&mut report, Baseline::Policy(rule::NAME));
    }

    all.add_to(&mut report, Baseline::BestRival);
    for name in names {
        all.add_to(&mut report, Baseline::Policy(name));
    }
    Some(report)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::fleet::results::figures::Figures;

    /// A row with these mean times to the first token.
    pub(crate) fn row(ours: f64, mooncake: f64, round_robin: f64) -> Comparison {
        let figures = |ttft_mean| Figures {
            ttft_mean,
            ..Figures::default()
        };
        Comparison {
            ours: figures(ours),
            setting: "defaults",
            variants: Vec::new(),
            rivals: vec![
                (RivalRoutingPolicy::Mooncake, figures(mooncake)),
                (RivalRoutingPolicy::RoundRobin, figures(round_robin)),
            ],
            rule: None,
        }
    }

    #[test]
    fn summary_compares_each_row_with_its_best_baseline_policy() {
        let group = ComparisonGroup {
            name: "chats",
            rows: vec![row(1.0, 2.0, 8.0), row(10.0, 45.0, 5.0)],
        };
        let percent = |baseline| {
            let multiple = group.multiple(baseline, LatencyMetric::TtftMean)?;
            Some((100.0 * multiple).round() as u32)
        };

        assert_eq!(percent(Baseline::BestRival), Some(100));
        assert_eq!(percent(Baseline::round_robin()), Some(200));
        assert_eq!(percent(Baseline::Policy("Mooncake")), Some(300));
        assert_eq!(percent(Baseline::Policy("Preble")), None);
    }

    #[test]
    fn summary_never_takes_the_guide_rule_as_the_best_rival() {
        let mut comparison = row(1.0, 2.0, 8.0);
        comparison.rule = Some(comparison.ours);
        let group = ComparisonGroup {
            name: "chats",
            rows: vec![comparison],
        };
        let multiple = |baseline| group.multiple(baseline, LatencyMetric::TtftMean);

        assert_eq!(multiple(Baseline::Policy(rule::NAME)), Some(1.0));
        assert_eq!(multiple(Baseline::BestRival).map(f64::round), Some(2.0));
    }
}
