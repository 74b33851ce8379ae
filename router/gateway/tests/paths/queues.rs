//! Scenarios of overload: tenants, priorities, limits, admission by cache, peers, two pickers and lost scorers.
//!
//! The invariants are judged from outside, by when each request was sent, passed on, served or refused.

mod cluster;
mod invariants;
mod run;
mod scenario;
mod trace;

use std::collections::BTreeMap;
use std::fmt::Write;

use self::scenario::Scenario;

/// The invariants that a seed violates, and a description for people.
pub(crate) fn check(seed: u64) -> (Vec<String>, String) {
    let scenario = Scenario::of_seed(seed);
    let traces = run::run(&scenario);

    let mut first_requests = BTreeMap::new();
    for (number, trace) in traces.iter().enumerate() {
        if let Some(violation) = invariants::violation(&scenario, &traces, trace) {
            first_requests.entry(violation).or_insert(number);
        }
    }

    let mut report = format!("{scenario}  first violations: {first_requests:?}\n");
    for (number, trace) in traces.iter().enumerate() {
        writeln!(report, "  {number:2}: {trace}").unwrap();
    }
    (
        first_requests.into_keys().map(String::from).collect(),
        report,
    )
}

/// Among them: one tenant fills the queue with new conversations (2, 8), two clusters with limits forward to each
/// other (6, 10), scorers are lost (5), low priorities fill the KV cache (46), and three priorities share a small
/// batch (758).
#[test]
fn overload_simulation_keeps_the_invariants_on_fixed_seeds() {
    for seed in [2, 5, 6, 8, 10, 46, 758] {
        let (violations, report) = check(seed);
        assert!(violations.is_empty(), "seed {seed}\n{report}");
    }
}
