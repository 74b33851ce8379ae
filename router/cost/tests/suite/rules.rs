//! Each rule of the choice, in a case that only this rule decides.

use std::time::Duration;

use pool_load::{AdapterAvailability, DecodeSpeed, InFlightLoad, Load, Policy};
use router_cost::{
    Candidate, PrefixSharing, SelectionReason, SelectionRequest, select, share_of_others,
};

fn loaded(waiting: u32, running: u32) -> Candidate {
    Candidate {
        load: Some(Load {
            waiting,
            running,
            kv_usage: 0.0,
            ..Load::default()
        }),
        ..Candidate::default()
    }
}

fn with_prefix(candidate: &Candidate, reusable_tokens: u32, prefix: f64) -> Candidate {
    Candidate {
        reusable_tokens,
        prefix,
        ..*candidate
    }
}

/// The first choice and its reason, which must not depend on the seed.
fn first(
    policy: &Policy,
    prompt_tokens: u32,
    candidates: &[Candidate],
) -> (usize, SelectionReason) {
    let with = |seed| {
        let request = SelectionRequest {
            prompt_tokens,
            priority: 0,
            seed,
            choices: 1,
            others: 0.0,
        };
        let picked = select(policy, &request, candidates).unwrap();
        (picked.ranked[0], picked.reason)
    };
    let outcome = with(0);
    assert!(
        (1..500).all(|seed| with(seed) == outcome),
        "the seed decides"
    );
    outcome
}

fn usual(candidates: &[Candidate]) -> (usize, SelectionReason) {
    first(&Policy::default(), 7_200, candidates)
}

#[test]
fn requests_sent_after_a_scrape_add_to_the_scraped_load() {
    let mut sent = loaded(0, 9);
    sent.in_flight = InFlightLoad {
        requests: 3,
        ..InFlightLoad::default()
    };
    let mut seen = sent;
    seen.in_flight.at_scrape = 3;
    assert_eq!(usual(&[sent, seen]), (1, SelectionReason::Load));
}

#[test]
fn in_flight_requests_count_as_running() {
    let mut sent = loaded(0, 0);
    sent.in_flight.requests = 30;
    assert_eq!(usual(&[sent, loaded(0, 0)]), (1, SelectionReason::Load));
}

#[test]
fn unfinished_requests_cost_even_where_the_engine_shows_none() {
    let mut holder = with_prefix(&loaded(0, 0), 6_480, 0.9);
    holder.in_flight.requests = 30;
    assert_eq!(usual(&[holder, loaded(0, 0)]), (0, SelectionReason::Prefix));
    holder.in_flight.requests = 100;
    assert_eq!(
        usual(&[holder, loaded(0, 0)]),
        (1, SelectionReason::Spill { from: 0 })
    );
}

#[test]
fn own_requests_in_an_engines_queue_are_not_counted_twice() {
    let mut holder = with_prefix(&loaded(7, 0), 6_000, 0.83);
    holder.in_flight = InFlightLoad {
        requests: 7,
        prefill_work: 7_000,
        at_scrape: 7,
        ..InFlightLoad::default()
    };
    assert_eq!(usual(&[holder, loaded(0, 0)]), (0, SelectionReason::Prefix));

    // Seven more, of another picker.
    holder.in_flight.at_scrape = 0;
    let spill = SelectionReason::Spill { from: 0 };
    assert_eq!(usual(&[holder, loaded(0, 0)]), (1, spill));
}

#[test]
fn prefill_wait_shrinks_with_elapsed_time_but_lasts_until_the_first_token() {
    let computing = |millis| {
        let mut candidate = loaded(0, 0);
        candidate.in_flight = InFlightLoad {
            requests: 1,
            prefills: 1,
            prefill_work: 4_000,
            prefill_time: Duration::from_millis(millis),
            ..InFlightLoad::default()
        };
        candidate
    };

    let pool = [computing(50), computing(150), computing(0)];
    assert_eq!(usual(&pool), (1, SelectionReason::Load));

    // Without a first token it is not done, however late it is.
    let pool = [computing(60_000), loaded(0, 1)];
    assert_eq!(usual(&pool), (1, SelectionReason::Load));
}

#[test]
fn queued_prompt_costs_more_than_a_slightly_larger_batch() {
    let mut computing = loaded(0, 150);
    computing.in_flight.prefill_work = 1_000;
    let pool = [computing, loaded(0, 160)];
    assert_eq!(
        first(&Policy::default(), 1_000, &pool),
        (1, SelectionReason::Load)
    );
}

#[test]
fn widely_cached_prefix_spills_sooner() {
    let holder = with_prefix(&loaded(0, 18), 6_000, 0.83);
    let idle = loaded(0, 0);
    assert_eq!(usual(&[holder, idle]), (0, SelectionReason::Prefix));
    let (last, reason) = usual(&[holder, holder, holder, idle]);
    assert!(last == 3 && matches!(reason, SelectionReason::Spill { .. }));
}

#[test]
fn a_prefix_that_conversations_share_is_copied_sooner_than_the_context_of_one() {
    let mut holder = with_prefix(&loaded(0, 18), 6_000, 0.83);
    assert_eq!(usual(&[holder, loaded(0, 0)]), (0, SelectionReason::Prefix));

    holder.has_shared_prefix = true;
    let spill = SelectionReason::Spill { from: 0 };
    assert_eq!(usual(&[holder, loaded(0, 0)]), (1, spill));
}

#[test]
fn long_prefix_is_copied_only_if_its_conversations_need_another_engine() {
    let choice = |users, others| {
        let mut holder = with_prefix(&loaded(0, 12), 7_000, 0.97);
        holder.sharing = PrefixSharing {
            tokens: 7_000,
            users,
            conversations: users + others,
        };
        let mut idle = loaded(0, 0);
        idle.sharing.conversations = others;
        usual(&[holder, idle]).0
    };

    assert_eq!(choice(24.0, 0.0), 1);
    assert_eq!(choice(24.0, 100.0), 0);
    assert_eq!(choice(1.0, 0.0), 0);
}

#[test]
fn an_endpoint_without_metrics_counts_as_busy_as_the_others() {
    let holder = with_prefix(&loaded(3, 0), 720, 0.1);
    assert_eq!(
        usual(&[holder, Candidate::default()]),
        (0, SelectionReason::Prefix)
    );
}

#[test]
fn reusable_tokens_are_capped_at_the_prompt_length() {
    let mut holder = with_prefix(&loaded(0, 0), 6_000, 0.9);
    holder.in_flight.prefill_work = 5_000;
    let pool = [holder, loaded(0, 0)];
    let policy = Policy::default();
    assert_eq!(
        first(&policy, 100, &pool),
        (1, SelectionReason::Spill { from: 0 })
    );
    // Of a prompt of unknown length, what is held is what can be saved.
    assert_eq!(first(&policy, 0, &pool), (0, SelectionReason::Prefix));
}

#[test]
fn a_slower_engine_costs_more() {
    let decoding = |token_seconds: f64| {
        let mut candidate = loaded(0, 10);
        let speed = DecodeSpeed::default().after(2_000.0, 2_000.0 * token_seconds, 10);
        candidate.load.as_mut().unwrap().decoding = speed;
        candidate
    };

    let pool = [decoding(0.06), decoding(0.03)];
    assert_eq!(usual(&pool), (1, SelectionReason::Load));

    // A few tokens of an engine that has just begun say little.
    let mut new = loaded(0, 9);
    let first_tokens = DecodeSpeed::default().after(5.0, 1.0, 1);
    new.load.as_mut().unwrap().decoding = first_tokens;
    assert_eq!(usual(&[decoding(0.03), new]), (1, SelectionReason::Load));

    // Neither a small difference nor a prefill that stalled the replies outweighs one request.
    let mut stalled = loaded(0, 9);
    let speed = DecodeSpeed::default().after(100.0, 3.3, 10);
    stalled.load.as_mut().unwrap().decoding = speed.after(2_000.0, 2_000.0, 10);
    assert_eq!(
        usual(&[decoding(0.03), stalled]),
        (1, SelectionReason::Load)
    );
}

#[test]
fn longer_replies_spill_from_a_cached_prefix_sooner() {
    let pool = |reply_tokens| {
        let candidates = [with_prefix(&loaded(0, 25), 6_000, 0.83), loaded(0, 0)];
        candidates.map(|mut candidate| {
            candidate.load.as_mut().unwrap().reply_tokens = reply_tokens;
            candidate
        })
    };
    assert_eq!(usual(&pool(40.0)), (0, SelectionReason::Prefix));
    assert_eq!(
        usual(&pool(1_000.0)),
        (1, SelectionReason::Spill { from: 0 })
    );
}

#[test]
fn prefix_cached_everywhere_does_not_mask_a_longer_match() {
    // A long system text everywhere, and a conversation behind it at the first, which runs
    // as many requests as the other.
    let pool = [
        with_prefix(&loaded(0, 3), 7_056, 0.98),
        with_prefix(&loaded(0, 3), 6_480, 0.9),
    ];
    assert_eq!(usual(&pool), (0, SelectionReason::Prefix));
}

#[test]
fn fallbacks_are_ordered_by_cost() {
    let request = SelectionRequest {
        prompt_tokens: 7_200,
        priority: 0,
        seed: 1,
        choices: 3,
        others: 0.0,
    };
    let buried = with_prefix(&loaded(100, 0), 6_000, 0.8);
    let pool = [buried, loaded(0, 0), loaded(1, 0)];

    let picked = select(&Policy::default(), &request, &pool).unwrap();

    assert_eq!(picked.ranked, [1, 2, 0]);
    assert_eq!(picked.reason, SelectionReason::Spill { from: 0 });
    let [(_, chosen), (next, second), (from, _)] = picked.costs[..] else {
        panic!("{picked:?}");
    };
    assert_eq!((next, from, chosen.wait), (2, 0, 0.0));
    assert!(second.wait > 0.0 && second.total() > chosen.total());
}

#[test]
fn pickers_with_the_same_metrics_avoid_herding() {
    // One request less is no reason for all of them to go there.
    let pool = [loaded(0, 3), loaded(0, 4)];
    let busier = |others| {
        let with = |seed| {
            let request = SelectionRequest {
                prompt_tokens: 7_200,
                priority: 0,
                seed,
                choices: 1,
                others,
            };
            select(&Policy::default(), &request, &pool).unwrap().ranked[0]
        };
        (0..1_000).filter(|seed| with(*seed) == 1).count()
    };

    assert_eq!(busier(0.0), 0);
    assert!((350..550).contains(&busier(0.9)), "{}", busier(0.9));
}

#[test]
fn share_of_others_is_the_load_that_this_picker_did_not_send() {
    let mut pool = [loaded(2, 6), Candidate::default(), loaded(0, 0)];
    assert_eq!(share_of_others(&pool), 1.0);
    pool[0].in_flight.at_scrape = 6;
    assert_eq!(share_of_others(&pool), 0.25);
    pool[0].in_flight.at_scrape = 9;
    assert_eq!(share_of_others(&pool), 0.0);
    assert_eq!(share_of_others(&pool[2..]), 0.0);
}

/// An endpoint whose KV cache of 100,000 tokens is used by ten requests of this picker.
fn filled(kv_usage: f64) -> Candidate {
    Candidate {
        load: Some(Load {
            running: 10,
            kv_usage,
            kv_tokens: 100_000,
            ..Load::default()
        }),
        in_flight: InFlightLoad {
            requests: 10,
            at_scrape: 10,
            context_tokens: 200_000,
            ..InFlightLoad::default()
        },
        ..Candidate::default()
    }
}

#[test]
fn a_prompt_that_does_not_fit_waits_for_room() {
    let mut computing = filled(0.3);
    computing.in_flight.prefill_work = 5_000;
    let pool = [filled(0.7), computing];
    assert_eq!(first(&Policy::default(), 5_000, &pool).0, 0);
    assert_eq!(first(&Policy::default(), 40_000, &pool).0, 1);
}

#[test]
fn full_caches_keep_a_request_at_its_prefix_instead_of_spilling() {
    let pool = |kv_usage| {
        let mut holder = with_prefix(&filled(kv_usage), 6_000, 0.83);
        holder.in_flight.prefill_work = 27_000;
        [holder, filled(kv_usage)]
    };
    assert_eq!(usual(&pool(0.2)), (1, SelectionReason::Spill { from: 0 }));
    assert_eq!(usual(&pool(0.95)), (0, SelectionReason::Prefix));
}

#[test]
fn tiny_prefix_match_does_not_outweigh_load_in_full_caches() {
    let mut holder = with_prefix(&filled(0.97), 128, 128.0 / 7_200.0);
    holder.in_flight.prefill_work = 2_000;
    assert_eq!(usual(&[holder, filled(0.97)]).0, 1);
}

#[test]
fn long_contexts_slow_a_reply_more_than_short_ones() {
    let mut short = filled(0.3);
    short.in_flight.context_tokens = 30_000;
    assert_eq!(usual(&[filled(0.3), short]), (1, SelectionReason::Load));
}

#[test]
fn routing_cost_includes_endpoint_delay_and_lora_adapter_loading() {
    let idle = |adapter, millis| Candidate {
        adapter,
        delay: Duration::from_millis(millis),
        ..loaded(0, 0)
    };

    let pool = |millis| {
        [
            idle(AdapterAvailability::Absent, 0),
            idle(AdapterAvailability::Ready, millis),
        ]
    };
    assert_eq!([190, 210].map(|millis| usual(&pool(millis)).0), [1, 0]);

    let pool = [
        idle(AdapterAvailability::NoSlot, 0),
        idle(AdapterAvailability::Absent, 2_000),
    ];
    assert_eq!(usual(&pool).0, 1);
}

#[test]
fn kv_cache_filled_by_long_replies_is_avoided() {
    for kv_tokens in [0, 300_000] {
        let reasoning = |running, kv_usage| Candidate {
            load: Some(Load {
                running,
                kv_usage,
                kv_tokens,
                ..Load::default()
            }),
            ..Candidate::default()
        };
        let pool = [reasoning(15, 1.0), reasoning(30, 0.1)];
        assert_eq!(first(&Policy::default(), 200, &pool).0, 1);
    }
}

#[test]
fn decode_speed_follows_a_lasting_change_but_not_one_token() {
    let with = |running, speed| {
        let mut candidate = loaded(0, running);
        candidate.load.as_mut().unwrap().decoding = speed;
        candidate
    };
    let speed = DecodeSpeed::default().after(2_000.0, 40.0, 10);

    let slowed = (0..25).fold(speed, |speed, _| speed.after(2_000.0, 120.0, 10));
    assert_eq!(usual(&[with(9, slowed), with(10, speed)]).0, 1);

    let lucky = speed.after(1.0, 1e-4, 10);
    assert_eq!(usual(&[with(10, lucky), with(9, speed)]).0, 1);
}

#[test]
fn unreported_requests_randomize_the_choice_only_among_near_ties() {
    let chosen = |unheard: f64| {
        let with_work = |prefill_work| Candidate {
            in_flight: InFlightLoad {
                prefill_work,
                unheard,
                recent_tokens: 1_000.0,
                ..InFlightLoad::default()
            },
            ..Candidate::default()
        };
        let candidates = [0, 100, 50_000].map(with_work);

        let first_choice = |seed| {
            let request = SelectionRequest {
                prompt_tokens: 1_000,
                priority: 0,
                seed,
                choices: 1,
                others: 0.0,
            };
            let selection = select(&Policy::default(), &request, &candidates);
            selection.unwrap().ranked[0]
        };
        std::collections::BTreeSet::from_iter((0..200).map(first_choice))
    };

    assert_eq!(chosen(0.0), [0].into());
    assert_eq!(chosen(0.05), [0, 1].into());
}
