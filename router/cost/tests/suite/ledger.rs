//! Several pickers that tell each other their requests have the records that a single picker has.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use pool_load::{InFlightLoad, Policy};
use proptest::prelude::*;
use router_cost::{ConversationHash, Placement, PrefillEndReason, RequestLedger, SentRequest};

const ENGINES: usize = 3;
const PICKERS: usize = 3;

#[expect(clippy::disallowed_methods, reason = "an instant has no other origin")]
static START: LazyLock<Instant> = LazyLock::new(Instant::now);

fn second(seconds: u64) -> Instant {
    *START + Duration::from_secs(seconds)
}

fn ledger() -> RequestLedger<usize> {
    RequestLedger::new(Policy::default())
}

fn turn(conversation: u64, prompt_tokens: u32) -> SentRequest {
    SentRequest {
        prompt_tokens,
        conversation: Some(ConversationHash(conversation)),
        is_streamed: true,
        ..SentRequest::default()
    }
}

/// Decides as a picker does, which resumes the conversation at every candidate.
fn send(
    ledger: &mut RequestLedger<usize>,
    engine: usize,
    request: SentRequest,
    now: Instant,
) -> u64 {
    for candidate in 0..ENGINES {
        let conversation = request.conversation.unwrap();
        ledger.resume(
            Placement::whole(candidate),
            conversation,
            request.prompt_tokens,
            now,
        );
    }
    ledger.send(Placement::whole(engine), request, now)
}

fn at_engine(ledger: &mut RequestLedger<usize>, engine: usize, now: Instant) -> InFlightLoad {
    ledger.in_flight(Placement::whole(engine), None, now)
}

/// Requests, pending prompts and live tokens at engine 0.
fn counts(ledger: &mut RequestLedger<usize>, now: Instant) -> (u32, u32, u32) {
    let seen = at_engine(ledger, 0, now);
    (
        seen.requests,
        seen.prefills,
        seen.live_tokens.round() as u32,
    )
}

fn tell(sender: &mut RequestLedger<usize>, id: u64, receiver: &mut RequestLedger<usize>) {
    receiver.apply_changes(id, &sender.take_changes().unwrap(), second(0));
}

#[derive(Debug, Clone)]
enum Action {
    Send {
        picker: usize,
        engine: usize,
        conversation: u64,
        tokens: u32,
    },
    EndPrefill(usize, PrefillEndReason),
    End(usize),
}

fn action() -> impl Strategy<Value = Action> {
    let ends = prop::sample::select(vec![
        PrefillEndReason::FirstToken,
        PrefillEndReason::Untimed,
        PrefillEndReason::Refused,
    ]);
    prop_oneof![
        (0..PICKERS, 0..ENGINES, 0..4u64, 600..9_000u32).prop_map(
            |(picker, engine, conversation, tokens)| Action::Send {
                picker,
                engine,
                conversation,
                tokens
            }
        ),
        (any::<usize>(), ends).prop_map(|(request, end)| Action::EndPrefill(request, end)),
        any::<usize>().prop_map(Action::End),
    ]
}

/// One picker beside several, which get the same requests.
struct Comparison {
    single: RequestLedger<usize>,
    pickers: Vec<RequestLedger<usize>>,
    /// Each request's picker, its number there, and its number at the single picker.
    open: Vec<(usize, u64, u64)>,
}

impl Comparison {
    fn act(&mut self, action: &Action, now: Instant) {
        match *action {
            Action::Send {
                picker,
                engine,
                conversation,
                tokens,
            } => {
                let request = turn(conversation, tokens);
                let number = send(&mut self.pickers[picker], engine, request, now);
                let single_number = send(&mut self.single, engine, request, now);
                self.open.push((picker, number, single_number));
            }
            _ if self.open.is_empty() => {}
            Action::EndPrefill(request, end) => {
                let (picker, number, single_number) = self.open[request % self.open.len()];
                self.pickers[picker].end_prefill(number, end, now);
                self.single.end_prefill(single_number, end, now);
            }
            Action::End(request) => {
                let (picker, number, single_number) = self.open.remove(request % self.open.len());
                self.pickers[picker].end(number, now);
                self.single.end(single_number, now);
            }
        }
    }

    fn exchange(&mut self) {
        for from in 0..PICKERS {
            let changes = self.pickers[from].take_changes().unwrap();
            for to in (0..PICKERS).filter(|to| *to != from) {
                self.pickers[to].apply_changes(from as u64, &changes, second(0));
            }
        }
    }
}

proptest! {
    #[test]
    fn ledgers_with_instant_updates_match_a_single_ledger(
        actions in prop::collection::vec(action(), 0..80),
    ) {
        let mut comparison = Comparison {
            single: ledger(),
            pickers: (0..PICKERS).map(|_| ledger()).collect(),
            open: Vec::new(),
        };

        for (time, action) in (1..).zip(&actions) {
            let now = second(time);
            comparison.act(action, now);
            comparison.exchange();

            for engine in 0..ENGINES {
                let placement = Placement::whole(engine);
                let sampled_at = Some(second(time.saturating_sub(3)));
                let expected = comparison.single.in_flight(placement, sampled_at, now);
                for picker in &mut comparison.pickers {
                    prop_assert_eq!(picker.in_flight(placement, sampled_at, now), expected);
                }
            }
        }
    }

    #[test]
    fn ledgers_with_delayed_updates_converge_on_in_flight_requests(
        actions in prop::collection::vec((action(), any::<bool>()), 0..80),
    ) {
        let mut comparison = Comparison {
            single: ledger(),
            pickers: (0..PICKERS).map(|_| ledger()).collect(),
            open: Vec::new(),
        };
        for (time, (action, is_told)) in (1..).zip(&actions) {
            comparison.act(action, second(time));
            if *is_told {
                comparison.exchange();
            }
        }
        comparison.exchange();

        let load = |ledger: &mut RequestLedger<usize>, engine| {
            let seen = at_engine(ledger, engine, second(100));
            (seen.requests, seen.context_tokens, seen.prefills, seen.prefill_work)
        };
        for engine in 0..ENGINES {
            let expected = load(&mut comparison.single, engine);
            for picker in &mut comparison.pickers {
                prop_assert_eq!(load(picker, engine), expected);
            }
        }
    }
}

#[test]
fn next_turn_replaces_the_previous_one_whose_end_arrives_late() {
    let mut first = ledger();
    let mut next = ledger();
    let number = send(&mut first, 0, turn(7, 1_000), second(1));
    first.end_prefill(number, PrefillEndReason::FirstToken, second(2));
    tell(&mut first, 1, &mut next);

    first.end(number, second(3));
    send(&mut next, 0, turn(7, 1_200), second(4));
    tell(&mut first, 1, &mut next);
    tell(&mut next, 2, &mut first);

    assert_eq!(counts(&mut first, second(4)), (1, 1, 1_200));
    assert_eq!(counts(&mut next, second(4)), (1, 1, 1_200));
}

#[test]
fn picker_loss_ends_its_in_flight_requests_and_keeps_prefilled_contexts() {
    let mut sender = ledger();
    let mut receiver = ledger();
    let answering = send(&mut sender, 0, turn(1, 1_000), second(1));
    sender.end_prefill(answering, PrefillEndReason::FirstToken, second(2));
    send(&mut sender, 0, turn(2, 500), second(2));
    tell(&mut sender, 1, &mut receiver);
    assert_eq!(counts(&mut receiver, second(2)), (2, 1, 1_500));

    receiver.end_part(1, second(3));
    assert_eq!(counts(&mut receiver, second(3)), (0, 0, 1_000));
}

#[test]
fn ledger_snapshot_after_a_disconnect_counts_nothing_twice() {
    let mut sender = ledger();
    let mut receiver = ledger();
    let paused = send(&mut sender, 0, turn(1, 1_000), second(1));
    sender.end(paused, second(2));
    let running = send(&mut sender, 0, turn(2, 200), second(2));
    sender.end_prefill(running, PrefillEndReason::FirstToken, second(3));
    tell(&mut sender, 1, &mut receiver);

    receiver.end_part(1, second(4));
    let missed = send(&mut sender, 0, turn(3, 30), second(4));
    sender.end(missed, second(5));

    let mut late_picker = ledger();
    for picker in [&mut receiver, &mut late_picker] {
        for _ in 0..2 {
            picker.apply_whole(1, &sender.whole_part(), second(6));
            assert_eq!(counts(picker, second(6)), (1, 0, 1_230));
        }
    }
}

#[test]
fn ledger_snapshots_keep_a_conversations_last_turn_in_any_order() {
    let mut senders = [ledger(), ledger()];
    for turns in 0..6 {
        let sender = &mut senders[turns % 2];
        let begun = 2 * turns as u64;
        let number = send(
            sender,
            0,
            turn(1, 1_000 + 100 * turns as u32),
            second(begun),
        );
        sender.end(number, second(begun + 1));
    }

    for order in [[0, 1], [1, 0]] {
        let mut late_picker = ledger();
        for sender in order {
            late_picker.apply_whole(sender as u64, &senders[sender].whole_part(), second(11));
        }
        assert_eq!(counts(&mut late_picker, second(11)), (0, 0, 1_500));
    }
}

#[test]
fn unreported_requests_are_estimated_as_rate_times_delay() {
    let mut sender = ledger();
    let mut receiver = ledger();
    for tenths in 0..1_000 {
        let sent_at = second(0) + tenths * Duration::from_millis(100);
        sender.send(Placement::whole(0), turn(1, 10), sent_at);
        let changes = sender.take_changes().unwrap();
        receiver.apply_changes(1, &changes, sent_at + Duration::from_millis(20));
    }

    let unheard = at_engine(&mut receiver, 0, second(100)).unheard;
    assert!((unheard - 0.2).abs() < 0.01, "{unheard}");
    assert!(at_engine(&mut receiver, 0, second(200)).unheard < 0.001);
    assert_eq!(at_engine(&mut sender, 0, second(100)).unheard, 0.0);
}

#[test]
fn ledger_snapshot_ends_the_requests_that_it_omits() {
    let mut sender = ledger();
    let mut receiver = ledger();
    let forgotten = send(&mut sender, 0, turn(1, 1_000), second(1));
    tell(&mut sender, 1, &mut receiver);

    sender.end(forgotten, second(2));
    for conversation in 10..10_000 {
        let number = send(&mut sender, 1, turn(conversation, 10), second(3));
        sender.end(number, second(3));
    }
    assert_eq!(sender.take_changes(), None);

    receiver.apply_whole(1, &sender.whole_part(), second(4));
    assert_eq!(at_engine(&mut receiver, 0, second(4)).requests, 0);
    assert_eq!(sender.take_changes(), Some(Vec::new()));
}

#[test]
fn a_request_ends_although_its_engine_has_left_the_senders_pool() {
    let mut sender = ledger();
    let mut receiver = ledger();
    let at_rank = Placement {
        engine: 0,
        rank: Some(1),
    };
    let number = sender.send(at_rank, turn(1, 1_000), second(1));
    tell(&mut sender, 1, &mut receiver);
    assert_eq!(receiver.in_flight(at_rank, None, second(1)).requests, 1);
    assert_eq!(at_engine(&mut receiver, 0, second(1)).requests, 1);

    sender.end(number, second(2));
    let mut changes = sender.take_changes().unwrap();
    changes[0].placement = None;
    receiver.apply_changes(1, &changes, second(2));
    assert_eq!(receiver.in_flight(at_rank, None, second(2)).requests, 0);
    assert_eq!(at_engine(&mut receiver, 0, second(2)).requests, 0);
}

#[test]
fn idle_endpoints_are_bounded_and_those_in_use_are_kept() {
    let mut ledger = ledger();
    ledger.send(Placement::whole(0), turn(1, 7), second(1));
    for engine in 1..20_000 {
        let number = ledger.send(Placement::whole(engine), turn(2, 0), second(1));
        ledger.end(number, second(1));
    }

    let kept = (0..20_000).filter(|engine| ledger.record(Placement::whole(*engine)).is_some());
    assert!(kept.count() <= 16_384);
    assert_eq!(at_engine(&mut ledger, 0, second(1)).requests, 1);
}
