//! KVAtlas beside the rivals on one trace and fleet.

use std::collections::BTreeMap;

use anyhow::Result;
use rayon::prelude::*;

use super::figures::{self, Figures};
use super::pickers::Pickers;
use super::replay::replay;
use super::rivals::{Rival, RivalRouter};
use super::setup::Setup;
use super::trace::Trace;
use crate::Report;

/// Rivals are tuned on these seeds, and everything is measured on others.
const TUNING_SEEDS: [u64; 2] = [1, 2];

/// An empty report for [`add_rows`].
pub(super) fn report(title: String) -> Report {
    let names = ["trace, engines, load", "policy"];
    Report::new(
        title,
        &[&names[..], &figures::COLUMNS, &["setting"]].concat(),
    )
}

/// Adds a row for KVAtlas, and unless `is_alone` one for each rival.
pub(super) fn add_rows(
    report: &mut Report,
    name: &str,
    trace: &Trace,
    setup: &Setup,
    seeds: &[u64],
    is_alone: bool,
) -> Result<()> {
    setup.validate(trace)?;
    let mut add = |policy: &str, setting: String, figures: Figures| {
        let names = [name, policy].map(str::to_owned).into_iter();
        report.row(names.chain(figures.columns()).chain([setting]));
    };

    add("KVAtlas", "defaults".into(), ours(trace, setup, seeds));
    if setup.engines > router_cost::COMPARED_WHOLE_MAX {
        let figures = mean_of(setup, seeds, |setup| {
            let mut pickers = Pickers::new(trace, setup);
            pickers.all_candidates = true;
            replay(trace, setup, &mut pickers)
        });
        add("KVAtlas", "all candidates".into(), figures);
    }

    if !is_alone {
        for (rival, figures) in tuned_rivals(trace, setup, seeds) {
            add(rival.name(), format!("{rival:?}"), figures);
        }
    }
    Ok(())
}

pub(super) fn ours(trace: &Trace, setup: &Setup, seeds: &[u64]) -> Figures {
    mean_of(setup, seeds, |setup| {
        replay(trace, setup, &mut Pickers::new(trace, setup))
    })
}

pub(super) fn theirs(rival: Rival, trace: &Trace, setup: &Setup, seeds: &[u64]) -> Figures {
    mean_of(setup, seeds, |setup| {
        replay(trace, setup, &mut RivalRouter::new(rival, trace, setup))
    })
}

/// Each rival in its best setting, the best rival first.
pub(super) fn tuned_rivals(trace: &Trace, setup: &Setup, seeds: &[u64]) -> Vec<(Rival, Figures)> {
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
