//! An idle publisher whose store may have lost batches, or taken another writer's.

use proto_model::{Cursor, Incarnation, Trust};
use tokio::time::Instant;

use super::super::*;
use super::steps::{append, at, cursor, entry, replay, rules, take};

/// The store has acknowledged messages 0 to 4. After a loss it answers `found`.
fn verified(replayable: bool, found: Option<Cursor>) -> Sequencer {
    let mut sequencer = Sequencer::new(rules(replayable));
    (0..5).for_each(|sequence| sequencer.live(entry(sequence, 100 + sequence), true, true));
    append(&mut sequencer, &[0, 1, 2, 3, 4], &at(cursor(1, 5, 104)));
    sequencer.verify();
    answer(&mut sequencer, found);
    sequencer
}

fn answer(sequencer: &mut Sequencer, found: Option<Cursor>) {
    assert!(sequencer.has_work());
    assert_eq!(take(sequencer), Some(Work::AskCursor));
    sequencer.done(Work::AskCursor, &at(found));
}

fn suspect_at(next: u64) -> Work {
    let incarnation = Some(Incarnation(1));
    Work::Gap { incarnation, next }
}

#[test]
fn store_verification_starts_no_replay_if_the_cursor_has_not_moved() {
    assert!(verified(true, cursor(1, 5, 104)).is_up_to_date());
}

#[test]
fn cursor_that_another_writer_has_moved_counts_as_a_new_connection() {
    for (found, from) in [
        (cursor(1, 9, 108), 8),
        (cursor(1, 5, 99), 4),
        (cursor(2, 0, 0), 0),
        (None, 0),
    ] {
        let mut sequencer = verified(true, found);
        assert_eq!(replay(&mut sequencer, found).from, from);
    }

    let without_replay = verified(false, cursor(1, 9, 108));
    assert!(without_replay.is_unverified() && !without_replay.has_work());
}

#[test]
fn sign_of_life_of_an_idle_engine_is_confirmed_only_by_an_unchanged_cursor() {
    let expected = cursor(1, 5, 104);
    for (stored, is_confirmed) in [(expected, true), (cursor(1, 6, 105), false), (None, false)] {
        let mut sequencer = verified(true, expected);
        let now = Instant::now();
        sequencer.alive(now);
        assert_eq!(sequencer.update_caught_up(), Some(now));
        assert_eq!(sequencer.confirmed_at(), None);

        sequencer.cursor_checked(now, expected, stored);

        assert_eq!(sequencer.confirmed_at().is_some(), is_confirmed);
        assert_eq!(sequencer.has_work(), !is_confirmed);
    }
}

#[test]
fn store_data_loss_without_replay_makes_publisher_suspect() {
    let mut sequencer = verified(false, cursor(1, 3, 102));
    assert_eq!(take(&mut sequencer), Some(suspect_at(3)));
    assert!(!verified(false, None).has_work());
}

#[test]
fn messages_lost_by_the_store_are_replayed() {
    let mut sequencer = verified(true, cursor(1, 3, 102));
    let order = replay(&mut sequencer, cursor(1, 3, 102));
    assert_eq!(order.from, 2);
    (2..5).for_each(|sequence| sequencer.replayed(order.run, entry(sequence, 100 + sequence)));
    sequencer.replay_ended(order.run, ReplayEnd::Complete);
    append(&mut sequencer, &[2, 3, 4], &at(cursor(1, 5, 104)));
    answer(&mut sequencer, cursor(1, 5, 104));
    assert!(!sequencer.has_work());
}

#[test]
fn a_replay_that_is_not_answered_leaves_the_publisher_suspect() {
    let mut sequencer = verified(true, cursor(1, 3, 102));
    let order = replay(&mut sequencer, cursor(1, 3, 102));
    sequencer.replay_ended(order.run, ReplayEnd::Unanswered);
    answer(&mut sequencer, cursor(1, 3, 102));
    assert_eq!(take(&mut sequencer), Some(suspect_at(3)));
}

#[test]
fn restored_suspect_publisher_is_replayed_from_its_last_message() {
    let trust = Trust::Suspect;
    let restored = cursor(1, 5, 104).map(|cursor| Cursor { trust, ..cursor });
    let mut sequencer = verified(true, restored);
    assert_eq!(replay(&mut sequencer, restored).from, 4);
}
