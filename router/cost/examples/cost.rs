//! What a choice costs: `cargo run --release -p router-cost --example cost`.

use std::hint::black_box;
use std::io::Write as _;
use std::time::{Duration, Instant};

use pool_load::{InFlightLoad, Load, Policy};
use router_cost::{Candidate, SelectionRequest, select};

const ROUNDS: u64 = 2_000;

#[expect(clippy::disallowed_methods, reason = "this program measures time")]
fn now() -> Instant {
    Instant::now()
}

fn candidate(index: usize, silent: bool) -> Candidate {
    let n = index as u32;
    Candidate {
        load: (!silent).then(|| Load {
            waiting: n % 7,
            running: n % 61,
            kv_usage: f64::from(n % 10) / 10.0,
            ..Load::default()
        }),
        in_flight: InFlightLoad {
            requests: n % 13,
            prefill_work: u64::from(n % 5) * 1_200,
            at_scrape: n % 13,
            ..InFlightLoad::default()
        },
        reusable_tokens: (n % 4) * 2_000,
        prefix: f64::from(n % 4) * 0.25,
        ..Candidate::default()
    }
}

fn measure(candidates: &[Candidate], choices: usize) -> [Duration; 2] {
    let policy = Policy::default();
    let mut took: Vec<Duration> = (0..ROUNDS)
        .map(|seed| {
            let request = SelectionRequest {
                prompt_tokens: 7_200,
                priority: 0,
                seed,
                choices,
                others: 0.9,
            };
            let began = now();
            black_box(select(&policy, &request, black_box(candidates)).ok());
            began.elapsed()
        })
        .collect();
    took.sort_unstable();
    [took[took.len() / 2], took[took.len() * 99 / 100]]
}

fn main() -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    for endpoints in [8, 64, 1_000, 4_000] {
        for (choices, silent_one_in) in [(1, 0), (3, 10), (endpoints, 0)] {
            let candidates: Vec<Candidate> = (0..endpoints)
                .map(|index| candidate(index, silent_one_in > 0 && index % silent_one_in == 0))
                .collect();
            let [p50, p99] = measure(&candidates, choices);
            writeln!(
                out,
                "{endpoints} endpoints, {choices} choices, silent: {}: p50 {p50:?}, p99 {p99:?}",
                if silent_one_in > 0 { "1 in 10" } else { "none" }
            )?;
        }
    }
    Ok(())
}
