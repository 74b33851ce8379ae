//! Ingestors that start beside a running engine, against the real state.

use std::ops::Range;

use indexer_state::{State, StateLimits};
use proto_model::{Command, Configuration, Endpoint, HistoryId, Publisher, Rank, Rules};

use super::super::*;
use super::steps::{entry, rules};

fn publisher() -> Publisher {
    Publisher {
        endpoint: Endpoint::new("c", "e").unwrap(),
        rank: Rank(0),
    }
}

fn configure(state: &mut State, is_restored: bool) {
    let configuration = Configuration {
        history: HistoryId(1),
        rules: Rules::NEWEST,
        blocks: 1000,
    };
    state.apply(
        &Command::Configure {
            configuration,
            is_restored,
        },
        &mut Vec::new(),
    );
}

fn empty_state() -> State {
    let mut state = State::new(StateLimits::default());
    configure(&mut state, false);
    state
}

fn connected(settings: SequencerSettings) -> Sequencer {
    let mut sequencer = Sequencer::new(settings);
    sequencer.connected();
    sequencer
}

/// Returns whether there was a command.
fn append_one(sequencer: &mut Sequencer, state: &mut State) -> bool {
    if let Some(run) = sequencer.take_pause() {
        sequencer.paused(run);
    }
    let Some((command, work)) = sequencer.take_command(publisher(), "m", 100, 1 << 20) else {
        return false;
    };

    let outcome = state.apply(&command, &mut Vec::new());
    sequencer.done(work.restored_from(command), &outcome);
    true
}

fn settle(sequencer: &mut Sequencer, state: &mut State) {
    while append_one(sequencer, state) {}
}

fn hear(sequencer: &mut Sequencer, state: &mut State, sequence: u64) {
    sequencer.live(entry(sequence, 100 + sequence), true, true);
    settle(sequencer, state);
}

fn serve_replay(sequencer: &mut Sequencer, state: &mut State, buffer: Range<u64>, end: ReplayEnd) {
    settle(sequencer, state);
    let request = sequencer.take_replay().expect("a replay is wanted");

    for sequence in buffer.start.max(request.from)..buffer.end {
        sequencer.replayed(request.run, entry(sequence, 100 + sequence));
    }
    sequencer.replay_ended(request.run, end);
}

fn next_and_trust(state: &State) -> (u64, Trust) {
    let cursor = state.cursor(&publisher()).expect("known");
    (cursor.next, cursor.trust)
}

#[test]
fn a_new_ingestor_keeps_the_trust_unless_a_message_is_lost() {
    for (first, trust) in [(1, Trust::Exact), (2, Trust::Suspect)] {
        let mut state = empty_state();
        hear(&mut connected(rules(false)), &mut state, 0);
        hear(&mut connected(rules(false)), &mut state, first);
        assert_eq!(next_and_trust(&state), (first + 1, trust));
    }
}

#[test]
fn gap_filled_by_the_previous_ingestor_keeps_trust_exact() {
    for (first, trust) in [(2, Trust::Exact), (3, Trust::Suspect)] {
        let mut state = empty_state();
        let mut old = connected(rules(false));
        let mut new = connected(SequencerSettings {
            is_alone: false,
            ..rules(false)
        });
        hear(&mut old, &mut state, 0);
        hear(&mut new, &mut state, first);
        hear(&mut old, &mut state, 1);

        while new.awaits_cross_check() {
            new.apply_cross_check(LeaseCrossCheckVerdict::NobodyHears);
            settle(&mut new, &mut state);
        }
        assert_eq!(next_and_trust(&state), (first + 1, trust));
        assert_eq!(new.take_notes().is_empty(), trust == Trust::Exact);
    }
}

#[test]
fn a_wrapped_replay_is_read_once_and_reports_no_loss() {
    let mut state = empty_state();
    let mut sequencer = connected(rules(true));
    serve_replay(&mut sequencer, &mut state, 30..40, ReplayEnd::Complete);
    settle(&mut sequencer, &mut state);

    assert_eq!(next_and_trust(&state), (40, Trust::Partial));
    assert_eq!(
        sequencer.take_notes(),
        [SequencerDiagnosticEvent::JoinedLate(30)]
    );
}

#[test]
fn replay_buffer_wrapping_during_the_first_replay_makes_trust_partial() {
    let mut state = empty_state();
    let mut sequencer = connected(rules(true));
    serve_replay(&mut sequencer, &mut state, 30..35, ReplayEnd::Failed);
    serve_replay(&mut sequencer, &mut state, 50..55, ReplayEnd::Failed);
    serve_replay(&mut sequencer, &mut state, 52..62, ReplayEnd::Complete);
    settle(&mut sequencer, &mut state);

    assert_eq!(next_and_trust(&state), (62, Trust::Partial));
    let notes = sequencer.take_notes();
    assert!(
        !notes.iter().any(|note| matches!(
            note,
            SequencerDiagnosticEvent::GapGivenUp(_) | SequencerDiagnosticEvent::ResetNeeded
        )),
        "{notes:?}"
    );
}

#[test]
fn two_ingestors_that_join_together_reset_nothing() {
    for oldest in [30, 35] {
        for head_start in 0..4 {
            let mut state = empty_state();
            let mut first = connected(rules(true));
            serve_replay(&mut first, &mut state, 30..40, ReplayEnd::Complete);
            for _ in 0..head_start {
                append_one(&mut first, &mut state);
            }

            let mut second = connected(rules(true));
            serve_replay(&mut second, &mut state, oldest..45, ReplayEnd::Complete);
            settle(&mut second, &mut state);
            settle(&mut first, &mut state);

            assert_eq!(
                next_and_trust(&state),
                (45, Trust::Partial),
                "{oldest} {head_start}"
            );
            assert_eq!(state.counters().restarts, 0);
        }
    }
}

#[test]
fn every_loss_is_reported_though_the_publisher_is_suspect() {
    let mut state = empty_state();
    let mut sequencer = connected(rules(false));
    for sequence in [0, 2, 5] {
        hear(&mut sequencer, &mut state, sequence);
    }

    assert_eq!(next_and_trust(&state), (6, Trust::Suspect));
    assert_eq!(
        sequencer.take_notes(),
        [
            SequencerDiagnosticEvent::GapGivenUp(1),
            SequencerDiagnosticEvent::GapGivenUp(2)
        ]
    );
}

#[test]
fn an_empty_replay_confirms_a_restored_engine_without_events() {
    let mut state = empty_state();
    let mut sequencer = connected(rules(true));

    for may_add in [true, false] {
        serve_replay(&mut sequencer, &mut state, 0..0, ReplayEnd::Complete);
        sequencer.confirm_empty(&"m".into(), may_add);
        serve_replay(&mut sequencer, &mut state, 0..0, ReplayEnd::Complete);
        settle(&mut sequencer, &mut state);
        assert_eq!(next_and_trust(&state), (0, Trust::Exact));

        configure(&mut state, true);
        sequencer.verify();
    }
}
