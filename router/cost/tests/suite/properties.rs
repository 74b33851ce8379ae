//! What holds of every choice, whatever goes in.

use std::time::Duration;

use pool_load::{DecodeSpeed, EngineCapacity, InFlightLoad, Load, Policy};
use proptest::prelude::*;
use router_cost::{
    Candidate, Selection, SelectionError, SelectionReason, SelectionRequest, select,
};

fn any_number() -> impl Strategy<Value = f64> {
    prop_oneof![
        8 => 0.0..=1.0,
        1 => any::<f64>(),
        1 => Just(f64::NAN),
        1 => Just(5e-324),
        1 => Just(f64::INFINITY),
        1 => Just(f64::NEG_INFINITY),
    ]
}

fn hostile_candidate() -> impl Strategy<Value = Candidate> {
    let decoding =
        (any::<f64>(), any::<f64>(), any::<u32>()).prop_map(|(tokens, seconds, running)| {
            DecodeSpeed::default().after(tokens, seconds, running)
        });
    let counts = (any::<u32>(), any::<u32>());
    let load = (counts, any_number(), decoding, any::<f64>()).prop_map(
        |((waiting, running), kv_usage, decoding, reply_tokens)| Load {
            waiting,
            running,
            kv_usage,
            kv_tokens: waiting.rotate_left(running),
            tier_tokens: running.rotate_left(waiting),
            deferred: waiting ^ running,
            decoding,
            capacity: EngineCapacity {
                largest_batch: running.swap_bytes(),
                is_batch_limited: waiting % 2 == 0,
                request_seconds: reply_tokens,
                ..EngineCapacity::default()
            },
            reply_tokens,
        },
    );
    let own = (
        any::<[u32; 5]>(),
        any::<[u64; 4]>(),
        [(); 3].map(|()| any_number()),
    );
    let seldom = || prop_oneof![9 => Just(0), 1 => any::<u32>()];
    let held = (any::<u32>(), seldom(), seldom());
    (proptest::option::of(load), own, held, any_number()).prop_map(
        |(load, own, (reusable_tokens, fetched_tokens, attention_only_tokens), prefix)| Candidate {
            load,
            in_flight: InFlightLoad {
                requests: own.0[0],
                at_scrape: own.0[1],
                since_scrape: own.0[2],
                prefills: own.0[3],
                prefill_time: Duration::from_millis(own.0[4].into()),
                context_tokens: own.1[0],
                prefill_context_tokens: own.1[1],
                prefill_tokens: own.1[2],
                prefill_work: own.1[3],
                live_tokens: own.2[0],
                recent_tokens: own.2[1],
                repeated_tokens: own.2[2],
                ..InFlightLoad::default()
            },
            reusable_tokens,
            fetched_tokens,
            attention_only_tokens,
            prefix,
            ..Candidate::default()
        },
    )
}

/// Loads and prompts as they are met; steps coarse enough that rounding decides nothing.
fn candidate() -> impl Strategy<Value = Candidate> {
    let load = (0u32..20, 0u32..300, 0u32..=20).prop_map(|(waiting, running, kv)| Load {
        waiting,
        running,
        kv_usage: f64::from(kv) / 20.0,
        ..Load::default()
    });
    let own = (0u32..30, 0u64..40_000, 0u32..10);
    (proptest::option::weighted(0.8, load), own, 0u32..=10).prop_map(|(load, own, tenths)| {
        Candidate {
            load,
            in_flight: InFlightLoad {
                requests: own.0,
                context_tokens: u64::from(own.0) * 7_200,
                prefill_work: own.1,
                at_scrape: own.2,
                ..InFlightLoad::default()
            },
            reusable_tokens: tenths * 720,
            prefix: f64::from(tenths) / 10.0,
            ..Candidate::default()
        }
    })
}

fn hostile_policy() -> impl Strategy<Value = Policy> {
    (
        any_number(),
        (any::<u32>(), any_number()),
        (any::<[u32; 5]>(), any_number()),
    )
        .prop_map(|(near_tie, saturation, cost)| Policy {
            near_tie,
            saturated_waiting: saturation.0,
            saturated_kv_usage: saturation.1,
            prefill_rate: cost.0[0],
            waiting_tokens: cost.0[1],
            reply_tokens: cost.0[2],
            step_us: cost.0[3],
            sequence_delay_us: cost.0[4],
            others_share: cost.1,
            ..Policy::default()
        })
}

fn ask(seed: u64, choices: usize) -> SelectionRequest {
    SelectionRequest {
        prompt_tokens: 7_200,
        priority: 0,
        seed,
        choices,
        others: 0.0,
    }
}

/// The rank of candidate `of` among all.
fn rank_of(candidates: &[Candidate], of: usize, seed: u64) -> usize {
    let all = ask(seed, candidates.len());
    let picked = select(&Policy::default(), &all, candidates).unwrap();
    picked.ranked.iter().position(|at| *at == of).unwrap()
}

fn well_formed(picked: &Selection, candidates: usize, choices: usize) {
    assert_eq!(picked.ranked.len(), choices.clamp(1, candidates));
    let mut seen = picked.ranked.clone();
    seen.sort_unstable();
    seen.dedup();
    assert_eq!(
        seen.len(),
        picked.ranked.len(),
        "an endpoint is ranked twice"
    );
    assert!(seen.iter().all(|at| *at < candidates));
    for (_, cost) in &picked.costs {
        let parts = [cost.wait, cost.compute, cost.decode, cost.displace];
        assert!(
            parts.iter().all(|part| part.is_finite() && *part >= 0.0),
            "{cost:?}"
        );
    }
    assert!(picked.costs.len() >= candidates.min(2));
    assert_eq!(picked.costs[0].0, picked.ranked[0]);
    assert!((0.0..=1.0).contains(&picked.saturation));
    if let SelectionReason::Spill { from } = picked.reason {
        assert!(from != picked.ranked[0]);
        assert!(picked.costs.iter().any(|(at, _)| *at == from));
    }
}

proptest! {
    #[test]
    fn any_input_gives_a_well_formed_choice(
        policy in hostile_policy(),
        candidates in proptest::collection::vec(hostile_candidate(), 1..40),
        prompt_tokens: u32,
        priority: i32,
        seed: u64,
        choices in 0usize..50,
        others in any_number(),
    ) {
        let request = SelectionRequest { prompt_tokens, priority, seed, choices, others };

        match select(&policy, &request, &candidates) {
            Ok(picked) => {
                well_formed(&picked, candidates.len(), choices);
                prop_assert_eq!(select(&policy, &request, &candidates), Ok(picked));
            }
            Err(refusal) => {
                prop_assert_eq!(refusal, SelectionError::Saturated);
                prop_assert!(priority < 0);
            }
        }
    }

    #[test]
    fn shorter_ranking_is_a_prefix_of_a_longer_one(
        candidates in proptest::collection::vec(candidate(), 1..80),
        seed: u64,
        choices in 1usize..80,
    ) {
        let policy = Policy::default();
        let all = select(&policy, &ask(seed, 80), &candidates).unwrap();
        let some = select(&policy, &ask(seed, choices), &candidates).unwrap();
        prop_assert_eq!(&some.ranked[..], &all.ranked[..some.ranked.len()]);
        prop_assert_eq!(some.reason, all.reason);
    }

    /// Not "more tokens never lower a rank": what two endpoints hold is worth copying sooner.
    #[test]
    fn endpoint_with_more_cache_and_less_load_never_costs_more(
        others in proptest::collection::vec(candidate(), 0..6),
        busy in candidate(),
        tenths in 0u32..=10,
        seed: u64,
    ) {
        let mut better = busy;
        better.reusable_tokens = busy.reusable_tokens.max(tenths * 720);
        better.prefix = busy.prefix.max(f64::from(tenths) / 10.0);
        better.in_flight.requests /= 2;
        better.in_flight.context_tokens /= 2;
        better.in_flight.prefill_work /= 2;
        if let Some(load) = &mut better.load {
            load.waiting /= 2;
            load.running /= 2;
            load.kv_usage /= 2.0;
        }

        let pool = [vec![busy, better], others].concat();
        let picked = select(&Policy::default(), &ask(seed, 8), &pool).unwrap();

        let cost = |of| picked.costs.iter().find(|(at, _)| *at == of).unwrap().1.total();
        prop_assert!(cost(1) <= cost(0) + 1e-9);
    }

    #[test]
    fn more_load_never_raises_a_rank(
        candidates in proptest::collection::vec(candidate(), 1..12),
        at: prop::sample::Index,
        more: (u8, u8, u8, u16),
        seed: u64,
    ) {
        // In full caches, more requests anywhere make a copy cost more everywhere.
        let mut candidates = candidates;
        candidates.iter_mut().flat_map(|it| &mut it.load).for_each(|it| it.kv_usage = 0.0);
        let at = at.index(candidates.len());
        let before = rank_of(&candidates, at, seed);

        let mut after = candidates;
        if let Some(load) = &mut after[at].load {
            load.waiting += u32::from(more.0);
            load.running += u32::from(more.1);
        }
        let own = &mut after[at].in_flight;
        own.requests += u32::from(more.2);
        own.context_tokens += u64::from(more.2) * 7_200;
        own.prefill_work += u64::from(more.3);

        prop_assert!(rank_of(&after, at, seed) >= before);
    }
}

#[test]
fn selection_without_candidates_is_an_error() {
    assert_eq!(
        select(&Policy::default(), &ask(0, 1), &[]),
        Err(SelectionError::NoCandidates)
    );
}

#[test]
fn only_negative_priorities_are_shed_and_only_if_all_endpoints_are_saturated() {
    let busy = Candidate {
        load: Some(Load {
            waiting: 6,
            running: 200,
            kv_usage: 0.9,
            ..Load::default()
        }),
        ..Candidate::default()
    };
    let free = Candidate {
        load: Some(Load::default()),
        ..Candidate::default()
    };

    let with_priority = |priority, pool: &[Candidate]| {
        let request = SelectionRequest {
            priority,
            ..ask(1, 1)
        };
        select(&Policy::default(), &request, pool).map(|picked| picked.saturation)
    };

    assert_eq!(
        with_priority(-1, &[busy, busy]),
        Err(SelectionError::Saturated)
    );
    assert_eq!(with_priority(0, &[busy, busy]), Ok(1.0));
    assert_eq!(with_priority(-1, &[busy, free]), Ok(0.5));
}

#[test]
fn equal_endpoints_get_equal_shares() {
    let mut counts = [0u32; 8];
    for seed in 0..80_000 {
        let picked = select(
            &Policy::default(),
            &ask(seed, 1),
            &[Candidate::default(); 8],
        )
        .unwrap();
        counts[picked.ranked[0]] += 1;
    }

    // 10,000 each; a binomial of this size strays less than 500 (five sigma).
    assert!(
        counts.iter().all(|n| n.abs_diff(10_000) < 500),
        "{counts:?}"
    );
}

#[test]
fn near_ties_are_shared_in_favour_of_the_better() {
    // A share of the prompt that moves the cost by half of a near-tie: the worse one wins
    // where its draw is ahead by more than that, (1 - 1/2)^2 / 2. A copy counts twice, and
    // attention makes the last tokens of this prompt take 1.24 times as long as the first.
    let policy = Policy::default();
    let better = Candidate {
        prefix: policy.near_tie / 2.0 / 2.0 * 1.24,
        ..Candidate::default()
    };
    let pool = [Candidate::default(), better];

    let worse_won = (0..80_000)
        .filter(|seed| select(&policy, &ask(*seed, 1), &pool).unwrap().ranked == [0])
        .count();
    assert!(worse_won.abs_diff(10_000) < 500, "{worse_won}");

    // Beyond `near_tie` the better one always wins.
    let clear = Candidate {
        prefix: better.prefix * 2.1,
        ..better
    };
    assert!((0..1_000).all(|seed| {
        select(&policy, &ask(seed, 1), &[Candidate::default(), clear])
            .unwrap()
            .ranked
            == [1]
    }));
}

#[test]
fn selection_reason_names_the_deciding_factor() {
    let idle = Candidate {
        load: Some(Load::default()),
        ..Candidate::default()
    };
    let holder = Candidate {
        reusable_tokens: 6_000,
        prefix: 0.8,
        ..idle
    };
    let reason =
        |policy: &Policy, pool: &[Candidate]| select(policy, &ask(3, 1), pool).unwrap().reason;
    let policy = Policy::default();

    assert_eq!(reason(&policy, &[holder]), SelectionReason::Only);
    assert_eq!(reason(&policy, &[idle, holder]), SelectionReason::Prefix);
    assert_eq!(reason(&policy, &[holder, holder]), SelectionReason::Load);
    assert_eq!(reason(&policy, &[idle, idle]), SelectionReason::Load);
}
