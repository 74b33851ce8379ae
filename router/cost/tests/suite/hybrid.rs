//! Attention blocks without a state count in the choice, but not in predictions of time.

use pool_load::{InFlightLoad, Policy};
use router_cost::{
    Candidate, Selection, SelectionReason, SelectionRequest, WaitLimit, select, select_within,
};

const PROMPT: u32 = 20_000;
const DOCUMENT: u32 = 19_000;

const REQUEST: SelectionRequest = SelectionRequest {
    prompt_tokens: PROMPT,
    priority: 0,
    seed: 1,
    choices: 1,
    others: 0.0,
};

/// An engine with a request that has `prefill_work` left.
fn busy(prefill_work: u64) -> Candidate {
    Candidate {
        in_flight: InFlightLoad {
            requests: 1,
            prefill_work,
            ..InFlightLoad::default()
        },
        ..Candidate::default()
    }
}

fn with_attention_blocks(engine: &Candidate) -> Candidate {
    Candidate {
        attention_only_tokens: DOCUMENT,
        ..*engine
    }
}

fn with_hit(tier_weight: f64) -> Candidate {
    Candidate {
        reusable_tokens: DOCUMENT,
        prefix: tier_weight * f64::from(DOCUMENT) / f64::from(PROMPT),
        ..Candidate::default()
    }
}

fn selection(candidates: &[Candidate]) -> Selection {
    select(&Policy::default(), &REQUEST, candidates).unwrap()
}

fn first(candidates: &[Candidate]) -> (usize, SelectionReason) {
    let selection = selection(candidates);
    (selection.ranked[0], selection.reason)
}

#[test]
fn attention_blocks_outweigh_a_short_queue_but_not_a_long_one() {
    let idle = Candidate::default();

    let short_queue = with_attention_blocks(&busy(5_000));
    assert_eq!(first(&[idle, short_queue]), (1, SelectionReason::Prefix));

    let long_queue = with_attention_blocks(&busy(200_000));
    let spill = SelectionReason::Spill { from: 1 };
    assert_eq!(first(&[idle, long_queue]), (0, spill));
}

#[test]
fn attention_blocks_do_not_keep_a_conversation_at_a_crowded_engine() {
    let with_live = |live_tokens| Candidate {
        in_flight: InFlightLoad {
            live_tokens,
            recent_tokens: 100.0,
            repeated_tokens: 75.0,
            ..InFlightLoad::default()
        },
        is_hybrid: true,
        ..Candidate::default()
    };

    // A cache of unknown size counts as 300,000 tokens.
    for (at_holder, at_other, expected) in [(80e3, 40e3, 0), (300e3, 150e3, 1)] {
        let holder = with_attention_blocks(&with_live(at_holder));

        assert_eq!(first(&[holder, with_live(at_other)]).0, expected);
    }
}

#[test]
fn attention_blocks_lose_to_a_hit_in_any_cache_tier() {
    let holder = with_attention_blocks(&Candidate::default());
    for tier_weight in [1.0, 0.8, 0.4] {
        assert_eq!(
            first(&[holder, with_hit(tier_weight)]).0,
            1,
            "{tier_weight}"
        );
    }
}

#[test]
fn attention_blocks_outbid_a_shorter_hit_only_if_two_requests_compute_less() {
    let holder = with_attention_blocks(&Candidate::default());
    for (hit_tokens, expected) in [(DOCUMENT / 3, 0), (2 * DOCUMENT / 3, 1)] {
        let shorter_hit = Candidate {
            reusable_tokens: hit_tokens,
            prefix: f64::from(hit_tokens) / f64::from(PROMPT),
            ..Candidate::default()
        };

        assert_eq!(first(&[holder, shorter_hit]).0, expected, "{hit_tokens}");
    }
}

#[test]
fn request_that_leaves_a_hit_goes_to_the_engine_with_attention_blocks() {
    let overloaded = Candidate {
        in_flight: busy(200_000).in_flight,
        ..with_hit(1.0)
    };
    let pool = [
        overloaded,
        Candidate::default(),
        with_attention_blocks(&busy(0)),
    ];

    assert_eq!(first(&pool), (2, SelectionReason::Spill { from: 0 }));
}

#[test]
fn hybrid_prefix_is_copied_later_than_a_dense_one() {
    for (is_hybrid, expected) in [(false, 1), (true, 0)] {
        let holder = Candidate {
            in_flight: busy(60_000).in_flight,
            is_hybrid,
            ..with_hit(1.0)
        };

        assert_eq!(first(&[holder, Candidate::default()]).0, expected);
    }
}

#[test]
fn attention_blocks_count_beside_a_p2p_source() {
    let mut fetching = Candidate::default();
    fetching.offer_source(&Policy::default(), 2_000, 0);
    assert_eq!(fetching.fetched_tokens, 2_000);

    let holder = with_attention_blocks(&busy(5_000));

    assert_eq!(first(&[fetching, holder]).0, 1);
}

#[test]
fn reported_cost_includes_the_computing_of_attention_blocks() {
    let idle = Candidate::default();
    let (_, without_blocks) = selection(&[idle]).costs[0];

    let costs = selection(&[idle, with_attention_blocks(&idle)]).costs;

    let [(1, at_holder), (0, at_other)] = costs[..] else {
        panic!("{costs:?}");
    };
    assert!((at_holder.compute - without_blocks.compute).abs() < 1e-9);
    assert!(at_other.total() > at_holder.total() + 0.8 * at_holder.compute);
}

#[test]
fn wait_limit_does_not_take_attention_blocks_for_saved_time() {
    // The holder's queue takes 0.5 s, and the other engine computes the prompt as fast.
    let pool = [with_attention_blocks(&busy(5_000)), Candidate::default()];
    let limit = WaitLimit {
        seconds: 0.2,
        ..WaitLimit::default()
    };

    let selection = select_within(&Policy::default(), &REQUEST, &pool, Some(&limit));

    assert_eq!(selection.unwrap().ranked, [1]);
}
