mod conditions;
mod formats;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use simulator::engine::{self as sim, EngineConfig};

use self::formats::read;
use crate::fleet::engines::engine::{Engine, ResponseEvent, ResponseEventKind};
use crate::fleet::engines::models::EngineModel;
use crate::fleet::engines::transfers::{TransferHardware, Transfers};
use crate::fleet::pickers::{Decision, Destination, RelayOptions};
use crate::fleet::replay::Replay;
use crate::fleet::replay::setup::ReplaySetup;
use crate::fleet::results::compare::{ours, theirs};
use crate::fleet::routers::rivals::RivalRoutingPolicy;
use crate::fleet::routers::router::{Arrival, Router};
use crate::fleet::studies::own_trace::own_load;
use crate::fleet::traffic::trace::{ArrivalTiming, Request, Trace, TraceBuilder};

/// Conversations that share their first block, grow with each turn, and pause for some seconds.
pub(crate) fn agents(sessions: u64, turns: u32, block_tokens: u32, timing: ArrivalTiming) -> Trace {
    let mut random = SmallRng::seed_from_u64(7);
    let mut builder = TraceBuilder::new(block_tokens);
    for turn in 0..turns {
        for session in 0..sessions {
            let blocks = 20 + 10 * (session % 7) as u32 + 2 * turn;
            let request = Request {
                seconds: random.random_range(1.0..20.0),
                prompt_tokens: blocks * block_tokens + random.random_range(1..block_tokens),
                reply_tokens: random.random_range(1..200),
                conversation: session,
                ..Request::default()
            };
            builder.add(request, (0..).map(|block| (1 + session) * block));
        }
    }
    builder.finish(timing)
}

pub(crate) fn setup(model: EngineModel, kv_tokens: usize, load: f64) -> ReplaySetup {
    let engine = EngineConfig {
        kv_tokens,
        ..model.config()
    };
    ReplaySetup::new(engine, 4, load)
}

/// New prompts at these milliseconds.
fn at_times(milliseconds: impl Iterator<Item = u32>) -> Trace {
    let line = |time| json!({"timestamp": time, "input_length": 2_000, "output_length": 10});
    read(&Vec::from_iter(milliseconds.map(line))).unwrap()
}

#[test]
fn trace_with_timestamps_in_seconds_is_refused_with_a_suggested_load_flag() {
    let (trace, engine) = (
        at_times((0..100).map(|at| at / 4)),
        EngineModel::Base.config(),
    );
    let refusal = own_load(&trace, Path::new("t"), &engine, 8).unwrap_err();
    assert!(
        refusal.to_string().contains("give --load 4.167"),
        "{refusal}"
    );
}

#[test]
fn trace_replay_spreads_arrivals_only_for_coarse_timestamps() {
    let setup = setup(EngineModel::Base, 160_000, 2.0);
    let wait = |trace: Trace| ours(&trace, &setup, &[1]).ttft_mean;
    let even = wait(at_times((0..128).map(|at| at * 100)));

    let close = wait(at_times(0..128));
    assert!((close / even - 1.0).abs() < 0.01, "{close} {even}");
    let in_seconds = wait(at_times((0..128).map(|at| at / 16 * 1_000)));
    assert!(in_seconds < 1.3 * even, "{in_seconds} {even}");
    let in_bursts = wait(at_times((0..128).map(|at| at / 32 * 30_000)));
    assert!(in_bursts > 3.0 * even, "{in_bursts} {even}");
}

#[test]
fn ttft_includes_picker_queue_time_and_failed_tries() {
    // Ten times what the engines can compute.
    let trace = at_times(0..200);
    let mut setup = setup(EngineModel::Slow, 160_000, 15.0);
    setup.engines = 2;
    let at_engines = ours(&trace, &setup, &[1]);
    assert_eq!(at_engines.refused, 0.0);

    setup.pickers.flow_control = true;
    let in_picker = ours(&trace, &setup, &[1]);
    assert!(in_picker.refused > 0.2, "{in_picker:?}");
    assert!((in_picker.ttft_mean / at_engines.ttft_mean - 1.0).abs() < 0.1);

    for flow_control in [false, true] {
        setup.pickers.flow_control = flow_control;
        setup.clients.patience = Some(10.0);
        let impatient = ours(&trace, &setup, &[1]);
        assert!(impatient.refused > 0.5, "{impatient:?}");
        assert!(impatient.ttft_mean > 0.9 * at_engines.ttft_mean);
    }
}

#[test]
fn ttft_objective_sheds_overload_and_serves_the_rest_in_time() {
    // Half as much again as the engines can compute.
    let trace = at_times(0..300);
    let mut setup = setup(EngineModel::Slow, 160_000, 4.5);
    let without = ours(&trace, &setup, &[1]);
    assert!(without.ttft_p90 > 25.0, "{without:?}");

    setup.pickers.ttft_objective = Some(10.0);
    setup.clients.retries = Some(0);
    let with = ours(&trace, &setup, &[1]);
    assert!((0.15..0.5).contains(&with.unanswered), "{with:?}");
    assert!(with.ttft_p90 < 20.0, "{with:?}");
    assert!(with.met.is_some_and(|met| met + with.unanswered <= 1.0));
}

#[test]
fn ttft_rises_if_updates_between_pickers_are_late_or_lost() {
    let trace = at_times(0..200);
    let mut setup = setup(EngineModel::Base, 160_000, 20.0);
    setup.pickers.count = 3;
    let mut wait = |delay_ms, loss| {
        setup.pickers.news = RelayOptions { delay_ms, loss };
        ours(&trace, &setup, &[1]).ttft_mean
    };

    let informed = wait(2.0, 0.0);
    for uninformed in [wait(2_000.0, 0.0), wait(2.0, 0.9), wait(2.0, 1.0)] {
        assert!(uninformed > 1.1 * informed, "{uninformed} {informed}");
    }
}

#[test]
fn admission_by_cache_preserves_throughput_with_too_many_agents() {
    let trace = agents(24, 40, 384, ArrivalTiming::Sessions);
    let figures = |users, pickers, admit_by_cache| {
        let mut setup = setup(EngineModel::Base, 96_000, users);
        setup.engines = 2;
        setup.requests_max = Some(20 * users as usize);
        setup.pause_max = 2.0;
        setup.pickers.count = pickers;
        setup.pickers.admit_by_cache = admit_by_cache;
        ours(&trace, &setup, &[1])
    };

    assert_eq!(figures(2.0, 1, true), figures(2.0, 1, false));

    let collapsed = figures(16.0, 1, false);
    for pickers in [1, 2] {
        let admitted = figures(16.0, pickers, true);
        assert!(
            admitted.turns_per_second > 1.5 * collapsed.turns_per_second,
            "{admitted:?} {collapsed:?}"
        );
        assert!(admitted.ttft_max < 600.0, "{admitted:?}");
    }
}

#[test]
fn throughput_equals_the_offered_load_below_saturation() {
    let mut setup = setup(EngineModel::Base, 160_000, 5.0);
    setup.clients.unstreamed = 0.5;
    let figures = ours(&at_times(0..200), &setup, &[1]);

    assert!((figures.turns_per_second - 5.0).abs() < 0.1, "{figures:?}");
    let reply = figures.answer_mean - figures.ttft_mean;
    assert!((reply - 9.0 * figures.itl_mean).abs() < 1e-9);
}

#[test]
fn p90_ttft_of_short_prompts_is_at_most_10_percent_above_round_robin() {
    let mut random = SmallRng::seed_from_u64(1);
    let mut builder = TraceBuilder::new(128);
    for conversation in 0..1_500 {
        let request = Request {
            prompt_tokens: 1_150,
            reply_tokens: random.random_range(1..520),
            conversation,
            ..Request::default()
        };
        builder.add(request, std::iter::empty());
    }
    let trace = builder.finish(ArrivalTiming::Poisson);

    let setup = setup(EngineModel::Base, 307_328, 36.0);
    let ours = ours(&trace, &setup, &[1]);
    let in_turn = theirs(RivalRoutingPolicy::RoundRobin, &trace, &setup, &[1]);
    assert!(
        ours.ttft_p90 < 1.1 * in_turn.ttft_p90,
        "{ours:?} {in_turn:?}"
    );
}

#[test]
fn block_level_engine_matches_the_token_level_simulator() {
    const BLOCK: u32 = 16;
    let trace = agents(7, 8, BLOCK, ArrivalTiming::Poisson);
    let config = EngineConfig {
        block_size: BLOCK as usize,
        kv_tokens: 4_000,
        max_model_len: 2_000,
        max_num_batched_tokens: 512,
        ..EngineModel::Sim.config()
    };

    let (mut fast, mut exact) = (
        Engine::new(&config, &trace),
        sim::Engine::new(&config).unwrap(),
    );

    for (number, request) in trace.requests.iter().enumerate() {
        let sent = 0.17 * number as f64;
        fast.run_until(sent);
        fast.submit(sent, number, request);
        let own = 1_000_000 + number as u32;
        let token = |at| *request.blocks.get((at / BLOCK) as usize).unwrap_or(&own);
        let submission = sim::Submission {
            id: number as u64,
            prompt: (0..request.prompt_tokens).map(token).collect(),
            reply: vec![own; request.reply_tokens as usize],
            extras: sim::Extras::default(),
            transferred_tokens: 0,
        };
        let sent = Duration::from_secs_f64(sent);
        exact.submit(sent, submission).unwrap();
    }

    let (mut now, mut expected) = (Duration::ZERO, BTreeMap::new());
    loop {
        match (exact.step(now), exact.next_arrival()) {
            (Some(step), _) => {
                now += step.duration;
                for token in step.tokens {
                    let cached = token.first.map(|first| first.cached_tokens as u32);
                    expected.extend(cached.map(|_| ((token.id, cached), now)));
                    expected.extend(token.last.then_some(((token.id, None), now)));
                }
            }
            (None, Some(arrival)) => now = arrival,
            (None, None) => break,
        }
    }

    let totals = exact.totals();
    assert!(
        totals.preemptions > 0 && totals.prefix_hits > 1_000,
        "{totals:?}"
    );

    fast.run_until(1e6);
    while let Some(output) = fast.next_output(1e6) {
        let cached = match output.kind {
            ResponseEventKind::FirstToken { cached_tokens } => Some(cached_tokens),
            ResponseEventKind::LastToken | ResponseEventKind::Aborted => None,
        };
        let time = expected.remove(&(output.request as u64, cached));
        let is_same = |time: Duration| (time.as_secs_f64() - output.seconds).abs() < 1e-4;
        assert!(time.is_some_and(is_same), "{output:?} {time:?}");
    }
    assert_eq!(expected, BTreeMap::new());
}

#[test]
fn invalid_trace_or_setup_is_refused_with_the_reason() {
    let refusal = |lines: &[_]| format!("{:#}", read(lines).unwrap_err());
    assert!(refusal(&[]).ends_with("has no requests"));
    assert!(refusal(&[json!({"input_length": 5})]).contains("missing field `output_length`"));
    let trace = agents(1, 1, 512, ArrivalTiming::Poisson);
    let small = setup(EngineModel::Base, 4_000, 1.0).validate(&trace);
    assert!(small.unwrap_err().to_string().contains("give --kv-tokens"));

    let empty = ReplaySetup::new(EngineModel::Base.config(), 0, 1.0).validate(&trace);
    assert_eq!(
        empty.unwrap_err().to_string(),
        "engines is 0; give 1 to 1000"
    );
}

#[test]
fn replay_with_the_same_seed_gives_the_same_figures() {
    let (trace, mut setup) = agents_near_saturation();
    setup.requests_max = Some(60);

    assert_eq!(ours(&trace, &setup, &[1]), ours(&trace, &setup, &[1]));
}

#[test]
fn mean_ttft_of_agents_near_saturation_is_at_most_10_percent_above_other_policies() {
    let (trace, setup) = agents_near_saturation();
    let ours = ours(&trace, &setup, &[1, 2]);

    for rival in one_rival_per_policy() {
        let theirs = theirs(rival, &trace, &setup, &[1, 2]);
        assert!(
            ours.ttft_mean < 1.1 * theirs.ttft_mean,
            "{rival:?} {theirs:?} {ours:?}"
        );
    }
}

#[test]
fn hit_rate_of_every_rival_but_round_robin_is_above_30_percent() {
    let (trace, setup) = agents_near_saturation();

    for rival in one_rival_per_policy() {
        let theirs = theirs(rival, &trace, &setup, &[1]);
        assert_eq!(
            theirs.hit_rate > 0.3,
            rival != RivalRoutingPolicy::RoundRobin,
            "{rival:?} {theirs:?}"
        );
    }
}

fn agents_near_saturation() -> (Trace, ReplaySetup) {
    let trace = agents(40, 15, 512, ArrivalTiming::Sessions);
    (trace, setup(EngineModel::Base, 160_000, 14.0))
}

fn one_rival_per_policy() -> Vec<RivalRoutingPolicy> {
    let mut rivals = RivalRoutingPolicy::SETTINGS.to_vec();
    rivals.dedup_by_key(|rival| rival.name());
    rivals
}

/// 50,000 tokens a second go over its network.
pub(crate) const HARDWARE: TransferHardware = TransferHardware {
    tier_tokens: 640_000,
    bytes_per_token: 250e3,
    bits_per_second: 100e9,
    is_pooled: false,
};

/// Request 0 goes to engine 0, and each later one to an engine of its own that fetches from there.
struct FanOut(Option<usize>);

impl Router<'_> for FanOut {
    fn submit(&mut self, arrival: &Arrival<'_>, _: &[Engine<'_>]) {
        self.0 = Some(arrival.number);
    }

    fn next_decision(&mut self) -> Option<(usize, Decision)> {
        let number = self.0.take()?;
        let destination = Destination {
            source: (number > 0).then_some(0),
            ..Destination::engine(number)
        };
        Some((number, Decision::Send(destination)))
    }

    fn observe(&mut self, _: usize, _: ResponseEvent) {}
}

#[test]
fn kv_fetches_from_one_source_queue_on_its_network() {
    let mut builder = TraceBuilder::new(500);
    for seconds in [0.0, 30.0, 30.0] {
        let request = Request {
            seconds,
            prompt_tokens: 100_001,
            ..Request::default()
        };
        builder.add(request, 0..);
    }
    let trace = builder.finish(ArrivalTiming::Timestamps { tick_seconds: 0.0 });

    let setup = setup(EngineModel::Base, 160_000, 0.001);
    let mut replay = Replay::new(&trace, &setup, Transfers::new(HARDWARE, setup.engines));
    replay.run_until(f64::INFINITY, &mut FanOut(None));

    let sent = replay.records();
    let waits = sent
        .iter()
        .map(|(_, it)| (10.0 * (it.first_token - it.sent)).floor() / 10.0);
    // Computing takes 17 s. A transfer takes 2 s, and loading onto the GPU 0.5 s.
    assert_eq!(waits.collect::<Vec<_>>(), [17.1, 2.5, 4.5]);
    assert_eq!(replay.transfers.fetched_tokens, 200_000.0);
}
