//! Replays, gaps that cannot be filled, and restarts that only the ingestor can detect.

use proto_model::{Cursor, Message, SequenceGap, Timestamp, Trust};

use super::work::{AppendQueueItem, ResetCause};
use super::{
    ReplayEnd, ReplayRequest, Sequencer, SequencerDiagnosticEvent, SequencerPhase, StoredPosition,
};
use crate::translate::pending::PendingMessage;

/// The timestamp of a payload whose time could not be read.
const UNKNOWN_TIME: Timestamp = Timestamp(0);

/// A running replay.
#[derive(Debug)]
pub(super) struct ReplayRun {
    number: u64,
    /// The sequence that the state expected when the replay began.
    pub(super) expected: u64,
    /// The first sequence that was requested.
    from: u64,
    failures: u32,
    /// The newest replayed sequence when the last attempt began.
    before: Option<u64>,
    /// The newest replayed message, if any.
    last: Option<(u64, Timestamp)>,
}

impl ReplayRun {
    /// Counts a failed attempt. Returns the sequence from which to try again, or `None` if all
    /// `attempts` are used up.
    fn fail(&mut self, attempts: u32) -> Option<u64> {
        let reached = self.last.map(|(sequence, _)| sequence);
        let made_progress = reached > self.before;
        self.before = reached;

        // An attempt that made progress restarts the count of failures.
        self.failures = if made_progress { 1 } else { self.failures + 1 };
        let may_retry = made_progress || self.failures < attempts;
        may_retry.then_some(reached.unwrap_or(self.from))
    }
}

impl Sequencer {
    /// Pauses before a replay, for two reasons. A new subscription takes a moment to reach the
    /// engine. And if several ingestors miss the same messages, only the one with the shortest
    /// pause requests them.
    fn pause(&mut self) {
        self.newest_run += 1;
        let run = self.newest_run;
        let before = self.position();
        self.phase = SequencerPhase::Pausing { run, before };
        self.pause_to_start = Some(run);
    }

    /// Pause `run` is over.
    pub(crate) fn paused(&mut self, run: u64) {
        if let SequencerPhase::Pausing {
            run: current,
            before,
        } = self.phase
            && current == run
        {
            self.phase = SequencerPhase::Asking {
                before: Some(before),
            };
        }
    }

    /// Another ingestor is ahead with the same replay.
    pub(super) fn leave_replay_to_another(&mut self) {
        if matches!(self.phase, SequencerPhase::Replaying(_)) {
            self.ready.clear();
            self.pause();
        }
    }

    /// Starts the replay if the state has not moved since `before`. Otherwise another ingestor is
    /// delivering the missing messages, and no replay is needed once they include the oldest held
    /// message. Its timestamp then shows whether the engine has restarted, as a replay's overlap
    /// does. A message that is merely next could be a new incarnation's.
    pub(super) fn replay_or_pause(&mut self, before: Option<StoredPosition>) {
        let expected = self.expected();
        let is_filled = self.held.oldest().is_some_and(|oldest| oldest < expected);
        match before {
            Some(before) if before == self.position() => self.start_replay(expected),
            Some(_) if is_filled => self.release_held(None),
            _ => self.pause(),
        }
    }

    /// Requests everything from one message before `expected`. The timestamp of that overlap shows
    /// whether the engine restarted behind the gap.
    fn start_replay(&mut self, expected: u64) {
        let from = expected.saturating_sub(1);
        self.did_replay_begin_empty = expected == 0;
        self.newest_run += 1;
        let number = self.newest_run;
        let failures = self.stale_detector.repeated();

        self.phase = SequencerPhase::Replaying(ReplayRun {
            number,
            expected,
            from,
            failures: 0,
            before: None,
            last: None,
        });
        self.replay_to_start = Some(ReplayRequest {
            run: number,
            from,
            failures,
        });
    }

    /// The state left out the messages from `gap.found` on, because messages before them are
    /// missing.
    pub(super) fn fill_gap(&mut self, mut messages: Vec<PendingMessage>, gap: SequenceGap) {
        let first = messages
            .iter()
            .position(|pending| pending.message.sequence == gap.found);
        let left_out = messages.split_off(first.unwrap_or(0));

        let is_unfillable = match &self.phase {
            // These messages belong to the incarnation that is being ended.
            SequencerPhase::Resetting | SequencerPhase::Loading(_) => return,
            // These messages predate the newest connection. The replay that is about to be
            // requested will return them if the engine has not restarted.
            SequencerPhase::Pausing { .. } | SequencerPhase::Asking { .. } => {
                return self.ready.clear();
            }
            SequencerPhase::Replaying(run) => run.from <= gap.expected,
            SequencerPhase::Live => self.replay_has_failed(&gap),
        };

        let missing = gap.found.saturating_sub(gap.expected);
        if is_unfillable || !self.is_replayable() {
            let is_replayed = left_out.first().is_some_and(|found| found.replayed);
            let is_late_start = self
                .cursor()
                .is_none_or(|cursor| has_just_joined(&cursor) || (cursor.next == 0 && is_replayed));
            let note = if is_late_start {
                SequencerDiagnosticEvent::JoinedLate(missing)
            } else {
                SequencerDiagnosticEvent::GapGivenUp(missing)
            };

            self.put_messages_back(left_out);
            self.ready
                .push_front(AppendQueueItem::Gap { next: gap.found });
            return self.propose_downgrade(note);
        }

        self.put_messages_back(left_out);
        self.notes.push(SequencerDiagnosticEvent::GapFound(missing));
        if matches!(self.phase, SequencerPhase::Replaying(_)) {
            // The next replay delivers the abandoned replay's messages again.
            self.ready.clear();
        } else {
            // Live messages that were about to be appended wait for the replay.
            let waiting = self.ready.take_messages().chain(self.held.take());
            self.hold(waiting, self.settings.held_messages);
        }
        self.pause();
    }

    /// Whether a replay has failed to fill this gap, and ended after the message beyond the gap had
    /// arrived.
    fn replay_has_failed(&self, gap: &SequenceGap) -> bool {
        let same = |(expected, newest)| expected == gap.expected && gap.found <= newest;
        self.failed_replay.is_some_and(same)
    }

    /// Ends the incarnation that the state knows, because the engine's messages show a restart.
    pub(super) fn reset(&mut self) {
        self.reset_because(ResetCause::Contradicted(self.incarnation()));
    }

    /// New messages are held back until the reset is appended.
    pub(super) fn reset_because(&mut self, cause: ResetCause) {
        // The messages held so far belong to the incarnation that ends.
        self.held.take();
        self.confirmation.dropped = None;
        if matches!(self.phase, SequencerPhase::Resetting) {
            return;
        }

        self.ready.clear();
        self.ready.push_back(AppendQueueItem::Reset(cause));
        self.replay_to_start = None;
        self.phase = SequencerPhase::Resetting;
        self.propose_downgrade(SequencerDiagnosticEvent::ResetNeeded);
    }

    /// Fetches the new incarnation from its beginning, unless the reset is part of a replay.
    pub(super) fn after_reset(&mut self) {
        if !matches!(self.phase, SequencerPhase::Resetting) {
            return;
        }

        self.failed_replay = None;
        if self.is_replayable() {
            self.pause();
        } else {
            self.release_held(None);
        }
    }

    /// Handles a message of replay `run`.
    pub(crate) fn replayed(&mut self, run: u64, mut pending: PendingMessage) {
        let known = self.cursor();
        let SequencerPhase::Replaying(current) = &mut self.phase else {
            return;
        };
        if current.number != run {
            return;
        }

        self.snapshots.note_stream(&pending);
        let message = &pending.message;
        let sequence = message.sequence;
        let is_first = current.last.is_none();
        if is_first && known.is_some_and(|cursor| reveals_restart(message, &cursor)) {
            self.stale_detector.reset_for(sequence);
            return self.reset();
        }

        let before = current.last.replace((sequence, message.timestamp));
        let skipped = before.map_or(0, |(last, _)| {
            sequence.saturating_sub(last).saturating_sub(1)
        });
        if skipped > 0 && current.expected == 0 {
            self.discard_replayed(skipped);
        }

        pending.replayed = true;
        self.ready.push_back(AppendQueueItem::Message(pending));
    }

    /// The engine's buffer has overtaken the replay that fills an empty index. The `skipped` messages
    /// may have removed any block that was replayed so far, so the index begins after them.
    /// Stored blocks are left to the sweep if they go back to message 0, or may be another ingestor's.
    fn discard_replayed(&mut self, skipped: u64) {
        let is_partial = self
            .cursor()
            .is_some_and(|cursor| cursor.trust == Trust::Partial);

        if self.expected() == 0 && !self.is_command_in_flight {
            self.ready.clear();
        } else if is_partial && self.settings.is_alone {
            self.ready.clear();
            let cause = ResetCause::Ended(self.incarnation());
            self.ready.push_back(AppendQueueItem::Reset(cause));
            self.propose_downgrade(SequencerDiagnosticEvent::GapFound(skipped));
        }
    }

    /// Replay `run` is over.
    pub(crate) fn replay_ended(&mut self, run: u64, end: ReplayEnd) {
        let known = self.cursor();
        let SequencerPhase::Replaying(current) = &mut self.phase else {
            return;
        };
        if current.number != run {
            return;
        }

        self.was_replay_complete = end == ReplayEnd::Complete;
        if end == ReplayEnd::Unanswered && current.last.is_none() {
            return self.continue_without_replay();
        }
        if end != ReplayEnd::Complete {
            if let Some(from) = current.fail(self.settings.attempts) {
                let failures = current.failures.max(self.stale_detector.repeated());
                self.replay_to_start = Some(ReplayRequest {
                    run,
                    from,
                    failures,
                });
                return;
            }
            self.notes.push(SequencerDiagnosticEvent::ReplayGivenUp);
        }

        let ReplayRun {
            last,
            expected,
            from,
            ..
        } = *current;
        let newest = self.held.newest();
        let is_empty = end == ReplayEnd::Complete && last.is_none() && newest < Some(from);
        if is_empty && known.is_some_and(|cursor| cursor.next > 0) {
            // The engine has not reached a sequence that the state has seen, so it has restarted.
            // A `Restart` keeps the floor, so stale messages may still need a `Reset`. It does not
            // count as that reset.
            if !self.may_append_restart {
                self.stale_detector.reset_for(0);
            }
            return self.reset_because(ResetCause::Ended(self.incarnation()));
        }

        let reached = newest.max(last.map(|(sequence, _)| sequence));
        self.failed_replay = reached.map(|reached| (expected, reached));
        self.confirmation.lacks_replay = end != ReplayEnd::Complete && newest.is_none();
        self.release_held(last);

        // If the engine is idle now, no later message reveals that the newest ones were dropped.
        if let Some((replayed, _)) = last.filter(|_| end == ReplayEnd::Complete)
            && let Some(dropped) = self.confirmation.dropped
            && dropped > replayed
        {
            self.confirmation.dropped = None;
            self.pause();
        }
    }

    pub(super) fn is_replayable(&self) -> bool {
        self.settings.replayable && !self.is_replay_unanswered
    }

    pub(crate) fn was_replay_complete(&self) -> bool {
        self.was_replay_complete
    }

    /// Whether a replay is delivering messages, or the latest one was complete.
    pub(crate) fn does_replay_answer(&self) -> bool {
        self.is_replaying() || self.was_replay_complete
    }

    /// Whether the replay socket must be probed until it answers.
    pub(crate) fn replay_unanswered(&self) -> bool {
        self.is_replay_unanswered || self.confirmation.lacks_replay
    }

    /// Continues with live messages, as after a new connection to an engine without a replay
    /// socket.
    fn continue_without_replay(&mut self) {
        self.is_replay_unanswered = true;
        self.notes.push(SequencerDiagnosticEvent::ReplayUnanswered);
        self.release_unverified();
    }

    /// Resumes the live stream, though no replay has shown that it continues the stored messages.
    pub(super) fn release_unverified(&mut self) {
        let mut held = self.held.take();
        match held.front_mut() {
            Some(first) => first.unverified = first.message.sequence > 0,
            None => self.awaits_first_message = true,
        }

        self.phase = SequencerPhase::Live;
        for pending in held {
            self.ready.push_back(AppendQueueItem::Message(pending));
        }
    }

    /// The replay socket answers again. Missed messages are fetched as after a new connection.
    pub(crate) fn replay_answers(&mut self) {
        self.is_replay_unanswered = false;
        self.connected();
    }

    /// Resumes the live stream. Held messages that are not newer than the replay's `last` message
    /// are dropped: they were replayed too, or belong to an earlier incarnation.
    fn release_held(&mut self, last: Option<(u64, Timestamp)>) {
        self.phase = SequencerPhase::Live;
        for pending in self.held.take() {
            if last.is_none_or(|last| is_newer(&pending.message, last)) {
                self.ready.push_back(AppendQueueItem::Message(pending));
            }
        }
    }
}

/// Whether a message is newer than the one with this sequence and timestamp. The timestamps decide,
/// unless one of them is unknown.
fn is_newer(message: &Message, (sequence, timestamp): (u64, Timestamp)) -> bool {
    if message.timestamp == UNKNOWN_TIME || timestamp == UNKNOWN_TIME {
        message.sequence > sequence
    } else {
        message.timestamp > timestamp
    }
}

/// Whether the first message of a replay belongs to an incarnation that the state does not know.
/// The replay was requested from one message before the cursor.
fn reveals_restart(message: &Message, cursor: &Cursor) -> bool {
    // The state has a later timestamp for this or an earlier sequence: the engine restarted and its
    // clock went back. (If this message is newer, the state detects the restart itself. It also
    // compares stream ids, whose cursor has a later time after a snapshot.)
    let older = message.timestamp < cursor.timestamp
        && message.timestamp != UNKNOWN_TIME
        && message.stream.is_none();
    if message.sequence.saturating_add(1) >= cursor.next && older {
        return true;
    }

    // The overlap has left the engine's buffer, so nothing proves that this message continues the
    // stored ones.
    message.sequence == cursor.next && cursor.next > 0 && !has_just_joined(cursor)
}

/// Whether the state has the `Gap` of a late start, and no message after it.
fn has_just_joined(cursor: &Cursor) -> bool {
    cursor.trust == Trust::Partial && cursor.timestamp == UNKNOWN_TIME
}
