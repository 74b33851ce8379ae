//! Clocks that were set, payloads without a time, connections that prove nothing:
//! the sequencer against the real state.

use indexer_state::{State, StateLimits};
use proto_model::{Change, Command, Cursor, Endpoint, Message, Publisher, Rank, Timestamp, Trust};

use super::super::*;
use crate::translate::pending::events_command;

const SECOND: u64 = 1_000_000;

struct Bench {
    sequencer: Sequencer,
    state: State,
    published: Vec<PendingMessage>,
    /// The oldest sequence in the engine's replay buffer.
    oldest_kept: u64,
    notes: Vec<SequencerDiagnosticEvent>,
    /// Replays asked for: tries before each.
    replays: Vec<u32>,
}

impl Bench {
    fn new(replayable: bool) -> Self {
        let rules = SequencerSettings {
            replayable,
            attempts: 3,
            held_messages: 100,
            is_alone: true,
        };
        let mut bench = Self {
            sequencer: Sequencer::new(rules),
            state: State::new(StateLimits::default()),
            published: Vec::new(),
            oldest_kept: 0,
            notes: Vec::new(),
            replays: Vec::new(),
        };
        bench.sequencer.connected();
        bench
    }

    fn publisher() -> Publisher {
        Publisher {
            endpoint: Endpoint::new("c", "e").unwrap(),
            rank: Rank(0),
        }
    }

    fn publish(&mut self, timestamp: u64, changes: Vec<Change>) -> PendingMessage {
        let message = Message {
            sequence: self.published.len() as u64,
            timestamp: Timestamp(timestamp),
            stream: None,
            changes,
        };
        let entry = PendingMessage {
            message,
            spaces: Default::default(),
            model: "m".into(),
            replayed: false,
            unverified: false,
            other_engine: false,
        };
        self.published.push(entry.clone());
        entry
    }

    /// Publishes, delivers, and lets everything come to rest.
    fn live(&mut self, timestamp: u64) {
        let entry = self.publish(timestamp, vec![]);
        self.deliver(entry);
    }

    fn deliver(&mut self, entry: PendingMessage) {
        self.sequencer.live(entry, true, true);
        self.settle();
    }

    fn answer_replays(&mut self) {
        if let Some(run) = self.sequencer.take_pause() {
            self.sequencer.paused(run);
        }
        while let Some(order) = self.sequencer.take_replay() {
            self.replays.push(order.failures);
            let first = order.from.max(self.oldest_kept);
            for entry in self.published.iter().skip(first as usize) {
                self.sequencer.replayed(order.run, entry.clone());
            }
            self.sequencer.replay_ended(order.run, ReplayEnd::Complete);
        }
    }

    /// Returns whether there was a command.
    fn apply_command(&mut self) -> bool {
        let taken = self
            .sequencer
            .take_command(Self::publisher(), "m", 100, 1 << 20);
        let Some((command, work)) = taken else {
            return false;
        };

        let outcome = self.state.apply(&command, &mut Vec::new());
        self.sequencer.done(work.restored_from(command), &outcome);
        true
    }

    fn settle(&mut self) {
        for _ in 0..100 {
            self.answer_replays();
            if !self.apply_command() {
                return self.notes.extend(self.sequencer.take_notes());
            }
        }
        panic!("never comes to rest: {:?}", self.sequencer);
    }

    fn cursor(&self) -> Cursor {
        self.state.cursor(&Self::publisher()).expect("known")
    }
}

#[test]
fn payload_without_timestamp_makes_publisher_suspect_without_replay_loop() {
    for replayable in [false, true] {
        let mut bench = Bench::new(replayable);
        bench.live(100 * SECOND);

        let broken = bench.publish(0, vec![Change::Unreadable]);
        bench.deliver(broken);
        assert_eq!(bench.cursor().trust, Trust::Suspect);

        bench.live(102 * SECOND);
        bench.sequencer.connected();
        bench.settle();
        bench.live(103 * SECOND);

        let cursor = bench.cursor();
        assert_eq!((cursor.next, cursor.trust), (4, Trust::Suspect));
        assert_eq!(cursor.incarnation.0, 1, "no restart");
        assert!(bench.replays.len() <= 2, "{:?}", bench.replays);
    }
}

#[test]
fn gap_before_a_payload_without_timestamp_causes_no_replay_loop() {
    let mut bench = Bench::new(true);
    bench.live(100 * SECOND);

    bench.publish(101 * SECOND, vec![]);
    let broken = bench.publish(0, vec![Change::Unreadable]);
    bench.deliver(broken);
    bench.live(103 * SECOND);

    assert_eq!(
        (bench.cursor().next, bench.cursor().trust),
        (4, Trust::Suspect)
    );
    assert_eq!(bench.cursor().incarnation.0, 1);
    assert!(bench.replays.len() <= 2, "{:?}", bench.replays);
}

#[test]
fn clock_set_back_without_replay_is_followed_as_suspect() {
    let mut bench = Bench::new(false);
    bench.live(160 * SECOND);
    for n in 0..4 {
        bench.live((100 + n) * SECOND);
    }
    let cursor = bench.cursor();
    assert_eq!((cursor.next, cursor.trust), (5, Trust::Suspect));
    let set =
        |note: &&SequencerDiagnosticEvent| matches!(note, SequencerDiagnosticEvent::ClockWentBack);
    assert_eq!(bench.notes.iter().filter(set).count(), 1);
}

/// Two ingestors join a running engine. The one whose replay reaches further back appends last.
#[test]
fn replay_from_before_another_ingestors_start_is_no_clock_step() {
    let mut bench = Bench::new(true);
    for sequence in 0..10 {
        bench.publish((100 + 10 * sequence) * SECOND, vec![]);
    }

    bench.oldest_kept = 4;
    for _ in 0..10 {
        bench.answer_replays();
        if bench.replays.is_empty() {
            bench.apply_command();
        }
    }
    assert_eq!(bench.replays.len(), 1);

    let other = Sequencer::new(bench.sequencer.settings);
    let slow = std::mem::replace(&mut bench.sequencer, other);
    bench.oldest_kept = 7;
    bench.sequencer.connected();
    bench.settle();
    let joined = bench.cursor();
    assert_eq!(joined.next, 10);

    bench.sequencer = slow;
    bench.settle();
    assert_eq!(bench.cursor(), joined);
    let clock_step = SequencerDiagnosticEvent::ClockWentBack;
    assert!(!bench.notes.contains(&clock_step), "{:?}", bench.notes);

    bench.live(200 * SECOND);
    assert_eq!(bench.cursor().next, 11);
}

#[test]
fn clock_set_back_with_replay_stays_exact() {
    let mut bench = Bench::new(true);
    bench.live(160 * SECOND);

    for n in 0..4 {
        bench.live((100 + n) * SECOND);
    }

    let cursor = bench.cursor();
    assert_eq!((cursor.next, cursor.trust), (5, Trust::Exact));
    assert_eq!(cursor.incarnation.0, 2, "one reset");
    assert!(
        bench
            .notes
            .contains(&SequencerDiagnosticEvent::ClockWentBack)
    );
    assert!(bench.replays.len() <= 2, "{:?}", bench.replays);
}

#[test]
fn clock_set_back_repeatedly_does_not_stall_the_cursor() {
    for replayable in [false, true] {
        let mut bench = Bench::new(replayable);
        for n in 0..20 {
            bench.live((10_000 - 10 * n) * SECOND);
        }
        assert_eq!(bench.cursor().next, 20);
    }
}

/// The writer has seen nothing of the clock: another one, since gone, had.
#[test]
fn clock_set_back_across_an_ingestor_restart_is_followed_as_suspect() {
    let mut bench = Bench::new(false);
    bench.live(160 * SECOND);
    bench.sequencer = Sequencer::new(bench.sequencer.settings);
    bench.sequencer.connected();
    bench.live(100 * SECOND);
    bench.live(101 * SECOND);
    let cursor = bench.cursor();
    assert_eq!((cursor.next, cursor.trust), (3, Trust::Suspect));
}

#[test]
fn late_messages_of_ended_incarnation_cause_no_reset() {
    let mut bench = Bench::new(false);
    bench.live(100 * SECOND);

    let new_life = Message {
        sequence: 0,
        timestamp: Timestamp(200 * SECOND),
        stream: None,
        changes: vec![],
    };
    let mut first = bench.published[0].clone();
    first.message = new_life;
    let (command, _) = events_command(Bench::publisher(), &mut [first]);
    let command = Command::Events(command);
    bench.state.apply(&command, &mut Vec::new());

    bench.live(101 * SECOND);
    bench.live(102 * SECOND);

    let cursor = bench.cursor();
    assert_eq!((cursor.incarnation.0, cursor.next), (2, 1));
    assert_eq!(cursor.trust, Trust::Exact);
}

#[test]
fn stale_message_on_one_of_two_connections_lowers_trust_without_reset() {
    let mut bench = Bench::new(false);
    bench.live(160 * SECOND);
    let old = bench.publish(100 * SECOND, vec![]);
    bench.sequencer.live(old, false, true);
    bench.settle();
    let cursor = bench.cursor();
    assert_eq!((cursor.incarnation.0, cursor.trust), (1, Trust::Suspect));
}

#[test]
fn reconnect_without_replay_is_suspect_despite_consecutive_sequence() {
    let mut bench = Bench::new(false);
    bench.live(100 * SECOND);
    bench.live(101 * SECOND);
    assert_eq!(bench.cursor().trust, Trust::Exact, "from the beginning");

    bench.sequencer.connected();
    bench.live(102 * SECOND);
    let cursor = bench.cursor();
    assert_eq!((cursor.next, cursor.trust), (3, Trust::Suspect));
    let lost = bench
        .state
        .view()
        .any(|delta| matches!(delta, proto_model::Delta::Status(status) if status.lost > 0));
    assert!(!lost);

    bench.published.clear();
    bench.sequencer.connected();
    bench.live(200 * SECOND);
    assert_eq!(bench.cursor().trust, Trust::Exact, "a restart from 0");
}

#[test]
fn a_reconnect_that_a_replay_verifies_stays_exact() {
    let mut bench = Bench::new(true);
    bench.live(100 * SECOND);
    bench.sequencer.connected();
    bench.settle();
    bench.live(101 * SECOND);
    assert_eq!(bench.cursor().trust, Trust::Exact);
}

#[test]
fn live_message_with_replay_end_marker_is_ignored() {
    let mut bench = Bench::new(false);
    bench.live(100 * SECOND);

    let mut mark = bench.published[0].clone();
    mark.message.sequence = u64::MAX;
    bench.deliver(mark);
    assert_eq!(bench.notes, [SequencerDiagnosticEvent::EndMark]);

    bench.live(101 * SECOND);
    assert_eq!(
        (bench.cursor().next, bench.cursor().trust),
        (2, Trust::Exact)
    );
}

#[test]
fn repeated_resets_are_counted_until_the_sequence_advances() {
    let mut detector = StaleSequenceDetector::default();
    detector.reset_for(5);
    assert_eq!(detector.repeated(), 0);

    detector.reset_for(3);
    detector.reset_for(5);
    assert_eq!(detector.repeated(), 2);

    detector.advance(5);
    assert_eq!(detector.repeated(), 2, "not past it yet");
    detector.advance(6);
    assert_eq!(detector.repeated(), 0);
}

/// Nothing of the new life's beginning was heard, its clock is behind, and what
/// the old life said last has not been appended yet.
#[test]
fn reconnect_with_older_clock_does_not_continue_old_incarnation() {
    let mut bench = Bench::new(false);
    let old = bench.publish(500 * SECOND, vec![]);
    bench.sequencer.live(old, true, true);

    bench.sequencer.connected();
    bench.live(100 * SECOND);

    let cursor = bench.cursor();
    assert_eq!((cursor.next, cursor.trust), (2, Trust::Suspect));
    assert_eq!(
        cursor.timestamp,
        Timestamp(100 * SECOND),
        "only the new life"
    );
}

#[test]
fn reconnect_is_suspect_despite_earlier_restart_in_same_command() {
    let mut bench = Bench::new(false);
    bench.live(100 * SECOND);
    bench.published.clear();
    let second_life = bench.publish(200 * SECOND, vec![]);
    bench.sequencer.live(second_life, true, true);
    bench.sequencer.connected();
    bench.live(300 * SECOND);
    assert_eq!(bench.cursor().trust, Trust::Suspect);
}

#[test]
fn reconnect_is_suspect_despite_earlier_message_with_same_sequence() {
    let mut bench = Bench::new(false);
    let mut late = bench.publish(100 * SECOND, vec![]);
    late.message.sequence = 1;
    bench.sequencer.live(late, true, true);

    bench.published.clear();
    let second_life = bench.publish(200 * SECOND, vec![]);
    bench.sequencer.connected();
    bench.sequencer.live(second_life, true, true);
    bench.sequencer.connected();
    bench.live(300 * SECOND);

    assert_eq!(bench.cursor().trust, Trust::Suspect);
}

#[test]
fn a_sequence_that_comes_twice_in_one_command_is_one_restart() {
    for first_time in [0, 102 * SECOND] {
        let mut bench = Bench::new(false);
        let sent = [
            (0, 100 * SECOND),
            (1, first_time),
            (1, 103 * SECOND),
            (2, 104 * SECOND),
        ];
        for (sequence, timestamp) in sent {
            let mut entry = bench.publish(timestamp, vec![]);
            entry.message.sequence = sequence;
            bench.sequencer.live(entry, true, true);
        }
        bench.settle();

        let cursor = bench.cursor();
        assert_eq!((cursor.incarnation.0, cursor.next), (2, 3), "{first_time}");
    }
}
