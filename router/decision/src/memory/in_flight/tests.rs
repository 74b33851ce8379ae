use std::time::Duration;

use router_cost::{ConversationHash, SharedPrefix};

use super::*;

fn prompt(prompt_tokens: u32) -> SentRequest {
    SentRequest {
        prompt_tokens,
        conversation: Some(ConversationHash(1)),
        is_streamed: true,
        ..SentRequest::default()
    }
}

fn tracker() -> Arc<InFlightTracker> {
    InFlightTracker::new(Policy::default(), Arc::default())
}

fn engine(port: u16) -> Arc<Engine> {
    Engine::at(([10, 0, 0, 1], port).into())
}

fn address(port: u16) -> Placement {
    Placement::whole(engine(port).id)
}

#[test]
fn in_flight_counts_follow_send_prefill_end_and_drop() {
    let tracker = tracker();
    let at = |port| tracker.lock().in_flight(address(port), None);
    assert_eq!(at(1), InFlightLoad::default());

    let mut first = tracker.lock().send(&engine(1), None, prompt(10_000_000));
    let second = tracker.lock().send(&engine(1), None, prompt(50_000_000));
    assert_eq!((at(1).requests, at(1).prefill_tokens), (2, 60_000_000));

    first.end_prefill();
    first.end_prefill();
    assert_eq!((at(1).requests, at(1).prefill_tokens), (2, 50_000_000));

    drop(second);
    drop(first);
    assert_eq!(
        (at(1).requests, at(1).context_tokens, at(1).prefills),
        (0, 0, 0)
    );
    assert_eq!(at(2), InFlightLoad::default());
}

#[test]
fn moved_request_takes_its_load_off_the_old_engine_and_rank() {
    let tracker = tracker();
    let mut guard = tracker.lock().send(&engine(1), Some(3), prompt(900));
    let rank = Placement {
        rank: Some(3),
        ..address(1)
    };
    let seen = || {
        let at = |slot| tracker.lock().in_flight(slot, None);
        [address(1), rank, address(2)]
            .map(at)
            .map(|it| (it.requests, it.live_tokens as u32))
    };
    assert_eq!(seen(), [(1, 900), (1, 900), (0, 0)]);

    guard.move_to(&engine(2), 100);
    let pending = tracker.lock().in_flight(address(2), None).prefill_tokens;
    assert_eq!(pending, 800);
    assert_eq!(seen(), [(0, 0), (0, 0), (1, 900)]);

    guard.first_token();
    drop(guard);
    assert_eq!(seen(), [(0, 0), (0, 0), (0, 900)]);
}

#[test]
fn retried_turn_keeps_its_shared_prefix_and_counts_its_history_once() {
    let retries: [fn(&mut InFlightGuard); 2] = [
        |turn| turn.move_to(&engine(2), 0),
        |turn| turn.send_again(&engine(1)),
    ];
    let prefix = |hash, tokens| SharedPrefix { hash, tokens };
    let (system_prompt, own_history) = (prefix(1, 100), prefix(2, 900));

    for retry in retries {
        let tracker = tracker();
        let send_turn = |prompt_tokens, longest_match| {
            let request = SentRequest {
                shared: longest_match,
                ..prompt(prompt_tokens)
            };
            let mut records = tracker.lock();
            records.find_context(address(1), &request);
            records.send(&engine(1), None, request)
        };
        send_turn(900, system_prompt).first_token();
        let mut second_turn = send_turn(1_000, own_history);

        retry(&mut second_turn);

        let states = tracker.lock().ledger.whole_part();
        let running = states.iter().find(|state| state.ended_at.is_none());
        let continued = states.iter().map(|state| state.request.continued_tokens);
        assert_eq!(running.unwrap().request.shared, system_prompt);
        assert_eq!(continued.sum::<u32>(), 900);
    }
}

#[test]
fn streams_whose_tokens_are_never_shown_are_pending_for_a_bounded_time() {
    let tracker = tracker();
    let is_pending_after_an_hour = |port| {
        let guard = tracker.lock().send(&engine(port), None, prompt(900));
        let mut records = tracker.lock();
        records.now += Duration::from_secs(3_600);
        let prefills = records.in_flight(address(port), None).prefills;
        drop(records);
        (prefills == 1, guard)
    };

    let (is_pending, guard) = is_pending_after_an_hour(1);
    assert!(is_pending);

    guard.note_stream(false);
    assert!(!is_pending_after_an_hour(2).0);

    guard.note_stream(true);
    guard.note_stream(false);
    assert!(is_pending_after_an_hour(3).0);
}
