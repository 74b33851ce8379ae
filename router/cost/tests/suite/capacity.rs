//! What is learnt of an engine's limits, and what follows for the queue, the predicted wait and autoscalers.

use std::time::{Duration, Instant};

use pool_load::{AdapterId, CapacityLearner, Counters, Load, PickerBacklog, Policy};
use router_cost::{
    Candidate, EngineGroupDemand, EngineInGroup, SelectionError, SelectionRequest, SentRequest,
    SentRequestId, SentRequests, WaitLimit, select_within,
};

const INTERVAL: Duration = Duration::from_millis(200);

/// One engine as a picker knows it.
struct Engine {
    learner: CapacityLearner,
    load: Load,
    sent: SentRequests,
    now: Instant,
}

fn load(running: u32, waiting: u32, kv_usage: f64) -> Load {
    Load {
        waiting,
        running,
        kv_usage,
        ..Load::default()
    }
}

fn stream(priority: i32) -> SentRequest {
    SentRequest {
        priority: Some(priority),
        is_streamed: true,
        ..SentRequest::default()
    }
}

impl Engine {
    #[expect(clippy::disallowed_methods, reason = "an instant has no other origin")]
    fn new() -> Self {
        Self {
            learner: CapacityLearner::default(),
            load: Load::default(),
            sent: SentRequests::default(),
            now: Instant::now(),
        }
    }

    fn limited_to(places: u32) -> Self {
        let mut engine = Self::new();
        engine.decode(load(places, 1, 0.1), 100);
        engine
    }

    fn sample(&mut self, load: Load, gained: &Counters) {
        self.now += INTERVAL;
        self.load = load;
        self.learner.note([&load].into_iter(), 0, gained, INTERVAL);
        self.learner.describe(&mut self.load, 1);
        self.sent.note_sample(&self.load, self.now);
    }

    /// A step takes 20 ms, and a request 8 s.
    fn decode(&mut self, load: Load, steps: u32) {
        let running = f64::from(load.running);
        let gained = Counters {
            output_tokens: 10.0 * running,
            output_seconds: 0.2 * running,
            begun_requests: running / 40.0,
            ..Counters::default()
        };
        (0..steps / 10).for_each(|_| self.sample(load, &gained));
    }

    fn send(&mut self, request: SentRequest, times: usize) -> Vec<SentRequestId> {
        let send = |_| self.sent.send(&Policy::default(), &request, self.now);
        (0..times).map(send).collect()
    }

    fn run(&mut self, request: SentRequest, times: usize) {
        for id in self.send(request, times) {
            self.sent.first_token(id, self.now);
        }
    }

    fn candidate(&mut self) -> Candidate {
        Candidate {
            load: Some(self.load),
            in_flight: self.sent.in_flight(Some(self.now), self.now),
            ..Candidate::default()
        }
    }

    fn takes(&mut self, priority: i32, adapter: Option<AdapterId>) -> u32 {
        let sent = self.candidate().in_flight;
        let precedence = self.sent.precedence(priority, adapter, self.now);
        Policy::default().requests_until_saturated(&self.load, &sent, 1, precedence)
    }

    fn member(&mut self) -> EngineInGroup {
        EngineInGroup {
            load: Some(self.load),
            ranks: 1,
            usage: self.sent.usage(self.now),
            answers: true,
        }
    }
}

fn engines_needed(members: &[EngineInGroup]) -> f64 {
    EngineGroupDemand::of(&Policy::default(), members).engines_needed(PickerBacklog::default())
}

#[test]
fn batch_limit_is_inferred_from_a_standing_queue_until_a_larger_batch_runs() {
    let mut engine = Engine::limited_to(8);
    engine.decode(load(3, 0, 0.1), 10_000);
    assert_eq!(engine.load.capacity.batch_limit(), Some(8));

    engine.decode(load(9, 0, 0.1), 10);
    assert_eq!(engine.load.capacity.batch_limit(), None);
}

#[test]
fn batch_limit_is_inferred_from_three_slow_steps_unless_prefill_slowed_them() {
    let after_slow_steps = |decoding_requests: f64| {
        let step = Counters {
            output_tokens: decoding_requests,
            output_seconds: 2.4 * decoding_requests,
            ..Counters::default()
        };
        let mut engine = Engine::new();
        engine.sample(Load::default(), &Counters::default());
        for _ in 0..3 {
            engine.sample(load(2, 2, 0.01), &step);
            (0..11).for_each(|_| engine.sample(load(2, 2, 0.01), &Counters::default()));
        }
        engine
    };
    assert_eq!(after_slow_steps(1.0).load.capacity.batch_limit(), None);

    let mut engine = after_slow_steps(2.0);
    assert_eq!(engine.load.capacity.batch_limit(), Some(2));
    assert!(engines_needed(&[engine.member()]) >= 2.0);

    engine.sample(load(2, 0, 0.01), &Counters::default());
    assert!(engines_needed(&[engine.member()]) >= 1.0);
}

#[test]
fn engines_needed_counts_busy_engines_without_kv_usage_or_token_counters() {
    for tokens in [0.0, 1.6] {
        let gained = Counters {
            output_tokens: tokens,
            output_seconds: 0.5 * tokens,
            begun_requests: 1.6,
            ..Counters::default()
        };
        let members = [4, 4, 3].map(|running| {
            let mut engine = Engine::new();
            (0..15).for_each(|_| engine.sample(load(4, 6, 0.0), &gained));
            engine.sample(load(running, 0, 0.0), &gained);
            engine.member()
        });

        assert_eq!(engines_needed(&members).ceil(), 4.0, "{tokens} tokens");
    }
}

#[test]
fn batch_limit_is_not_inferred_from_queues_with_other_causes() {
    let for_slots = Load {
        deferred: 5,
        ..load(8, 5, 0.1)
    };

    for (reason, load, steps) in [
        ("the cache", load(8, 5, 0.8), 1_000),
        ("adapters", for_slots, 1_000),
        ("a long prompt", load(8, 5, 0.1), 20),
        ("many prompts", load(4, 5, 0.1), 1_000),
    ] {
        let mut engine = Engine::new();
        engine.decode(self::load(8, 0, 0.1), 10);
        engine.decode(load, steps);

        assert_eq!(engine.load.capacity.batch_limit(), None, "{reason}");
    }
}

#[test]
fn engines_needed_settles_under_a_batch_limited_load() {
    for (clients, places, first_size) in [(28, 8, 4), (7, 2, 12), (1_000, 64, 1), (900, 256, 30)] {
        let mut engines = Vec::new();
        let mut sizes: Vec<u32> = vec![first_size];
        for round in 0..12 {
            let size = sizes[round];
            engines.resize_with(size as usize, Engine::new);
            for (number, engine) in (0..).zip(&mut engines) {
                let requests: u32 = (clients + number) / size;
                let running = requests.min(places);
                let steady = load(running, requests - running, 0.01);
                let minutes = Duration::from_secs(300);
                engine
                    .learner
                    .note([&steady].into_iter(), 0, &Counters::default(), minutes);
                engine.decode(steady, 100);
            }

            let members = Vec::from_iter(engines.iter_mut().map(Engine::member));
            sizes.push(engines_needed(&members).ceil() as u32);
        }

        let right = (5 * clients).div_ceil(4 * places);
        assert_eq!(sizes[7..], [right; 6], "{clients} clients: {sizes:?}");
    }
}

#[test]
fn an_engine_without_a_sample_counts_by_its_requests() {
    let mut engine = Engine::new();
    engine.run(stream(0), 6);
    engine.decode(load(6, 0, 0.72), 10);

    let measured = engine.member();
    let late = EngineInGroup {
        load: None,
        ..measured
    };
    let one = engines_needed(&[measured]);
    assert_eq!(engines_needed(&[measured, late, late, late]), 4.0 * one);
    assert_eq!(engines_needed(&[measured, EngineInGroup::default()]), one);

    // Further engines must not raise the need, or a target below 1 would add engines for ever.
    let idle = EngineInGroup {
        answers: true,
        ..EngineInGroup::default()
    };
    assert_eq!(engines_needed(&[late, idle, idle]), 1.0);

    let crowded = engine.load.extrapolated(20).unwrap();
    assert_eq!((crowded.running, crowded.waiting), (8, 12));
}

#[test]
fn the_prefill_speed_is_learnt_without_streams_even_where_prompts_share_steps() {
    for prompts in [1.0, 4.0] {
        let gained = Counters {
            prefills: prompts,
            prefill_seconds: 0.2 * prompts,
            prompt_tokens: 1_000.0 * prompts,
            computed_tokens: 1_000.0 * prompts,
            ..Counters::default()
        };
        let mut engine = Engine::new();
        (0..50).for_each(|_| engine.sample(Load::default(), &gained));

        let speed = engine.candidate().in_flight.speed;
        let error = speed.token_seconds(&Policy::default()) * 5_000.0 * prompts - 1.0;
        assert!(error.abs() < 0.05, "{prompts} in a step: {error}");
    }
}

#[test]
fn unstreamed_prompts_are_pending_while_the_engine_says_that_they_wait() {
    let of_half_a_second = SentRequest {
        prompt_tokens: 4_600,
        ..SentRequest::default()
    };
    let mut engine = Engine::new();
    engine.send(of_half_a_second, 10);

    let mut pending_after = |running, steps| {
        engine.decode(load(running, 10 - running, 0.9), steps);
        engine.candidate().in_flight.prefills
    };
    assert_eq!(pending_after(2, 1_000), 8, "the cache is full");
    assert_eq!(
        pending_after(10, 10),
        1,
        "the engine is faster than predicted"
    );
    assert_eq!(pending_after(10, 30), 0);
}

#[test]
fn lower_priorities_do_not_saturate_an_engine_for_higher_ones() {
    for (waiting, kv_usage) in [(0, 0.84), (6, 0.1)] {
        let mut engine = Engine::new();
        engine.run(stream(3), 12);
        engine.send(stream(3), waiting as usize);
        engine.decode(load(12, waiting, kv_usage), 10);
        assert_eq!(
            [2, 3, 4].map(|priority| engine.takes(priority, None)),
            [0, 0, 6]
        );

        engine.send(stream(4), 6);
        engine.decode(load(12, waiting + 6, kv_usage), 10);
        assert_eq!([4, 5].map(|priority| engine.takes(priority, None)), [0, 6]);
    }
}

#[test]
fn lower_priorities_share_one_slot_of_a_small_batch() {
    let takes = |engine: &mut Engine| [-1, 0, 5].map(|priority| engine.takes(priority, None));
    let mut engine = Engine::limited_to(3);

    engine.run(stream(5), 2);
    engine.decode(load(2, 0, 0.1), 10);
    assert_eq!(takes(&mut engine), [1, 1, 6]);

    engine.run(stream(0), 1);
    engine.decode(load(3, 0, 0.1), 10);
    assert_eq!(takes(&mut engine), [0, 0, 6]);
}

#[test]
fn lower_priorities_leave_batch_slots_free_while_higher_ones_arrive() {
    let mut engine = Engine::limited_to(20);
    engine.run(stream(0), 16);
    engine.run(stream(1), 1);

    engine.decode(load(17, 0, 0.1), 10);
    assert_eq!([engine.takes(0, None), engine.takes(1, None)], [1, 6]);
    engine.decode(load(17, 0, 0.1), 3_000);
    assert_eq!(engine.takes(0, None), 6);
}

#[test]
fn lora_slot_queue_blocks_only_requests_that_need_a_slot() {
    let [running, waiting, new] = [b"a", b"b", b"c"].map(|name| Some(AdapterId::of(name)));
    let with = |adapter| SentRequest {
        adapter,
        ..stream(0)
    };
    let mut engine = Engine::new();
    engine.run(with(running), 9);
    engine.send(with(waiting), 6);
    let deferred = Load {
        deferred: 6,
        ..load(9, 6, 0.1)
    };
    engine.decode(deferred, 10);

    let taken = [None, running, waiting, new].map(|adapter| engine.takes(0, adapter));
    assert_eq!(taken, [6, 6, 0, 0]);
    assert!(!Policy::default().is_saturated(&engine.load));
}

/// The choice for a prompt of 4,000 tokens, or else the predicted wait in whole seconds.
fn choice(candidates: &[Candidate], limit: WaitLimit<'_>) -> Result<usize, f64> {
    let request = SelectionRequest {
        prompt_tokens: 4_000,
        priority: 0,
        seed: 1,
        choices: 1,
        others: 0.0,
    };
    match select_within(&Policy::default(), &request, candidates, Some(&limit)) {
        Ok(selection) => Ok(selection.ranked[0]),
        Err(SelectionError::Late { wait }) => Err(wait.as_secs_f64().round()),
        Err(error) => panic!("{error}"),
    }
}

fn within(seconds: f64) -> WaitLimit<'static> {
    WaitLimit {
        seconds,
        ..WaitLimit::default()
    }
}

#[test]
fn full_batch_predicts_a_wait_that_overtaking_the_queue_shortens() {
    let mut engine = Engine::limited_to(4);
    engine.run(stream(0), 4);
    engine.send(stream(0), 2);
    engine.decode(load(4, 2, 0.01), 10);
    let full = [engine.candidate()];

    assert_eq!(choice(&full, within(7.0)), Ok(0));
    assert_eq!(choice(&full, within(5.0)), Err(6.0));
    let urgent = WaitLimit {
        overtaken: &[2],
        ..within(1.0)
    };
    assert_eq!(choice(&full, urgent), Err(2.0));
}

#[test]
fn a_queue_at_prefill_engines_sends_long_prompts_to_a_peer() {
    let idle = Engine::new().candidate();
    let mut peer = idle;
    peer.spread_over(1, Duration::from_millis(40), &[idle]);
    let from = |prefill_tokens_min| WaitLimit {
        prefill_seconds: 9.0,
        prefill_tokens_min,
        ..within(5.0)
    };

    assert_eq!(choice(&[idle], from(512)), Err(9.0));
    assert_eq!(choice(&[idle, peer], from(512)), Ok(1));
    assert_eq!(choice(&[idle, peer], from(8_000)), Ok(0));
}

#[test]
fn unconfirmed_batch_limit_is_probed_with_one_request() {
    let mut engine = Engine::limited_to(4);
    engine.run(stream(0), 3);
    engine.run(stream(1), 1);
    let mut after = |load, steps| {
        engine.decode(load, steps);
        let is_in_time = choice(&[engine.candidate()], within(1.0)).is_ok();
        (is_in_time, engine.takes(0, None))
    };

    assert_eq!(after(load(4, 0, 0.1), 10), (false, 0));
    assert_eq!(after(load(4, 0, 0.1), 2_000), (true, 1));
    assert_eq!(after(load(4, 1, 0.1), 20), (false, 0));
    assert_eq!(after(load(4, 0, 0.1), 10), (false, 0));
}

#[test]
fn requests_of_unknown_priority_reserve_nothing() {
    let mut engine = Engine::limited_to(4);
    engine.run(stream(-1), 1);
    engine.run(SentRequest::default(), 3);
    engine.decode(load(4, 0, 0.1), 10);
    assert_eq!(engine.takes(-1, None), 6);
}

#[test]
fn batch_full_up_to_its_reserve_admits_at_its_completion_rate() {
    let mut engine = Engine::limited_to(20);
    engine.decode(load(18, 0, 0.1), 10);
    let sent = engine.candidate().in_flight;
    let seconds = Policy::default().seconds_per_request(&engine.load, &sent, 1);
    assert!((seconds - 8.0 / 18.0).abs() < 1e-6, "{seconds}");
}

#[test]
fn engines_needed_ignores_load_swings_within_the_headroom() {
    let mut engine = Engine::limited_to(20);
    engine.decode(load(12, 0, 0.1), 50_000);

    for (running, expected) in [(10, 0.75), (14, 0.75), (20, 1.0), (0, 0.0)] {
        engine.decode(load(running, 0, 0.1), 10);
        let needed = engines_needed(&[engine.member()]);
        assert!((needed - expected).abs() < 0.01, "{running}: {needed}");
    }
}
