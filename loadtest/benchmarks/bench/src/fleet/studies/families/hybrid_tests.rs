//! Tests that KV events do not make a hybrid fleet compute more than estimates do.
//!
//! A hybrid engine must see a shared prefix twice before it hits. A router that counts only hits scatters the
//! second prompts, although each of its predictions is right.

use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use super::TrafficFamily;
use super::blind::{HYBRID_DOCUMENTS, HYBRID_RETRIEVAL};
use crate::fleet::engines::models::EngineModel;
use crate::fleet::replay::setup::ReplaySetup;
use crate::fleet::results::compare::ours;
use crate::fleet::traffic::trace::Trace;

const REQUESTS: usize = 400;
const USERS: f64 = 40.0;
const SMALL_POOL: usize = 8;
const SHORTLISTED_POOL: usize = pool_load::COMPARED_WHOLE_MAX + 8;

/// The most that engines may compute with events, as a multiple of what they compute without.
const COMPUTED_RATIO_MAX: f64 = 1.05;

fn traffic(family: &TrafficFamily) -> Trace {
    let mut random = SmallRng::seed_from_u64(1);
    let shape = family.draw_shape(&mut random);
    shape.generate(REQUESTS, 100_000, &mut random)
}

#[track_caller]
fn assert_events_cost_no_tokens(family: &TrafficFamily, engines: usize, pickers: usize) {
    let trace = traffic(family);
    let mut setup = ReplaySetup::new(EngineModel::Base.config(), engines, USERS);
    (family.conditions)(&mut setup);
    setup.pickers.count = pickers;

    // Long pauses and frequent scrapes would take most of the test's time.
    setup.pause_max = family.details.pause_min;
    setup.conditions.scrape_seconds = 2.0;

    // Both runs send the whole trace, so their shares are of the same tokens.
    let [with_events, without] = [false, true].map(|no_events| {
        setup.pickers.no_events = no_events;
        1.0 - ours(&trace, &setup, &[1]).hit_rate
    });

    assert!(
        with_events <= COMPUTED_RATIO_MAX * without,
        "engines compute {with_events:.3} of the prompt tokens with events, and {without:.3} without"
    );
}

#[test]
fn hybrid_documents_cost_no_more_tokens_with_events_in_a_small_pool() {
    assert_events_cost_no_tokens(&HYBRID_DOCUMENTS, SMALL_POOL, 1);
}

#[test]
fn hybrid_documents_cost_no_more_tokens_with_events_in_a_shortlisted_pool() {
    assert_events_cost_no_tokens(&HYBRID_DOCUMENTS, SHORTLISTED_POOL, 1);
}

#[test]
fn hybrid_documents_cost_no_more_tokens_with_events_behind_two_pickers() {
    assert_events_cost_no_tokens(&HYBRID_DOCUMENTS, SMALL_POOL, 2);
}

#[test]
fn hybrid_retrieval_costs_no_more_tokens_with_events_in_a_small_pool() {
    assert_events_cost_no_tokens(&HYBRID_RETRIEVAL, SMALL_POOL, 1);
}

#[test]
fn hybrid_retrieval_costs_no_more_tokens_with_events_in_a_shortlisted_pool() {
    assert_events_cost_no_tokens(&HYBRID_RETRIEVAL, SHORTLISTED_POOL, 1);
}

#[test]
fn hybrid_retrieval_costs_no_more_tokens_with_events_behind_two_pickers() {
    assert_events_cost_no_tokens(&HYBRID_RETRIEVAL, SMALL_POOL, 2);
}

/// Otherwise the state at a prompt's end or the pickers' memory would hide a scattering router.
#[test]
fn hybrid_traffic_branches_off_inside_the_previous_prompt_after_a_long_pause() {
    for family in [&HYBRID_DOCUMENTS, &HYBRID_RETRIEVAL] {
        let trace = traffic(family);

        let turns = trace.requests.windows(2).filter(|it| it[1].is_later_turn);
        let mut branches = 0;
        for turn in turns {
            let (previous, next) = (&turn[0], &turn[1]);
            assert!(next.seconds > 5.0, "{}: {next:?}", family.name);
            assert!(next.repeated_tokens > 0, "{}: {next:?}", family.name);
            branches += usize::from(!next.blocks.starts_with(&previous.blocks));
        }

        assert!(branches > REQUESTS / 2, "{}: {branches}", family.name);
    }
}
