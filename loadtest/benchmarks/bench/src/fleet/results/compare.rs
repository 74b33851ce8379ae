//! KVAtlas beside its variants and the rivals on one trace and fleet.

use std::collections::BTreeMap;

use anyhow::Result;
use clap::ValueEnum as _;
use rayon::prelude::*;

use super::figures::{self, Figures, LatencyMetric};
use crate::Report;
use crate::fleet::replay::replay;
use crate::fleet::replay::setup::{ClientOptions, PickerOptions, ReplaySetup};
use crate::fleet::routers::rivals::{RivalRouter, RivalRoutingPolicy};
use crate::fleet::routers::rule::{self, RuleRouter};
use crate::fleet::routers::shipped::ShippedRouter;
use crate::fleet::traffic::trace::Trace;

/// Rivals are tuned on these seeds, and everything is measured on others.
const TUNING_SEEDS: [u64; 2] = [1, 2];

/// KVAtlas may be this many times as slow as a policy that it must not lose to, beyond the seeds' spread.
const TOLERANCE: f64 = 1.03;

/// An empty report for [`Comparison::add_to`].
pub(crate) fn report(title: String, pickers: &PickerOptions) -> Report {
    let mut columns = vec!["trace, engines, load", "policy"];
    columns.extend(figures::COLUMNS);
    if pickers.ttft_objective.is_some() {
        columns.extend(figures::OBJECTIVE_COLUMNS);
    }
    columns.push("setting");
    Report::new(title, &columns)
}

/// The options of every study that compares policies.
#[derive(Debug, clap::Args)]
pub(crate) struct ComparisonOptions {
    /// With a trace: the requests that an engine runs at the same time, as vLLM's flag. Default: 256.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=4_096))]
    max_num_seqs: Option<u16>,
    #[command(flatten)]
    pub(crate) pickers: PickerOptions,
    #[command(flatten)]
    clients: ClientOptions,
    /// With a trace: leaves the rivals out, which take most of the time.
    #[arg(long)]
    no_rivals: bool,
    /// With a trace: the only rival is the guide's rule for schedulers that call Score.
    #[arg(long, conflicts_with = "no_rivals")]
    rule_only: bool,
    /// With a trace: also measures KVAtlas with these changes, one at a time. Without a value, with all.
    #[arg(long, value_enum, value_delimiter = ',', num_args = 0.., require_equals = true)]
    variants: Option<Vec<KvatlasVariant>>,
}

impl ComparisonOptions {
    pub(crate) fn apply(&self, mut setup: ReplaySetup) -> ReplaySetup {
        if let Some(sequences) = self.max_num_seqs {
            setup.engine.max_num_seqs = sequences.into();
        }
        ReplaySetup {
            pickers: self.pickers,
            clients: self.clients,
            ..setup
        }
    }

    fn variants(&self) -> &[KvatlasVariant] {
        match self.variants.as_deref() {
            None => &[],
            Some([]) => KvatlasVariant::value_variants(),
            Some(named) => named,
        }
    }
}

/// One change to KVAtlas or its engines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum KvatlasVariant {
    /// The engines publish no KV events.
    NoEvents,
    /// Two pickers get the requests in turn.
    TwoPickers,
    /// As with --admit-by-cache.
    AdmitByCache,
    /// The pickers ignore the caches.
    ByLoad,
    /// The pickers compare all engines of a large pool, instead of a shortlist.
    AllCandidates,
}

impl KvatlasVariant {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::NoEvents => "no events",
            Self::TwoPickers => "two pickers",
            Self::AdmitByCache => "admission by cache",
            Self::ByLoad => "by load",
            Self::AllCandidates => "all candidates",
        }
    }

    /// `None` if the variant would change nothing.
    pub(crate) fn apply(self, setup: &ReplaySetup) -> Option<ReplaySetup> {
        let mut changed = setup.clone();
        let pickers = &mut changed.pickers;
        match self {
            Self::NoEvents => pickers.no_events = true,
            Self::TwoPickers => pickers.count = 2,
            Self::AdmitByCache => pickers.admit_by_cache = true,
            Self::ByLoad => pickers.by_load = true,
            Self::AllCandidates => {
                pickers.all_candidates = setup.engines > pool_load::COMPARED_WHOLE_MAX;
            }
        }
        (changed.pickers != setup.pickers).then_some(changed)
    }
}

/// The figures of all policies on one trace and fleet.
#[derive(Debug, Clone)]
pub(crate) struct Comparison {
    pub(crate) ours: Figures,
    /// Says whether `ours` had KV events.
    pub(crate) setting: &'static str,
    /// KVAtlas with one setting changed, by the name of the change.
    pub(crate) variants: Vec<(&'static str, Figures)>,
    pub(crate) rivals: Vec<(RivalRoutingPolicy, Figures)>,
    /// The guide's rule is KVAtlas's own, so it never counts as the best rival.
    pub(crate) rule: Option<Figures>,
}

impl Comparison {
    pub(crate) fn measure(
        trace: &Trace,
        setup: &ReplaySetup,
        seeds: &[u64],
        contest: &ComparisonOptions,
    ) -> Result<Self> {
        setup.validate(trace)?;

        let mut variants = Vec::new();
        for variant in contest.variants() {
            if let Some(changed) = variant.apply(setup) {
                variants.push((variant.name(), ours(trace, &changed, seeds)));
            }
        }
        if setup.pickers.ttft_objective.is_some() {
            let figures = mean_of(setup, seeds, |setup| {
                let mut without = setup.clone();
                without.pickers.ttft_objective = None;
                replay(trace, setup, &mut ShippedRouter::new(trace, &without))
            });
            variants.push(("no objective", figures));
        }

        // The rivals choose only one engine for a request.
        let has_rivals = !contest.no_rivals && setup.conditions.prefill_engines == 0;
        let rivals = if has_rivals && !contest.rule_only {
            tuned_rivals(trace, setup, seeds)
        } else {
            Vec::new()
        };
        let rule = has_rivals.then(|| {
            mean_of(setup, seeds, |setup| {
                replay(trace, setup, &mut RuleRouter::new(trace, setup))
            })
        });

        Ok(Self {
            ours: ours(trace, setup, seeds),
            setting: match setup.pickers.no_events {
                true => KvatlasVariant::NoEvents.name(),
                false => "defaults",
            },
            variants,
            rivals,
            rule,
        })
    }

    /// The variants, the rivals and the guide's rule, with their names.
    pub(crate) fn others(&self) -> impl Iterator<Item = (&'static str, &Figures)> {
        let variants = self.variants.iter().map(|(name, figures)| (*name, figures));
        let rivals = self
            .rivals
            .iter()
            .map(|(rival, figures)| (rival.name(), figures));
        let rule = self.rule.iter().map(|figures| (rule::NAME, figures));
        variants.chain(rivals).chain(rule)
    }

    /// A variant or a rival, if it was measured.
    pub(crate) fn other(&self, name: &str) -> Option<&Figures> {
        let (_, figures) = self.others().find(|(other, _)| *other == name)?;
        Some(figures)
    }

    /// Reports a finding if KVAtlas is clearly behind the policy of this name.
    pub(crate) fn check_against(
        &self,
        name: &str,
        latency: LatencyMetric,
        report: &mut Report,
        row_name: &str,
    ) {
        let Some(other) = self.other(name) else {
            return;
        };

        let ours = latency.of(&self.ours);
        let theirs = latency.of(other);
        let spread = latency.spread(&self.ours).max(latency.spread(other));
        report.check(ours <= TOLERANCE * theirs + spread, || {
            format!(
                "{row_name}: the {} is {ours:.3} s, and {theirs:.3} s with the policy \"{name}\"; \
                 the seeds' spread is {spread:.3} s",
                latency.name()
            )
        });
    }

    /// Adds a line for each policy, and a finding if events raise the response time (I22) or the
    /// mean TTFT.
    pub(crate) fn add_to(&self, report: &mut Report, row_name: &str) {
        let mut add = |policy: &str, setting: &str, figures: &Figures| {
            let names = [row_name, policy].map(str::to_owned).into_iter();
            let values = figures
                .columns()
                .into_iter()
                .chain(figures.objective_columns());
            report.row(names.chain(values).chain([setting.to_owned()]));
        };

        add("KVAtlas", self.setting, &self.ours);
        for (change, figures) in &self.variants {
            add("KVAtlas", change, figures);
        }
        for (rival, figures) in &self.rivals {
            add(rival.name(), &format!("{rival:?}"), figures);
        }
        if let Some(figures) = &self.rule {
            add(rule::NAME, "defaults", figures);
        }

        let estimates = KvatlasVariant::NoEvents.name();
        for latency in [LatencyMetric::TtftMean, LatencyMetric::Response] {
            self.check_against(estimates, latency, report, row_name);
        }
    }
}

pub(crate) fn ours(trace: &Trace, setup: &ReplaySetup, seeds: &[u64]) -> Figures {
    mean_of(setup, seeds, |setup| {
        replay(trace, setup, &mut ShippedRouter::new(trace, setup))
    })
}

pub(crate) fn theirs(
    rival: RivalRoutingPolicy,
    trace: &Trace,
    setup: &ReplaySetup,
    seeds: &[u64],
) -> Figures {
    mean_of(setup, seeds, |setup| {
        replay(trace, setup, &mut RivalRouter::new(rival, trace, setup))
    })
}

/// Each rival in its best setting, the best rival first.
fn tuned_rivals(
    trace: &Trace,
    setup: &ReplaySetup,
    seeds: &[u64],
) -> Vec<(RivalRoutingPolicy, Figures)> {
    let lateness = |figures: &Figures| figures.ttft_mean * figures.ttft_p90;
    let best_of = |settings: Vec<RivalRoutingPolicy>| {
        if let [only] = settings[..] {
            return Some(only);
        }
        let tried = |rival: &RivalRoutingPolicy| {
            (
                *rival,
                lateness(&theirs(*rival, trace, setup, &TUNING_SEEDS)),
            )
        };
        let tried = settings.par_iter().map(tried);
        tried.min_by(|a, b| a.1.total_cmp(&b.1)).map(|it| it.0)
    };

    let mut settings = BTreeMap::<_, Vec<_>>::new();
    for rival in RivalRoutingPolicy::SETTINGS {
        settings.entry(rival.name()).or_default().push(rival);
    }

    let best = settings.into_par_iter().filter_map(|(_, it)| best_of(it));
    let measure = |rival| (rival, theirs(rival, trace, setup, seeds));
    let mut tuned: Vec<_> = best.map(measure).collect();
    tuned.sort_by(|a, b| lateness(&a.1).total_cmp(&lateness(&b.1)));
    tuned
}

fn mean_of(
    setup: &ReplaySetup,
    seeds: &[u64],
    replay: impl Fn(&ReplaySetup) -> Figures + Sync,
) -> Figures {
    let run = |seed: &u64| replay(&setup.with_seed(*seed));
    Figures::mean(&seeds.par_iter().map(run).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;
    use crate::fleet::engines::models::EngineModel;
    use crate::fleet::results::summary::tests::row;
    use crate::fleet::tests::{agents, setup};
    use crate::fleet::traffic::trace::ArrivalTiming;

    #[test]
    fn comparison_has_the_guide_rule_unless_rivals_are_left_out() {
        let trace = agents(2, 2, 512, ArrivalTiming::Sessions);
        let setup = setup(EngineModel::Base, 160_000, 2.0);
        let policies = |flags: &[&str]| {
            let command = ComparisonOptions::augment_args(clap::Command::new("fleet"));
            let given = command.no_binary_name(true).get_matches_from(flags);
            let options = ComparisonOptions::from_arg_matches(&given).unwrap();
            let comparison = Comparison::measure(&trace, &setup, &[1], &options).unwrap();
            Vec::from_iter(comparison.others().map(|(name, _)| name))
        };

        let all = policies(&[]);
        assert!(
            all.contains(&rule::NAME) && all.contains(&"llm-d"),
            "{all:?}"
        );
        assert_eq!(policies(&["--rule-only"]), [rule::NAME]);
        assert!(policies(&["--no-rivals"]).is_empty());
    }

    #[test]
    fn comparison_fails_if_kv_events_lose_to_estimates_beyond_the_spread() {
        let of_seeds = |seconds: [f64; 2]| {
            Figures::mean(&seconds.map(|ttft_mean| Figures {
                ttft_mean,
                ..Figures::default()
            }))
        };
        let is_clean = |with_events, without| {
            let mut comparison = row(1.0, 1.0, 1.0);
            comparison.ours = of_seeds(with_events);
            comparison.variants = vec![(KvatlasVariant::NoEvents.name(), of_seeds(without))];

            let mut report = Report::default();
            comparison.add_to(&mut report, "row");
            report.is_clean()
        };

        assert!(is_clean([1.02, 1.02], [1.0, 1.0]));
        assert!(!is_clean([1.04, 1.04], [1.0, 1.0]));
        assert!(is_clean([1.1, 1.1], [0.9, 1.1]));
        assert!(!is_clean([1.1, 1.3], [1.0, 1.0]));
    }

    #[test]
    fn comparison_fails_if_kv_events_delay_only_the_last_token() {
        let mut comparison = row(1.0, 1.0, 1.0);
        let mut estimates = comparison.ours;
        estimates.answer_mean = 10.0;
        comparison.ours.answer_mean = 10.4;
        comparison.variants = vec![(KvatlasVariant::NoEvents.name(), estimates)];

        let mut report = Report::default();
        comparison.add_to(&mut report, "row");

        assert!(!report.is_clean());
    }
}
