//! Engines are killed, restarted and frozen again and again, while one of them always works.

use std::ops::Range;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::client::{Api, ClientRequest};
use crate::faults::{Fault, FaultKind, Part};
use crate::fleet::{Fleet, MODELS, Role, Setup};
use crate::invariants::violation;
use crate::run::run;
use crate::scenario::Scenario;
use crate::trace::Visit;

const ENGINES: usize = 4;
const REQUESTS: u32 = 200;
const TRAFFIC: Duration = Duration::from_secs(40);

const DEAD_MS: Range<u64> = 20..2_000;
const FROZEN_MS: Range<u64> = 100..15_000;
const WORKING_MS: Range<u64> = 100..6_000;

/// The gateway looks at engines every 2 s, and waits 3 s for an answer.
const NOTICED_WITHIN: Duration = Duration::from_secs(7);

/// A frozen engine keeps its requests for at least this long. The gateway gives up a silent one after 10 s.
const KEPT_FOR: Duration = Duration::from_secs(9);

#[test]
fn requests_survive_engines_that_die_and_freeze() {
    let mut retries = 0;

    for scenario in (0..4).map(draw_scenario) {
        for trace in run(&scenario) {
            assert_eq!(violation(&scenario, &trace), None, "\n{scenario}{trace}");

            for visit in &trace.visits {
                assert!(
                    frozen_for(&scenario, visit, visit.arrived_at) <= NOTICED_WITHIN,
                    "a frozen engine gets a new request\n{scenario}{trace}"
                );
            }

            for (left, retry) in trace.visits.iter().zip(trace.visits.iter().skip(1)) {
                assert!(
                    is_lost(&scenario, left, retry.arrived_at),
                    "a request is computed twice\n{scenario}{trace}"
                );
                retries += 1;
            }
        }
    }

    assert!(retries > 0, "no fault has hit a request");
}

/// Whether the engine has died since the visit began, or has been frozen for too long.
fn is_lost(scenario: &Scenario, visit: &Visit, now: Duration) -> bool {
    let mut deaths = faults_at(scenario, visit, FaultKind::Dead);
    let has_died = deaths.any(|fault| (visit.arrived_at..=now).contains(&fault.begins_at));
    has_died || frozen_for(scenario, visit, now) >= KEPT_FOR
}

/// Zero if the visit's engine is not frozen.
fn frozen_for(scenario: &Scenario, visit: &Visit, now: Duration) -> Duration {
    faults_at(scenario, visit, FaultKind::Frozen)
        .find(|fault| fault.begins_at <= now && Some(now) < fault.heals_at)
        .map_or(Duration::ZERO, |fault| now.saturating_sub(fault.begins_at))
}

fn faults_at<'a>(
    scenario: &'a Scenario,
    visit: &Visit,
    kind: FaultKind,
) -> impl Iterator<Item = &'a Fault> {
    let part = Part::Engine(visit.engine.id);
    let faults = scenario.faults.iter();
    faults.filter(move |fault| fault.part == part && fault.kind == kind)
}

fn draw_scenario(seed: u64) -> Scenario {
    let mut fleet = Fleet::default();
    fleet.add_cluster(Setup::Vllm, 1);
    fleet.add_engines(ENGINES, Role::Whole, MODELS[0]);

    let rng = &mut SmallRng::seed_from_u64(seed);
    let survivor = seed as usize % ENGINES;
    let failing = (0..ENGINES).filter(|engine| *engine != survivor);
    let faults = failing.flat_map(|engine| draw_faults(engine, rng));

    let requests = (0..REQUESTS).map(|number| ClientRequest {
        number: number as usize,
        sent_at: TRAFFIC * number / REQUESTS,
        model: MODELS[0],
        api: Api::Chat,
        is_streamed: number % 2 == 0,
        has_rid: false,
        compute_time: Duration::from_secs(2),
    });

    Scenario {
        fleet,
        faults: faults.collect(),
        requests: requests.collect(),
    }
}

fn draw_faults(engine: usize, rng: &mut SmallRng) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut works_from = Duration::ZERO;
    let mut was_frozen = false;

    while works_from < TRAFFIC {
        let is_killed_while_frozen = was_frozen && rng.random_ratio(1, 2);
        let (kind, lasts_ms) = if is_killed_while_frozen || rng.random_ratio(2, 3) {
            (FaultKind::Dead, DEAD_MS)
        } else {
            (FaultKind::Frozen, FROZEN_MS)
        };

        was_frozen = kind == FaultKind::Frozen;

        let mut begins_at = works_from;
        if !is_killed_while_frozen {
            begins_at += Duration::from_millis(rng.random_range(WORKING_MS));
        }
        works_from = begins_at + Duration::from_millis(rng.random_range(lasts_ms));
        faults.push(Fault {
            kind,
            part: Part::Engine(engine),
            begins_at,
            heals_at: Some(works_from),
        });
    }
    faults
}
