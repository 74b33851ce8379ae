//! Replays, and what the engine's answer or silence shows.

use super::super::*;
use super::steps::{append, at, cursor, entry, gap, replay, rules, take};

#[test]
fn failed_replay_resumes_then_gives_up_the_gap() {
    let mut sequencer = Sequencer::new(rules(true));
    sequencer.live(entry(9, 19), true, true);
    append(&mut sequencer, &[9], &gap(cursor(1, 5, 14), 5, 9));

    let order = replay(&mut sequencer, cursor(1, 5, 14));
    sequencer.replayed(order.run, entry(4, 14));
    sequencer.replayed(order.run, entry(5, 15));
    sequencer.replay_ended(order.run, ReplayEnd::Failed);
    let again = sequencer.take_replay().unwrap();
    assert_eq!(
        again,
        ReplayRequest {
            from: 5,
            failures: 1,
            ..order
        }
    );

    sequencer.replay_ended(order.run, ReplayEnd::Failed);
    assert_eq!(sequencer.take_replay(), None);
    append(&mut sequencer, &[4, 5, 9], &gap(cursor(1, 6, 15), 6, 9));

    let order = replay(&mut sequencer, cursor(1, 6, 15));
    assert_eq!(order.from, 5, "another gap");
    for _ in 0..2 {
        let run = sequencer.newest_run;
        sequencer.replay_ended(run, ReplayEnd::Failed);
    }

    append(&mut sequencer, &[9], &gap(cursor(1, 6, 15), 6, 9));
    let work = take(&mut sequencer).unwrap();
    assert_eq!(
        work,
        Work::Gap {
            incarnation: Some(Incarnation(1)),
            next: 9
        }
    );
}

#[test]
fn new_connection_reads_cursor_then_replays_even_if_engine_is_idle() {
    let mut sequencer = Sequencer::new(rules(true));
    sequencer.connected();
    let order = replay(&mut sequencer, cursor(1, 5, 14));
    assert_eq!(order.from, 4);
    sequencer.replayed(order.run, entry(4, 14));
    sequencer.replay_ended(order.run, ReplayEnd::Complete);
    append(&mut sequencer, &[4], &at(cursor(1, 5, 14)));
    assert!(sequencer.idle());
}

#[test]
fn empty_replay_below_the_cursor_resets_the_publisher() {
    let mut sequencer = Sequencer::new(rules(true));
    sequencer.connected();

    let order = replay(&mut sequencer, cursor(3, 5, 14));
    sequencer.replay_ended(order.run, ReplayEnd::Complete);

    let work = take(&mut sequencer).unwrap();
    assert_eq!(
        work,
        Work::Reset {
            incarnation: Incarnation(3)
        }
    );

    sequencer.done(work, &at(cursor(4, 0, 0)));
    let order = replay(&mut sequencer, cursor(4, 0, 0));
    assert_eq!(order.from, 0);
    sequencer.replay_ended(order.run, ReplayEnd::Complete);
    assert!(sequencer.idle());
}

#[test]
fn empty_replay_causes_no_reset_if_live_messages_continue() {
    let mut sequencer = Sequencer::new(rules(true));
    sequencer.connected();
    sequencer.live(entry(5, 15), true, true);
    let order = replay(&mut sequencer, cursor(3, 5, 14));
    sequencer.replay_ended(order.run, ReplayEnd::Complete);
    append(&mut sequencer, &[5], &at(cursor(3, 6, 15)));
}

#[test]
fn replay_overlap_with_older_timestamp_resets_the_publisher() {
    let mut sequencer = Sequencer::new(rules(true));
    sequencer.connected();
    let order = replay(&mut sequencer, cursor(1, 5, 1000));

    sequencer.replayed(order.run, entry(4, 500));
    let work = take(&mut sequencer).unwrap();

    assert_eq!(
        work,
        Work::Reset {
            incarnation: Incarnation(1)
        }
    );
}

#[test]
fn clock_set_back_resets_incarnation_after_cursor_is_read() {
    let mut sequencer = Sequencer::new(rules(false));
    (0..3).for_each(|number| sequencer.live(entry(number, 100 + number), true, true));

    sequencer.live(entry(0, 50), true, true);
    let work = take(&mut sequencer).unwrap();
    assert_eq!(work, Work::AskCursor, "the state has not been heard yet");

    sequencer.done(work, &at(cursor(7, 3, 102)));
    let work = take(&mut sequencer).unwrap();
    assert_eq!(
        work,
        Work::Reset {
            incarnation: Incarnation(7)
        }
    );

    sequencer.live(entry(1, 51), true, true);
    sequencer.done(work, &at(cursor(8, 0, 0)));
    append(&mut sequencer, &[0, 1], &at(cursor(8, 2, 51)));
}

#[test]
fn live_messages_dropped_during_replay_are_replayed_later() {
    let mut sequencer = Sequencer::new(rules(true));
    sequencer.connected();

    (0..6).for_each(|number| sequencer.live(entry(number, number), true, true));
    sequencer.live(entry(6, 6), true, false);
    let notes = sequencer.take_notes();
    assert_eq!(notes, [SequencerDiagnosticEvent::HeldDropped; 3]);
    assert!(sequencer.held_bytes() > 0);

    let order = replay(&mut sequencer, None);
    sequencer.replay_ended(order.run, ReplayEnd::Complete);
    append(&mut sequencer, &[0, 1, 2, 3], &at(cursor(1, 4, 3)));

    sequencer.live(entry(7, 7), true, true);
    append(&mut sequencer, &[7], &gap(cursor(1, 4, 3), 4, 7));
    assert_eq!(replay(&mut sequencer, cursor(1, 4, 3)).from, 3);
}

#[test]
fn reconnect_during_replay_starts_a_new_replay() {
    let mut sequencer = Sequencer::new(rules(true));
    sequencer.connected();
    let order = replay(&mut sequencer, None);
    sequencer.live(entry(5, 5), true, true);
    sequencer.connected();
    sequencer.replayed(order.run, entry(0, 0));
    sequencer.replay_ended(order.run, ReplayEnd::Complete);
    assert_ne!(replay(&mut sequencer, None).run, order.run);
}

#[test]
fn replay_skips_messages_appended_by_another_ingestor() {
    let mut sequencer = Sequencer::new(rules(true));
    let ask = |sequencer: &mut Sequencer, next| {
        let work = take(sequencer).unwrap();
        assert_eq!(work, Work::AskCursor);
        sequencer.done(work, &at(cursor(1, next, 10 + next)));
        assert_eq!(sequencer.take_replay(), None);
        sequencer.take_pause()
    };

    // Both have just connected, and the other one was first.
    sequencer.connected();
    let mut pause = ask(&mut sequencer, 100);
    sequencer.live(entry(900, 910), true, true);
    for next in [300, 700] {
        sequencer.paused(pause.unwrap());
        pause = ask(&mut sequencer, next);
    }
    sequencer.paused(pause.unwrap());
    assert_eq!(ask(&mut sequencer, 901), None, "all is there");
    append(&mut sequencer, &[900], &at(cursor(1, 901, 910)));

    // The other one is a little ahead.
    sequencer.connected();
    let order = replay(&mut sequencer, cursor(1, 901, 910));
    sequencer.replayed(order.run, entry(900, 910));
    sequencer.replayed(order.run, entry(901, 911));
    append(&mut sequencer, &[900, 901], &at(cursor(1, 902, 911)));
    let order = replay(&mut sequencer, cursor(1, 902, 911));
    sequencer.replayed(order.run, entry(901, 911));
    append(&mut sequencer, &[901], &at(cursor(1, 902, 911)));
    sequencer.replay_ended(order.run, ReplayEnd::Complete);

    // Both miss the same message, and nobody else fetches it.
    sequencer.live(entry(903, 913), true, true);
    append(&mut sequencer, &[903], &gap(cursor(1, 902, 911), 902, 903));
    assert_eq!(replay(&mut sequencer, cursor(1, 902, 911)).from, 901);
}

#[test]
fn replay_after_reconnect_runs_even_if_another_ingestor_closes_the_sequence_gap() {
    let mut sequencer = Sequencer::new(rules(true));
    sequencer.connected();
    let work = take(&mut sequencer).unwrap();
    sequencer.done(work, &at(cursor(1, 38, 100)));
    // The old incarnation ends with message 39, and the new one is first heard with message 40.
    sequencer.live(entry(40, 5000), true, true);
    assert_eq!(replay(&mut sequencer, cursor(1, 40, 102)).from, 39);
}

#[test]
fn refused_publisher_drops_its_pending_messages() {
    let mut sequencer = Sequencer::new(rules(false));
    sequencer.live(entry(0, 1), true, true);
    let work = take(&mut sequencer).unwrap();
    sequencer.live(entry(1, 2), true, true);

    let refused = Some(proto_model::Refusal::TooManyPublishers);
    sequencer.done(
        work,
        &Outcome {
            refused,
            ..Outcome::default()
        },
    );

    assert!(sequencer.idle());
    assert_eq!(sequencer.take_notes(), [SequencerDiagnosticEvent::Refused]);
}

#[test]
fn live_messages_go_on_while_the_replay_socket_does_not_answer() {
    let mut sequencer = Sequencer::new(rules(true));
    sequencer.connected();
    sequencer.live(entry(5, 15), true, true);

    let order = replay(&mut sequencer, cursor(3, 5, 14));
    sequencer.replay_ended(order.run, ReplayEnd::Unanswered);
    assert!(sequencer.replay_unanswered());

    let applied = |next, time| Outcome {
        applied: 1,
        ..at(cursor(3, next, time))
    };
    append(&mut sequencer, &[5], &applied(6, 15));

    // Only its number shows that the message follows on what the state has.
    let work = take(&mut sequencer).unwrap();
    let incarnation = Some(Incarnation(3));
    assert_eq!(
        work,
        Work::Gap {
            incarnation,
            next: 6
        }
    );
    sequencer.done(work, &at(cursor(3, 6, 15)));

    sequencer.connected();
    sequencer.live(entry(6, 16), true, true);
    append(&mut sequencer, &[6], &applied(7, 16));
    assert_eq!(sequencer.take_replay(), None);

    sequencer.replay_answers();
    assert_eq!(replay(&mut sequencer, cursor(3, 7, 16)).from, 6);
}
