//! Admission by cache and the signal for autoscalers, on the ledger of two engines.

use std::time::{Duration, Instant};

use pool_load::{Load, PickerBacklog, Policy};
use router_cost::{
    CompetingAdmissions, ConversationHash, ConversationToAdmit, EngineGroupDemand, EngineInGroup,
    Placement, PrefillEndReason, RequestLedger, SentRequest, SharedPrefix, WAIT_MAX,
};

const ENGINES: usize = 2;

/// The prompt of an agent, which takes 9.2 s to compute. Two of them fill a cache.
const CONTEXT: u32 = 50_000;

const NEW_CONTEXT: ConversationToAdmit = ConversationToAdmit {
    prompt_tokens: CONTEXT,
    cached_tokens: 0,
    priority: 0,
};

struct Fleet {
    ledger: RequestLedger<usize>,
    policy: Policy,
    load: Load,
    now: Instant,
}

impl Fleet {
    #[expect(clippy::disallowed_methods, reason = "an instant has no other origin")]
    fn new() -> Self {
        let policy = Policy::default();
        Self {
            ledger: RequestLedger::new(policy),
            policy,
            load: Load {
                kv_tokens: 2 * CONTEXT,
                ..Load::default()
            },
            now: Instant::now(),
        }
    }

    /// Four agents have filled the caches and taken turns for five minutes. Four more have just come.
    fn crowded(pause_seconds: u64) -> Self {
        let mut fleet = Self::new();
        fleet.run(4, pause_seconds, CONTEXT);
        (10..14).for_each(|conversation| fleet.answer(conversation, 0, SharedPrefix::default()));
        fleet
    }

    fn run(&mut self, agents: u64, pause_seconds: u64, cached_tokens: u32) {
        for _ in 0..300 / pause_seconds {
            self.now += Duration::from_secs(pause_seconds);
            for conversation in 0..agents {
                self.answer(conversation, cached_tokens, SharedPrefix::default());
            }
        }
    }

    fn answer(&mut self, conversation: u64, cached_tokens: u32, shared: SharedPrefix) {
        let number = self.send(conversation, cached_tokens, shared);
        self.ledger.end(number, self.now);
    }

    fn send(&mut self, conversation: u64, cached_tokens: u32, shared: SharedPrefix) -> u64 {
        let placement = Placement::whole(conversation as usize % ENGINES);
        let request = SentRequest {
            prompt_tokens: CONTEXT,
            cached_tokens,
            conversation: Some(ConversationHash(conversation)),
            shared,
            ..SentRequest::default()
        };

        let ledger = &mut self.ledger;
        ledger.resume(placement, ConversationHash(conversation), CONTEXT, self.now);
        ledger.send(placement, request, self.now)
    }

    /// Sends prompts of 600 tokens at once. Each has its first token so many milliseconds after the one before.
    fn stream(&mut self, gaps_ms: &[u64]) {
        let request = SentRequest {
            prompt_tokens: 600,
            is_streamed: true,
            ..SentRequest::default()
        };
        let send = |_| self.ledger.send(Placement::whole(0), request, self.now);
        let numbers: Vec<_> = gaps_ms.iter().map(send).collect();

        for (number, gap_ms) in numbers.into_iter().zip(gaps_ms) {
            self.now += Duration::from_millis(*gap_ms);
            let ledger = &mut self.ledger;
            ledger.end_prefill(number, PrefillEndReason::FirstToken, self.now);
        }
    }

    fn new_context(
        &self,
        conversation: u64,
        request: ConversationToAdmit,
    ) -> Option<ConversationToAdmit> {
        let engines = (0..ENGINES).map(|engine| (engine, Some(self.load)));
        self.ledger
            .new_context(engines, ConversationHash(conversation), request)
    }

    fn demand(&mut self) -> EngineGroupDemand {
        let member = |engine| EngineInGroup {
            load: Some(self.load),
            ranks: 1,
            answers: true,
            usage: self.ledger.usage(engine, self.now),
        };
        let members: Vec<_> = (0..ENGINES).map(member).collect();
        EngineGroupDemand::of(&self.policy, &members)
    }

    /// The whole seconds after which the new context passes, if nothing changes meanwhile.
    fn wait_of(&mut self, new_context: ConversationToAdmit) -> u64 {
        let demand = self.demand();
        let passes = |seconds: &u64| {
            let waited = Duration::from_secs(*seconds);
            new_context.may_pass(&demand, CompetingAdmissions::default(), waited)
        };
        (0..=WAIT_MAX.as_secs()).find(passes).expect("it passes")
    }

    fn engines_needed(&mut self) -> f64 {
        self.demand().engines_needed(PickerBacklog::default())
    }
}

#[test]
fn new_conversation_wait_depends_on_prompt_cost_and_priority() {
    let mut fleet = Fleet::crowded(2);
    let mut wait = |prompt_tokens, priority| {
        fleet.wait_of(ConversationToAdmit {
            prompt_tokens,
            priority,
            ..NEW_CONTEXT
        })
    };

    assert_eq!(wait(100, 0), 1);
    assert_eq!(wait(10_000, 0), 70);
    assert_eq!(wait(CONTEXT, 0), 480);
    assert_eq!(wait(CONTEXT, 1), 120);
    assert_eq!(wait(10_000, -1), 280);
    assert_eq!(wait(CONTEXT, -1), 480);
}

#[test]
fn new_conversation_does_not_wait_if_engines_keep_up_without_caches() {
    assert_eq!(Fleet::crowded(60).wait_of(NEW_CONTEXT), 0);
}

#[test]
fn admission_hold_lasts_through_recovery_and_ends_if_it_saves_little() {
    let demand = Fleet::crowded(60).demand();
    let passes_after = |seconds| {
        let others = CompetingAdmissions {
            reserved_tokens: 0,
            held_for: Some(Duration::from_secs(seconds)),
        };
        NEW_CONTEXT.may_pass(&demand, others, Duration::ZERO)
    };
    assert!(!passes_after(100) && passes_after(130));
}

#[test]
fn engines_without_metrics_are_not_taken_for_idle() {
    let silent = EngineGroupDemand::of(&Policy::default(), &[EngineInGroup::default(); 3]);
    assert_eq!(silent.engines_needed(PickerBacklog::default()), 3.0);
}

#[test]
fn single_new_conversation_does_not_wait_for_cache_space() {
    let mut fleet = Fleet::new();
    fleet.run(4, 2, CONTEXT);
    assert_eq!(fleet.wait_of(NEW_CONTEXT), 0);

    let one_before_it = CompetingAdmissions {
        reserved_tokens: CONTEXT.into(),
        held_for: None,
    };
    assert!(!NEW_CONTEXT.may_pass(&fleet.demand(), one_before_it, Duration::ZERO));
}

#[test]
fn new_conversation_does_not_wait_with_a_large_tier_or_unknown_cache_size() {
    let mut fleet = Fleet::crowded(2);
    fleet.policy.tier_tokens = 6 * CONTEXT;
    assert_eq!(fleet.wait_of(NEW_CONTEXT), 0);

    fleet.load.kv_tokens = 0;
    fleet.policy.tier_tokens = 0;
    assert_eq!(fleet.wait_of(NEW_CONTEXT), 0);
}

#[test]
fn configured_tier_size_overrides_the_reported_one() {
    let mut fleet = Fleet::crowded(2);
    fleet.load.tier_tokens = 6 * CONTEXT;
    assert_eq!(fleet.wait_of(NEW_CONTEXT), 0);

    let mut fleet = Fleet::crowded(2);
    fleet.load.tier_tokens = 6 * CONTEXT;
    fleet.policy.tier_tokens = 1;
    assert!(fleet.wait_of(NEW_CONTEXT) > 0);
}

#[test]
fn idle_conversations_stop_counting_as_demand() {
    let mut fleet = Fleet::crowded(2);
    assert_eq!(fleet.demand().live_share(), 2.0);

    fleet.now += Duration::from_secs(200);
    assert_eq!(fleet.demand().live_share(), 0.0);
    assert_eq!(fleet.wait_of(NEW_CONTEXT), 0);

    fleet.now += Duration::from_secs(101);
    fleet.load.kv_usage = 0.001;
    assert_eq!(fleet.engines_needed(), 0.0);
}

#[test]
fn the_speed_of_an_engine_that_always_has_a_queue_is_learnt() {
    let mut fleet = Fleet::crowded(2);

    // Both prompts of a step get their first token at its end.
    fleet.stream(&[2_000, 0, 2_000, 0]);

    let same_prompt = ConversationToAdmit {
        prompt_tokens: 600,
        ..NEW_CONTEXT
    };
    assert_eq!(fleet.wait_of(same_prompt), 60);
}

#[test]
fn a_shared_prefix_counts_once_at_each_engine() {
    let mut fleet = Fleet::new();
    let prefix = |hash, tokens| SharedPrefix { hash, tokens };
    (0..8).for_each(|conversation| fleet.answer(conversation, 0, prefix(7, 45_000)));
    assert_eq!(fleet.demand().live_share(), 130_000.0 / 200_000.0);

    // All of a later turn is cached, and yet only the first turn's prefix is shared.
    fleet.now += Duration::from_secs(5);
    (0..8).for_each(|conversation| fleet.answer(conversation, CONTEXT, prefix(8, CONTEXT)));
    assert_eq!(fleet.demand().live_share(), 130_000.0 / 200_000.0);
}

#[test]
fn a_turn_continues_its_conversation_only_while_the_context_is_cached() {
    let mut fleet = Fleet::crowded(2);
    fleet.load.kv_tokens = 10 * CONTEXT;
    let is_continued = |conversation, cached_tokens| {
        let turn = ConversationToAdmit {
            prompt_tokens: 2 * CONTEXT,
            cached_tokens,
            ..NEW_CONTEXT
        };
        fleet.new_context(conversation, turn).is_none()
    };

    assert!(is_continued(1, CONTEXT - 100));
    assert!(!is_continued(1, CONTEXT / 2));
    assert!(!is_continued(99, CONTEXT));
}

#[test]
fn cached_context_counts_as_evicted_behind_requests_that_overfill_the_cache() {
    // Without pauses, each context is still cached when its next turn comes.
    let mut fleet = Fleet::new();
    fleet.run(8, 40, CONTEXT);
    let turn = ConversationToAdmit {
        cached_tokens: CONTEXT,
        ..NEW_CONTEXT
    };

    fleet.load.kv_tokens = 5 * CONTEXT / 2;
    fleet.now += Duration::from_secs(1);
    fleet.answer(0, CONTEXT, SharedPrefix::default());
    fleet.send(2, CONTEXT, SharedPrefix::default());
    assert_eq!(fleet.new_context(0, turn), None);
    assert!(!fleet.demand().is_thrashing());

    (3..8).for_each(|other| _ = fleet.send(other, CONTEXT, SharedPrefix::default()));
    assert_eq!(fleet.new_context(0, turn), Some(NEW_CONTEXT));
    assert!(fleet.demand().is_thrashing());
    assert_eq!(fleet.wait_of(NEW_CONTEXT), 480);
}

#[test]
fn cache_thrashing_is_detected() {
    assert!(!Fleet::crowded(2).demand().is_thrashing());

    let mut fleet = Fleet::new();
    fleet.run(8, 40, 0);
    fleet.load.waiting = 3;
    assert!(fleet.demand().is_thrashing());
}

#[test]
fn engines_are_needed_for_paused_contexts_unless_computing_them_is_cheaper() {
    let mut busy = Fleet::new();
    busy.run(4, 2, CONTEXT);
    assert_eq!(busy.engines_needed(), 2.0 / 0.7);

    let held = PickerBacklog {
        held: 2,
        held_tokens: 2 * u64::from(CONTEXT),
        ..PickerBacklog::default()
    };
    assert_eq!(busy.demand().engines_needed(held), 3.0 / 0.7);

    let mut slow = Fleet::new();
    slow.run(4, 100, CONTEXT);
    assert_eq!(slow.engines_needed(), 2.0 / 0.7, "the speed is unknown");

    slow.stream(&[60]);
    assert!(slow.engines_needed() < 2.0, "{}", slow.engines_needed());
    assert_eq!(Fleet::new().engines_needed(), 0.0);
}

#[test]
fn queue_raises_engines_needed_only_if_engines_are_the_bottleneck() {
    let queued = PickerBacklog {
        queued: 40,
        ..PickerBacklog::default()
    };
    assert_eq!(EngineGroupDemand::default().engines_needed(queued), 1.0);

    let mut fleet = Fleet::new();
    assert_eq!(fleet.demand().engines_needed(queued), 1.0);

    fleet.load.running = 10;
    fleet.load.waiting = 5;
    assert_eq!(fleet.demand().engines_needed(queued), 2.0 + 50.0 / 10.0);
}
