//! Describes a scenario's violations for people.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::faults::{Fault, Part};
use crate::fleet::{Fleet, HOME};
use crate::invariants::{faults_during, healthy_paths, tried_paths, violation};
use crate::run::run;
use crate::scenario::Scenario;
use crate::trace::Trace;

pub(crate) struct Report {
    scenario: Scenario,
    /// The requests that violate an invariant, by the violation and the faults that they met.
    pub(crate) violations: BTreeMap<(String, BTreeSet<String>), Vec<Trace>>,
}

impl Report {
    pub(crate) fn of_run(scenario: Scenario) -> Self {
        let mut violations = BTreeMap::<_, Vec<_>>::new();
        for trace in run(&scenario) {
            if let Some(violation) = violation(&scenario, &trace) {
                let faults = faults_met(&scenario, &trace);
                violations
                    .entry((violation, faults))
                    .or_default()
                    .push(trace);
            }
        }
        Self {
            scenario,
            violations,
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.scenario)?;
        for ((violation, faults), traces) in &self.violations {
            writeln!(f, "  {violation}, {} times, with {faults:?}", traces.len())?;
            write!(f, "{}", traces[0])?;
            if let Some(path) = healthy_paths(&self.scenario, &traces[0]).first() {
                writeln!(f, "    a healthy path: {path:?}")?;
            }
        }
        Ok(())
    }
}

fn faults_met(scenario: &Scenario, trace: &Trace) -> BTreeSet<String> {
    let fleet = &scenario.fleet;
    let paths = tried_paths(trace);
    let met: BTreeSet<_> = faults_during(scenario, trace)
        .filter(|fault| {
            paths
                .iter()
                .flatten()
                .any(|part| fault.affects(*part, fleet))
        })
        .map(|fault| label(fault, fleet))
        .collect();

    if met.is_empty() {
        return BTreeSet::from(["no fault on its paths".to_owned()]);
    }
    met
}

fn label(fault: &Fault, fleet: &Fleet) -> String {
    let kind = fault.kind;
    let cluster = match fault.part {
        Part::Cluster(_) | Part::Link(..) => return format!("{kind:?} at a peer's gateway"),
        Part::Model(cluster, _) => cluster,
        Part::Engine(id) | Part::Pair(_, id) => fleet.engines[id].cluster,
    };
    match cluster {
        HOME => format!("{kind:?} at {:?}", fleet.clusters[HOME].setup),
        _ => format!("{kind:?} within a peer"),
    }
}
