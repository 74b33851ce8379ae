//! Random scenarios, and fixed ones which show that the checks fail under rules without learning.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use proto_model::Rules;

use super::checks::{Checks, PredictionCounts, Violation};
use super::run;
use super::scenario::{EngineSetup, Incident, Scenario};
use super::workload::WorkloadKind;
use crate::simulation::design::EngineDesign;

/// The default seeds give the same result in every run, so their limit has no slack. Many shortfalls
/// are hybrid caches that list slightly too much, because a small loss begins no sweep there.
const SHORTFALLS_IN_DEFAULT_SEEDS: usize = 51;

/// About one seed in 80 has a shortfall. This limit leaves room for chance in any other range of 5,000.
const SEEDS_PER_SHORTFALL: usize = 55;

#[derive(Default)]
struct Totals {
    by_design: BTreeMap<EngineDesign, PredictionCounts>,
    linkable: PredictionCounts,
    failures: Vec<String>,
    /// How many of the failures are only shortfalls.
    shortfalls: usize,
}

fn run_seeds(seeds: Range<u64>) -> Totals {
    let mut totals = Totals::default();
    for seed in seeds {
        let scenario = Scenario::draw(seed);
        let Ok(found) = std::panic::catch_unwind(|| run(&scenario)) else {
            totals
                .failures
                .push(format!("seed {seed} panics\n  {scenario:?}"));
            continue;
        };

        for (setup, checks) in scenario.engines.iter().zip(found) {
            let design = setup.design;
            let Checks {
                tally, violations, ..
            } = checks;
            totals.by_design.entry(design).or_default().add(&tally);
            if design.is_linkable() {
                totals.linkable.add(&tally);
            }
            if !violations.is_empty() {
                totals.shortfalls += usize::from(violations.iter().all(|one| one.is_shortfall()));
                totals.failures.push(format!(
                    "seed {seed}, {design:?}: {violations:?}\n  {tally}\n  {scenario:?}"
                ));
            }
        }
    }
    totals
}

#[test]
fn learning_converges_for_each_engine_design() {
    let totals = run_seeds(0..3 * EngineDesign::ALL.len() as u64);

    assert!(totals.failures.is_empty(), "{}", totals.failures.join("\n"));
    assert!(totals.linkable.is_exact(99), "{}", totals.linkable);
    assert!(totals.linkable.keeps_its_claims(), "{}", totals.linkable);
    assert!(totals.linkable.links > 300, "too little is checked");
}

#[test]
fn learning_converges_on_seeds_that_have_found_faults() {
    let late_sweep_of_an_unlinkable_engine = [153, 586, 665];
    let revalidation_that_begins_late_in_the_run = [2048];

    for seed in late_sweep_of_an_unlinkable_engine
        .into_iter()
        .chain(revalidation_that_begins_late_in_the_run)
    {
        let failures = run_seeds(seed..seed + 1).failures;
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }
}

/// `KVATLAS_SEEDS` is one seed or a range, by default `0..5000`.
#[test]
#[ignore = "takes minutes; a command of its own"]
#[expect(clippy::disallowed_methods, reason = "a test has no other arguments")]
#[expect(clippy::print_stdout, reason = "the result of a command")]
fn many_fleets_learn() {
    let text = std::env::var("KVATLAS_SEEDS").unwrap_or_else(|_| "0..5000".to_owned());
    let number = |text: &str| {
        text.parse::<u64>()
            .expect("KVATLAS_SEEDS is like 17 or 0..5000")
    };
    let seeds = match text.split_once("..") {
        Some((first, end)) => number(first)..number(end),
        None => number(&text)..number(&text) + 1,
    };

    let totals = run_seeds(seeds.clone());
    for failure in &totals.failures {
        println!("{failure}");
    }
    for (design, tally) in &totals.by_design {
        println!("{design:?}: {tally}");
    }
    println!("all linkable engines: {}", totals.linkable);
    println!("seeds {seeds:?}: {} shortfalls", totals.shortfalls);

    assert_eq!(
        totals.failures.len(),
        totals.shortfalls,
        "a run above has a violation that is no shortfall"
    );
    let shortfalls_max = if seeds == (0..5000) {
        SHORTFALLS_IN_DEFAULT_SEEDS
    } else {
        seeds.count() / SEEDS_PER_SHORTFALL
    };
    assert!(totals.shortfalls <= shortfalls_max);
    assert!(totals.linkable.is_exact(99) && totals.linkable.keeps_its_claims());
    for (design, tally) in &totals.by_design {
        assert!(
            !design.is_linkable() || tally.is_exact_on_gpu(99),
            "{design:?}"
        );
    }
}

fn cold_engine(design: EngineDesign) -> EngineSetup {
    EngineSetup {
        design,
        traffic: WorkloadKind::Chats,
        is_warm: false,
        kept: 8,
        reports_size: false,
    }
}

#[test]
fn index_without_event_loss_is_exact_without_learning_queries() {
    for design in EngineDesign::ALL {
        let found = run(&Scenario::calm(Rules::NEWEST, cold_engine(design))).remove(0);

        assert_eq!(found.violations, BTreeSet::new(), "{design:?}");
        assert!(found.tally.is_exact(100), "{design:?}: {}", found.tally);
        assert_eq!(found.tally.questions, 0, "{design:?}");
    }
}

#[test]
fn only_learning_learns_a_system_prompt_that_is_older_than_the_replay() {
    for (design, kept) in [(EngineDesign::Vllm, 8), (EngineDesign::Sglang, 0)] {
        let engine = EngineSetup {
            design,
            traffic: WorkloadKind::Documents,
            is_warm: true,
            kept,
            reports_size: false,
        };

        let blind = run(&Scenario::calm(Rules::THIRD, engine)).remove(0);
        assert!(blind.violations.contains(&Violation::Inexact));
        assert_eq!(blind.tally.exact, 0);

        let with_learning = run(&Scenario::calm(Rules::NEWEST, engine)).remove(0);
        assert_eq!(with_learning.violations, BTreeSet::new(), "{design:?}");
        assert!(with_learning.tally.is_exact(100), "{}", with_learning.tally);
    }
}

#[test]
fn only_learning_drops_the_blocks_whose_removal_was_missed() {
    let three_outages = |rules, design| {
        let mut scenario = Scenario::calm(rules, cold_engine(design));
        scenario.engines[0].traffic = WorkloadKind::Documents;
        scenario.incidents =
            [Incident::Calm { steps: 40 }, Incident::Outage { steps: 40 }].repeat(3);
        run(&scenario).remove(0)
    };

    let stale = three_outages(Rules::THIRD, EngineDesign::Vllm);
    assert!(stale.violations.contains(&Violation::TooManyListed));
    assert!(stale.violations.contains(&Violation::StillSuspect));
    assert!(stale.tally.listed_ratio > 3.0, "{}", stale.tally);

    for design in [EngineDesign::Vllm, EngineDesign::RandomSeed] {
        let with_learning = three_outages(Rules::NEWEST, design);
        assert_eq!(with_learning.violations, BTreeSet::new(), "{design:?}");
        assert!(with_learning.tally.is_exact(100), "{}", with_learning.tally);
    }
}

/// By how many points fewer predictions are right if the index notices its losses than if it does not.
fn cost_of_reacting(
    rules: Rules,
    design: EngineDesign,
    traffic: WorkloadKind,
    every: usize,
) -> f64 {
    let [noticed, hidden] = [false, true].map(|is_hidden| {
        let mut tally = PredictionCounts::default();
        for seed in 0..2 {
            let mut scenario = Scenario::calm(rules, cold_engine(design));
            scenario.seed = seed;
            scenario.engines[0].traffic = traffic;
            scenario.engines[0].reports_size = seed == 0;
            scenario.incidents = vec![
                Incident::Calm { steps: 200 },
                Incident::SomeLost {
                    every,
                    steps: 200,
                    is_hidden,
                },
            ];
            tally.add(&run(&scenario).remove(0).tally);
        }
        tally.equal_percent()
    });
    hidden - noticed
}

/// I24.
#[test]
fn learning_after_event_loss_lowers_prediction_accuracy_by_at_most_two_points() {
    for (design, traffic) in [
        (EngineDesign::Vllm, WorkloadKind::Chats),
        (EngineDesign::SparseWindow, WorkloadKind::Agents),
        (EngineDesign::CpuTier, WorkloadKind::ManyCustomers),
        (EngineDesign::Mamba, WorkloadKind::LargeBlocks),
    ] {
        for every in [usize::MAX, 100] {
            let cost = cost_of_reacting(Rules::NEWEST, design, traffic, every);
            assert!(cost <= 2.0, "{design:?}, one in {every}: {cost:.1} points");
        }
    }
}

#[test]
fn sweeping_at_every_gap_lowers_prediction_accuracy_by_more_than_two_points() {
    for (design, traffic) in [
        (EngineDesign::CpuTier, WorkloadKind::ManyCustomers),
        (EngineDesign::Mamba, WorkloadKind::LargeBlocks),
    ] {
        let cost = cost_of_reacting(Rules::FOURTH, design, traffic, usize::MAX);
        assert!(cost > 2.0, "{design:?}: {cost:.1} points");
    }
}
