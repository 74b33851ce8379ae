//! Tests that each simulated fleet condition has its effect, and that KV events help where a router
//! cannot infer the caches from its own decisions.

use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use super::{agents, at_times, setup};
use crate::fleet::engines::models::EngineModel;
use crate::fleet::replay::conditions::BypassTraffic;
use crate::fleet::replay::replay;
use crate::fleet::replay::setup::{ReplaySetup, RequestForm};
use crate::fleet::results::compare::{KvatlasVariant, ours, theirs};
use crate::fleet::results::figures::Figures;
use crate::fleet::routers::rivals::RivalRoutingPolicy;
use crate::fleet::routers::shipped::ShippedRouter;
use crate::fleet::traffic::generator::{TrafficShape, TrafficShapeOptions};
use crate::fleet::traffic::trace::{ArrivalTiming, Request, Trace, TraceBuilder, hash_of};

/// Ten users of agents, whose contexts fit into the caches.
fn roomy() -> (Trace, ReplaySetup) {
    let trace = agents(20, 12, 64, ArrivalTiming::Sessions);
    let mut setup = setup(EngineModel::Base, 160_000, 10.0);
    setup.pause_max = 2.0;
    (trace, setup)
}

fn with(variant: KvatlasVariant, trace: &Trace, setup: &ReplaySetup) -> Figures {
    let changed = variant.apply(setup).expect("it is a change");
    ours(trace, &changed, &[1])
}

/// Questions about `documents` documents in turn, each of 2,000 tokens.
fn questions(count: u64, documents: u64) -> Trace {
    let mut builder = TraceBuilder::new(100);
    for number in 0..count {
        let request = Request {
            prompt_tokens: 2_250,
            reply_tokens: 10,
            conversation: number,
            ..Request::default()
        };
        let content = |block| match block < 20 {
            true => hash_of(number % documents),
            false => number,
        };
        builder.add(request, (0..).map(content));
    }
    builder.finish(ArrivalTiming::Poisson)
}

#[test]
fn estimates_match_the_hit_rate_of_kv_events_if_no_request_bypasses_routing() {
    let (trace, mut setup) = roomy();
    let events = ours(&trace, &setup, &[1]).hit_rate;
    let by_load = with(KvatlasVariant::ByLoad, &trace, &setup).hit_rate;
    assert!(by_load < events - 0.05, "{by_load} {events}");

    // Several pickers depend on each other's estimated routes.
    for pickers in [1, 3] {
        setup.pickers.count = pickers;
        let estimates = with(KvatlasVariant::NoEvents, &trace, &setup).hit_rate;
        assert!((events - estimates).abs() < 0.02, "{events} {estimates}");
    }
}

#[test]
fn estimates_keep_a_conversation_over_a_pause_of_half_an_hour() {
    let mut trace = agents(60, 2, 64, ArrivalTiming::Sessions);
    for request in trace.requests.iter_mut().filter(|it| it.is_later_turn) {
        request.seconds = 1_800.0;
    }
    let mut setup = setup(EngineModel::Base, 160_000, 60.0);
    setup.pause_max = 1_800.0;
    setup.conditions.scrape_seconds = 5.0;

    let events = ours(&trace, &setup, &[1]).hit_rate;
    let estimates = with(KvatlasVariant::NoEvents, &trace, &setup).hit_rate;
    assert!(estimates > 0.95 * events, "{estimates} {events}");
}

#[test]
fn kv_events_beat_estimates_in_hit_rate_beside_a_second_scheduler() {
    let trace = questions(200, 60);
    let mut setup = setup(EngineModel::Base, 160_000, 5.0);
    let alone = ours(&trace, &setup, &[1]).hit_rate;

    setup.conditions.bypass = Some(BypassTraffic::SecondScheduler(0.5));
    let events = ours(&trace, &setup, &[1]).hit_rate;
    let estimates = with(KvatlasVariant::NoEvents, &trace, &setup).hit_rate;
    assert!(events < alone - 0.05, "{events} {alone}");
    assert!(estimates < events - 0.05, "{estimates} {events}");
}

#[test]
fn direct_clients_keep_their_conversations_at_one_engine() {
    let (trace, mut setup) = roomy();
    let routed = ours(&trace, &setup, &[1]).hit_rate;

    setup.conditions.bypass = Some(BypassTraffic::DirectClients(1.0));
    let direct = theirs(RivalRoutingPolicy::RoundRobin, &trace, &setup, &[1]).hit_rate;
    assert!((direct - routed).abs() < 0.02, "{direct} {routed}");
}

#[test]
fn a_cpu_tier_keeps_what_the_gpu_evicts() {
    let trace = questions(100, 10);
    let mut setup = setup(EngineModel::Base, 5_000, 1.0);
    setup.engines = 1;
    assert_eq!(ours(&trace, &setup, &[1]).hit_rate, 0.0);

    setup.engine.cpu_tokens = 50_000;
    assert_eq!(ours(&trace, &setup, &[1]).hit_rate, 2_000.0 / 2_250.0);
}

#[test]
fn a_hybrid_model_reuses_a_shared_prefix_from_its_third_prompt_on() {
    let mut setup = setup(EngineModel::Base, 160_000, 0.1);
    setup.engines = 1;
    let mut hits = |is_hybrid| {
        setup.conditions.is_hybrid = is_hybrid;
        let hit_rate = ours(&questions(4, 1), &setup, &[1]).hit_rate;
        (hit_rate * 4.0 * 2_250.0 / 2_000.0).round()
    };

    assert_eq!(hits(false), 3.0);
    assert_eq!(hits(true), 2.0);
}

#[test]
fn dropped_reasoning_rewrites_prompt_blocks_while_the_request_text_only_grows() {
    let shape = TrafficShape {
        prefixes: 1.0,
        prefix_tokens: 640.0,
        opening_tokens: 500.0,
        spread: 0.1,
        turns: 1_000.0,
        added_tokens: 100.0,
        reply_tokens: 500.0,
        pause_seconds: 1.0,
        details: TrafficShapeOptions {
            task_turns: Some(4.0),
            ..TrafficShapeOptions::USUAL
        },
    };
    let trace = shape.generate(1, 20_000, &mut SmallRng::seed_from_u64(1));

    let mut rewrites = 0;
    for turns in trace.requests.windows(2) {
        let (_, earlier_text) = turns[0].as_sent();
        let (text_tokens, text) = turns[1].as_sent();
        assert!(text.starts_with(earlier_text) && text_tokens >= turns[1].prompt_tokens);
        assert!(turns[1].repeated_tokens >= 640);

        let mut pairs = turns[0].blocks.iter().zip(&turns[1].blocks);
        rewrites += usize::from(pairs.any(|(earlier, later)| earlier != later));
    }
    assert!(
        (2..trace.requests.len() / 2).contains(&rewrites),
        "{rewrites}"
    );
}

#[test]
fn restarted_engine_has_an_empty_cache() {
    let trace = questions(100, 4);
    let mut setup = setup(EngineModel::Base, 160_000, 1.0);
    let undisturbed = ours(&trace, &setup, &[1]).hit_rate;

    setup.conditions.take_out(0..2, 0.3..0.4);
    setup.conditions.take_out(2..4, 0.6..0.7);
    let restarted = ours(&trace, &setup, &[1]);
    assert!(restarted.hit_rate < undisturbed - 0.03, "{restarted:?}");
    assert_eq!(restarted.refused, 0.0);
}

#[test]
fn speculative_routes_raise_the_hit_rate_when_kv_events_are_late() {
    let trace = questions(120, 40);
    let mut setup = setup(EngineModel::Base, 160_000, 15.0);
    setup.conditions.event_seconds = 5.0;
    let hit_rate = |seconds| {
        let mut topology = setup.topology();
        topology.settings.speculation = std::time::Duration::from_secs(seconds);
        let mut router = ShippedRouter::with_topology(&trace, &setup, topology);
        replay(&trace, &setup, &mut router).hit_rate
    };

    let [without, with] = [0, 5].map(hit_rate);
    assert!(with > without + 0.05, "{with} {without}");
}

#[test]
fn slow_engines_get_fewer_requests_than_round_robin_gives_them() {
    let trace = at_times(0..200);
    let mut setup = setup(EngineModel::Base, 160_000, 13.0);
    setup.conditions.slow_engines = 2;

    let ours = ours(&trace, &setup, &[1]).ttft_mean;
    let in_turn = theirs(RivalRoutingPolicy::RoundRobin, &trace, &setup, &[1]).ttft_mean;
    assert!(ours < 0.7 * in_turn, "{ours} {in_turn}");
}

#[test]
fn requests_wait_for_the_slot_of_their_adapter() {
    let mut trace = questions(100, 4);
    for (number, request) in trace.requests.iter_mut().enumerate() {
        request.adapter = Some(number as u8 % 4);
        request.reply_tokens = 100;
    }
    let mut setup = setup(EngineModel::Base, 160_000, 6.0);
    let unlimited = theirs(RivalRoutingPolicy::Random, &trace, &setup, &[1]).ttft_mean;

    setup.engine.max_loras = 1;
    let at_random = theirs(RivalRoutingPolicy::Random, &trace, &setup, &[1]).ttft_mean;
    let routed = ours(&trace, &setup, &[1]).ttft_mean;
    assert!(at_random > 5.0 * unlimited, "{at_random} {unlimited}");
    assert!(routed < at_random / 2.0, "{routed} {at_random}");
}

#[test]
fn disaggregated_prefill_trades_ttft_for_inter_token_latency() {
    let mut trace = at_times(0..150);
    for request in &mut trace.requests {
        request.reply_tokens = 200;
    }
    let mut setup = setup(EngineModel::Base, 160_000, 10.0);
    let together = ours(&trace, &setup, &[1]);

    setup.conditions.prefill_engines = 2;
    let apart = ours(&trace, &setup, &[1]);
    assert_eq!(apart.hit_rate, 0.0);
    assert!(
        apart.ttft_mean > together.ttft_mean,
        "{apart:?} {together:?}"
    );
    assert!(
        apart.itl_mean < 0.9 * together.itl_mean,
        "{apart:?} {together:?}"
    );
}

#[test]
fn proxy_concurrency_limit_refuses_excess_requests() {
    let trace = at_times(0..200);
    let mut setup = setup(EngineModel::Base, 160_000, 60.0);
    setup.clients.retries = Some(0);
    let unlimited = theirs(RivalRoutingPolicy::RoundRobin, &trace, &setup, &[1]);
    assert_eq!(unlimited.unanswered, 0.0);

    setup.conditions.requests_under_way_max = 20;
    let limited = theirs(RivalRoutingPolicy::RoundRobin, &trace, &setup, &[1]);
    assert!((0.3..0.8).contains(&limited.unanswered), "{limited:?}");
    assert!(limited.ttft_mean < unlimited.ttft_mean / 2.0, "{limited:?}");
}

#[test]
fn predictions_are_exact_under_eviction_if_requests_come_one_by_one() {
    let mut trace = agents(16, 12, 64, ArrivalTiming::Timestamps { tick_seconds: 0.0 });
    for (number, request) in trace.requests.iter_mut().enumerate() {
        request.seconds = number as f64;
        request.reply_tokens = 1;
    }
    let mut setup = setup(EngineModel::Base, 16_000, 0.1);
    setup.conditions.scrape_seconds = 5.0;
    let mut router = ShippedRouter::new(&trace, &setup);

    let hit_rate = replay(&trace, &setup, &mut router).hit_rate;

    assert_eq!(router.pickers.predictions(), (192, 192));
    assert!((0.05..0.9).contains(&hit_rate), "{hit_rate}");
}

#[test]
fn agent_latency_after_scale_up_is_at_most_10_percent_above_load_only_routing() {
    let shape = TrafficShape {
        prefixes: 1.0,
        prefix_tokens: 20_000.0,
        opening_tokens: 400.0,
        spread: 0.1,
        turns: 8.0,
        added_tokens: 100.0,
        reply_tokens: 100.0,
        pause_seconds: 1.0,
        details: TrafficShapeOptions::USUAL,
    };
    let trace = shape.generate(800, 100_000, &mut SmallRng::seed_from_u64(1));
    let mut setup = setup(EngineModel::Base, 307_328, 24.0);
    setup.requests_max = Some(400);
    setup.clients.form = RequestForm::Chat;
    setup.conditions.take_out(0..3, 0.0..0.1);
    let by_load = with(KvatlasVariant::ByLoad, &trace, &setup).answer_mean;

    for (pickers, no_events) in [(1, false), (2, true)] {
        setup.pickers.count = pickers;
        setup.pickers.no_events = no_events;

        let seconds = ours(&trace, &setup, &[1]).answer_mean;

        assert!(
            seconds < 1.1 * by_load,
            "{pickers} pickers: {seconds} s, and {by_load} s by load"
        );
    }
}
