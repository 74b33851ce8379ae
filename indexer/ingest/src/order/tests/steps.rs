//! Event in, work out, one behaviour at a time.

use proto_model::{Cursor, Incarnation, Message, SequenceGap, Timestamp, Trust};

use super::super::*;

pub(super) fn rules(replayable: bool) -> SequencerSettings {
    SequencerSettings {
        replayable,
        attempts: 2,
        held_messages: 4,
        is_alone: true,
    }
}

pub(super) fn entry(sequence: u64, time: u64) -> PendingMessage {
    let message = Message {
        sequence,
        timestamp: Timestamp(time),
        stream: None,
        changes: Vec::new(),
    };
    PendingMessage {
        message,
        spaces: Default::default(),
        model: "m".into(),
        replayed: false,
        unverified: false,
        other_engine: false,
    }
}

pub(super) fn cursor(incarnation: u64, next: u64, time: u64) -> Option<Cursor> {
    Some(Cursor {
        incarnation: Incarnation(incarnation),
        next,
        timestamp: Timestamp(time),
        trust: Trust::Exact,
    })
}

pub(super) fn at(cursor: Option<Cursor>) -> Outcome {
    Outcome {
        cursor,
        ..Outcome::default()
    }
}

pub(super) fn gap(cursor: Option<Cursor>, expected: u64, found: u64) -> Outcome {
    Outcome {
        cursor,
        gap: Some(SequenceGap { expected, found }),
        ..Outcome::default()
    }
}

pub(super) fn take(sequencer: &mut Sequencer) -> Option<Work> {
    sequencer.take(100, 1 << 20)
}

/// The replay that is asked for once the state has said `cursor` before and after a pause.
pub(super) fn replay(sequencer: &mut Sequencer, cursor: Option<Cursor>) -> ReplayRequest {
    loop {
        if let Some(order) = sequencer.take_replay() {
            return order;
        }
        if let Some(run) = sequencer.take_pause() {
            sequencer.paused(run);
        }
        // A new replay may begin while the publisher is still to be marked suspect.
        let work = take(sequencer).expect("work, or a replay");
        assert!(
            matches!(work, Work::AskCursor | Work::Gap { .. }),
            "{work:?}"
        );
        sequencer.done(work, &at(cursor));
    }
}

fn sequences(work: &Work) -> Vec<u64> {
    match work {
        Work::Messages(entries) => entries.iter().map(|entry| entry.message.sequence).collect(),
        other => panic!("expected events, got {other:?}"),
    }
}

/// Takes the next work, checks its sequences, and answers it.
pub(super) fn append(sequencer: &mut Sequencer, expected: &[u64], outcome: &Outcome) {
    let work = take(sequencer).expect("work");
    assert_eq!(sequences(&work), expected);
    sequencer.done(work, outcome);
}

#[test]
fn sequencer_batches_messages_while_one_command_is_in_flight() {
    let mut sequencer = Sequencer::new(rules(false));
    sequencer.live(entry(0, 10), true, true);
    let work = take(&mut sequencer).unwrap();
    sequencer.live(entry(1, 11), true, true);
    sequencer.live(entry(2, 12), true, true);
    assert_eq!(take(&mut sequencer), None);
    sequencer.done(work, &at(cursor(1, 1, 10)));
    append(&mut sequencer, &[1, 2], &at(cursor(1, 3, 12)));
    assert!(sequencer.idle() && !sequencer.has_work());
}

#[test]
fn sequencer_bounds_commands_and_retries_unappended_messages() {
    let mut sequencer = Sequencer::new(rules(false));
    (0..5).for_each(|number| sequencer.live(entry(number, 10 + number), true, true));

    let work = sequencer.take(2, 1 << 20).unwrap();
    assert_eq!(sequences(&work), [0, 1]);
    sequencer.put_back(work);

    let work = sequencer.take(100, 1).unwrap();
    assert_eq!(sequences(&work), [0], "at least one message, however large");
    sequencer.done(work, &at(cursor(1, 1, 10)));

    append(&mut sequencer, &[1, 2, 3, 4], &at(cursor(1, 5, 14)));
    assert_eq!(sequencer.ready_bytes(), 0);
}

#[test]
fn gap_without_replay_is_declared_and_append_is_retried() {
    let mut sequencer = Sequencer::new(rules(false));
    sequencer.live(entry(7, 10), true, true);
    append(&mut sequencer, &[7], &gap(None, 0, 7));

    let work = take(&mut sequencer).unwrap();
    assert_eq!(
        work,
        Work::Gap {
            incarnation: None,
            next: 7
        }
    );

    sequencer.done(work, &at(cursor(1, 7, 0)));
    append(&mut sequencer, &[7], &at(cursor(1, 8, 10)));
    assert_eq!(
        sequencer.take_notes(),
        [SequencerDiagnosticEvent::JoinedLate(7)]
    );
}

#[test]
fn engine_change_resets_incarnation_despite_consecutive_sequence() {
    let mut sequencer = Sequencer::new(rules(false));
    sequencer.live(entry(0, 10), true, true);
    append(&mut sequencer, &[0], &at(cursor(1, 1, 10)));

    sequencer.connected();
    let mut other = entry(1, 20);
    other.other_engine = true;
    sequencer.live(other, true, true);

    let work = take(&mut sequencer).unwrap();
    let incarnation = Incarnation(1);
    assert_eq!(work, Work::Reset { incarnation });

    sequencer.done(work, &at(None));
    append(&mut sequencer, &[1], &at(cursor(2, 2, 20)));
    assert!(sequencer.idle());
}

#[test]
fn waiting_restart_is_appended_only_if_the_stored_messages_are_unchanged() {
    let restart = Work::Restart {
        incarnation: Incarnation(1),
    };
    // The second publisher has expired and returned, with the same position but another message.
    for (stored, is_appended) in [(cursor(1, 1, 10), true), (cursor(1, 1, 99), false)] {
        let mut sequencer = Sequencer::new(SequencerSettings {
            is_alone: false,
            ..rules(false)
        });
        sequencer.set_lease_established(true);
        sequencer.live(entry(0, 10), true, true);
        append(&mut sequencer, &[0], &at(cursor(1, 1, 10)));

        sequencer.replaced();
        sequencer.apply_cross_check(LeaseCrossCheckVerdict::NobodyHears);
        let recheck = take(&mut sequencer).unwrap();
        assert_eq!(recheck, Work::AskCursor);
        sequencer.done(recheck, &at(stored));

        let next = take(&mut sequencer);
        assert_eq!(next.as_ref() == Some(&restart), is_appended, "{next:?}");
    }
}

#[test]
fn waiting_restart_outlasts_a_repeated_append_of_the_ingestors_own() {
    let mut sequencer = Sequencer::new(rules(false));
    sequencer.live(entry(0, 10), true, true);
    append(&mut sequencer, &[0], &at(cursor(1, 1, 10)));
    sequencer.live(entry(1, 11), true, true);
    let repeated = take(&mut sequencer).unwrap();

    sequencer.replaced();
    sequencer.done(repeated, &at(cursor(1, 2, 11)));

    let incarnation = Incarnation(1);
    let reset = Work::Reset { incarnation };
    assert_eq!(take(&mut sequencer), Some(reset));
}

#[test]
fn waiting_restart_outlasts_the_first_reading_of_the_cursor() {
    let mut sequencer = Sequencer::new(rules(false));

    sequencer.replaced();
    let reading = take(&mut sequencer).unwrap();
    sequencer.done(reading, &at(cursor(1, 1, 10)));

    let incarnation = Incarnation(1);
    let reset = Work::Reset { incarnation };
    assert_eq!(take(&mut sequencer), Some(reset));
}

#[test]
fn gap_replay_starts_one_message_before_the_gap() {
    let mut sequencer = Sequencer::new(rules(true));
    sequencer.live(entry(9, 19), true, true);
    append(&mut sequencer, &[9], &gap(cursor(1, 5, 14), 5, 9));

    let order = replay(&mut sequencer, cursor(1, 5, 14));
    assert_eq!((order.from, order.failures), (4, 0));

    sequencer.live(entry(10, 20), true, true);
    assert_eq!(take(&mut sequencer), None, "live messages wait");

    (4..=9).for_each(|number| sequencer.replayed(order.run, entry(number, 10 + number)));
    let applied = Outcome {
        applied: 5,
        duplicates: 1,
        ..at(cursor(1, 10, 19))
    };
    append(&mut sequencer, &[4, 5, 6, 7, 8, 9], &applied);

    sequencer.replay_ended(order.run, ReplayEnd::Complete);
    append(&mut sequencer, &[10], &at(cursor(1, 11, 20)));
    assert_eq!(
        sequencer.take_notes(),
        [SequencerDiagnosticEvent::GapFound(4)]
    );
}

#[test]
fn messages_older_than_replay_buffer_are_declared_lost() {
    let mut sequencer = Sequencer::new(rules(true));
    sequencer.live(entry(40, 50), true, true);
    append(&mut sequencer, &[40], &gap(None, 0, 40));

    let order = replay(&mut sequencer, None);
    assert_eq!(order.from, 0);
    sequencer.replayed(order.run, entry(30, 40));
    append(&mut sequencer, &[30], &gap(None, 0, 30));

    let work = take(&mut sequencer).unwrap();
    assert_eq!(
        work,
        Work::Gap {
            incarnation: None,
            next: 30
        }
    );

    sequencer.done(work, &at(cursor(1, 30, 0)));
    append(&mut sequencer, &[30], &at(cursor(1, 31, 40)));
}

#[test]
fn engine_restart_found_during_a_gap_replay_replays_from_sequence_zero() {
    let mut sequencer = Sequencer::new(rules(true));
    sequencer.live(entry(9, 190), true, true);
    append(&mut sequencer, &[9], &gap(cursor(1, 5, 14), 5, 9));

    let first = replay(&mut sequencer, cursor(1, 5, 14));
    sequencer.replayed(first.run, entry(4, 140));
    let restarted = Outcome {
        restarted: true,
        ..gap(cursor(2, 0, 14), 0, 4)
    };
    append(&mut sequencer, &[4], &restarted);

    let second = replay(&mut sequencer, cursor(2, 0, 14));
    assert_eq!(second.from, 0);

    sequencer.replayed(first.run, entry(5, 150));
    sequencer.replay_ended(first.run, ReplayEnd::Complete);
    assert_eq!(
        take(&mut sequencer),
        None,
        "the first replay does not count any more"
    );

    (0..=9).for_each(|number| sequencer.replayed(second.run, entry(number, 100 + 10 * number)));
    sequencer.replay_ended(second.run, ReplayEnd::Complete);
    append(
        &mut sequencer,
        &(0..=9).collect::<Vec<_>>(),
        &at(cursor(2, 10, 190)),
    );
    assert!(sequencer.idle());
}
