//! The fleet benchmark on small fleets: enough to see every rule, quick without optimisation.

use std::time::Duration;

use loadtest_bench::fleet::{
    Fleet, FleetOptions, FleetOutcome, STEP_SECONDS, Stage, Strategy, Summary, Workload,
};

/// Four engines whose caches hold the fleet's prompts once, but not twice.
fn small() -> FleetOptions {
    FleetOptions {
        engines: 4,
        kv_tokens: 20_480,
        in_flight_limit: Some(60),
        workload: Workload {
            customers: 24,
            users: 4,
            context_tokens: 1_000,
            question_tokens: 200,
            reply_tokens: 40,
            warm_up: Stage::new(16, 6),
            stages: vec![Stage::new(8, 12), Stage::new(40, 8)],
            ..Workload::published()
        },
        ..FleetOptions::default()
    }
}

fn outcome(options: &FleetOptions, strategy: Strategy) -> FleetOutcome {
    Fleet::new(options, strategy).unwrap().run().unwrap()
}

fn hit_rate(options: &FleetOptions, strategy: Strategy) -> f64 {
    Summary::of(&outcome(options, strategy).stages).hit_rate
}

#[test]
fn the_same_seed_gives_the_same_outcome() {
    let of = |seed| {
        let mut options = FleetOptions { seed, ..small() };
        options.workload.stages = vec![Stage::new(8, 2), Stage::new(40, 3)];
        let mut outcome = outcome(&options, Strategy::Precise);
        for stage in &mut outcome.stages {
            let [p50, p99] = std::mem::take(&mut stage.decision_us);
            assert!(0.0 < p50 && p50 <= p99);
        }
        outcome
    };
    let first = of(1);
    assert_eq!(first, of(1));
    assert_ne!(first, of(2));
}

#[test]
fn every_request_ends_and_tokens_add_up() {
    let options = small();
    let mut refused = 0;
    for strategy in Strategy::PUBLISHED {
        let FleetOutcome { stages, totals } = outcome(&options, strategy);
        assert_eq!(totals.requests, 96 + 96 + 320);
        assert_eq!(totals.finished + totals.refused, totals.requests);
        let replies = totals.finished * u64::from(options.workload.reply_tokens);
        assert_eq!(totals.output_tokens, replies);
        assert_eq!(totals.engine_output_tokens, replies);
        let sent: Vec<_> = stages.iter().map(|stage| stage.requests).collect();
        assert_eq!(sent, [96, 320]);
        for stage in &stages {
            let of = stage.summary;
            assert!(
                of.ttft_mean > 0.0 && of.ttft_mean < of.ttft_p90 * 2.0,
                "{of:?}"
            );
            // No token is faster than an empty step.
            assert!(of.itl_mean >= STEP_SECONDS && of.hit_rate <= 1.0);
        }
        refused += totals.refused;
    }
    assert!(refused > 0, "the limit is met by those who route badly");
}

#[test]
fn the_more_is_known_the_more_is_found() {
    let strategies = [Strategy::Precise, Strategy::Estimated, Strategy::Random];
    let [precise, estimated, random] = strategies.map(|strategy| hit_rate(&small(), strategy));
    assert!(precise >= estimated - 0.005, "{precise} {estimated}");
    assert!(estimated > random + 0.1, "{estimated} {random}");
}

#[test]
fn one_by_one_every_prediction_is_what_the_engine_finds() {
    let mut options = small();
    // Caches too small for the fleet's prompts, so that blocks are evicted.
    options.kv_tokens = 6_400;
    options.workload.one_by_one = true;
    let FleetOutcome { stages, totals } = outcome(&options, Strategy::Precise);
    assert_eq!((totals.finished, totals.mispredicted), (512, 0));
    let hits = stages[1].summary.hit_rate;
    assert!((0.3..0.98).contains(&hits), "{hits}");
}

/// A burst of one customer, and events that come late: what was just routed must be known
/// without them.
#[test]
fn speculative_routes_close_the_gap_that_late_events_leave() {
    let mut options = small();
    options.event_delay = Duration::from_secs(4);
    options.workload.warm_up = Stage::new(60, 2);
    options.workload.stages = vec![Stage::new(60, 3)];
    let with = hit_rate(&options, Strategy::Precise);
    options.speculation = Duration::ZERO;
    let without = hit_rate(&options, Strategy::Precise);
    assert!(with > without + 0.01, "{with} {without}");
}

/// Long new prompts, and replies of a tenth of their length.
#[test]
fn prefill_engines_keep_long_prompts_out_of_replies() {
    let mut options = FleetOptions {
        workload: Workload {
            context_tokens: 0,
            question_tokens: 5_000,
            new_questions: true,
            reply_tokens: 500,
            warm_up: Stage::new(8, 5),
            stages: vec![Stage::new(8, 30)],
            ..Workload::published()
        },
        ..FleetOptions::default()
    };
    let answer = |options: &FleetOptions| {
        let summary = Summary::of(&outcome(options, Strategy::Precise).stages);
        assert_eq!(summary.hit_rate, 0.0);
        (
            summary.itl_mean,
            summary.ttft_mean + 499.0 * summary.itl_mean,
        )
    };
    let together = answer(&options);
    options.prefill_engines = 4;
    let apart = answer(&options);
    assert!(apart.0 < 0.9 * together.0, "{apart:?} {together:?}");
    assert!(apart.1 < 0.95 * together.1, "{apart:?} {together:?}");
}

#[test]
fn options_that_cannot_be_simulated_are_refused_by_name() {
    let refusal = |change: fn(&mut FleetOptions)| {
        let mut options = small();
        change(&mut options);
        options.validate().unwrap_err().to_string()
    };
    let engines = refusal(|options| options.engines = 0);
    assert_eq!(engines, "engines is 0; give 1 to 65000");
    let stages = refusal(|options| options.workload.stages.clear());
    assert_eq!(stages, "stages is 0; give 1 to 1000");
    let cache = refusal(|options| options.kv_tokens = 64);
    assert_eq!(cache, "engines cannot be made");
}
