//! Requests that go through the accounting: a prefix that many share, prompts that take long,
//! conversations, and adapters.

use std::time::{Duration, Instant};

use pool_load::{AdapterAvailability, AdapterId, Adapters, Load, Policy};
use router_cost::{
    Candidate, ConversationHash, Selection, SelectionReason, SelectionRequest, SentRequest,
    SentRequestId, SentRequests, select,
};

/// Tokens that all prompts share, and those of one prompt.
const SHARED: u32 = 6_000;
const PROMPT: u32 = 7_200;

/// Idle endpoints, each with the tokens that it holds of the next prompt.
struct Fleet {
    endpoints: Vec<(SentRequests, u32)>,
    now: Instant,
}

fn streamed(prompt_tokens: u32) -> SentRequest {
    SentRequest {
        prompt_tokens,
        is_streamed: true,
        ..SentRequest::default()
    }
}

fn turn(conversation: u64, prompt_tokens: u32) -> SentRequest {
    SentRequest {
        conversation: Some(ConversationHash(conversation)),
        repeated_tokens: prompt_tokens / 20 * 19,
        ..streamed(prompt_tokens)
    }
}

impl Fleet {
    #[expect(clippy::disallowed_methods, reason = "any moment will do as the first")]
    fn new(endpoints: usize) -> Self {
        Self {
            endpoints: (0..endpoints).map(|_| Default::default()).collect(),
            now: Instant::now(),
        }
    }

    fn wait(&mut self, seconds: f64) {
        self.now += Duration::from_secs_f64(seconds);
    }

    fn pick(&mut self, prompt_tokens: u32, seed: u64) -> Selection {
        let candidate = |(sent, held): &mut (SentRequests, u32)| Candidate {
            load: Some(Load::default()),
            in_flight: sent.in_flight(None, self.now),
            reusable_tokens: *held,
            prefix: f64::from(*held) / f64::from(prompt_tokens),
            ..Candidate::default()
        };
        let candidates: Vec<_> = self.endpoints.iter_mut().map(candidate).collect();
        let request = SelectionRequest {
            prompt_tokens,
            priority: 0,
            seed,
            choices: 1,
            others: 0.0,
        };
        select(&Policy::default(), &request, &candidates).unwrap()
    }

    fn send(&mut self, at: usize, request: &SentRequest) -> SentRequestId {
        self.endpoints[at]
            .0
            .send(&Policy::default(), request, self.now)
    }

    /// Sends a request and lets it end, with a first token after `seconds`.
    fn answer(&mut self, at: usize, request: &SentRequest, seconds: f64) {
        if let Some(conversation) = request.conversation {
            self.endpoints[at]
                .0
                .resume(conversation, request.prompt_tokens, self.now);
        }
        let id = self.send(at, request);
        self.wait(seconds);
        self.endpoints[at].0.first_token(id, self.now);
        self.endpoints[at].0.end(id, self.now);
    }

    /// Picks for a prompt with the shared prefix, and sends it there.
    fn route(&mut self, seed: u64) -> (Selection, SentRequestId) {
        let picked = self.pick(PROMPT, seed);
        let at = picked.ranked[0];
        let request = SentRequest {
            cached_tokens: std::mem::replace(&mut self.endpoints[at].1, SHARED),
            ..streamed(PROMPT)
        };
        (picked, self.send(at, &request))
    }

    fn in_flight(&mut self, at: usize) -> pool_load::InFlightLoad {
        self.endpoints[at].0.in_flight(None, self.now)
    }
}

#[test]
fn at_low_load_a_prefix_stays_on_one_endpoint() {
    let mut fleet = Fleet::new(8);
    let (first, mut id) = fleet.route(1);
    let home = first.ranked[0];
    for seed in 2..200 {
        fleet.endpoints[home].0.end(id, fleet.now);
        let picked;
        (picked, id) = fleet.route(seed);
        assert_eq!(
            (picked.ranked[0], picked.reason),
            (home, SelectionReason::Prefix)
        );
    }
}

#[test]
fn burst_queues_at_the_cached_prefix_until_recomputing_it_costs_less() {
    let mut fleet = Fleet::new(8);
    let picks: Vec<_> = (0..3).map(|seed| fleet.route(seed).0).collect();
    let home = picks[0].ranked[0];
    let costs = picks
        .iter()
        .map(|it| format!("{:.2}", it.costs[0].1.total()));
    assert_eq!(costs.collect::<Vec<_>>(), ["0.81", "1.18", "1.47"]);
    assert_eq!(picks[1].reason, SelectionReason::Prefix);
    assert_eq!(picks[2].reason, SelectionReason::Spill { from: home });
}

#[test]
fn burst_with_a_shared_prefix_spreads_evenly_over_all_endpoints() {
    for seed in 0..20 {
        let mut fleet = Fleet::new(8);
        (0..100).for_each(|nth| _ = fleet.route(seed * 100 + nth));
        let work: Vec<_> = (0..8)
            .map(|at| fleet.in_flight(at).prefill_tokens)
            .collect();
        let (least, most) = (work.iter().min().unwrap(), work.iter().max().unwrap());
        // Each computes the shared tokens once, and they end within one request of one another.
        assert_eq!(work.iter().sum::<u64>(), 8 * 6_000 + 100 * 1_200);
        assert_eq!(most - least, 1_200, "{work:?}");
    }
}

#[test]
fn a_streamed_prompt_is_pending_until_its_first_token() {
    let mut fleet = Fleet::new(2);
    let long = fleet.send(0, &streamed(24_000));
    for _ in 0..3 {
        let id = fleet.send(1, &streamed(100));
        fleet.endpoints[1].0.first_token(id, fleet.now);
    }

    fleet.wait(600.0);
    assert_eq!(fleet.pick(100, 1).ranked, [1]);

    fleet.endpoints[0].0.first_token(long, fleet.now);
    assert_eq!(fleet.in_flight(0).prefill_tokens, 0);
}

#[test]
fn an_unstreamed_prompt_is_pending_as_long_as_the_engines_speed_suggests() {
    let pending_tenths = |seconds_per_prompt: Option<f64>| {
        let mut fleet = Fleet::new(1);
        for seconds in std::iter::repeat_n(seconds_per_prompt, 30).flatten() {
            fleet.answer(0, &streamed(3_000), seconds);
        }

        let unstreamed = SentRequest {
            is_streamed: false,
            ..streamed(3_000)
        };
        fleet.send(0, &unstreamed);

        let is_pending = |_: &u32| {
            fleet.wait(0.1);
            fleet.in_flight(0).prefills == 1
        };
        (0..).take_while(is_pending).count()
    };

    assert_eq!(pending_tenths(None), 3);
    assert!((250..300).contains(&pending_tenths(Some(30.0))));
}

#[test]
fn prefill_cost_has_a_floor_despite_instant_first_tokens() {
    let mut fleet = Fleet::new(1);
    (0..50).for_each(|_| fleet.answer(0, &streamed(3_000), 1e-4));
    let compute = fleet.pick(3_000, 1).costs[0].1.compute;
    assert!((compute - 0.0315).abs() < 1e-4, "{compute}");
}

#[test]
fn in_flight_requests_are_split_into_before_and_after_a_scrape() {
    let mut fleet = Fleet::new(1);
    let (mut samples, mut ids) = (Vec::new(), Vec::new());
    for _ in 0..2 {
        samples.push(fleet.now);
        fleet.wait(0.1);
        ids.push(fleet.send(0, &streamed(9)));
    }
    samples.push(fleet.now);

    fleet.wait(0.1);
    let sent = &mut fleet.endpoints[0].0;
    sent.end(ids[1], fleet.now);
    samples.push(fleet.now);

    let seen = samples
        .iter()
        .map(|at| sent.in_flight(Some(*at), fleet.now));
    let seen: Vec<_> = seen.map(|it| (it.at_scrape, it.since_scrape)).collect();
    assert_eq!(seen, [(0, 2), (1, 1), (2, 0), (1, 0)]);
}

#[test]
fn new_prompts_avoid_engines_with_paused_conversations_until_those_expire() {
    let mut fleet = Fleet::new(2);
    (0..3).for_each(|agent| fleet.answer(0, &turn(agent, 100_000), 0.0));
    // The other endpoint is the busier one.
    let running = fleet.send(1, &turn(9, 1_000));
    fleet.endpoints[1].0.end_prefill(running, fleet.now);
    fleet.wait(20.0);
    assert_eq!(fleet.pick(20_000, 1).ranked, [1]);
    fleet.wait(600.0);
    assert_eq!(fleet.pick(20_000, 1).ranked, [0]);
}

#[test]
fn live_tokens_count_a_conversation_once_and_add_its_side_requests() {
    let mut fleet = Fleet::new(1);
    for (tokens, live) in [(50_000, 50_000.0), (60_000, 60_000.0), (500, 60_500.0)] {
        fleet.answer(0, &turn(1, tokens), 0.0);
        assert_eq!(fleet.in_flight(0).live_tokens, live);
    }

    fleet.endpoints[0]
        .0
        .resume(ConversationHash(1), 70_000, fleet.now);
    assert_eq!(fleet.in_flight(0).live_tokens, 500.0);

    (0..2_000).for_each(|number| fleet.answer(0, &turn(number, 10), 0.0));
    assert_eq!(fleet.in_flight(0).live_tokens, 10_240.0, "the newest 1024");
}

#[test]
fn adapters_that_were_just_sent_are_ready_and_take_their_slots() {
    use AdapterAvailability::{Absent, NoSlot, Ready};
    let mut fleet = Fleet::new(1);
    let adapters = [b"a", b"b", b"c"].map(|name| AdapterId::of(name));
    let ids = [0, 1].map(|at| {
        let request = SentRequest {
            adapter: Some(adapters[at]),
            ..streamed(9)
        };
        fleet.send(0, &request)
    });
    let (silent, mut two_slots) = (Adapters::default(), Adapters::default());
    two_slots.note(2, std::iter::empty(), 1.0);

    let sent = &mut fleet.endpoints[0].0;
    assert_eq!(
        adapters.map(|it| sent.adapter(it, &two_slots)),
        [Ready, Ready, NoSlot]
    );

    sent.end(ids[0], fleet.now);
    assert_eq!(sent.adapter(adapters[2], &two_slots), Absent);
    assert_eq!(
        adapters.map(|it| sent.adapter(it, &silent)),
        [Ready, Ready, Absent]
    );
}

#[test]
fn shared_conversation_id_does_not_expire_other_conversations() {
    let mut fleet = Fleet::new(1);
    fleet.answer(0, &turn(1, 100_000), 0.0);
    (0..500).for_each(|_| fleet.answer(0, &turn(2, 100), 0.01));
    (0..3).for_each(|_| _ = fleet.send(0, &turn(2, 1_000)));

    assert!(
        fleet.endpoints[0]
            .0
            .resume(ConversationHash(2), 1_000, fleet.now)
            .is_running
    );

    fleet.wait(5.0);
    let live = fleet.in_flight(0).live_tokens;
    assert!((102_000.0..=103_000.0).contains(&live), "{live}");
}
