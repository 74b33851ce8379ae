//! KVAtlas beside the rivals on one trace and fleet.

use std::collections::BTreeMap;

use anyhow::Result;
use rayon::prelude::*;

use super::figures::{self, Figures};
use super::replay::replay;
use super::rivals::{Rival, RivalRouter};
use super::setup::{PickerOptions, Setup};
use super::shipped::ShippedRouter;
use super::trace::Trace;
use crate::Report;

/// Rivals are tuned on these seeds, and everything is measured on others.
const TUNING_SEEDS: [u64; 2] = [1, 2];

/// An empty report for [`Comparison::add_to`].
pub(super) fn report(title: String, pickers: &PickerOptions) -> Report {
    let mut columns = vec!["trace, engines, load", "policy"];
    columns.extend(figures::COLUMNS);
    if pickers.ttft_objective.is_some() {
        columns.extend(figures::OBJECTIVE_COLUMNS);
    }
    columns.push("setting");
    Report::new(title, &columns)
}

/// The policies that are measured beside KVAtlas.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct Contenders {
    /// With a trace: leaves the rivals out, which take nearly all of the time.
    #[arg(long)]
    no_rivals: bool,
    /// With a trace: also measures KVAtlas with two pickers, and with admission by cache.
    #[arg(long)]
    variants: bool,
}

/// The figures of all policies on one trace and fleet.
#[derive(Debug, Clone)]
pub(super) struct Comparison {
    pub(super) ours: Figures,
    /// KVAtlas with one setting changed, by the name of the change.
    pub(super) variants: Vec<(&'static str, Figures)>,
    pub(super) rivals: Vec<(Rival, Figures)>,
}

impl Comparison {
    pub(super) fn measure(
        trace: &Trace,
        setup: &Setup,
        seeds: &[u64],
        contenders: Contenders,
    ) -> Result<Self> {
        setup.validate(trace)?;

        let mut variants = Vec::new();
        if setup.engines > router_cost::COMPARED_WHOLE_MAX {
            let figures = mean_of(setup, seeds, |setup| {
                let mut topology = setup.topology();
                topology.all_candidates = true;
                replay(
                    trace,
                    setup,
                    &mut ShippedRouter::with_topology(trace, setup, topology),
                )
            });
            variants.push(("all candidates", figures));
        }
        if setup.pickers.ttft_objective.is_some() {
            let figures = mean_of(setup, seeds, |setup| {
                let mut without = setup.clone();
                without.pickers.ttft_objective = None;
                replay(trace, setup, &mut ShippedRouter::new(trace, &without))
            });
            variants.push(("no objective", figures));
        }
        if contenders.variants {
            let mut replicated = setup.clone();
            replicated.pickers.count = 2;
            variants.push(("two pickers", ours(trace, &replicated, seeds)));

            let mut admitting = setup.clone();
            admitting.pickers.admit_by_cache = true;
            variants.push(("admission by cache", ours(trace, &admitting, seeds)));
        }

        let rivals = if contenders.no_rivals {
            Vec::new()
        } else {
            tuned_rivals(trace, setup, seeds)
        };
        Ok(Self {
            ours: ours(trace, setup, seeds),
            variants,
            rivals,
        })
    }

    /// The variants and the rivals, with their names.
    pub(super) fn others(&self) -> impl Iterator<Item = (&'static str, &Figures)> {
        let variants = self.variants.iter().map(|(name, figures)| (*name, figures));
        let rivals = self
            .rivals
            .iter()
            .map(|(rival, figures)| (rival.name(), figures));
        variants.chain(rivals)
    }

    /// Adds a line for each policy.
    pub(super) fn add_to(&self, report: &mut Report, row_name: &str) {
        let mut add = |policy: &str, setting: &str, figures: &Figures| {
            let names = [row_name, policy].map(str::to_owned).into_iter();
            let values = figures
                .columns()
                .into_iter()
                .chain(figures.objective_columns());
            report.row(names.chain(values).chain([setting.to_owned()]));
        };

        add("KVAtlas", "defaults", &self.ours);
        for (change, figures) in &self.variants {
            add("KVAtlas", change, figures);
        }
        for (rival, figures) in &self.rivals {
            add(rival.name(), &format!("{rival:?}"), figures);
        }
    }
}

pub(super) fn ours(trace: &Trace, setup: &Setup, seeds: &[u64]) -> Figures {
    mean_of(setup, seeds, |setup| {
        replay(trace, setup, &mut ShippedRouter::new(trace, setup))
    })
}

pub(super) fn theirs(rival: Rival, trace: &Trace, setup: &Setup, seeds: &[u64]) -> Figures {
    mean_of(setup, seeds, |setup| {
        replay(trace, setup, &mut RivalRouter::new(rival, trace, setup))
    })
}

/// Each rival in its best setting, the best rival first.
fn tuned_rivals(trace: &Trace, setup: &Setup, seeds: &[u64]) -> Vec<(Rival, Figures)> {
    let lateness = |figures: &Figures| figures.ttft_mean * figures.ttft_p90;
    let best_of = |settings: Vec<Rival>| {
        if let [only] = settings[..] {
            return Some(only);
        }
        let tried = |rival: &Rival| {
            (
                *rival,
                lateness(&theirs(*rival, trace, setup, &TUNING_SEEDS)),
            )
        };
        let tried = settings.par_iter().map(tried);
        tried.min_by(|a, b| a.1.total_cmp(&b.1)).map(|it| it.0)
    };

    let mut settings = BTreeMap::<_, Vec<_>>::new();
    for rival in Rival::SETTINGS {
        settings.entry(rival.name()).or_default().push(rival);
    }

    let best = settings.into_par_iter().filter_map(|(_, it)| best_of(it));
    let measure = |rival| (rival, theirs(rival, trace, setup, seeds));
    let mut tuned: Vec<_> = best.map(measure).collect();
    tuned.sort_by(|a, b| lateness(&a.1).total_cmp(&lateness(&b.1)));
    tuned
}

fn mean_of(setup: &Setup, seeds: &[u64], replay: impl Fn(&Setup) -> Figures + Sync) -> Figures {
    let run = |seed: &u64| replay(&setup.with_seed(*seed));
    Figures::mean(&seeds.par_iter().map(run).collect::<Vec<_>>())
}
